//! The checks of balance and of failure domains: pure functions of the map, the reports and the planner's moves.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use ringkv_wire::msg::admin::PlanReport;
use ringkv_wire::ring::topology::{META_POOL, ShardInfo, ShardState};
use ringkv_wire::store_status::StoreStatus;

use super::cluster::{machine_count, reports};
use super::finding::Severity::{Note, Warning};
use super::finding::{Check, Findings, Reporter};
use super::machine::Subject;
use crate::health::Verdict;
use crate::text::{count, names};
use crate::{ClusterMap, NodeId, ShardId, Survey};

/// A smaller excess of bytes is no imbalance, because the stores flush and compact at different times.
const EXCESS_BYTES_MIN: u64 = 256 << 20;
/// The throttle keeps a tree below this number of sorted runs, as long as the tree can be compacted.
const SORTED_RUNS_MAX: u64 = 32;

/// Runs the checks of balance. `plan` is `None` if the meta leader did not answer.
pub fn check(survey: &Survey, plan: Option<&PlanReport>, subjects: &[Subject], findings: &mut Findings) {
    if let Some(plan) = plan {
        replicas(&survey.map, plan, findings.of(Check::Replicas));
    }
    // A node that is down, a move or a split explains an imbalance, and has a finding of its own.
    let is_settled =
        survey.map.shards.iter().all(|shard| !matches!(shard.state, ShardState::Moving | ShardState::Splitting));
    if survey.health.verdict() == Verdict::Healthy && is_settled {
        leaders(survey, subjects, findings.of(Check::Leaders));
        super::space::rebuild_room(survey, findings.of(Check::DiskSpace));
        // Inherited tables also hold the keys of the sibling.
        if plan.is_none_or(|plan| plan.rewriting.is_empty()) {
            bytes(survey, findings.of(Check::Bytes));
        }
    }
    sorted_runs(survey, findings.of(Check::Compaction));
    racks(&survey.map, findings.of(Check::Racks));
    machines(&survey.map, subjects, findings.of(Check::Racks));
}

/// Warns of stores whose compactions are far behind. Without debt, the runs overlap too little to matter.
fn sorted_runs(survey: &Survey, mut out: Reporter<'_>) {
    for status in survey.replies.values().flatten() {
        let [runs, debt_bytes] = ["runs_max", "debt_bytes"].map(|name| status.engine.get(name).copied().unwrap_or(0));
        if runs > SORTED_RUNS_MAX && debt_bytes > 0 {
            let remedy = "Check the node's log, its free space and the speed of its disk, or lower the write rate.";
            out.add(Warning, "Compaction is far behind, so reads and writes are slow.", remedy)
                .on(status.store, format!("{runs} sorted runs, and a debt of {}", ByteSize(debt_bytes)));
        }
    }
}

/// The planner defines the balance of replicas, with all its rules for weights and racks.
fn replicas(map: &ClusterMap, plan: &PlanReport, mut out: Reporter<'_>) {
    let mut changes: BTreeMap<NodeId, isize> = BTreeMap::new();
    for step in plan.moves() {
        step.to.into_iter().for_each(|store| *changes.entry(store.node).or_default() += 1);
        step.from.into_iter().for_each(|store| *changes.entry(store.node).or_default() -= 1);
    }
    for (node, change) in changes {
        let finding = match plan.paused {
            true => out.add(Warning, "Replicas need to move, but moves are paused.", "Run `kvctl moves resume`."),
            false => out.add(Note, "Replicas are moving to their places.", "Wait for `kvctl moves --wait`."),
        };
        let task = match change {
            ..0 => format!("lose {}", change.unsigned_abs()),
            0 => "keep that number".to_owned(),
            _ => format!("gain {change}"),
        };
        finding.on(node, format!("has {} in the map, and is to {task}", count(map.replica_count(node), "replica")));
    }
    for obstacle in &plan.obstacles {
        out.add(
            Warning,
            "Replicas need to move or a shard needs to split, but cannot.",
            "Remove the obstacle, and watch `kvctl moves`.",
        )
        .on("cluster", obstacle);
    }
}

