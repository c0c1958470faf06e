//! Derives a run's parameters from its seed: features, cluster shape, store limits, workload and enabled fault kinds.
//!
//! Each run enables only a random subset of the fault kinds, because a dominant fault would mask the others (Groce et
//! al., "Swarm Testing", 2012). The order of the RNG draws defines the meaning of every seed.

mod features;

pub use features::{Feature, Features, find_contradiction};

use crate::faults::id_set::IdSet;
pub use crate::faults::kind::FaultKind;
use crate::sim::disk_space::DiskSpacePlan;
use crate::sim::progress::WORKLOAD_NS;
use crate::workload::Workload;
use crate::workload::eventual::EventualPlan;
use crate::world::net::LinkQuality;
use crate::world::rng::{SimRng, Stream};
use clap::ValueEnum;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;

const MS: u64 = 1_000_000;
/// The bandwidth of a slow network interface: 100 Mbit/s.
pub const SLOW_BYTES_PER_S: u64 = 12_500_000;
/// The range of one-way delays on a network with a round-trip time of 50 ms, in nanoseconds.
pub const WAN_DELAY_NS: std::ops::RangeInclusive<u64> = 24 * MS..=26 * MS;

/// The durations of the random faults that a seed draws, in virtual seconds. Many short runs find more than a long one.
const SECONDS: [u64; 16] = [5, 5, 8, 8, 10, 10, 12, 12, 15, 15, 20, 20, 30, 30, 45, 120];

/// Overrides for a run's parameters. The seed determines every parameter that is not set here.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The features that the run must have.
    pub with: Features,
    /// The features that it must not have.
    pub without: Features,
    /// Number of nodes.
    pub nodes: Option<usize>,
    /// Number of stores with which each node starts.
    pub stores: Option<usize>,
    /// Number of shards, rounded up to a power of two.
    pub shards: Option<usize>,
    /// Duration of the random faults in virtual seconds. The later phases take additional time.
    pub seconds: Option<u64>,
    /// Total operations per virtual second across all clients.
    pub ops_per_s: Option<u64>,
    /// Fault kinds to inject instead of those that the seed selects.
    pub faults: Option<Vec<FaultKind>>,
    /// IDs of faults to skip. The other faults keep their kinds and times.
    pub skip_faults: IdSet,
    /// Maximum number of clients.
    pub clients: Option<usize>,
    /// Omits the meta group, so that the first map never changes. This suits tests of a single shard's mechanisms.
    pub static_map: bool,
    /// Substrings of violations to discard, so that a canary can reach the checker that it tests.
    pub ignored_violations: &'static [&'static str],
    /// Logs the status of every store once per virtual second.
    pub verbose: bool,
    /// Logs each event through `tracing` as it happens.
    pub trace_events: bool,
    /// Virtual time, in nanoseconds, before which the periodic status is not logged.
    pub quiet_until_ns: u64,
    /// Virtual time, in nanoseconds, at which to stop the run and log the stores' status. The history of a stopped run
    /// is not checked.
    pub until_ns: Option<u64>,
}

impl Options {
    /// Returns the options of runs that have exactly `features`, and those that they build on.
    pub fn only(features: impl IntoIterator<Item = Feature>) -> Options {
        let with: Features = features.into_iter().flat_map(Feature::with_bases).collect();
        let without = Feature::value_variants().iter().copied().filter(|it| !with.contains(it)).collect();
        Options { with, without, ..Options::default() }
    }

    /// Returns the options of runs that have exactly [`Feature::BASIC`] and `more`.
    pub fn basic(more: impl IntoIterator<Item = Feature>) -> Options {
        Options::only(Feature::BASIC.into_iter().chain(more))
    }
}

