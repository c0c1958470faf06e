//! The write-ahead log (WAL) of a store, which holds the Raft logs of all the store's shards (FORMAT.md §1).
//!
//! Records of all shards are packed into batches (group commit) and written to preallocated segment files.
//! [`Wal::open`] recovers the WAL, [`Wal::append`] makes records durable, and [`Wal::maintain`] prepares and recycles
//! segments.
//!
//! The WAL spawns no task. Polling the future of any append drives all in-flight writes, and the completion of any
//! write wakes that future. Each caller therefore makes progress by polling only its own future. Dropping a future
//! neither cancels its records, which are written with later appends, nor blocks other callers.

pub mod durable_model;
mod index;
mod read;
mod reclaim;
mod record;
mod recover;
mod rewrite;
mod segment;
mod waiters;
mod writer;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use crate::disk::Disk;
use crate::error::StorageError;
use bytes::Bytes;
pub use reclaim::Unflushed;
pub use recover::inspect;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Generation, Incarnation, MemberId, ReplicaId, ShardId, StoreId};
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use waiters::{AppendHandle, AppendStatus, Waiters};
use writer::State;

/// The role of a replica, as recorded in its own WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum ReplicaState {
    /// A voting member of the Raft group.
    Voter = 1,
    /// A non-voting member: it receives entries but does not count toward a quorum.
    Learner = 2,
    /// The replica was removed from the group.
    Removed = 3,
    /// The replica lost entries that it may have acknowledged.
    Corrupt = 4,
}

/// Raft's current term and vote. Both must be durable before the replica sends a reply that depends on them (Raft
/// §5.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// Current term.
    pub term: u64,
    /// The candidate that received this replica's vote in `term`, if any.
    pub vote: Option<MemberId>,
}

impl HardState {
    /// Returns whether this state may replace `earlier`: the term never decreases, and a vote never changes within a
    /// term.
    pub fn can_follow(&self, earlier: &HardState) -> bool {
        let vote_unchanged = earlier.vote.is_none() || earlier.vote == self.vote;
        self.term > earlier.term || (self.term == earlier.term && vote_unchanged)
    }
}

/// The persistent state of a shard's replica, apart from its log entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardState {
    /// The shard that this state describes.
    pub shard: ShardId,
    /// The shard's generation.
    pub generation: Generation,
    /// The replica's ID. It changes only after [`Record::ShardRemoved`].
    pub replica: ReplicaId,
    /// The replica's role.
    pub state: ReplicaState,
    /// The replica's term and vote.
    pub hard: HardState,
    /// Index of the last entry discarded by log compaction. The Raft log starts at the next index.
    pub compacted_index: u64,
    /// Term of the entry at `compacted_index`.
    pub compacted_term: u64,
    /// All entries up to this index are reflected in the SSTables of the shard's tree.
    pub flushed_index: u64,
    /// A lower bound of the replica's commit index; see [`Record::Committed`].
    pub committed_index: u64,
    /// Log index of `config`.
    pub config_index: u64,
    /// The Raft configuration of the replica's creation or latest snapshot, encoded as in PROTOCOL.md §5. At most 4,096
    /// bytes. Log compaction does not update it, so the tree's flush point may hold a newer one.
    pub config: Bytes,
}

impl ShardState {
    /// Returns the state of a new voter: [`ReplicaId::INITIAL`], term 0, no vote, and an empty log and configuration.
    pub fn new_voter(shard: ShardId, generation: Generation) -> ShardState {
        ShardState {
            shard,
            generation,
            replica: ReplicaId::INITIAL,
            state: ReplicaState::Voter,
            hard: HardState::default(),
            compacted_index: 0,
            compacted_term: 0,
            flushed_index: 0,
            committed_index: 0,
            config_index: 0,
            config: Bytes::new(),
        }
    }
}

/// A record for [`Wal::append`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A Raft log entry. It replaces the shard's existing entries at its index and above.
    Entry(Entry),
    /// A shard's term and vote.
    HardState {
        /// The shard that the term and vote belong to.
        shard: ShardId,
        /// The shard's generation.
        generation: Generation,
        /// The new term and vote.
        hard: HardState,
    },
    /// Replaces a shard's whole state. This must be the first record of a shard.
    ///
    /// Entries at or below the compacted index are discarded. A higher compacted index than before means that a
    /// snapshot was installed. Later entries are then kept only if the log has an entry with that index and term (Raft
    /// §7). A lower compacted index or flushed index than before is ignored.
    ShardState(ShardState),
    /// Raises [`ShardState::committed_index`]. The entries up to `index` must precede this record.
    Committed {
        /// The shard whose entries are committed.
        shard: ShardId,
        /// An index that Raft has committed.
        index: u64,
    },
    /// Removes the shard's state and entries from this store. A later [`Record::ShardState`] starts a new replica.
    ShardRemoved(ShardId),
}

