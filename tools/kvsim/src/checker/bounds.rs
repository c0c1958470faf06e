//! Checks that the memory use, WAL size and queue lengths of stores and clients stay bounded under all faults.

use ringkv_session::{QueueDepths, SessionConfig};
use ringkv_shard::config::StoreLimits;
use ringkv_shard::handle::{StoreQueues, StoreView};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;

/// Bound on one replica's Raft entries in memory. It is the sum of the uncommitted entries (8 MiB, plus the one entry
/// that a leader always accepts) and the window kept for slightly lagging followers (4 MiB).
const RAFT_BYTES_MAX: usize = (8 << 20) + MESSAGE_BYTES_MAX + (4 << 20);
/// Bytes that one replica may still add to its memtable after the store starts rejecting writes for lack of memory. The
/// replica still applies its uncommitted entries; the factor 2 covers the memtable's overhead per entry.
const MEMTABLE_SLACK_BYTES: usize = 2 * RAFT_BYTES_MAX;
/// A session table over its budget rejects new operations, but the operations of one in-flight entry may still be
/// added.
const SESSION_SLACK_BYTES: usize = 1 << 20;
/// Bound on a connection's unsent replies. Above 8 MiB the store replies `busy`, but one reply may have started below
/// that limit.
const UNREAD_BYTES_MAX: usize = (8 << 20) + MESSAGE_BYTES_MAX;
/// Bound on one store's reads that are waiting for the disk.
const DISK_READS_MAX: usize = 4096;

/// Bound on one replica's WAL appends in flight. A leader stops proposing once 384 of its own are pending. A
/// follower receives at most 64 unacknowledged appends from each leader during a stall, and votes once per term.
const WAL_APPENDS_MAX: usize = 512;
/// Segments that an idle WAL may have beyond its retention: the active segment, two spares, and one being recycled.
const EXTRA_SEGMENTS: u64 = 4;
/// Allowance for queued keys of calls that have ended since the session's last sweep, which runs every 100 ms.
const STALE_KEYS_MAX: usize = 1_024;
/// A session dials no further seeds once it has this many connections to them. Below that, it may dial all its seeds at
/// once, of which each node has one.
const SEED_CONNS_MAX: usize = 16;
/// Bound on a session's requests per connection: the window of 64, plus one map request and one status request.
const REQUESTS_MAX: usize = 64 + 2;

/// Returns a violation if an idle WAL of `bytes` bytes exceeds its retention plus [`EXTRA_SEGMENTS`] segments.
pub fn check_wal_size(bytes: u64, limits: &StoreLimits) -> Option<String> {
    let max = limits.wal_retention_bytes + EXTRA_SEGMENTS * limits.segment_bytes;
    (bytes > max).then(|| format!("bound exceeded: {bytes} bytes in an idle WAL, limit {max}"))
}

/// Returns one violation per bound that a client session exceeds. `pending` is the number of calls that callers are
/// waiting for, and `stores` is the number of stores in the cluster.
pub fn check_session_bounds(depths: &QueueDepths, pending: usize, stores: usize) -> Vec<String> {
    let defaults = SessionConfig::new(Vec::new(), Default::default());
    let all = [
        ("calls tracked by the session", depths.calls, pending),
        ("bytes of pending calls", depths.bytes, defaults.pending_bytes_max),
        ("queued keys", depths.queued_keys, depths.waiting_keys + STALE_KEYS_MAX),
        ("connections", depths.conns, stores * defaults.connections + SEED_CONNS_MAX + stores.min(SEED_CONNS_MAX)),
        ("requests on one connection", depths.requests, REQUESTS_MAX),
        ("bytes of requests on one connection", depths.request_bytes, defaults.window_bytes + MESSAGE_BYTES_MAX),
    ];
    let exceeded = all.into_iter().filter(|(_, actual, max)| actual > max);
    exceeded.map(|(name, actual, max)| format!("client bound exceeded: {actual} {name}, limit {max}")).collect()
}

