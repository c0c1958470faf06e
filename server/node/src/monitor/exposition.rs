//! The body of `/metrics`: every metric of a node, with its help text. `docs/operate/monitoring.md` lists the same
//! ones.
//!
//! All values are of the whole node. A label per store would multiply the series by the number of cores, and the status
//! reply already has the figures of each store. Apart from those of `keyspaces`, every series is always present.

mod keyspaces;
mod page;
mod stalls;
#[cfg(test)]
mod tests;

use super::stores::StoreState;
use super::{Snapshot, replicas_on};
use bytes::Bytes;
use page::Page;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;
use ringkv_core::gossip::State;
use ringkv_shard::metrics::{ERROR_REASONS, Operation};
use ringkv_wire::ring::topology::{NodeState, ReplicaRole};
use ringkv_wire::store_status::Cause;
use std::fmt::Result;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

/// Returns the metrics in the Prometheus text format, version 0.0.4.
pub fn render(snapshot: &Arc<Snapshot>) -> Bytes {
    let mut registry = Registry::default();
    let mut body = String::new();
    registry.register_collector(Box::new(Metrics(snapshot.clone())));
    // Writing to a `String` cannot fail.
    let _ = text::encode_registry(&mut body, &registry);
    body.into()
}

#[derive(Debug)]
struct Metrics(Arc<Snapshot>);

impl Collector for Metrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result {
        let mut page = Page(encoder);
        let parts = [
            identity,
            requests,
            stalls::write,
            keyspaces::write,
            transactions,
            storage,
            memory,
            raft,
            moves,
            splits,
            membership,
            eventual,
            tls,
            process,
        ];
        parts.iter().try_for_each(|part| part(&mut page, &self.0))
    }
}

impl Snapshot {
    /// Returns the sum of a counter of the stores. It is 0 until a store has opened.
    fn counter(&self, name: &str) -> u64 {
        let counters = &self.totals.counters;
        debug_assert!(counters.is_empty() || counters.contains_key(name), "the stores have no counter {name}");
        counters.get(name).map_or(0, |count| *count)
    }
}

/// Writes what the node is, and whether it serves.
fn identity(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let version = [("version", env!("CARGO_PKG_VERSION"))];
    page.series("ringkv_build_info", "Always 1. The label is the node's release.", [(version, 1_u64)])?;
    let (id, cluster) =
        node.member.as_ref().map(|(id, map, _)| (format!("n{}", id.0), map.cluster.to_string())).unwrap_or_default();
    let labels = [("cluster", cluster.as_str()), ("node", &id), ("name", &node.name)];
    page.series(
        "ringkv_node_info",
        "Always 1. The labels cluster and node are empty until the node has joined.",
        [(labels, 1_u64)],
    )?;
    let active = node.member.as_ref().map_or(0, |(_, map, _)| map.version);
    page.value(
        "ringkv_protocol_version",
        "The cluster's active protocol version, or 0 before the node has joined.",
        u64::from(active),
    )?;
    let stores = |name| (name, node.stores.iter().filter(|state| state.name() == name).count());
    page.family(
        "ringkv_stores",
        "Stores by state. A corrupt store waits for its reset.",
        "state",
        StoreState::NAMES.map(stores),
    )?;
    let count = |cause: Cause| (cause.explain().label, node.conditions.iter().filter(|it| **it == cause).count());
    let help = "Problems that have lasted for 2 s, by cause. `kvctl status` gives their remedies.";
    page.family("ringkv_conditions", help, "cause", Cause::OF_CONDITIONS.map(count))?;
    page.value("ringkv_ready", "1 if /readyz answers 200, otherwise 0.", u64::from(node.problems.is_empty()))
}

/// Writes the expiry of the certificates, and the input that failed authentication.
fn tls(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let times = node.tls.map(|tls| tls.expiries).map(|it| [Some(it.certificate_s), Some(it.authority_s), it.token_s]);
    let expiry_s = times.unwrap_or_default().map(|time_s| time_s.map_or(f64::INFINITY, |time_s| time_s as f64));
    page.family(
        "ringkv_tls_expiry_timestamp_seconds",
        "Unix time at which the node's certificate chain, its first CA or the first token expires, or infinity.",
        "certificate",
        ["node", "ca", "token"].into_iter().zip(expiry_s),
    )?;
    page.family(
        "ringkv_tls_failures_total",
        "Inbound connections without a valid TLS handshake, and gossip datagrams that were forged or replayed.",
        "kind",
        ["handshake", "gossip"].into_iter().zip(node.tls.map_or([0; 2], |tls| tls.failures)),
    )
}