/// The complete parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which all RNG streams are derived.
    pub seed: u64,
    /// The features that the seed has drawn.
    pub features: Features,
    /// Number of founding nodes.
    pub nodes: usize,
    /// Number of further machines, which can join the cluster.
    pub spares: usize,
    /// Number of stores with which each node starts.
    pub stores: usize,
    /// Base-2 logarithm of the number of shards.
    pub shard_bits: u8,
    /// Number of replicas per shard.
    pub replicas: u8,
    /// Duration of the random faults, in virtual nanoseconds.
    pub load_ns: u64,
    /// The end of the workload, which may go on in the progress phase.
    pub workload_end_ns: u64,
    /// The client workload.
    pub workload: Workload,
    /// The eventual keyspaces and their workload, if the run has any.
    pub eventual: Option<EventualPlan>,
    /// The enabled fault kinds. If empty, no faults are injected.
    pub faults: Vec<FaultKind>,
    /// Whether an address fault accompanies 1 in 6 faults. This holds for every fourth seed, unless the options list
    /// the kinds. Address faults have their own RNG streams, so they change neither the kinds nor the times of others.
    pub address_faults: bool,
    /// Whether slow disk reads accompany 1 in 6 faults. This holds for three of four seeds that have commands, unless
    /// the options list the kinds. Like address faults, they have their own RNG streams.
    pub slow_reads: bool,
    /// The kinds of membership faults, one of which accompanies another fault about every 5 s. A run whose options
    /// list the kinds has none. Like address faults, they have their own RNG streams.
    pub membership_faults: Vec<FaultKind>,
    /// The kinds of split faults, one of which accompanies another fault about every 4 s. They have their own RNG
    /// streams too.
    pub split_faults: Vec<FaultKind>,
    /// The disk size of each machine until all faults end. Empty if the disks are unlimited.
    pub disk_bytes: Vec<u64>,
    /// The phase that checks the placement, if the run has it.
    pub disk_space: Option<DiskSpacePlan>,
    /// The size from which the cluster splits a shard by itself. `None` means the default, which no run reaches.
    pub split_bytes: Option<u64>,
    /// The time after which the cluster replaces a node that is down, in milliseconds.
    pub replace_after_ms: u64,
    /// The rate limit of replica moves. `None` means the default.
    pub move_bytes_per_s: Option<u64>,
    /// Whether the cluster has no meta group.
    pub static_map: bool,
    /// The highest protocol version with which the nodes first start.
    pub protocol_version: u16,
    /// Substrings of violations to discard.
    pub ignored_violations: &'static [&'static str],
    /// IDs of faults to skip.
    pub skip_faults: IdSet,
    /// Whether faults outside the fault model are enabled. If so, lease reads and the recovery checks are disabled.
    pub beyond_fault_model: bool,
    /// Minimum and maximum interval between the starts of two faults, in nanoseconds.
    pub fault_gap_ns: (u64, u64),
    /// Link quality in the absence of faults.
    pub lan: LinkQuality,
    /// The bytes per second that each machine can send, and that it can receive. `None` means no limit.
    pub bandwidth: Option<u64>,
    /// Store limits. They are small so that WAL segments roll over, memtables flush and followers need snapshots.
    pub limits: StoreLimits,
    /// Maximum initial drift of a node's boot-time clock in either direction, in parts per million.
    pub drift_ppm: u64,
}

impl Plan {
    /// Derives the plan for `seed`, applying the overrides in `options`.
    pub fn new(seed: u64, options: &Options) -> Plan {
        let mut without = options.without.clone();
        // Listed kinds replace all others, and most checks need the meta group.
        if options.faults.is_some() || options.static_map {
            without.extend([Feature::Membership, Feature::Accident, Feature::Placement]);
        }
        if options.faults.is_some() {
            without.extend([Feature::GrayFailures, Feature::ClientFaults, Feature::AddedStores]);
        }
        if options.static_map {
            without.extend([Feature::Eventual, Feature::Progress, Feature::SmallDisks]);
        }
        let features = features::draw(seed, &options.with, &without);
        if features.contains(&Feature::Placement) {
            Plan::with_placement(seed, options, features)
        } else if features.contains(&Feature::LostNodes) {
            Plan::with_lost_nodes(seed, options, features)
        } else {
            Plan::with_features(seed, options, features)
        }
    }