fn leaders(survey: &Survey, subjects: &[Subject], mut out: Reporter<'_>) {
    for node in survey.map.nodes.iter().filter(|node| node.leaders_evicted) {
        let remedy = "If that is no longer needed, run `kvctl node leaders NODE on`.";
        out.add(Note, "A node's leaders are turned off.", remedy).on(node.id, "leads only if no other replica can");
    }
    if survey.map.nodes.iter().any(|node| node.leaders_evicted) {
        return;
    }
    // For each node: the shards that it leads, and its share if all replicas led equally often.
    let mut loads: BTreeMap<NodeId, (usize, f64)> = BTreeMap::new();
    for shard in survey.health.shards.iter().filter(|shard| !shard.is_eventual) {
        for replica in &shard.replicas {
            let (led, share) = loads.entry(replica.store.node).or_default();
            *led += usize::from(shard.leader == Some(replica.store));
            *share += 1.0 / shard.replicas.len() as f64;
        }
    }
    // Nodes on one machine share its CPUs anyway.
    let severity = if machine_count(subjects) > 1 { Warning } else { Note };
    for (node, (led, share)) in loads.into_iter().filter(|&(_, (led, share))| led as f64 > share * 1.5 + 2.0) {
        let remedy = "After a restart, leaders return to their preferred nodes within a minute. If this lasts, check the \
                      other nodes' logs and load; a preferred node must be connected and up to date.";
        out.add(severity, "A node leads far more shards than its share, and so does most of the work.", remedy)
            .on(node, format!("leads {led} shards, and its share is {share:.0}"));
    }
}

/// Returns the shard and the size of each replica of a store.
pub fn replica_sizes(report: &StoreStatus) -> impl Iterator<Item = (ShardId, u64)> {
    let strong = report.shards.iter().map(|replica| (replica.shard, replica.table_bytes));
    strong.chain(report.eventual.replicas.iter().map(|replica| (replica.shard, replica.bytes)))
}

fn bytes(survey: &Survey, mut out: Reporter<'_>) {
    let map = &survey.map;
    // The smallest replica of a shard has the least dead data.
    let mut sizes: BTreeMap<ShardId, u64> = BTreeMap::new();
    for (shard, bytes) in survey.replies.values().flatten().flat_map(replica_sizes) {
        sizes.entry(shard).and_modify(|least| *least = bytes.min(*least)).or_insert(bytes);
    }
    let size = |shard: &ShardInfo| sizes.get(&shard.id).copied().unwrap_or(0);
    let exceeds = |bytes: u64, usual: u64| bytes.saturating_sub(usual) > usual.max(EXCESS_BYTES_MIN);
    for pool in &map.pools {
        let shards = || map.shards.iter().filter(|shard| shard.id.pool() == pool.id);
        // Each size is scaled to the narrowest hash range, because a shard that has not split holds more keys.
        let deepest = shards().map(|shard| shard.id.depth(pool.shard_bits)).max().unwrap_or(0);
        let scale = |shard: &ShardInfo| 1u64 << (deepest - shard.id.depth(pool.shard_bits));
        let mut sorted: Vec<u64> = shards().map(|shard| size(shard) / scale(shard)).collect();
        sorted.sort_unstable();
        let median = sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        let usual = |shard: &ShardInfo| median.saturating_mul(scale(shard));
        for shard in shards().filter(|shard| exceeds(size(shard), usual(shard))) {
            let remedy = "Look for a hash tag or a routed prefix that many keys share, and spread those keys.";
            let observed = format!("{}, and {} is usual for its range", ByteSize(size(shard)), ByteSize(usual(shard)));
            out.add(Warning, "A shard is over twice as large as the others of its pool.", remedy)
                .on(shard.id, observed);
        }
    }
    for node in &map.nodes {
        let mut held = 0u64;
        let mut needed = 0u64;
        for (shard, bytes) in reports(survey, node).flat_map(replica_sizes) {
            held = held.saturating_add(bytes);
            needed = needed.saturating_add(sizes[&shard]);
        }
        if exceeds(held, needed) {
            let problem = "A node uses over twice as much space as other nodes use for the same shards.";
            out.add(Warning, problem, "Run `kvctl compact --node NODE`, and check that its disk keeps up.")
                .on(node.id, format!("{} instead of {}", ByteSize(held), ByteSize(needed)));
        }
    }
}