/// Writes the requests of clients.
fn requests(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let gauges = &node.gauges;
    let timed = Operation::TIMED.map(|op| (op.name(), &node.totals.operations[op as usize]));
    let answered = timed.map(|(op, totals)| (op, totals.latency.count() + totals.errors.iter().sum::<u64>()));
    page.family("ringkv_requests_total", "Requests that were answered, including rejected ones.", "op", answered)?;
    page.value(
        "ringkv_access_denied_total",
        "Connections and requests that were refused for their credential or its rights.",
        node.counter("access_denied"),
    )?;
    page.family(
        "ringkv_overload_refusals_total",
        "Calls that clients have refused while they waited for this node, and requests that its stores found no room for.",
        "by",
        [("client", node.counter("refused_by_clients")), ("store", node.counter("busy"))],
    )?;
    let errors = Operation::TIMED.into_iter().chain([Operation::Other]).flat_map(|op| {
        let counts = node.totals.operations[op as usize].errors;
        ERROR_REASONS.map(|reason| [("op", op.name()), ("reason", reason)]).into_iter().zip(counts)
    });
    page.series("ringkv_request_errors_total", "Requests that were rejected. Clients retry most of them.", errors)?;
    page.histograms(
        "ringkv_request_duration_seconds",
        "Time from the arrival of a request to its reply, without rejected requests.",
        timed.map(|(op, totals)| ([("op", op)], &totals.latency)),
    )?;
    page.family(
        "ringkv_keys_total",
        "Keys that clients have read or written; for scans, rows; for commands, commands.",
        "op",
        timed.map(|(op, totals)| (op, totals.keys)),
    )?;
    page.value("ringkv_watch_polls_total", "Watch polls that were answered.", node.counter("watch_polls"))?;
    page.family(
        "ringkv_connections",
        "Open inbound connections.",
        "role",
        [("client", gauges.client_connections), ("peer", gauges.peer_connections)],
    )?;
    page.value(
        "ringkv_event_loop_lag_seconds",
        "The largest recent delay of any store's event loop, at most 0.3 s.",
        gauges.loop_lag_ns as f64 / 1e9,
    )
}

/// Writes the transactions across shards, and their locks.
fn transactions(page: &mut Page<'_>, node: &Snapshot) -> Result {
    page.family(
        "ringkv_transactions_total",
        "Transactions that the node has coordinated. In a failed one, a condition or a step has failed.",
        "result",
        [("committed", node.counter("transactions_committed")), ("failed", node.counter("transactions_failed"))],
    )?;
    page.value(
        "ringkv_transaction_conflicts_total",
        "Attempts that a coordinator started again, after a lock conflict or the expiry of a key.",
        node.counter("transaction_conflicts"),
    )?;
    page.value(
        "ringkv_transaction_attempts_abandoned_total",
        "Attempts that a coordinator gave up, so that their clients had to retry.",
        node.counter("transactions_abandoned"),
    )?;
    page.value(
        "ringkv_transaction_lock_waits_total",
        "Times that a plain request waited for the locks of a transaction.",
        node.counter("transaction_lock_waits"),
    )?;
    page.value(
        "ringkv_transaction_lock_refusals_total",
        "Keys and operations that were refused, because a transaction kept them locked.",
        node.counter("keys_refused_as_locked"),
    )?;
    page.value(
        "ringkv_transaction_oldest_lock_age_seconds",
        "The age of the oldest lock of a transaction, in the shards that the node leads.",
        node.gauges.oldest_lock_age_ms as f64 / 1e3,
    )?;
    page.value(
        "ringkv_transaction_stuck_shards",
        "Shards that the node leads with a lock whose outcome is overdue.",
        node.gauges.stuck_lock_shards,
    )
}