/// Options for [`Wal::open`].
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// The store's unique 128-bit identity (see [`store_identity`]). It seeds every sector checksum, so a segment of
    /// another store is rejected.
    pub store_identity: [u8; 16],
    /// Size of a segment file in bytes: at least 128 KiB and a multiple of 4,096.
    pub segment_bytes: u64,
    /// Bytes of fully flushed segments to retain, so that lagging followers can catch up without a snapshot.
    pub retention_bytes: u64,
    /// An earlier result of [`Wal::durable_batch`], or 0. A WAL that ends before this batch is corrupt.
    pub durable_batch: u64,
    /// Whether a WAL that has lost its last batches may open with the earlier ones. This loses acknowledged appends.
    pub accepts_lost_end: bool,
}

impl WalOptions {
    /// Returns the default options: 32 MiB segments and 64 MiB of retention.
    pub fn new(store_identity: [u8; 16]) -> WalOptions {
        WalOptions {
            store_identity,
            segment_bytes: 32 << 20,
            retention_bytes: 64 << 20,
            durable_batch: 0,
            accepts_lost_end: false,
        }
    }
}

/// Returns the identity that seeds a store's WAL checksums (FORMAT.md §4).
///
/// The WAL of another store, node or incarnation fails to open with this identity. Incarnations are random, so the same
/// holds for the WAL of another cluster.
pub fn store_identity(store: StoreId, incarnation: Incarnation) -> [u8; 16] {
    let mut identity = [0; 16];
    identity[..8].copy_from_slice(&incarnation.0.to_le_bytes());
    identity[8..12].copy_from_slice(&store.node.0.to_le_bytes());
    identity[12..14].copy_from_slice(&store.store.to_le_bytes());
    identity
}

/// The contents of a WAL after recovery.
#[derive(Debug)]
pub struct Recovered {
    /// The shards, ordered by ID.
    pub shards: Vec<RecoveredShard>,
    /// A summary of the recovery.
    pub report: RecoveryReport,
    /// The highest batch number that recovery has found. [`Wal::durable_batch`] never exceeded it before.
    pub last_batch: u64,
}

/// The recovered state and Raft log of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The shard's latest state.
    pub state: ShardState,
    /// The flushed entries after the compacted index that [`Wal::open_after`] has left on disk, as the last index and
    /// the term of each run of equal terms.
    pub omitted: Vec<(u64, u64)>,
    /// All later entries, in order and without gaps.
    pub entries: Vec<Entry>,
}

impl RecoveredShard {
    /// Returns the index of the last entry, or the compacted index if there is none.
    pub fn last_index(&self) -> u64 {
        self.omitted.last().map_or(self.state.compacted_index, |run| run.0) + self.entries.len() as u64
    }

    /// Returns the term of the entry at `index`, which must be above the compacted index.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let mut runs = self.omitted.iter().copied().chain(self.entries.iter().map(|entry| (entry.index, entry.term)));
        runs.find(|(last, _)| *last >= index).map(|(_, term)| term)
    }
}

/// A summary of a recovery. Its `Display` form is one line, intended for logging.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Number of live segments scanned.
    pub segments: u64,
    /// Number of batches accepted.
    pub batches: u64,
    /// Number of entries recovered, in all shards.
    pub entries: u64,
    /// Number of entries copied to the new segment, because their batches were not known to be durable or were in a
    /// nearly empty segment.
    pub rewritten: u64,
    /// Segment sequence and sector index of the first valid sector of a discarded torn tail. `None` if there was no
    /// torn tail.
    pub truncated_at: Option<(u64, u64)>,
    /// Number of obsolete segment files removed.
    pub removed: u64,
}

