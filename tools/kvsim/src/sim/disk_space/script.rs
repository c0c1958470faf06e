//! Derives the cluster, the disk sizes and the steps of the phase from the seed.

use crate::plan::{Features, Options, Plan};
use crate::world::rng::{SimRng, Stream};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;

/// The replica count of both data pools.
const REPLICAS: u8 = 3;
const SHORT_REST: Step = Step::Rest { quiet_ms: 8_000 };
/// Outlasts the minute for which balancing avoids a node that was nearly full.
const LONG_REST: Step = Step::Rest { quiet_ms: 70_000 };

/// One step of the phase. The sizes are those of one copy.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Writes values to all strong and eventual shards.
    Spread { bytes: u64 },
    /// Writes values with one hash tag.
    Grow { tag: u64, bytes: u64 },
    /// Writes eventual values with a short TTL, each under a new key.
    Cache { bytes: u64 },
    /// Deletes the values of a hash tag.
    Delete { tag: u64 },
    /// Keeps the data constant until no replica has moved for `quiet_ms`.
    Rest { quiet_ms: u64 },
    /// Powers a machine off.
    Stop(usize),
    /// Starts a machine. The spare one joins.
    Start(usize),
}

/// The parameters of the phase with small disks.
#[derive(Clone, Debug)]
pub struct DiskSpacePlan {
    /// The number of racks, or `None` if each machine has its own.
    pub racks: Option<usize>,
    /// The disk size of each machine.
    pub(super) disk_bytes: Vec<u64>,
    /// The free space at which a node refuses writes.
    pub(super) reserve_bytes: u64,
    /// The pause between two writes of a growing tag.
    pub(super) write_gap_ms: u64,
    pub(super) steps: Vec<Step>,
}

impl Plan {
    /// Returns the plan of a run that checks the placement. A brief eventual workload without faults precedes the
    /// phase.
    pub(crate) fn with_placement(seed: u64, options: &Options, features: Features) -> Plan {
        let rng = SimRng::new(seed, Stream::Plan, 30);
        let options = Options {
            nodes: options.nodes.or(Some(*rng.pick(&[3, 4, 4, 5, 6, 6, 7]))),
            shards: options.shards.or(Some(*rng.pick(&[4, 4, 8]))),
            // A second store doubles the reserve, and with it the data and the CPU time.
            stores: options.stores.or((!seed.is_multiple_of(2)).then_some(1)),
            seconds: options.seconds.or(Some(2)),
            ..options.clone()
        };
        let mut plan = Plan::with_features(seed, &options, features);
        plan.spares = 1;
        plan.replicas = plan.replicas.min(REPLICAS);
        plan.replace_after_ms = *rng.pick(&[5_000, 3_600_000]);
        plan.move_bytes_per_s = *rng.pick(&[None, None, Some(1 << 20)]);
        for (setting, replicas, shards) in plan.eventual.iter_mut().flat_map(|it| &mut it.keyspaces) {
            setting.write_quorum = None;
            *replicas = plan.replicas;
            *shards = 2;
        }
        plan.limits = small_limits();
        let reserve_bytes = plan.stores as u64 * plan.limits.working_disk_bytes();
        plan.limits.disk_reserve_bytes = Some(reserve_bytes);
        let disk_bytes = draw_disks(&rng, plan.nodes + plan.spares, reserve_bytes);
        plan.disk_space = Some(DiskSpacePlan {
            racks: rng.ratio(1, 4).then_some(*rng.pick(&[2, 3])),
            write_gap_ms: *rng.pick(&[20, 50, 150]),
            steps: draw_steps(&rng, plan.nodes, &disk_bytes, reserve_bytes),
            disk_bytes,
            reserve_bytes,
        });
        plan
    }
}

pub(super) fn small_limits() -> StoreLimits {
    StoreLimits {
        memtable_bytes: 128 << 10,
        cache_bytes: 256 << 10,
        table_bytes: 64 << 10,
        segment_bytes: 128 << 10,
        wal_retention_bytes: 256 << 10,
        // The values of the workload would shrink to almost nothing.
        compression: Compression::None,
        scrub_bytes_per_s: 0,
        ..StoreLimits::default()
    }
}

/// Draws small and large disks, so that a tag can fill a small one and still fit well on a large one.
pub(super) fn draw_disks(rng: &SimRng, machines: usize, reserve_bytes: u64) -> Vec<u64> {
    let large_percent = *rng.pick(&[0, 50, 70, 70]);
    let kib = |_| if rng.ratio(large_percent, 100) { rng.between(5_500, 7_500) } else { rng.between(1_500, 2_500) };
    (0..machines).map(kib).map(|kib| 3 * reserve_bytes + (kib << 10)).collect()
}

fn draw_steps(rng: &SimRng, nodes: usize, disk_bytes: &[u64], reserve_bytes: u64) -> Vec<Step> {
    let smallest_bytes = disk_bytes.iter().copied().min().unwrap_or(0);
    let largest_bytes = disk_bytes.iter().copied().max().unwrap_or(0);
    let tag = rng.below(1_000);
    let moderate_bytes = (smallest_bytes - reserve_bytes) * rng.between(70, 130) / 100;
    let mut steps = vec![
        Step::Spread { bytes: rng.between(300, 900) << 10 },
        Step::Grow { tag, bytes: if rng.ratio(1, 3) { largest_bytes } else { moderate_bytes } },
    ];
    if rng.ratio(1, 3) {
        steps.extend([SHORT_REST, Step::Grow { tag: tag + 1, bytes: moderate_bytes / 2 }]);
    }
    steps.extend([*rng.pick(&[SHORT_REST, SHORT_REST, LONG_REST]), Step::Delete { tag }, SHORT_REST]);
    if rng.ratio(1, 2) {
        let at = *rng.pick(&[1, steps.len()]);
        steps.splice(at..at, [Step::Cache { bytes: smallest_bytes }, SHORT_REST]);
    }
    let victim = rng.below(nodes as u64) as usize;
    let at = rng.between(1, steps.len() as u64 - 1) as usize;
    match rng.below(6) {
        0 => {}
        1 => steps.insert(at, Step::Start(nodes)),
        _ if nodes < REPLICAS.into() => {}
        2 => drop(steps.splice(at..at, [Step::Stop(victim), Step::Start(victim)])),
        3 => steps.insert(at, Step::Stop(victim)),
        _ => {
            steps.insert(at, Step::Stop(victim));
            steps.extend([Step::Start(victim), SHORT_REST]);
        }
    }
    steps
}
