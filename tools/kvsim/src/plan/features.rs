//! The features of a run: workloads, families of faults, limits and checks. The seed draws them together, so that any
//! two can meet (Groce et al., "Swarm Testing", 2012).

use crate::world::rng::{SimRng, Stream};
use clap::ValueEnum;
use std::collections::BTreeSet;

/// A part of a run that a seed may draw. The variant descriptions also appear in `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Feature {
    /// Random faults of processes, links, disks and clocks.
    Faults,
    /// The faults start 3 times as often.
    DenseFaults,
    /// A node fails in part for a few seconds: it loses some packets, lacks CPU time, has a narrow link, or is paused
    /// with its clock.
    GrayFailures,
    /// Clients pause, and their wall clocks jump.
    ClientFaults,
    /// Nodes join, leave and lose their disks, and the operator changes replica counts and keyspaces.
    Membership,
    /// Nodes restart with more stores, up to 3 more each.
    AddedStores,
    /// The operator splits shards, up to 32. Crashes aim at the stages of the splits.
    Splits,
    /// Atomic commands, TTLs, locks, scans, follower reads and watches, beside the plain gets and puts.
    Commands,
    /// Read snapshots.
    Snapshots,
    /// Transactions.
    Transactions,
    /// Closures and plain writes on a few busy keys. Each closure must commit within 6 undisturbed runs.
    Contention,
    /// Eventual keyspaces of all four types.
    Eventual,
    /// Very small memtables and WAL segments, which cause thousands of flushes and compactions.
    TinyLimits,
    /// Each machine has 100 Mbit/s, half of the seeds have a round trip of 50 ms, and values have up to 16 MiB.
    SlowLinks,
    /// Small disks of unequal sizes, which a growing hash tag fills during the random faults.
    SmallDisks,
    /// After the workload, the placement of growing data on small disks is compared with an independent search.
    Placement,
    /// After the random faults, only a majority is healed. Each shard that has one must serve within 5 s.
    Progress,
    /// In the progress phase, all nodes are slow instead.
    SlowCluster,
    /// The run ends with copied disks, a rollback or an offline recovery.
    Accident,
    /// That accident is the loss of two of 5 to 9 nodes, with a recovery while the cluster serves.
    LostNodes,
    /// Faults outside the fault model. Errors and unavailability are then allowed; incorrect results are not.
    BeyondFaultModel,
    /// The run ends with a client that offers 2 to 10 times what its link carries. 60% of that capacity must succeed.
    Overload,
}

/// The pairs of features that cannot meet. The first of each is kept, unless only the second is required.
const CONFLICTS: &[(Feature, Feature)] = &[
    // Without a bound on the faults, no call has to succeed.
    (Feature::BeyondFaultModel, Feature::Progress),
    (Feature::BeyondFaultModel, Feature::Accident),
    (Feature::BeyondFaultModel, Feature::Contention),
    // The meta group must keep its five voters, and each shard its three replicas, until the nodes are lost.
    (Feature::LostNodes, Feature::Membership),
    // The search for a placement must know all data and all nodes, and sets the sizes of the disks itself.
    (Feature::Placement, Feature::SmallDisks),
    (Feature::Placement, Feature::Faults),
    (Feature::Placement, Feature::Commands),
    (Feature::Placement, Feature::Splits),
    (Feature::Placement, Feature::TinyLimits),
    (Feature::Placement, Feature::SlowLinks),
    (Feature::Placement, Feature::Progress),
    // The cluster must be whole, and have room for the writes.
    (Feature::Accident, Feature::Overload),
    (Feature::BeyondFaultModel, Feature::Overload),
    (Feature::SmallDisks, Feature::Overload),
    (Feature::Placement, Feature::Overload),
];

impl Feature {
    /// The strong workloads except transactions, with random faults, membership faults and an accident.
    pub const BASIC: [Feature; 5] =
        [Feature::Faults, Feature::Membership, Feature::Commands, Feature::Snapshots, Feature::Accident];