/// The current size of a WAL, and its counters since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Number of live segments, including the current one.
    pub segments: u64,
    /// Number of segments prepared for future use.
    pub prepared: u64,
    /// Total size of the live and prepared segments, in bytes.
    pub bytes: u64,
    /// Total size of the batches, in bytes.
    pub written_bytes: u64,
    /// Bytes of zeros that maintenance has written, or tried to write, to preallocate segments.
    pub zeroed_bytes: u64,
    /// Number of batches made durable.
    pub batches: u64,
    /// Number of completed syncs, one per batch.
    pub syncs: u64,
    /// Number of segment files created.
    pub created: u64,
    /// Number of segment files recycled.
    pub recycled: u64,
    /// Number of segment files removed.
    pub removed: u64,
    /// Number of entries copied to a later segment (see [`Wal::rewrite_entries`]).
    pub rewritten: u64,
    /// Whether a write or sync failed. A poisoned WAL rejects all appends.
    pub poisoned: bool,
    /// Whether preparing the next segment failed (see [`Wal::is_full`]).
    pub disk_full: bool,
}

impl WalStats {
    /// Returns the monotonic counters with their metric names.
    pub fn named(&self) -> [(&'static str, u64); 7] {
        [
            ("wal_batches", self.batches),
            ("wal_syncs", self.syncs),
            ("segments_created", self.created),
            ("segments_recycled", self.recycled),
            ("segments_removed", self.removed),
            ("entries_rewritten", self.rewritten),
            ("wal_poisoned", u64::from(self.poisoned)),
        ]
    }
}

/// A handle to a write-ahead log. Clones refer to the same WAL.
#[derive(Clone)]
pub struct Wal<D: Disk> {
    shared: Rc<Shared<D>>,
}

struct Shared<D: Disk> {
    disk: D,
    dir: String,
    waiters: Arc<Waiters>,
    state: RefCell<State<D>>,
    /// Retired segments that await recycling, and the progress of preallocation.
    retired: RefCell<reclaim::SegmentPool<D::File>>,
}

impl<D: Disk> Wal<D> {
    /// Opens and recovers the WAL in `dir`, creating it if necessary (FORMAT.md §1.5). All returned state is durable.
    ///
    /// # Errors
    /// - [`StorageError::Corruption`] if synced data is missing or corrupt, or the WAL belongs to another store.
    /// - [`StorageError::UnsupportedVersion`] if a newer ringkv wrote the WAL.
    /// - [`StorageError::ObsoleteVersion`] if the WAL has an older format.
    /// - [`StorageError::Disk`] if an I/O operation failed. Retrying is safe.
    ///
    /// # Panics
    /// If `options.segment_bytes` is below 128 KiB or not a multiple of 4,096.
    pub async fn open(disk: D, dir: &str, options: WalOptions) -> Result<(Wal<D>, Recovered), StorageError> {
        Wal::open_after(disk, dir, options, &|_| 0).await
    }

    /// Like [`Wal::open`], but may omit each shard's entries up to its `flushed` index. They are verified, and stay
    /// available to [`Wal::read_entries`]. The memory use then follows the unflushed entries, and not the WAL's length.
    pub async fn open_after(
        disk: D,
        dir: &str,
        options: WalOptions,
        flushed: &dyn Fn(ShardId) -> u64,
    ) -> Result<(Wal<D>, Recovered), StorageError> {
        assert!(options.segment_bytes >= segment::SEGMENT_BYTES_MIN, "segment_bytes must be at least 128 KiB");
        assert!(options.segment_bytes.is_multiple_of(4096));
        let (state, recovered) = recover::recover(&disk, dir, options, flushed).await?;
        tracing::debug!("opened the WAL in {dir}: {:?}", recovered.report);
        let shared = Shared {
            disk,
            dir: dir.to_owned(),
            waiters: Arc::default(),
            state: RefCell::new(state),
            retired: RefCell::default(),
        };
        Ok((Wal { shared: Rc::new(shared) }, recovered))
    }

    /// Appends `records`. The future resolves once they and the records of all earlier appends are durable.
    ///
    /// The call fixes the order of appends, so the future may be polled late or dropped. Several appends may share a
    /// batch, and a large append spans several batches. An append is not atomic: after a crash, recovery may find a
    /// prefix of an unacknowledged append. Each entry must either follow its shard's last entry or replace a suffix of
    /// the shard's log.
    ///
    /// If the current segment is full and the next is not ready, the append waits for [`Wal::maintain`]. On a full
    /// disk, it and all later appends wait until space is freed. A caller avoids that wait by stopping when
    /// [`Wal::is_full`] returns true and by keeping less than one segment of data in flight.
    ///
    /// # Errors
    /// - [`StorageError::ReplicaMismatch`] if a shard state belongs to another replica than the stored one.
    /// - [`StorageError::LogGap`], [`StorageError::HardStateRegression`] or [`StorageError::UnknownShard`] if a record
    ///   is invalid, which is a bug in the caller. The records before it may be written, and the rest are rejected.
    /// - [`StorageError::Poisoned`] if a write or sync failed. The outcome is unknown, and the WAL rejects all later
    ///   appends.
    pub fn append(&self, records: Vec<Record>) -> AppendFuture<D> {
        let handle = self.shared.state.borrow_mut().enqueue(records);
        AppendFuture { wal: self.clone(), handle }
    }