/// Returns one violation per bound that a store exceeds.
pub fn check_store_bounds(view: &StoreView, limits: &StoreLimits) -> Vec<String> {
    let StoreQueues { in_flight_requests, unsent_bytes, disk_reads, wal_batches, snapshots, .. } = view.queues;
    let replicas = view.shards.len();
    let trees =
        replicas + view.eventual.replicas.len() + usize::from(view.map.pools.iter().any(|p| p.eventual.is_some()));
    // The deletion of the last replica frees its memtable only when it ends.
    let memtables = limits.memtable_bytes_max() + trees.max(1) * MEMTABLE_SLACK_BYTES;
    let mut all = vec![
        ("bytes in memtables", view.memtable_bytes, memtables),
        // The first request over the limit is rejected in the same event-loop iteration.
        ("requests in flight on one connection", in_flight_requests, limits.in_flight_requests + 1),
        ("bytes of unsent replies on one connection", unsent_bytes, UNREAD_BYTES_MAX),
        ("pending disk reads", disk_reads, DISK_READS_MAX),
        // A store that has just deleted its last replica still has appends in flight.
        ("WAL appends in flight", wal_batches, replicas.max(1) * WAL_APPENDS_MAX),
        // Per shard: one incoming transfer, and one outgoing transfer to each of up to four other replicas.
        ("snapshots in flight", snapshots, replicas * 5),
    ];
    for shard in &view.shards {
        all.push(("bytes of entries in memory", shard.raft_bytes, RAFT_BYTES_MAX));
        all.push(("bytes in a session table", shard.session_bytes, limits.session_bytes + SESSION_SLACK_BYTES));
    }
    let exceeded = all.into_iter().filter(|(_, actual, max)| actual > max);
    exceeded.map(|(name, actual, max)| format!("{}: bound exceeded: {actual} {name}, limit {max}", view.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_core::raft::Role;
    use ringkv_shard::handle::ShardView;
    use ringkv_wire::eventual::EventualPool;
    use ringkv_wire::ids::{ClusterId, Generation, ReplicaId, ShardId, StoreId};
    use ringkv_wire::ring::topology::{ClusterMap, PoolInfo};
    use std::sync::Arc;

    fn view() -> StoreView {
        let shard = ShardView {
            shard: ShardId(1),
            generation: Generation(1),
            replica: ReplicaId::INITIAL,
            role: Role::Follower,
            term: 1,
            leader: None,
            commit: 0,
            applied: 0,
            state_index: 0,
            last_index: 0,
            log_time_ms: 0,
            session_bytes: 0,
            raft_bytes: 0,
            prepared_parts: 0,
            commit_records: 0,
            is_corrupt: false,
            is_discarded: false,
            lacks_space: false,
        };
        let id = StoreId::new(1, 0);
        let queues = StoreQueues::default();
        let map = ClusterMap::from_members(ClusterId::default(), &[], &[], &[]).into();
        StoreView {
            has_diverged: false,
            id,
            map,
            wall_ms: 0,
            awaiting_reset: false,
            failed: false,
            memtable_bytes: 0,
            queues,
            shards: vec![shard],
            eventual: Default::default(),
        }
    }

    #[test]
    fn exceeded_store_bounds_are_reported() {
        let limits = StoreLimits::default();
        assert_eq!(check_store_bounds(&view(), &limits), Vec::<String>::new());
        type Grow = fn(&mut StoreView);
        let cases: [(&str, Grow); 8] = [
            ("memtables", |view| view.memtable_bytes = 1 << 30),
            ("requests in flight", |view| view.queues.in_flight_requests = 5_000),
            ("unsent replies", |view| view.queues.unsent_bytes = 1 << 28),
            ("pending disk reads", |view| view.queues.disk_reads = DISK_READS_MAX + 1),
            ("WAL appends", |view| view.queues.wal_batches = 513),
            ("snapshots", |view| view.queues.snapshots = 6),
            ("entries in memory", |view| view.shards[0].raft_bytes = 1 << 28),
            ("session table", |view| view.shards[0].session_bytes = 10 << 20),
        ];
        for (expected, grow) in cases {
            let mut view = view();
            grow(&mut view);
            let violations = check_store_bounds(&view, &limits);
            assert!(violations.len() == 1 && violations[0].contains(expected), "{expected}: {violations:?}");
        }
    }

    /// The last write to the tree of the hints may pass the limit, also on a store without replicas.
    #[test]
    fn hints_count_as_a_tree_in_the_bound_on_memtables() {
        let limits = StoreLimits::default();
        let memtable_bytes = limits.memtable_bytes_max() + MEMTABLE_SLACK_BYTES + 1;
        let mut view = StoreView { memtable_bytes, ..view() };
        assert_eq!(check_store_bounds(&view, &limits).len(), 1, "without an eventual pool, the store has one tree");
        let eventual = Some(EventualPool { created_epoch: 1, owners: 3 });
        Arc::make_mut(&mut view.map).pools.push(PoolInfo { id: 2, replicas: 3, shard_bits: 0, eventual });
        assert_eq!(check_store_bounds(&view, &limits), Vec::<String>::new());
    }

    #[test]
    fn exceeded_session_bounds_are_reported() {
        let fine = QueueDepths {
            calls: 3,
            bytes: 900,
            waiting_keys: 5,
            queued_keys: 5,
            conns: 4,
            requests: 64,
            request_bytes: 1,
        };
        assert_eq!(check_session_bounds(&fine, 3, 3), Vec::<String>::new());
        let cases: [(&str, QueueDepths); 6] = [
            ("calls tracked", QueueDepths { calls: 4, ..fine }),
            ("bytes of pending calls", QueueDepths { bytes: 1 << 30, ..fine }),
            ("queued keys", QueueDepths { queued_keys: 1_030, ..fine }),
            ("connections", QueueDepths { conns: 32, ..fine }),
            ("requests on one", QueueDepths { requests: 67, ..fine }),
            ("bytes of requests", QueueDepths { request_bytes: 1 << 30, ..fine }),
        ];
        for (expected, depths) in cases {
            let violations = check_session_bounds(&depths, 3, 3);
            assert!(violations.len() == 1 && violations[0].contains(expected), "{expected}: {violations:?}");
        }
    }

    #[test]
    fn idle_wal_is_bounded_by_retention_plus_four_segments() {
        let limits = StoreLimits { segment_bytes: 2 << 20, wal_retention_bytes: 1 << 20, ..StoreLimits::default() };
        assert_eq!(check_wal_size(9 << 20, &limits), None);
        assert!(check_wal_size(11 << 20, &limits).is_some_and(|message| message.contains("bound exceeded")));
    }
}
