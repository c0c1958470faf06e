//! Memory, log and queues stay bounded, whatever happens to a store or a client.

use ringkv_session::{QueueDepths, SessionConfig};
use ringkv_shard::config::{StoreLimits, StoreQueues, StoreView};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;

/// Entries of one replica in memory: what is not committed (8 MiB, and the entry that a leader always takes), and the
/// window for followers that are a little behind (4 MiB).
const RAFT_BYTES_MAX: usize = (8 << 20) + MESSAGE_BYTES_MAX + (4 << 20);
/// What one replica may still apply after writes are refused for what memtables take: its uncommitted entries, twice over for what the memtable adds
/// to each.
const MEMTABLE_SLACK_BYTES: usize = 2 * RAFT_BYTES_MAX;
/// A session table over its budget refuses new operations; those of one entry in flight may still come.
const SESSION_SLACK_BYTES: usize = 1 << 20;
/// Answers that a connection has not taken: beyond 8 MiB it is told `busy`; one answer may have been begun below that.
const UNREAD_BYTES_MAX: usize = (8 << 20) + MESSAGE_BYTES_MAX;
/// Reads of one store that wait for the disk.
const DISK_READS_MAX: usize = 128;

/// Commits of one replica on their way to the log. As a leader it proposes nothing once its log has not answered for 500 ms; as
/// a follower it is sent 64 appends that it does not answer, by each leader that it meets meanwhile; it votes once a term.
const WAL_APPENDS_MAX: usize = 512;
/// Segments of a log at rest beyond what is kept for followers: the one that takes batches, two that are ready, one that is
/// being made a new one.
const EXTRA_SEGMENTS: u64 = 4;
/// Keys of calls that have ended since a session last swept its queues: ten times a second.
const STALE_KEYS_MAX: usize = 1_024;
/// A session's connections beside those to each store: three seeds at a time, and one that was given up and not yet closed.
const EXTRA_CONNS: usize = 4;
/// A session's requests on one connection: its window of 64, and those for map and status.
const REQUESTS_MAX: usize = 64 + 2;

/// Says that a log takes too much of its disk at rest.
pub fn check_wal_size(bytes: u64, limits: &StoreLimits) -> Option<String> {
    let max = limits.wal_retention_bytes + EXTRA_SEGMENTS * limits.segment_bytes;
    (bytes > max).then(|| format!("unbounded: {bytes} bytes of log on a disk at rest, at most {max}"))
}

/// What of a session is beyond its bound; `asked`: of its calls so many are waited for. `stores`: of the whole cluster.
pub fn check_session_bounds(depths: &QueueDepths, pending: usize, stores: usize) -> Vec<String> {
    let defaults = SessionConfig::new(Vec::new(), Default::default());
    let all = [
        ("calls that nobody waits for", depths.calls, pending),
        ("bytes of calls", depths.bytes, defaults.pending_bytes_max),
        ("queued keys", depths.queued_keys, depths.waiting_keys + STALE_KEYS_MAX),
        ("connections", depths.conns, stores * defaults.connections + EXTRA_CONNS),
        ("requests on one connection", depths.requests, REQUESTS_MAX),
        ("bytes of requests on one connection", depths.request_bytes, defaults.window_bytes + MESSAGE_BYTES_MAX),
    ];
    let exceeded = all.into_iter().filter(|(_, actual, max)| actual > max);
    exceeded.map(|(name, actual, max)| format!("a client: unbounded: {actual} {name}, at most {max}")).collect()
}

/// What is beyond its bound.
pub fn check_store_bounds(view: &StoreView, limits: &StoreLimits) -> Vec<String> {
    let StoreQueues { in_flight_requests, unsent_bytes, disk_reads, wal_batches, snapshots, .. } = view.queues;
    let replicas = view.shards.len();
    let memtables = limits.memtable_bytes_max() + replicas * MEMTABLE_SLACK_BYTES;
    let mut all = vec![
        ("bytes in memtables", view.memtable_bytes, memtables),
        // The one beyond is refused at once, in the same turn.
        ("unanswered requests of a connection", in_flight_requests, limits.in_flight_requests + 1),
        ("bytes of answers that a connection has not taken", unsent_bytes, UNREAD_BYTES_MAX),
        ("reads that wait for the disk", disk_reads, DISK_READS_MAX),
        ("commits on their way to the log", wal_batches, replicas * WAL_APPENDS_MAX),
        // One in, and one out to each of four other replicas, of each shard.
        ("snapshots under way", snapshots, replicas * 5),
    ];
    for shard in &view.shards {
        all.push(("bytes of entries in memory", shard.raft_bytes, RAFT_BYTES_MAX));
        all.push(("bytes of a session table", shard.session_bytes, limits.session_bytes + SESSION_SLACK_BYTES));
    }
    let exceeded = all.into_iter().filter(|(_, actual, max)| actual > max);
    exceeded.map(|(name, actual, max)| format!("{}: unbounded: {actual} {name}, at most {max}", view.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_core::raft::Role;
    use ringkv_shard::config::ShardView;
    use ringkv_wire::ids::{Generation, ShardId, StoreId};

    fn view() -> StoreView {
        let shard = ShardView {
            shard: ShardId(1),
            generation: Generation(1),
            role: Role::Follower,
            term: 1,
            leader: None,
            commit: 0,
            applied: 0,
            last_index: 0,
            log_time_ms: 0,
            session_bytes: 0,
            raft_bytes: 0,
        };
        let (id, queues) = (StoreId::new(1, 0), StoreQueues::default());
        StoreView { id, admitted: true, failed: false, memtable_bytes: 0, queues, shards: vec![shard] }
    }

    #[test]
    fn exceeded_store_bounds_are_reported() {
        let limits = StoreLimits::default();
        assert_eq!(check_store_bounds(&view(), &limits), Vec::<String>::new());
        type Grow = fn(&mut StoreView);
        let cases: [(&str, Grow); 8] = [
            ("memtables", |view| view.memtable_bytes = 1 << 30),
            ("unanswered", |view| view.queues.in_flight_requests = 5_000),
            ("has not taken", |view| view.queues.unsent_bytes = 1 << 28),
            ("wait for the disk", |view| view.queues.disk_reads = 129),
            ("on their way to the log", |view| view.queues.wal_batches = 513),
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
            ("nobody waits for", QueueDepths { calls: 4, ..fine }),
            ("bytes of calls", QueueDepths { bytes: 1 << 30, ..fine }),
            ("queued keys", QueueDepths { queued_keys: 1_030, ..fine }),
            ("connections", QueueDepths { conns: 17, ..fine }),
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
        assert!(check_wal_size(11 << 20, &limits).is_some_and(|message| message.contains("unbounded")));
    }
}