    /// Appends the records that retire all segments below `oldest`.
    fn retire_segments(&self, oldest: u64) -> AppendFuture<D> {
        let handle = self.shared.state.borrow_mut().enqueue_retire(oldest);
        AppendFuture { wal: self.clone(), handle }
    }

    /// Reads consecutive entries of `shard` from disk, starting at index `from`, and verifies their checksums.
    ///
    /// The result is limited to `max_bytes` of encoded entries, but a larger first entry is still returned. The result
    /// may end before the limit is reached. It is empty if the entry at `from` is absent or not yet durable.
    ///
    /// # Errors
    /// [`StorageError::Corruption`] if the data fails verification, or [`StorageError::Disk`] if a read fails.
    pub fn read_entries(
        &self,
        shard: ShardId,
        from: u64,
        max_bytes: usize,
    ) -> impl Future<Output = Result<Vec<Entry>, StorageError>> + 'static {
        read::read_entries(self.clone(), shard, from, max_bytes)
    }

    /// Returns the first index that the shard's log may hold: its compacted index plus 1, or 1 for an unknown shard.
    pub fn first_index(&self, shard: ShardId) -> u64 {
        self.shared
            .state
            .borrow()
            .metadata
            .shards
            .get(&shard)
            .map_or(1, |log| log.state.compacted_index.saturating_add(1))
    }

    /// Checks that the segments with records that may be needed are still in place. Each append checks only its own.
    ///
    /// # Errors
    /// [`DiskError::Displaced`](crate::error::DiskError::Displaced) if a segment was deleted, renamed or replaced.
    pub fn check_files(&self) -> Result<(), StorageError> {
        let state = self.shared.state.borrow();
        let mut needed = state.segments.range(state.oldest..).map(|(_, segment)| &segment.handle);
        Ok(needed.try_for_each(|handle| state.disk.check_path(&handle.path, Some(&handle.file)))?)
    }