    /// Returns whether the run has `feature`.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(crate) fn with_features(seed: u64, options: &Options, features: Features) -> Plan {
        let has = |feature| features.contains(&feature);
        let rng = SimRng::new(seed, Stream::Plan, 0);
        // Hints need a node that is no owner.
        let node_counts = if has(Feature::Eventual) { [3, 4, 4, 5, 5] } else { [3, 3, 3, 4, 5] };
        let nodes = options.nodes.unwrap_or(*rng.pick(&node_counts)).max(1);
        let replicas = if nodes >= 5 { *rng.pick(&[3, 5]) } else { nodes.min(3) as u8 };
        let bits = *rng.pick(&[0, 1, 1, 2, 3]);
        let shard_bits = options.shards.map_or(bits, |n| n.max(1).next_power_of_two().trailing_zeros() as u8);
        let beyond_fault_model =
            has(Feature::BeyondFaultModel) || options.faults.iter().flatten().any(|kind| kind.is_beyond_fault_model());
        let workload = Workload {
            no_lease: beyond_fault_model,
            ..Workload::new(&SimRng::new(seed, Stream::Plan, 2), options, &features)
        };
        let length_rng = SimRng::new(seed, Stream::Plan, 11);
        let load_ns = options.seconds.unwrap_or(*length_rng.pick(&SECONDS)) * 1_000 * MS;
        // In a quiet phase, no chance traffic reveals a fault. The workload would overload a slow cluster.
        let is_quiet = length_rng.ratio(1, 4) || has(Feature::SlowCluster) || !has(Feature::Progress);
        let fault_gap_divisor = if has(Feature::DenseFaults) { 3 } else { 1 };
        let mut plan = Plan {
            seed,
            features: features.clone(),
            nodes,
            spares: 0,
            stores: options.stores.unwrap_or(*rng.pick(&[1, 1, 2])).max(1),
            shard_bits,
            replicas,
            load_ns,
            workload_end_ns: if is_quiet { load_ns } else { load_ns + WORKLOAD_NS },
            workload,
            eventual: None,
            faults: choose_faults(options, &features, &rng),
            address_faults: seed % 4 == 3 && options.faults.is_none() && has(Feature::Faults),
            slow_reads: seed % 4 != 1 && options.faults.is_none() && has(Feature::Faults) && has(Feature::Commands),
            membership_faults: Vec::new(),
            split_faults: Vec::new(),
            disk_bytes: Vec::new(),
            disk_space: None,
            split_bytes: None,
            replace_after_ms: 60_000,
            move_bytes_per_s: None,
            static_map: options.static_map,
            protocol_version: ringkv_wire::limits::VERSION,
            ignored_violations: options.ignored_violations,
            skip_faults: options.skip_faults.clone(),
            beyond_fault_model,
            fault_gap_ns: (200 * MS, 1_000 * MS * *rng.pick(&[2, 4, 8]) / fault_gap_divisor),
            lan: lan(&rng),
            bandwidth: has(Feature::SlowLinks).then_some(SLOW_BYTES_PER_S),
            limits: apply_tiny_limits(
                StoreLimits {
                    ingress_bytes: random_ingress_bytes(seed),
                    compression: random_compression(seed),
                    ..random_limits(&rng)
                },
                has(Feature::TinyLimits),
            ),
            drift_ppm: *rng.pick(&[0, 100, 10_000]),
        };
        plan.choose_membership();
        plan.choose_spreading();
        if has(Feature::Eventual) {
            plan.choose_eventual(options);
        }
        if has(Feature::Splits) {
            plan.choose_splits();
        }
        if has(Feature::SmallDisks) {
            plan.choose_small_disks();
        }
        for (feature, kinds) in FaultKind::OF_FEATURES {
            let weight = if has(feature) { 1 + plan.faults.len() / 8 } else { 0 };
            plan.faults.extend(kinds.repeat(weight));
        }
        if has(Feature::SlowLinks) && SimRng::new(seed, Stream::Plan, 5).ratio(1, 2) {
            plan.lan.delay_ns = WAN_DELAY_NS.into_inner();
        }
        plan
    }

    /// The meta group needs five voters, and each shard three replicas.
    fn with_lost_nodes(seed: u64, options: &Options, features: Features) -> Plan {
        let rng = SimRng::new(seed, Stream::Plan, 8);
        let nodes = Some(options.nodes.unwrap_or(rng.between(5, 9) as usize).max(5));
        let replace_after_ms = *rng.pick(&[3_000, 10_000, 600_000]);
        let plan = Plan::with_features(seed, &Options { nodes, ..options.clone() }, features);
        Plan { replicas: 3, replace_after_ms, ..plan }
    }

    /// Gives 1 seed in 8 the protocols of a large cluster, and another one as soon as its cluster grows.
    fn choose_spreading(&mut self) {
        match self.seed % 8 {
            6 => self.limits.small_stores_max = 0,
            7 => self.limits.small_stores_max = self.nodes * self.stores,
            _ => {}
        }
    }

    fn choose_membership(&mut self) {
        let rng = SimRng::new(self.seed, Stream::Plan, 4);
        let share = *rng.pick(&[4, 7, 10]);
        let kinds = FaultKind::value_variants().iter().filter(|kind| kind.is_membership() && rng.ratio(share, 10));
        let mut kinds: Vec<_> = kinds.copied().collect();
        kinds.extend(kinds.contains(&FaultKind::CorruptStore).then_some(FaultKind::DamageFile));
        if self.has(Feature::Membership) && self.nodes >= 3 {
            self.membership_faults = kinds;
        }
        if self.is_elastic() {
            self.spares = if self.nodes < 5 { 2 } else { 1 };
            self.replace_after_ms = *rng.pick(&[1_000, 3_000, 10_000]);
            self.move_bytes_per_s = *rng.pick(&[None, None, Some(1 << 20)]);
        }
    }

    /// Adds the eventual keyspaces, and makes the faults denser.
    fn choose_eventual(&mut self, options: &Options) {
        let rng = SimRng::new(self.seed, Stream::Plan, 6);
        self.eventual = Some(EventualPlan::new(&rng, self.nodes));
        if !self.has(Feature::DenseFaults) {
            self.fault_gap_ns.1 /= 2;
        }
        // A short run would otherwise seldom evacuate a node that still serves, or rebuild a damaged replica.
        if !self.membership_faults.is_empty() && rng.ratio(2, 3) {
            self.membership_faults.extend([FaultKind::LongOutage; 4]);
        }
        if options.faults.is_none() && self.has(Feature::Faults) && rng.ratio(1, 4) {
            self.faults.extend([FaultKind::CorruptTable; 3]);
        }
        // Raft's heartbeats would otherwise take most of the CPU time.
        if options.shards.is_none() {
            self.shard_bits = self.shard_bits.min(self.has(Feature::Commands).into());
        }
        // The few small objects must reach tables too.
        self.limits.memtable_bytes = self.limits.memtable_bytes.min(*rng.pick(&[8 << 10, 16 << 10, 64 << 10]));
    }

    fn choose_splits(&mut self) {
        let rng = SimRng::new(self.seed, Stream::Plan, 7);
        self.split_faults = if self.has(Feature::Faults) { FaultKind::SPLITS.to_vec() } else { vec![FaultKind::Split] };
        self.split_bytes = rng.ratio(1, 4).then_some(1 << 20);
        // A split accompanies another fault, so the run needs one.
        if self.faults.is_empty() {
            self.faults.push(FaultKind::Split);
        }
    }

    /// Returns whether the run has membership faults.
    pub fn is_elastic(&self) -> bool {
        !self.membership_faults.is_empty()
            || self.faults.iter().any(|&kind| kind.is_membership() || kind == FaultKind::DamageFile)
    }
}