/// Writes the WAL, the trees and the disk.
fn storage(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let gauges = &node.gauges;
    page.histogram(
        "ringkv_wal_fsync_duration_seconds",
        "Time from the submission of a WAL batch until it is durable.",
        &node.totals.wal_fsync,
    )?;
    page.value("ringkv_wal_written_bytes_total", "Bytes written to the WALs.", node.counter("wal_written_bytes"))?;
    page.value(
        "ringkv_compaction_debt_bytes",
        "Estimated bytes that compactions must read until none is due.",
        gauges.debt_bytes,
    )?;
    page.value("ringkv_sorted_runs", "The most sorted runs in one tree. A lookup checks each.", gauges.sorted_runs)?;
    page.value("ringkv_compactions_total", "Completed compactions.", node.counter("compactions"))?;
    page.value(
        "ringkv_compaction_written_bytes_total",
        "Table bytes written by compactions.",
        node.counter("compacted_bytes"),
    )?;
    page.value("ringkv_flushes_total", "Completed memtable flushes.", node.counter("flushes"))?;
    page.value("ringkv_flush_written_bytes_total", "Table bytes written by flushes.", node.counter("flushed_bytes"))?;
    page.value(
        "ringkv_writes_throttled_total",
        "Write replies that were delayed because flushes or compactions were behind.",
        node.counter("writes_throttled"),
    )?;
    page.family(
        "ringkv_disk_used_bytes",
        "Size of the node's files.",
        "kind",
        [("tables", gauges.table_bytes), ("wal", gauges.wal_bytes)],
    )?;
    page.value(
        "ringkv_disk_available_bytes",
        "Free space on the file system of the data directory.",
        node.process.disk_available_bytes,
    )?;
    page.value(
        "ringkv_disk_capacity_bytes",
        "Size of the file system of the data directory.",
        node.process.disk_capacity_bytes,
    )?;
    page.value(
        "ringkv_wal_retention_bytes",
        "The WAL that the stores may keep. It grows while a replica is away.",
        gauges.wal_retention_bytes,
    )?;
    page.value("ringkv_disk_full", "1 while a store lacks disk space.", gauges.disk_full)?;
    page.value(
        "ringkv_corrupt_replicas",
        "Replicas with known corruption that is not repaired yet.",
        gauges.corrupt_replicas,
    )?;
    page.value(
        "ringkv_corruptions_found_total",
        "Replicas that were found to be corrupt.",
        node.counter("corruptions_found") + node.counter("eventual_replicas_damaged"),
    )?;
    page.value(
        "ringkv_corruptions_repaired_total",
        "Corrupt Raft replicas that were replaced with a peer's tables.",
        node.counter("corruptions_repaired"),
    )
}

/// Writes the memory, the pins and the block cache.
fn memory(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let gauges = &node.gauges;
    let owners = [
        ("memtables", gauges.memtable_bytes),
        ("pins", gauges.pinned_memory_bytes),
        ("block_cache", gauges.cache_bytes),
        ("table_indexes", gauges.index_bytes),
        ("raft_logs", gauges.raft_bytes),
        ("sessions", gauges.session_bytes),
    ];
    let other = ("other", node.process.resident_bytes.saturating_sub(owners.iter().map(|(_, bytes)| bytes).sum()));
    page.family(
        "ringkv_memory_bytes",
        "Memory by owner. The owner other is the rest of the resident size.",
        "owner",
        owners.into_iter().chain([other]),
    )?;
    page.value("ringkv_memory_budget_bytes", "The node's memory budget.", node.process.budget_bytes)?;
    page.value(
        "ringkv_memory_short",
        "1 while the node is close to its budget although it has shrunk its caches.",
        u64::from(node.process.is_short_of_memory),
    )?;
    page.value("ringkv_pins", "States of replicas that are kept for read snapshots and backups.", gauges.pins)?;
    page.value("ringkv_pinned_disk_bytes", "Obsolete tables that only pins keep.", gauges.pinned_disk_bytes)?;
    page.value("ringkv_holds_total", "Pauses of a shard's writes for a read snapshot.", node.counter("holds"))?;
    page.value("ringkv_cache_hits_total", "Block cache hits.", node.counter("cache_hits"))?;
    page.value("ringkv_cache_misses_total", "Block cache misses.", node.counter("cache_misses"))
}

