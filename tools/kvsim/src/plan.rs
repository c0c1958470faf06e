//! What one seed means: shape of the cluster, its machines, its load, and which faults it may meet.
//!
//! Not every run meets every fault (Groce and others, "Swarm testing", 2012): a fault that dominates would hide the others.

use crate::faults::id_set::IdSet;
pub use crate::faults::kind::FaultKind;
use crate::workload::Workload;
use crate::world::net::LinkQuality;
use crate::world::rng::{SimRng, Stream};
use clap::ValueEnum;
use ringkv_shard::config::StoreLimits;

const MS: u64 = 1_000_000;

/// What the caller fixes; the seed decides the rest.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Nodes.
    pub nodes: Option<usize>,
    /// Shards: rounded up to a power of two.
    pub shards: Option<usize>,
    /// Virtual seconds of load and faults, 120 when not given; what comes after is not counted.
    pub seconds: Option<u64>,
    /// Operations per virtual second of all clients together.
    pub ops_per_s: Option<u64>,
    /// Kinds of faults that happen, instead of those that the seed chooses.
    pub faults: Option<Vec<FaultKind>>,
    /// Faults that are left out, by their ordinals; the others stay as they are.
    pub skip_faults: IdSet,
    /// At most so many clients.
    pub clients: Option<usize>,
    /// No faults at all.
    pub no_faults: bool,
    /// Also faults beyond what is promised: then answers may be errors, never wrong, and shards may stay silent.
    pub beyond_fault_model: bool,
    /// Memtables of a few entries and the smallest log, whatever the seed says: a run flushes and merges thousands of times.
    pub tiny_limits: bool,
    /// Says every virtual second how the stores are.
    pub verbose: bool,
    /// Tells each event as it happens, through `tracing`.
    pub trace_events: bool,
    /// Says nothing of itself before this virtual time, ns.
    pub quiet_until_ns: u64,
    /// Ends the run at this virtual time, says how the stores are then, and judges no history; ns.
    pub until_ns: Option<u64>,
}

/// One run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Nodes.
    pub nodes: usize,
    /// Stores on each.
    pub stores: usize,
    /// log2 of the number of shards.
    pub shard_bits: u8,
    /// Replicas of each shard.
    pub replicas: u8,
    /// How long load and faults last, ns.
    pub load_ns: u64,
    /// What clients ask.
    pub workload: Workload,
    /// Faults that may happen; empty: none.
    pub faults: Vec<FaultKind>,
    /// Faults that are left out.
    pub skip_faults: IdSet,
    /// Faults may go beyond the promise.
    pub beyond_fault_model: bool,
    /// Shortest and longest time between two faults, ns.
    pub fault_gap_ns: (u64, u64),
    /// The network when nothing is wrong.
    pub lan: LinkQuality,
    /// The stores' sizes: small, so that segments switch, memtables flush, followers fall behind the log.
    pub limits: StoreLimits,
    /// Most that a boot-time clock runs too fast or too slow at first, ppm.
    pub drift_ppm: u64,
}

impl Plan {
    /// What `seed` means under `options`.
    pub fn new(seed: u64, options: &Options) -> Plan {
        let rng = SimRng::new(seed, Stream::Plan, 0);
        let nodes = options.nodes.unwrap_or(*rng.pick(&[3, 3, 3, 4, 5])).max(1);
        let replicas = if nodes >= 5 { *rng.pick(&[3, 5]) } else { nodes.min(3) as u8 };
        let bits = *rng.pick(&[0, 1, 1, 2, 3]);
        let shard_bits = options.shards.map_or(bits, |n| n.max(1).next_power_of_two().trailing_zeros() as u8);
        let beyond_fault_model =
            options.beyond_fault_model || options.faults.iter().flatten().any(|kind| kind.is_beyond_fault_model());
        let workload =
            Workload { no_lease: beyond_fault_model, ..Workload::new(&SimRng::new(seed, Stream::Plan, 2), options) };
        Plan {
            seed,
            nodes,
            stores: *rng.pick(&[1, 1, 2]),
            shard_bits,
            replicas,
            load_ns: options.seconds.unwrap_or(120) * 1_000 * MS,
            workload,
            faults: choose_faults(options, &rng),
            skip_faults: options.skip_faults.clone(),
            beyond_fault_model,
            fault_gap_ns: (200 * MS, 1_000 * MS * *rng.pick(&[2, 4, 8])),
            lan: lan(&rng),
            limits: apply_tiny_limits(
                StoreLimits { ingress_bytes: random_ingress_bytes(seed), ..random_limits(&rng) },
                options.tiny_limits,
            ),
            drift_ppm: *rng.pick(&[0, 100, 10_000]),
        }
    }
}

/// What is asked for is drawn as well: so it changes nothing else.
fn choose_faults(options: &Options, rng: &SimRng) -> Vec<FaultKind> {
    let share = *rng.pick(&[2, 4, 8]);
    let allowed = FaultKind::value_variants()
        .iter()
        .copied()
        .filter(|kind| options.beyond_fault_model || !kind.is_beyond_fault_model());
    let selected = allowed.filter(|_| rng.ratio(share, 10)).collect();
    if options.no_faults { Vec::new() } else { options.faults.clone().unwrap_or(selected) }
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

/// Drawn apart: so it changes nothing else.
fn random_ingress_bytes(seed: u64) -> usize {
    *SimRng::new(seed, Stream::Plan, 3).pick(&[200, 4 << 10, 256 << 10])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_cover_every_fault_and_many_cluster_shapes() {
        let plans: Vec<Plan> = (0..200).map(|seed| Plan::new(seed, &Options::default())).collect();
        for kind in FaultKind::value_variants().iter().filter(|kind| !kind.is_beyond_fault_model()) {
            let n = plans.iter().filter(|plan| plan.faults.contains(kind)).count();
            assert!((20..180).contains(&n), "{kind:?}: {n} of 200");
        }
        assert!(plans.iter().any(|p| p.workload.hot_key) && plans.iter().any(|p| p.workload.keys >= 1_000));
        assert!(plans.iter().any(|p| p.nodes == 5 && p.replicas == 5));
        assert!(plans.iter().any(|p| p.nodes == 5 && p.replicas == 3));
    }

    #[test]
    fn overriding_an_option_leaves_the_rest_of_the_plan_unchanged() {
        let free = Plan::new(7, &Options::default());
        let faults = vec![FaultKind::Pause];
        let fixed = Options { ops_per_s: Some(99), faults: Some(faults.clone()), ..Options::default() };
        let fixed = Plan::new(7, &fixed);
        assert_eq!((fixed.workload.ops_per_s, &fixed.faults), (99, &faults));
        assert_eq!((fixed.nodes, fixed.stores, fixed.workload.keys), (free.nodes, free.stores, free.workload.keys));
        assert_eq!(fixed.fault_gap_ns, free.fault_gap_ns);
    }
}