/// Returns the Raft shards that would lose their majority with one failure domain, although they tolerate the loss of
/// one node. A node for which `domain` returns `None` is a domain of its own.
fn fragile_shards<'a>(map: &ClusterMap, domain: impl Fn(NodeId) -> Option<&'a str>) -> BTreeMap<&'a str, Vec<String>> {
    let mut fragile: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let settled = map.serving_shards().filter(|shard| shard.state != ShardState::Moving && shard.replicas.len() > 2);
    for shard in settled.filter(|shard| map.eventual_pool(shard.id).is_none()) {
        let domains: Vec<&str> = shard.stores().filter_map(|store| domain(store.node)).collect();
        for &name in domains.iter().collect::<BTreeSet<_>>() {
            if domains.iter().filter(|other| **other == name).count() * 2 >= shard.replicas.len() {
                fragile.entry(name).or_default().push(shard.id.to_string());
            }
        }
    }
    fragile
}

fn racks(map: &ClusterMap, mut out: Reporter<'_>) {
    let active = || map.active_nodes().filter(|node| !node.meta_only);
    let mut weights: BTreeMap<&str, u64> = BTreeMap::new();
    active().for_each(|node| *weights.entry(&node.rack).or_default() += u64::from(node.total_weight()));
    // A cluster in one rack, or without rack names, makes no claim to survive the loss of a rack.
    if weights.len() < 2 {
        return;
    }
    for node in active().filter(|node| node.rack.is_empty()) {
        let problem = "Only some nodes name their rack. Each other node counts as a rack of its own.";
        out.add(Warning, problem, "Restart these nodes with --rack, one at a time.").on(node.id, "has no rack");
    }
    let rack = |node| map.node(node).map(|node| node.rack.as_str()).filter(|rack| !rack.is_empty());
    for (rack, shards) in fragile_shards(map, rack) {
        let remedy = "Spread the nodes over at least 3 racks, with enough nodes in each.";
        out.add(Warning, "Shards would lose their majority with a single rack.", remedy)
            .on(format!("rack {rack}"), format!("shards {}", names(shards)));
    }
    let has_copy_per_rack = map.pools.iter().any(|p| p.id != META_POOL && usize::from(p.replicas) == weights.len());
    let least = weights.values().min().unwrap_or(&0);
    let most = weights.values().max().unwrap_or(&0);
    if has_copy_per_rack && !weights.contains_key("") && *most > least * 2 {
        for (rack, weight) in &weights {
            let problem =
                "Each rack holds a copy of everything, but the racks differ in capacity by over a factor of 2.";
            out.add(Warning, problem, "Add nodes to the small racks, whose nodes fill up first.")
                .on(format!("rack {rack}"), format!("total weight {weight}"));
        }
    }
}

fn machines(map: &ClusterMap, subjects: &[Subject], mut out: Reporter<'_>) {
    if machine_count(subjects) < 2 {
        return;
    }
    let machines: BTreeMap<NodeId, &str> =
        subjects.iter().filter_map(|subject| Some((subject.node?, subject.facts.boot_id.as_deref()?))).collect();
    for (machine, shards) in fragile_shards(map, |node| machines.get(&node).copied()) {
        for (node, _) in machines.iter().filter(|(_, id)| **id == machine) {
            let remedy = "Use at least 3 machines, and give the nodes of one machine the same --rack.";
            out.add(Warning, "Shards would lose their majority with a single machine that runs several nodes.", remedy)
                .on(node, format!("shards {}", names(&shards)));
        }
    }
}