/// Writes the replicas and their Raft groups.
fn raft(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let gauges = &node.gauges;
    page.family(
        "ringkv_replicas",
        "Replicas on the node. The mode strong includes the meta group.",
        "mode",
        [("strong", gauges.raft_replicas), ("eventual", gauges.eventual_replicas)],
    )?;
    page.value(
        "ringkv_leader_keys",
        "Estimated live keys in the strong shards that the node leads.",
        gauges.leader_keys,
    )?;
    page.value("ringkv_raft_leaders", "Shards that the node leads, including the meta group.", gauges.leaders)?;
    page.value("ringkv_raft_leaderless_replicas", "Raft replicas that know no leader.", gauges.leaderless)?;
    page.value(
        "ringkv_raft_under_replicated_shards",
        "Shards that the node leads with a voter that is silent or needs a snapshot.",
        gauges.under_replicated,
    )?;
    page.value(
        "ringkv_raft_follower_lag_entries",
        "The most committed entries that any voter lacks, in the shards that the node leads.",
        gauges.follower_lag_entries,
    )?;
    page.value(
        "ringkv_raft_apply_lag_entries",
        "The most committed entries that any replica on the node has not applied.",
        gauges.apply_lag_entries,
    )?;
    page.family(
        "ringkv_raft_elections_total",
        "Elections that the node's replicas have run. Leadership transfers count as won.",
        "result",
        [("won", node.counter("elections_won")), ("timed_out", node.counter("elections_timed_out"))],
    )?;
    page.value(
        "ringkv_raft_quorums_lost_total",
        "Times that a leader stepped down because a majority stopped replying.",
        node.counter("quorums_lost"),
    )?;
    page.value("ringkv_meta_leader", "1 if the node leads the meta group.", gauges.leads_meta)
}

/// Writes the splits of shards.
fn splits(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let splitting = node
        .member
        .as_ref()
        .map_or(0, |(id, map, _)| replicas_on(map, *id).filter(|(shard, _)| !shard.is_serving()).count());
    page.value("ringkv_splitting_replicas", "Replicas on this node whose shard is splitting.", splitting)?;
    page.value(
        "ringkv_inherited_table_rewrites_total",
        "Compactions that were started to remove a sibling's keys from a table of a split.",
        node.counter("inherited_table_rewrites"),
    )
}

/// Writes the moves of replicas, and snapshot transfers.
fn moves(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let moving = |role| {
        node.member.as_ref().map_or(0, |(id, map, _)| replicas_on(map, *id).filter(|(_, own)| *own == role).count())
    };
    page.family(
        "ringkv_moving_replicas",
        "Replicas that are moving to or from this node.",
        "direction",
        [("joining", moving(ReplicaRole::Joining)), ("leaving", moving(ReplicaRole::Leaving))],
    )?;
    page.value("ringkv_replicas_created_total", "Replicas created.", node.counter("replicas_created"))?;
    page.value("ringkv_replicas_deleted_total", "Replicas deleted.", node.counter("replicas_deleted"))?;
    page.value("ringkv_snapshots_in_flight", "Snapshots being sent or received.", node.gauges.snapshots)?;
    page.family(
        "ringkv_snapshots_total",
        "Snapshot transfers.",
        "event",
        [
            ("sent", node.counter("snapshots_sent")),
            ("installed", node.counter("snapshots_installed")),
            ("interrupted", node.counter("snapshots_interrupted")),
        ],
    )?;
    page.family(
        "ringkv_snapshot_bytes_total",
        "Table bytes of snapshot transfers.",
        "direction",
        [("sent", node.counter("snapshot_bytes_sent")), ("received", node.counter("snapshot_bytes_received"))],
    )
}