    /// Returns the name used on the command line, such as `slow-links`.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns the percentage of the seeds that draw the feature. Those that cost much CPU time are rare.
    fn percent(self) -> u64 {
        match self {
            Feature::Progress => 100,
            Feature::Faults => 92,
            Feature::Commands | Feature::DenseFaults | Feature::Membership => 75,
            Feature::Snapshots | Feature::Transactions | Feature::Accident => 60,
            Feature::GrayFailures | Feature::ClientFaults => 50,
            Feature::Eventual | Feature::Splits | Feature::Overload => 30,
            Feature::Contention | Feature::AddedStores => 20,
            Feature::SlowCluster | Feature::LostNodes | Feature::TinyLimits | Feature::SmallDisks => 12,
            Feature::SlowLinks | Feature::BeyondFaultModel => 5,
            Feature::Placement => 3,
        }
    }

    /// Returns the feature without which this one has no effect. It comes earlier in the order of the variants.
    fn base(self) -> Option<Feature> {
        match self {
            Feature::DenseFaults | Feature::GrayFailures | Feature::ClientFaults => Some(Feature::Faults),
            Feature::Membership | Feature::AddedStores => Some(Feature::Faults),
            Feature::Accident | Feature::BeyondFaultModel => Some(Feature::Faults),
            Feature::Snapshots | Feature::Transactions => Some(Feature::Commands),
            Feature::Contention => Some(Feature::Transactions),
            Feature::Placement => Some(Feature::Eventual),
            Feature::SlowCluster => Some(Feature::Progress),
            Feature::LostNodes => Some(Feature::Accident),
            _ => None,
        }
    }

    /// Returns the feature and all that it builds on.
    pub(super) fn with_bases(self) -> impl Iterator<Item = Feature> {
        std::iter::successors(Some(self), |feature| feature.base())
    }
}

/// The features of one run.
pub type Features = BTreeSet<Feature>;

/// Draws the features of `seed`. They include `with` and none of `without`, unless [`find_contradiction`] objects.
pub(super) fn draw(seed: u64, with: &Features, without: &Features) -> Features {
    let rng = SimRng::new(seed, Stream::Plan, 9);
    let required: Features = with.iter().flat_map(|feature| feature.with_bases()).collect();
    // Every feature takes its draw, so that narrowing one leaves the others as they are.
    let drawn = Feature::value_variants().iter().copied().filter(|feature| rng.ratio(feature.percent(), 100));
    let mut features: Features = drawn.chain(required.iter().copied()).filter(|it| !without.contains(it)).collect();
    drop_without_base(&mut features);
    for (first, second) in CONFLICTS {
        if features.contains(first) && features.contains(second) {
            features.remove(if required.contains(second) { first } else { second });
            drop_without_base(&mut features);
        }
    }
    features
}

fn drop_without_base(features: &mut Features) {
    let all = features.clone();
    features.retain(|feature| feature.with_bases().all(|base| all.contains(&base)));
}

/// Explains why no run can have all of `with` and none of `without`, if that is so.
pub fn find_contradiction(with: &Features, without: &Features) -> Option<String> {
    let required: Features = with.iter().flat_map(|feature| feature.with_bases()).collect();
    if let Some(excluded) = required.intersection(without).next() {
        return Some(format!("the required features include or need `{}`, which is excluded", excluded.name()));
    }
    let (first, second) = CONFLICTS.iter().find(|(a, b)| required.contains(a) && required.contains(b))?;
    Some(format!("the required features include or need `{}` and `{}`, which cannot meet", first.name(), second.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_two_features_meet_unless_they_conflict() {
        let none = Features::new();
        let draws = Vec::from_iter((0..20_000).map(|seed| draw(seed, &none, &none)));
        for &a in Feature::value_variants() {
            for &b in Feature::value_variants() {
                let have_met = draws.iter().any(|features| features.contains(&a) && features.contains(&b));
                assert_eq!(have_met, find_contradiction(&[a, b].into(), &none).is_none(), "{a:?} and {b:?}");
            }
        }
    }

    #[test]
    fn narrowed_draw_has_the_required_features_and_lacks_the_excluded_ones() {
        let with = Features::from([Feature::Contention, Feature::Membership]);
        let without = Features::from([Feature::Progress]);
        for features in (0..500).map(|seed| draw(seed, &with, &without)) {
            assert!(features.is_superset(&with) && features.contains(&Feature::Commands), "{features:?}");
            assert!(features.is_disjoint(&[Feature::Progress, Feature::SlowCluster, Feature::LostNodes].into()));
        }
        assert!(find_contradiction(&with, &[Feature::Faults].into()).is_some());
    }
}