/// Selects the fault kinds. The random draws happen even if `options` lists the kinds, so that later draws are
/// unaffected.
fn choose_faults(options: &Options, features: &Features, rng: &SimRng) -> Vec<FaultKind> {
    let share = *rng.pick(&[2, 4, 8]);
    let is_allowed = |kind: &FaultKind| {
        kind.is_basic() || (kind.is_beyond_fault_model() && features.contains(&Feature::BeyondFaultModel))
    };
    let allowed = FaultKind::value_variants().iter().copied().filter(is_allowed);
    let mut selected: Vec<_> = allowed.filter(|_| rng.ratio(share, 10)).collect();
    selected.extend(selected.contains(&FaultKind::OldMessages).then_some(FaultKind::LateRequests));
    if features.contains(&Feature::Faults) { options.faults.clone().unwrap_or(selected) } else { Vec::new() }
}

fn lan(rng: &SimRng) -> LinkQuality {
    let mut lan = LinkQuality::LAN;
    if rng.ratio(1, 4) {
        lan.delay_ns = (500_000, 8 * MS);
    }
    lan.stalls_per_10k = *rng.pick(&[0, 2, 20]);
    lan
}

fn random_limits(rng: &SimRng) -> StoreLimits {
    StoreLimits {
        memtable_bytes: *rng.pick(&[16 << 10, 64 << 10, 256 << 10, 1 << 20]),
        cache_bytes: *rng.pick(&[16 << 10, 1 << 20]),
        table_bytes: *rng.pick(&[4 << 10, 16 << 10, 8 << 20]),
        segment_bytes: *rng.pick(&[2 << 20, 2 << 20, 4 << 20]),
        wal_retention_bytes: *rng.pick(&[0, 64 << 10, 8 << 20]),
        ..StoreLimits::default()
    }
}

