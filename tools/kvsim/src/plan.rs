//! Derives a run's parameters from its seed: cluster shape, store limits, workload and enabled fault kinds.
//!
//! Each run enables only a random subset of the fault kinds, because a dominant fault would mask the others (Groce et
//! al., "Swarm Testing", 2012). The order of the RNG draws defines the meaning of every seed.

mod features;

pub use features::{Feature, Features, find_contradiction};

use crate::faults::id_set::IdSet;
pub use crate::faults::kind::FaultKind;
use crate::sim::disk_space::DiskSpacePlan;
use crate::workload::Workload;
use crate::workload::eventual::EventualPlan;
use crate::world::net::LinkQuality;
use crate::world::rng::{SimRng, Stream};
use clap::ValueEnum;
use ringkv_shard::config::StoreLimits;

const MS: u64 = 1_000_000;
/// The bandwidth of a slow network interface: 100 Mbit/s.
pub const SLOW_BYTES_PER_S: u64 = 12_500_000;
/// The range of one-way delays on a network with a round-trip time of 50 ms, in nanoseconds.
pub const WAN_DELAY_NS: std::ops::RangeInclusive<u64> = 24 * MS..=26 * MS;

/// Overrides for a run's parameters. The seed determines every parameter that is not set here.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Number of nodes.
    pub nodes: Option<usize>,
    /// Number of stores with which each node starts.
    pub stores: Option<usize>,
    /// Lets nodes restart with more stores.
    pub add_stores: bool,
    /// Number of shards, rounded up to a power of two.
    pub shards: Option<usize>,
    /// Duration of the workload and faults in virtual seconds, 120 by default, or 30 with `eventual`. The final checks
    /// take additional time.
    pub seconds: Option<u64>,
    /// Total operations per virtual second across all clients.
    pub ops_per_s: Option<u64>,
    /// Fault kinds to inject instead of those that the seed selects.
    pub faults: Option<Vec<FaultKind>>,
    /// IDs of faults to skip. The other faults keep their kinds and times.
    pub skip_faults: IdSet,
    /// Maximum number of clients.
    pub clients: Option<usize>,
    /// Disables all faults.
    pub no_faults: bool,
    /// Disables the membership faults that most seeds add to the others.
    pub fixed_membership: bool,
    /// Omits the meta group, so that the first map never changes. This suits tests of a single shard's mechanisms.
    pub static_map: bool,
    /// Limits the workload to plain gets, puts and deletes. The run of a seed then does not change with the other
    /// workloads.
    pub registers_only: bool,
    /// Omits the read snapshots. The run of a seed then does not change with their workload or their protocol.
    pub no_snapshots: bool,
    /// Adds transactions to the workload. `kvsim` sets this unless it gets `--no-transactions`.
    pub transactions: bool,
    /// Adds [closures on busy keys](crate::workload::contended) to the transactions, and shortens the run to 30 s.
    pub contended: bool,
    /// Adds an eventual keyspace of each type, and reduces the strong workload to a few plain calls.
    pub eventual: bool,
    /// Lets the operator split shards, about one in 4 s, and aims crashes at the stages of the splits.
    pub splits: bool,
    /// Adds a phase in which faults last, and the cluster must serve meanwhile.
    pub lasting_faults: bool,
    /// Uses 5 to 9 nodes, shortens the workload to 10 s, and ends with the loss of two nodes and an online recovery.
    pub recovery: bool,
    /// Replaces the random faults by a phase with [small disks](crate::sim::disk_space).
    pub disk_space: bool,
    /// Substrings of violations to discard, so that a canary can reach the checker that it tests.
    pub ignored_violations: &'static [&'static str],
    /// Also enables faults outside the fault model. Errors and unavailability are then allowed; incorrect results are
    /// not.
    pub beyond_fault_model: bool,
    /// Uses very small memtables, tables and WAL segments, so that a run flushes and compacts thousands of times.
    pub tiny_limits: bool,
    /// Limits every machine to 100 Mbit/s, and adds values of up to 16 MiB to the workload. Half of the seeds also have
    /// a round-trip time of 50 ms.
    pub slow_links: bool,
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

