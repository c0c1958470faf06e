//! The store's use of its write-ahead log (WAL), which holds the logs of all of its shards.
//!
//! - `group_commit` writes one batch for all shards, and releases the actions that wait for its sync.
//! - `write_queue` holds writes for larger batches and for backpressure, and `window` decides for how long.
//! - `maintain` prepares and recycles segments, and `space` measures the free disk space.
//! - `split_space` keeps the last space for a running split.

mod group_commit;
mod maintain;
mod space;
mod split_space;
mod window;
mod write_queue;

pub(super) use self::group_commit::Submission;
pub(super) use self::space::ballast_paths;
pub(super) use self::write_queue::WriteInput;

use self::group_commit::WalBatches;
use self::space::DiskSpace;
use self::write_queue::WriteQueue;
use crate::config::StoreLimits;
use crate::host::StoreDisk;
use ringkv_core::share::WritePriority;
use ringkv_storage::wal::Wal;
use ringkv_wire::ids::Now;

/// The longest time for which a congested disk postpones optional work, ns.
const DEFERRAL_NS: u64 = 120_000_000_000;
/// The time for which that work may then start, ns.
const EXEMPT_NS: u64 = 2_000_000_000;

/// The store's WAL, its batches in flight, and its maintenance schedule.
pub(super) struct WalState {
    /// The WAL itself. Raft's records must be queued with `queue_records` instead of being appended directly.
    pub(super) storage: Wal<StoreDisk>,
    batches: WalBatches,
    pub(super) writes: WriteQueue,
    /// The tenants that write first after an overload.
    pub(super) write_priority: WritePriority,
    /// The end of the WAL when the last flush of any shard started, bytes.
    pub(super) flush_position: u64,
    /// Bytes of entries accepted in this iteration and not yet submitted to the WAL.
    unsubmitted_bytes: usize,
    pub(super) space: DiskSpace,
    /// The time until which optional disk work waits, because writes of clients queue for a slow disk, boot ns.
    congested_until_ns: u64,
    /// The start of that congestion, boot ns.
    congested_since_ns: u64,
    /// A maintenance task is running.
    maintaining: bool,
    /// Time of the next maintenance round, boot ns.
    next_maintain_ns: u64,
    /// Earliest time to which WAL activity may advance the next round, boot ns.
    maintain_from_ns: u64,
    /// The time of the last survey of all replicas, boot ns, and the WAL's position at that time.
    last_survey: (u64, u64),
}

impl WalState {
    pub(super) fn new(storage: Wal<StoreDisk>, now: Now) -> WalState {
        WalState {
            storage,
            batches: WalBatches::new(),
            writes: WriteQueue::default(),
            write_priority: WritePriority::default(),
            flush_position: 0,
            unsubmitted_bytes: 0,
            congested_until_ns: 0,
            congested_since_ns: 0,
            space: DiskSpace::default(),
            maintaining: false,
            next_maintain_ns: now.boot_ns,
            maintain_from_ns: now.boot_ns,
            last_survey: (0, 0),
        }
    }

    /// Returns whether optional disk work should wait. Each new or deleted file costs a commit of the file system's
    /// journal, which delays the WAL by about 10 writes.
    pub(super) fn is_congested(&self, now: Now) -> bool {
        // A disk that is always slow must not postpone the optional work for good.
        let is_exempt = now.boot_ns.saturating_sub(self.congested_since_ns) % (DEFERRAL_NS + EXEMPT_NS) >= DEFERRAL_NS;
        now.boot_ns < self.congested_until_ns && !is_exempt
    }

    /// Makes optional work wait for the next `length_ns`.
    pub(super) fn mark_congested(&mut self, now: Now, length_ns: u64) {
        if now.boot_ns >= self.congested_until_ns {
            self.congested_since_ns = now.boot_ns;
        }
        self.congested_until_ns = now.boot_ns + length_ns;
    }

    /// Counts accepted entries toward the backlog until this iteration's batch is submitted.
    pub(super) fn add_unsubmitted(&mut self, bytes: usize) {
        self.unsubmitted_bytes += bytes;
    }

    /// Returns whether more than 25% of a segment is waiting to be written, in which case no entries are accepted.
    ///
    /// The backlog must stay below half a segment, which the WAL can still write if the disk turns out to be full.
    pub(super) fn is_backlogged(&self, limits: &StoreLimits) -> bool {
        (self.storage.queued_bytes() + self.unsubmitted_bytes) as u64 > limits.segment_bytes / 4
    }
}