/// Writes the cluster map and the gossip view.
fn membership(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let (map, gossip) = node.member.as_ref().map(|(_, map, gossip)| (map, gossip)).unzip();
    page.value("ringkv_map_epoch", "The epoch of the node's cluster map.", map.map_or(0, |map| map.epoch))?;
    let raft_shards = map.map(|map| map.serving_shards().filter(|it| map.eventual_pool(it.id).is_none()).count());
    page.value(
        "ringkv_raft_shards",
        "Raft shards in the node's cluster map, including the meta group. Each should have one leader.",
        raft_shards.unwrap_or(0),
    )?;
    let times = map.and_then(|map| map.last_backup_ms).zip(ringkv_net::tls::steady_time());
    page.value(
        "ringkv_backup_age_seconds",
        "Time since the end of the cluster's last complete backup. Infinite if it has had none.",
        times.map_or(f64::INFINITY, |(last_ms, now_s)| now_s.saturating_sub(last_ms / 1_000) as f64),
    )?;
    let states = [
        ("active", NodeState::Active),
        ("draining", NodeState::Draining),
        ("dead", NodeState::Dead),
        ("replaced", NodeState::Replaced),
        ("evicted", NodeState::Evicted),
    ];
    let nodes = |state| map.map_or(0, |map| map.nodes.iter().filter(|node| node.state == state).count());
    page.family(
        "ringkv_cluster_nodes",
        "Nodes in the node's cluster map. All nodes report the same, so use max().",
        "state",
        states.map(|(name, state)| (name, nodes(state))),
    )?;
    let states =
        [("alive", State::Alive), ("suspect", State::Suspect), ("down", State::Down), ("unknown", State::Unknown)];
    // A superseded node would raise an alert until an operator removes it.
    let is_expected = |node| map.is_none_or(|map| !map.is_superseded(node));
    let members = |state| gossip.map_or(0, |view| view.members_in(state).filter(|&node| is_expected(node)).count());
    page.family(
        "ringkv_gossip_members",
        "Members in this node's gossip view, including itself.",
        "state",
        states.map(|(name, state)| (name, members(state))),
    )?;
    page.value(
        "ringkv_gossip_phi_max",
        "The highest suspicion level among the nodes that this node monitors.",
        gossip.map_or(0.0, |view| view.phi_max()),
    )?;
    let counter = |name| gossip.map_or(0, |view| view.counter(name));
    page.family(
        "ringkv_gossip_suspicions_total",
        "Suspicions that this node has raised about others, or has refuted about itself.",
        "kind",
        [("raised", counter("suspicions_raised")), ("refuted", counter("suspicions_refuted"))],
    )
}

/// Writes the hints and the repair of eventual keyspaces.
fn eventual(page: &mut Page<'_>, node: &Snapshot) -> Result {
    page.value("ringkv_hints", "Writes that the node holds as hints for other nodes.", node.gauges.hints)?;
    page.value("ringkv_hint_bytes", "Size of the hints.", node.gauges.hint_bytes)?;
    page.family(
        "ringkv_hint_events_total",
        "Hints by what happened to them.",
        "event",
        [
            ("stored", node.counter("hints_stored")),
            ("delivered", node.counter("hints_delivered")),
            ("refused", node.counter("hints_refused")),
        ],
    )?;
    page.value(
        "ringkv_read_repairs_total",
        "Objects that eventual reads have sent to replicas that were behind.",
        node.counter("read_repairs"),
    )?;
    page.family(
        "ringkv_anti_entropy_pulls_total",
        "Runs of anti-entropy.",
        "result",
        [("completed", node.counter("pulls_completed")), ("interrupted", node.counter("pulls_interrupted"))],
    )?;
    page.value(
        "ringkv_anti_entropy_received_bytes_total",
        "Bytes that anti-entropy has received.",
        node.counter("pull_bytes_received"),
    )?;
    page.value(
        "ringkv_anti_entropy_age_seconds",
        "The longest time since an eventual replica was known to be complete.",
        node.gauges.anti_entropy_age_ms as f64 / 1e3,
    )
}

/// Writes the figures of the process.
fn process(page: &mut Page<'_>, node: &Snapshot) -> Result {
    page.value(
        "ringkv_log_lines_dropped_total",
        "Log lines that were dropped because standard error was full or failed.",
        ringkv_process::log::dropped_lines(),
    )?;
    let started = node.started.duration_since(UNIX_EPOCH).unwrap_or_default();
    page.value("process_start_time_seconds", "Unix time at which the node started.", started.as_secs_f64())?;
    page.value("process_cpu_seconds_total", "User and system CPU time of the process.", node.process.cpu_seconds)?;
    page.value("process_resident_memory_bytes", "Resident size of the process.", node.process.resident_bytes)?;
    page.value("process_open_fds", "Open file descriptors.", node.process.open_fds)?;
    page.value("process_max_fds", "The limit on open file descriptors.", node.process.max_fds)
}