    /// Prepares the next segments ahead of time and recycles segments that are no longer needed.
    ///
    /// Call this every few milliseconds while [`Wal::needs_maintenance`] returns true. Calls must not overlap.
    ///
    /// # Errors
    /// [`StorageError::Disk`] if an I/O operation failed, in which case the WAL remains usable.
    /// [`StorageError::Poisoned`] if the WAL is poisoned. A lack of space for a new segment is not an error: it sets
    /// [`WalStats::disk_full`].
    pub fn maintain(&self) -> impl Future<Output = Result<(), StorageError>> + 'static {
        reclaim::maintain(self.clone())
    }

    /// Reports that the shard's tree is durable up to `index`, so that entries up to `index` no longer pin their
    /// segments.
    pub fn set_flushed_index(&self, shard: ShardId, index: u64) {
        if let Some(log) = self.shared.state.borrow_mut().metadata.shards.get_mut(&shard) {
            log.state.flushed_index = log.state.flushed_index.max(index);
        }
    }

    /// Returns the number up to which every later recovery accepts all batches. It also rises across restarts.
    pub fn durable_batch(&self) -> u64 {
        self.shared.state.borrow().synced()
    }

    /// Returns the logical byte position of the next batch. The difference between two positions measures WAL growth.
    ///
    /// The position is computed as if all past segments had the configured size and were concatenated.
    pub fn position(&self) -> u64 {
        let state = self.shared.state.borrow();
        reclaim::position(&state, state.next_position())
    }

    /// Asks the WAL to copy a shard's unflushable entries to the next segment, so that they stop pinning older
    /// segments.
    ///
    /// `entries` must return a suffix of the shard's log that starts at the first unflushed entry, and `last` is the
    /// `(index, term)` of the suffix's last entry. The closure is called only if the request is not yet registered and
    /// `last` matches the end of the shard's log. The request is dropped if that log changes before the entries are
    /// copied, so repeat the call as long as [`Wal::unflushed_beyond`] returns the shard.
    ///
    /// The copies of all shards may fill at most 1/3 of a segment, and the remaining shards wait for a later segment.
    /// If the entries of one shard exceed that limit, [`Wal::maintain`] prepares a segment of 3 times their size, once
    /// they pin that much beyond the retention.
    pub fn rewrite_entries(&self, shard: ShardId, last: (u64, u64), entries: impl FnOnce() -> Vec<Entry>) {
        let mut state = self.shared.state.borrow_mut();
        let State { rewrites, metadata, .. } = &mut *state;
        rewrites.register(metadata, shard, last, entries);
    }

    /// Changes [`WalOptions::retention_bytes`].
    pub fn set_retention(&self, bytes: u64) {
        self.shared.state.borrow_mut().options.retention_bytes = bytes;
    }

    /// Sets whether the WAL is idle: it receives few appends.
    ///
    /// [`Wal::maintain`] shrinks an idle WAL without a retention to 2 segments: the current one and the reserve.
    /// Appends still work, but the second prepared segment is then written at once instead of gradually.
    pub fn set_idle(&self, is_idle: bool) {
        self.shared.state.borrow_mut().is_idle = is_idle;
    }

    /// Returns whether preparing the next segment failed, in which case the caller should stop proposing and accepting
    /// entries.
    ///
    /// Entries already in flight still fit: half of the current segment and half of the reserve segment are available
    /// to them. Hard states can still be appended. [`Wal::maintain`] clears the condition once space is available.
    pub fn is_full(&self) -> bool {
        self.shared.state.borrow().prepare_error.is_some()
    }

    /// Returns the bytes of further entries that fit without a new segment.
    pub fn room_bytes(&self) -> u64 {
        let state = self.shared.state.borrow();
        let prepared_bytes: u64 = state.prepared.iter().map(|handle| handle.capacity()).sum();
        let (free_bytes, total_bytes) = state.segment_space();
        (free_bytes + prepared_bytes).saturating_sub(total_bytes / 2 + state.queued_bytes as u64)
    }

    /// Fails all pending and later appends. The future resolves once no write is in flight, so that the same process
    /// may open the WAL again.
    pub fn close(&self) -> impl Future<Output = ()> + 'static {
        let mut writes = Box::pin(self.shared.state.borrow_mut().close(&self.shared.dir));
        let waiters = self.shared.waiters.clone();
        waiters.wake_all();
        // The writes have the waker that all appends share. No append has the ID 0.
        std::future::poll_fn(move |context| {
            waiters.take_woken();
            waiters.register(0, context.waker());
            writes.as_mut().poll(&mut Context::from_waker(&waiters.clone().into()))
        })
    }

    /// Returns the total size, in bytes, of appended entries that are not yet in a batch.
    pub fn queued_bytes(&self) -> usize {
        self.shared.state.borrow().queued_bytes
    }

    /// Returns the size of the segment that is being preallocated, which [`WalStats::bytes`] does not include.
    pub fn preallocating_bytes(&self) -> u64 {
        self.shared.retired.borrow().zeroed_bytes()
    }

    /// Returns the error that poisoned the WAL, if any.
    #[cfg(test)]
    pub fn poison_error(&self) -> Option<StorageError> {
        self.shared.state.borrow().poison_error()
    }
}

/// The future of [`Wal::append`].
#[must_use = "the WAL writes only while one of its futures is polled"]
pub struct AppendFuture<D: Disk> {
    wal: Wal<D>,
    handle: Rc<AppendHandle>,
}

impl<D: Disk> Future for AppendFuture<D> {
    type Output = Result<(), StorageError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let shared = &self.wal.shared;
        let mut state = shared.state.borrow_mut();
        state.drive(&shared.waiters);
        let outcome = self.handle.status.borrow().clone();
        let result = match outcome {
            AppendStatus::Batched(number) if number <= state.durable => Ok(()),
            AppendStatus::Failed(error) => Err(error),
            AppendStatus::Queued | AppendStatus::Batched(_) => match state.poison_error() {
                Some(error) => Err(error),
                None => {
                    shared.waiters.register(self.handle.id, context.waker());
                    return Poll::Pending;
                }
            },
        };
        Poll::Ready(result)
    }
}

impl<D: Disk> Drop for AppendFuture<D> {
    fn drop(&mut self) {
        self.wal.shared.waiters.unregister(self.handle.id);
    }
}