/// The complete parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which all RNG streams are derived.
    pub seed: u64,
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
    /// Duration of the workload and faults, in virtual nanoseconds.
    pub load_ns: u64,
    /// The client workload.
    pub workload: Workload,
    /// The eventual keyspaces and their workload, if the run has any.
    pub eventual: Option<EventualPlan>,
    /// The enabled fault kinds. If empty, no faults are injected.
    pub faults: Vec<FaultKind>,
    /// Whether an address fault accompanies 1 in 6 faults. This holds for every fourth seed, unless the options list
    /// the kinds. Address faults have their own RNG streams, so they change neither the kinds nor the times of others.
    pub address_faults: bool,
    /// Whether the run ends with an [accident](crate::sim::accidents).
    pub has_accident: bool,
    /// Whether that accident is the loss of two nodes, with an online recovery.
    pub loses_nodes: bool,
    /// Whether slow disk reads accompany 1 in 6 faults. This holds for three of four seeds that have commands, unless
    /// the options list the kinds. Like address faults, they have their own RNG streams.
    pub slow_reads: bool,
    /// The kinds of membership faults, one of which accompanies another fault about every 5 s. Every fourth seed has
    /// none, nor has a run whose options list the kinds. Like address faults, they have their own RNG streams.
    pub membership_faults: Vec<FaultKind>,
    /// The kinds of split faults, one of which accompanies another fault about every 4 s. They have their own RNG
    /// streams too. The list is empty unless the options ask for splits.
    pub split_faults: Vec<FaultKind>,
    /// Whether the run has the phase with lasting faults.
    pub lasting_faults: bool,
    /// The phase with small disks, if the run has it.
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
        if options.disk_space {
            return Plan::with_small_disks(seed, options);
        }
        if options.recovery {
            return Plan::with_lost_nodes(seed, options);
        }
        let rng = SimRng::new(seed, Stream::Plan, 0);
        // Hints need a node that is no owner.
        let node_counts = if options.eventual { [3, 4, 4, 5, 5] } else { [3, 3, 3, 4, 5] };
        let nodes = options.nodes.unwrap_or(*rng.pick(&node_counts)).max(1);
        let replicas = if nodes >= 5 { *rng.pick(&[3, 5]) } else { nodes.min(3) as u8 };
        let bits = *rng.pick(&[0, 1, 1, 2, 3]);
        let shard_bits = options.shards.map_or(bits, |n| n.max(1).next_power_of_two().trailing_zeros() as u8);
        let beyond_fault_model =
            options.beyond_fault_model || options.faults.iter().flatten().any(|kind| kind.is_beyond_fault_model());
        let workload =
            Workload { no_lease: beyond_fault_model, ..Workload::new(&SimRng::new(seed, Stream::Plan, 2), options) };
        let mut plan = Plan {
            seed,
            nodes,
            spares: 0,
            stores: options.stores.unwrap_or(*rng.pick(&[1, 1, 2])).max(1),
            shard_bits,
            replicas,
            load_ns: options.seconds.unwrap_or(if options.contended { 30 } else { 120 }) * 1_000 * MS,
            workload,
            eventual: None,
            faults: choose_faults(options, &rng),
            has_accident: options.faults.is_none() && !options.no_faults && !options.static_map,
            loses_nodes: false,
            address_faults: seed % 4 == 3 && options.faults.is_none(),
            slow_reads: seed % 4 != 1 && options.faults.is_none() && !options.registers_only,
            membership_faults: Vec::new(),
            split_faults: Vec::new(),
            lasting_faults: options.lasting_faults,
            disk_space: None,
            split_bytes: None,
            replace_after_ms: 60_000,
            move_bytes_per_s: None,
            static_map: options.static_map,
            protocol_version: ringkv_wire::limits::VERSION,
            ignored_violations: options.ignored_violations,
            skip_faults: options.skip_faults.clone(),
            beyond_fault_model,
            fault_gap_ns: (200 * MS, 1_000 * MS * *rng.pick(&[2, 4, 8])),
            lan: lan(&rng),
            bandwidth: options.slow_links.then_some(SLOW_BYTES_PER_S),
            limits: apply_tiny_limits(
                StoreLimits { ingress_bytes: random_ingress_bytes(seed), ..random_limits(&rng) },
                options.tiny_limits,
            ),
            drift_ppm: *rng.pick(&[0, 100, 10_000]),
        };
        plan.choose_membership(options);
        plan.choose_spreading();
        if options.eventual && !options.static_map {
            plan.choose_eventual(options);
        }
        if options.splits {
            plan.choose_splits(options);
        }
        if options.add_stores {
            plan.faults.extend(vec![FaultKind::AddStores; 1 + plan.faults.len() / 6]);
        }
        if options.slow_links && SimRng::new(seed, Stream::Plan, 5).ratio(1, 2) {
            plan.lan.delay_ns = WAN_DELAY_NS.into_inner();
        }
        plan
    }

    /// The meta group must keep its five voters, and each shard its three replicas, until the nodes are lost.
    fn with_lost_nodes(seed: u64, options: &Options) -> Plan {
        let rng = SimRng::new(seed, Stream::Plan, 8);
        let options = Options {
            nodes: Some(options.nodes.unwrap_or(rng.between(5, 9) as usize).max(5)),
            seconds: options.seconds.or(Some(10)),
            fixed_membership: true,
            recovery: false,
            ..options.clone()
        };
        let replace_after_ms = *rng.pick(&[3_000, 10_000, 600_000]);
        Plan { replicas: 3, replace_after_ms, has_accident: true, loses_nodes: true, ..Plan::new(seed, &options) }
    }

    /// Gives 1 seed in 8 the protocols of a large cluster, and another one as soon as its cluster grows.
    fn choose_spreading(&mut self) {
        match self.seed % 8 {
            6 => self.limits.small_stores_max = 0,
            7 => self.limits.small_stores_max = self.nodes * self.stores,
            _ => {}
        }
    }

    fn choose_membership(&mut self, options: &Options) {
        let rng = SimRng::new(self.seed, Stream::Plan, 4);
        let is_fixed = options.fixed_membership || options.static_map || options.no_faults || options.faults.is_some();
        let share = *rng.pick(&[4, 7, 10]);
        let kinds = FaultKind::value_variants().iter().filter(|kind| kind.is_membership() && rng.ratio(share, 10));
        let mut kinds: Vec<_> = kinds.copied().collect();
        kinds.extend(kinds.contains(&FaultKind::CorruptStore).then_some(FaultKind::DamageFile));
        if !is_fixed && !self.seed.is_multiple_of(4) && self.nodes >= 3 {
            self.membership_faults = kinds;
        }
        if self.is_elastic() {
            self.spares = if self.nodes < 5 { 2 } else { 1 };
            self.replace_after_ms = *rng.pick(&[1_000, 3_000, 10_000]);
            self.move_bytes_per_s = *rng.pick(&[None, None, Some(1 << 20)]);
        }
    }

    /// Adds the eventual keyspaces, and makes the run short and dense.
    fn choose_eventual(&mut self, options: &Options) {
        let rng = SimRng::new(self.seed, Stream::Plan, 6);
        self.eventual = Some(EventualPlan::new(&rng, self.nodes));
        self.load_ns = options.seconds.unwrap_or(30) * 1_000 * MS;
        self.fault_gap_ns.1 /= 2;
        // A short run would otherwise seldom evacuate a node that still serves, or rebuild a damaged replica.
        if !self.membership_faults.is_empty() && rng.ratio(2, 3) {
            self.membership_faults.extend([FaultKind::LongOutage; 4]);
        }
        if options.faults.is_none() && !options.no_faults && rng.ratio(1, 4) {
            self.faults.extend([FaultKind::CorruptTable; 3]);
        }
        // Raft's heartbeats would otherwise take most of the CPU time.
        if options.shards.is_none() {
            self.shard_bits = 0;
        }
        // The few small objects must reach tables too.
        self.limits.memtable_bytes = self.limits.memtable_bytes.min(*rng.pick(&[8 << 10, 16 << 10, 64 << 10]));
    }

    fn choose_splits(&mut self, options: &Options) {
        let rng = SimRng::new(self.seed, Stream::Plan, 7);
        self.split_faults = if options.no_faults { vec![FaultKind::Split] } else { FaultKind::SPLITS.to_vec() };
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
fn choose_faults(options: &Options, rng: &SimRng) -> Vec<FaultKind> {
    let share = *rng.pick(&[2, 4, 8]);
    let allowed = FaultKind::value_variants()
        .iter()
        .copied()
        .filter(|kind| !FaultKind::ADDRESS.contains(kind) && !kind.is_membership() && *kind != FaultKind::SlowReads)
        .filter(|kind| {
            !FaultKind::SPLITS.contains(kind)
                && ![FaultKind::LateRequests, FaultKind::AddStores, FaultKind::DamageFile].contains(kind)
        })
        .filter(|kind| options.beyond_fault_model || !kind.is_beyond_fault_model());
    let mut selected: Vec<_> = allowed.filter(|_| rng.ratio(share, 10)).collect();
    selected.extend(selected.contains(&FaultKind::OldMessages).then_some(FaultKind::LateRequests));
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

/// Uses a separate RNG stream, so that this draw does not affect the other parameters.
fn random_ingress_bytes(seed: u64) -> usize {
    *SimRng::new(seed, Stream::Plan, 3).pick(&[200, 4 << 10, 256 << 10])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_cover_every_fault_and_many_cluster_shapes() {
        let plans: Vec<Plan> = (0..200).map(|seed| Plan::new(seed, &Options::default())).collect();
        let kinds = FaultKind::value_variants().iter().filter(|kind| !FaultKind::SPLITS.contains(kind));
        for kind in kinds.filter(|kind| !kind.is_beyond_fault_model() && **kind != FaultKind::AddStores) {
            let accompanies = |p: &Plan| {
                (p.address_faults && FaultKind::ADDRESS.contains(kind))
                    || (p.slow_reads && *kind == FaultKind::SlowReads)
            };
            let is_listed = |p: &Plan| p.faults.contains(kind) || p.membership_faults.contains(kind);
            let n = plans.iter().filter(|p| is_listed(p) || accompanies(p)).count();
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