fn apply_tiny_limits(limits: StoreLimits, tiny: bool) -> StoreLimits {
    if !tiny {
        return limits;
    }
    StoreLimits {
        memtable_bytes: 2 << 10,
        table_bytes: 4 << 10,
        segment_bytes: 128 << 10,
        wal_retention_bytes: 0,
        ..limits
    }
}

/// Uses a separate RNG stream, so that this draw does not affect the other parameters.
fn random_ingress_bytes(seed: u64) -> usize {
    *SimRng::new(seed, Stream::Plan, 3).pick(&[200, 4 << 10, 256 << 10])
}

/// The values of the workloads compress so well that only uncompressed tables get many blocks and fill the levels.
fn random_compression(seed: u64) -> Compression {
    *SimRng::new(seed, Stream::Plan, 13).pick(&[Compression::None, Compression::Lz4])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_cover_every_fault_and_many_cluster_shapes() {
        let plans: Vec<Plan> = (0..200).map(|seed| Plan::new(seed, &Options::default())).collect();
        for kind in FaultKind::value_variants().iter().filter(|kind| !kind.is_beyond_fault_model()) {
            let accompanies = |p: &Plan| {
                (p.address_faults && FaultKind::ADDRESS.contains(kind))
                    || (p.slow_reads && *kind == FaultKind::SlowReads)
            };
            let is_listed =
                |p: &Plan| [&p.faults, &p.membership_faults, &p.split_faults].iter().any(|it| it.contains(kind));
            let n = plans.iter().filter(|p| is_listed(p) || accompanies(p)).count();
            assert!((20..180).contains(&n), "{kind:?}: {n} of 200");
        }
        assert!(plans.iter().any(|p| p.workload.hot_key) && plans.iter().any(|p| p.workload.keys >= 1_000));
        assert!(plans.iter().any(|p| p.nodes == 5 && p.replicas == 5));
        assert!(plans.iter().any(|p| p.nodes == 5 && p.replicas == 3));
    }

    #[test]
    fn overriding_an_option_leaves_the_rest_of_the_plan_unchanged() {
        let free = Plan::new(7, &Options::basic([]));
        let faults = vec![FaultKind::Pause];
        let fixed = Options { ops_per_s: Some(99), faults: Some(faults.clone()), ..Options::basic([]) };
        let fixed = Plan::new(7, &fixed);
        assert_eq!((fixed.workload.ops_per_s, &fixed.faults), (99, &faults));
        assert_eq!((fixed.nodes, fixed.stores, fixed.workload.keys), (free.nodes, free.stores, free.workload.keys));
        assert_eq!(fixed.fault_gap_ns, free.fault_gap_ns);
    }
}
