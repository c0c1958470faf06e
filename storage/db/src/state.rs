//! State shared by all handles of a database, and the write path.
//!
//! A write takes the writer lock, appends to the journal, inserts into the memtable, and then publishes its sequence
//! number to readers. Syncing and throttling happen after the lock is released.

use crate::background::{Job, JobSender, unix_time_ms};
use crate::error::Error;
use crate::journal::{self, Op, Position, is_deletion};
use crate::sharded_cache::ShardedCache;
use crate::super_version::{DroppedKeyspaces, SuperVersion};
use crate::{DbOptions, Durability, lock};
use arc_swap::ArcSwap;
use ringkv_storage::compaction::picker::dead_data::is_flush_due_for_scans;
use ringkv_storage::engine::EngineStats;
use ringkv_storage::error::StorageError;
use ringkv_storage::internals::{ConcurrentMemtable, MemtableMemory, MemtableWriter, Skipped, record_bytes};
use ringkv_storage::key::{NEVER_MS, Value};
use ringkv_storage::tree::LookupKey;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, TryLockError, Weak};
use std::thread::sleep;
use std::time::Duration;

/// Maximum number of memtables: one active, and the others being flushed.
pub(crate) const MEMTABLES_MAX: usize = 3;
/// Minimum throttling delay. Smaller delays accumulate, because a shorter sleep would overshoot.
const DELAY_MIN_NS: u64 = 200_000;
/// Maximum throttling delay of one write.
const DELAY_MAX_NS: u64 = 20_000_000;
/// The error for work that cannot finish because a background thread has exited.
pub(crate) const THREAD_EXITED: StorageError = StorageError::Interrupted { what: "the database's background work" };
/// Number of writes in a batch whose memtable slots are prefetched together.
const PREFETCH_BATCH: usize = 16;
/// How often a writer that waits for memory rechecks for a flush error.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Core {
    pub options: DbOptions,
    pub super_version: ArcSwap<SuperVersion>,
    /// Sequence number of the last write that readers may see. It advances by whole batches.
    pub visible_seq: AtomicU64,
    /// Total size of the records written since the open.
    pub written_bytes: AtomicU64,
    /// Number of dead entries that scans have skipped since the open.
    pub skipped_entries: AtomicU64,
    pub cache: Arc<ShardedCache>,
    pub journal: Arc<journal::JournalState>,
    pub writer: Mutex<Writer>,
    pub memtable_pool: MemtablePool,
    pub job_sender: JobSender,
    pub stats: Mutex<EngineStats>,
    /// The current write delay in nanoseconds per byte, stored as the bits of an `f64`.
    pub write_delay_ns_per_byte: AtomicU64,
}

/// State guarded by the writer lock.
pub(crate) struct Writer {
    pub journal: journal::JournalWriter,
    pub memtable_writer: MemtableWriter,
    /// Sequence number of the next write.
    pub next_seq: u64,
    /// Throttling delay that has accumulated but has not been served yet.
    pub delay_debt_ns: f64,
    /// Keyspaces of removed trees, or `None` if there are none.
    pub dropped: Option<Arc<DroppedKeyspaces>>,
    /// Whether the active memtable exceeds the pool's limit and takes only deletions. See [`Core::make_room`].
    pub is_reserve: bool,
}

impl Writer {
    fn apply(&mut self, op: &Op<'_>, lookup_key: LookupKey<'_>) {
        self.memtable_writer.write(self.next_seq, lookup_key.tree_key(), lookup_key.hash, op.value, op.expiry_ms);
        self.next_seq += 1;
    }

    /// Applies at most [`PREFETCH_BATCH`] operations, after prefetching their memtable slots.
    fn apply_batch(&mut self, ops: &[Op<'_>]) {
        let mut keys = [LookupKey::default(); PREFETCH_BATCH];
        for (op, lookup_key) in ops.iter().zip(&mut keys) {
            *lookup_key = LookupKey::new(op.keyspace, op.key);
            self.memtable_writer.memtable().prefetch_slot(lookup_key.hash);
        }
        ops.iter().zip(keys).for_each(|(op, lookup_key)| self.apply(op, lookup_key));
    }
}

/// The state that a read-modify-write observed.
///
/// The precondition fails if the key has been written since then. It also fails if the observed value has expired,
/// because other readers may already have seen the key as absent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Precondition {
    /// Sequence number at which the key was read.
    pub version: u64,
    /// Expiry time of the observed value in Unix milliseconds, or [`NEVER_MS`] if the key was absent.
    pub expiry_ms: u64,
}

/// Bounded pool of memtable memory. A writer blocks while the pool is exhausted.
pub(crate) struct MemtablePool {
    pool: Mutex<PoolState>,
    freed: Condvar,
    memtable_bytes: usize,
}

#[derive(Default)]
struct PoolState {
    free: Vec<MemtableMemory>,
    /// Flushed memtables that readers still referenced at release time. They are tracked only for statistics.
    held_by_readers: Vec<Weak<ConcurrentMemtable>>,
    /// Number of memtables that are active, frozen or in `free`.
    allocated: usize,
    /// The error that currently prevents flushes.
    flush_error: Option<StorageError>,
    /// Whether the background thread has exited, so that no flush will ever finish.
    closed: bool,
}

impl MemtablePool {
    /// Creates a pool of memtables of `memtable_bytes` each. One active and `frozen` frozen memtables already exist.
    pub fn new(memtable_bytes: usize, frozen: usize) -> MemtablePool {
        let pool = PoolState { allocated: 1 + frozen, ..PoolState::default() };
        MemtablePool { pool: Mutex::new(pool), freed: Condvar::new(), memtable_bytes }
    }

    fn pool(&self) -> MutexGuard<'_, PoolState> {
        lock(&self.pool)
    }

    /// Takes `bytes` of memory for a new memtable, and waits for a flush if needed. Fails if flushes are failing.
    fn acquire(&self, bytes: usize) -> Result<MemtableMemory, Error> {
        let mut pool = self.pool();
        loop {
            match pool.free.pop() {
                Some(memory) if memory.is_sized_for(bytes) => return Ok(memory),
                // The free memory has the wrong size. Drop it and allocate a replacement below.
                Some(_) => break,
                None if pool.allocated < MEMTABLES_MAX => {
                    pool.allocated += 1;
                    break;
                }
                None => {}
            }
            if let Some(error) = &pool.flush_error {
                let cause = error.clone();
                return Err(if pool.closed { Error::BackgroundFailed { cause } } else { cause.into() });
            }
            pool = self.freed.wait_timeout(pool, RECHECK_INTERVAL).unwrap_or_else(PoisonError::into_inner).0;
        }
        drop(pool);
        Ok(MemtableMemory::new(bytes))
    }

    /// Allocates a memtable even though the pool is exhausted.
    fn acquire_reserve(&self) -> MemtableMemory {
        self.pool().allocated += 1;
        MemtableMemory::new(self.memtable_bytes)
    }

    /// Prefaults the next memtable if none is free and `used_bytes`, the active one's size, exceeds 50%.
    pub fn preallocate(&self, used_bytes: usize) {
        let is_needed = || {
            let pool = self.pool();
            used_bytes > self.memtable_bytes / 2 && pool.free.is_empty() && pool.allocated < MEMTABLES_MAX
        };
        if is_needed() {
            let memory = MemtableMemory::new(self.memtable_bytes).prefaulted();
            let mut pool = self.pool();
            // The writer may have allocated the last memtable meanwhile.
            if pool.allocated < MEMTABLES_MAX {
                pool.allocated += 1;
                pool.free.push(memory);
            }
        }
    }

    /// Returns a flushed memtable to the pool. Its memory is reused unless a reader still references it.
    pub fn release(&self, flushed: Arc<ConcurrentMemtable>) {
        let unwrapped = Arc::try_unwrap(flushed);
        let held = unwrapped.as_ref().err().map(Arc::downgrade);
        let memory = unwrapped.ok().filter(ConcurrentMemtable::is_reusable).map(ConcurrentMemtable::into_memory);
        let mut pool = self.pool();
        pool.held_by_readers.extend(held);
        // Journal replay can create more than `MEMTABLES_MAX` memtables. The excess is freed.
        match memory.filter(|memory| memory.is_sized_for(self.memtable_bytes) && pool.allocated <= MEMTABLES_MAX) {
            Some(memory) => pool.free.push(memory),
            None => pool.allocated -= 1,
        }
        pool.flush_error = None;
        self.freed.notify_all();
    }

    /// Makes writers that wait for memory fail with `error`, until the next successful flush.
    pub fn set_flush_error(&self, error: StorageError) {
        self.pool().flush_error = Some(error);
        self.freed.notify_all();
    }

    /// Marks that no flush will ever finish, and wakes the waiting writers.
    pub fn close(&self) {
        let mut pool = self.pool();
        pool.closed = true;
        pool.flush_error.get_or_insert(THREAD_EXITED);
        self.freed.notify_all();
    }

    /// Returns the size of the flushed memtables that readers still reference.
    pub fn held_bytes(&self) -> usize {
        let mut pool = self.pool();
        pool.held_by_readers.retain(|held| held.strong_count() > 0);
        pool.held_by_readers.iter().filter_map(Weak::upgrade).map(|held| held.bytes()).sum()
    }

    /// Returns the size of the free memtables.
    pub fn spare_bytes(&self) -> usize {
        self.pool().free.iter().map(MemtableMemory::memory_bytes).sum()
    }
}

impl Core {
    pub fn writer(&self) -> MutexGuard<'_, Writer> {
        lock(&self.writer)
    }

    /// Takes the writer lock, unless another thread holds it.
    pub fn try_writer(&self) -> Option<MutexGuard<'_, Writer>> {
        match self.writer.try_lock() {
            Ok(writer) => Some(writer),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Records the skips of a scan whose view has the memtable `active`. Wakes the scheduler when a flush becomes due.
    pub fn record_skips(&self, active: &ConcurrentMemtable, skipped: Skipped) {
        self.skipped_entries.fetch_add(skipped.entries, Ordering::Relaxed);
        let before = active.skip_cost.fetch_add(skipped.memtable_cost, Ordering::Relaxed);
        let is_due = |cost| is_flush_due_for_scans(cost, active.bytes());
        if is_due(before + skipped.memtable_cost) && !is_due(before) {
            self.job_sender.wake();
        }
    }

    /// Applies `ops` atomically, syncs if requested, and serves the throttling delay. Returns false, and writes
    /// nothing, if `precondition` fails.
    pub fn write(
        &self,
        ops: &[Op<'_>],
        durability: Durability,
        precondition: Option<Precondition>,
    ) -> Result<bool, Error> {
        let bytes = ops.iter().map(op_record_bytes).sum();
        let mut writer = self.writer();
        if writer.dropped.as_ref().is_some_and(|dropped| ops.iter().any(|op| dropped.contains(&op.keyspace))) {
            return Err(Error::TreeRemoved);
        }
        if precondition.is_some_and(|precondition| {
            let is_expired = precondition.expiry_ms != NEVER_MS && unix_time_ms() >= precondition.expiry_ms;
            is_expired || !self.super_version.load().is_unchanged(ops, precondition.version)
        }) {
            return Ok(false);
        }
        let position = self.append(&mut writer, ops, bytes)?;
        let delay_ns = self.write_delay_ns(&mut writer, bytes);
        // Other writers must not wait for the sync or the delay.
        drop(writer);
        if durability == Durability::Synced {
            self.journal.sync_to(position)?;
        }
        if delay_ns > 0 {
            sleep(Duration::from_nanos(delay_ns));
        }
        Ok(true)
    }

    /// Applies `ops`, which change the catalog, unless that could block. The write is buffered and not throttled.
    ///
    /// Returns false, and changes nothing, if the writer lock is held, or the memtable or the journal segment is full.
    pub fn try_write(&self, ops: &[Op<'_>]) -> Result<bool, Error> {
        let bytes = ops.iter().map(op_record_bytes).sum();
        let Some(mut writer) = self.try_writer() else { return Ok(false) };
        if !self.has_capacity(&writer, ops, bytes) || !writer.journal.has_capacity(ops) {
            return Ok(false);
        }
        self.append(&mut writer, ops, bytes)?;
        Ok(true)
    }

    /// Returns whether the memtable can take `ops`, whose records have a total size of `bytes`.
    ///
    /// A memtable that was enlarged for a big batch counts as full at the standard size. It should be flushed soon,
    /// because writers may be waiting for its slot in the pool.
    fn has_capacity(&self, writer: &Writer, ops: &[Op<'_>], bytes: usize) -> bool {
        writer.memtable_writer.has_capacity(ops.len(), bytes)
            && writer.memtable_writer.memtable().bytes() < self.options.memtable_bytes()
            && (!writer.is_reserve || is_deletion(ops))
    }

    fn append(&self, writer: &mut Writer, ops: &[Op<'_>], bytes: usize) -> Result<Position, Error> {
        if !self.has_capacity(writer, ops, bytes) {
            self.make_room(writer, ops, bytes)?;
        }
        let position = writer.journal.append(writer.next_seq, ops)?;
        match ops {
            [op] => writer.apply(op, LookupKey::new(op.keyspace, op.key)),
            _ => ops.chunks(PREFETCH_BATCH).for_each(|chunk| writer.apply_batch(chunk)),
        }
        self.visible_seq.store(writer.next_seq - 1, Ordering::Release);
        self.written_bytes.store(self.written_bytes.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
        Ok(position)
    }

    /// Rotates the memtable for `ops`. If flushes are failing, deletions get one extra memtable, because removing data
    /// may be the only way to free the disk space that the flushes need.
    #[cold]
    fn make_room(&self, writer: &mut Writer, ops: &[Op<'_>], bytes: usize) -> Result<(), Error> {
        let fits = MemtableMemory::size_for(ops.len(), bytes) <= self.options.memtable_bytes();
        match self.rotate_memtable(writer, ops.len(), bytes) {
            Err(Error::Storage(_)) if fits && !writer.is_reserve && is_deletion(ops) => {
                self.install_memtable(writer, self.memtable_pool.acquire_reserve());
                writer.is_reserve = true;
                Ok(())
            }
            rotated => rotated,
        }
    }

    /// Freezes the active memtable, queues its flush, and installs a new one with space for `records` and `bytes`.
    pub fn rotate_memtable(&self, writer: &mut Writer, records: usize, bytes: usize) -> Result<(), Error> {
        let mut memory =
            self.memtable_pool.acquire(MemtableMemory::size_for(records, bytes).max(self.options.memtable_bytes()))?;
        if writer.memtable_writer.memtable().is_prefaulted() {
            memory.use_huge_pages();
        }
        self.install_memtable(writer, memory);
        writer.is_reserve = false;
        Ok(())
    }

    fn install_memtable(&self, writer: &mut Writer, memory: MemtableMemory) {
        let (memtable, memtable_writer) = ConcurrentMemtable::new(memory, self.options.seed);
        writer.memtable_writer = memtable_writer;
        let last_seq = writer.next_seq - 1;
        let before = self.super_version.rcu(|view| {
            let frozen = view.memtables().cloned().collect();
            SuperVersion { active: memtable.clone(), frozen, ..(**view).clone() }
        });
        self.job_sender.send(Job::Flush { memtable: before.active.clone(), last_seq });
    }

    /// Hides the `dropped` trees from readers and writers at once. Their table data goes once `last_seq` is flushed.
    pub fn set_dropped(&self, dropped: DroppedKeyspaces, last_seq: u64) {
        let mut writer = self.writer();
        let dropped = Arc::new(dropped);
        writer.dropped = Some(dropped.clone());
        self.super_version.rcu(|view| SuperVersion { dropped: Some(dropped.clone()), ..(**view).clone() });
        self.job_sender.send(Job::DropTrees { trees: dropped, last_seq });
    }

    /// Charges a write of `bytes` to the throttle. Returns the delay to serve now, or 0 while the debt is small.
    fn write_delay_ns(&self, writer: &mut Writer, bytes: usize) -> u64 {
        let ns_per_byte = f64::from_bits(self.write_delay_ns_per_byte.load(Ordering::Relaxed));
        if ns_per_byte <= 0.0 {
            return 0;
        }
        writer.delay_debt_ns += bytes as f64 * ns_per_byte;
        let debt_ns = writer.delay_debt_ns as u64;
        if debt_ns < DELAY_MIN_NS {
            return 0;
        }
        writer.delay_debt_ns = 0.0;
        debt_ns.min(DELAY_MAX_NS)
    }

    /// Returns `value` unless it has expired.
    #[inline]
    pub fn unexpired(&self, value: Option<Value>) -> Option<Value> {
        value.filter(|value| value.is_live(unix_time_ms))
    }

    /// Returns a consistent view: the current super version and the sequence number to read it at.
    pub fn read_view(&self) -> (Arc<SuperVersion>, u64) {
        // Load the sequence number first, so that the super version holds every write up to it. Its tables may be newer
        // still, and table reads do not filter by sequence number. In that case read at their flush point, so that a
        // memtable that is still listed next to its own tables gives the same results as they do.
        let version = self.visible_seq.load(Ordering::Acquire);
        let view = self.super_version.load_full();
        let version = version.max(view.tables.flushed_index());
        (view, version)
    }
}

pub(crate) fn op_record_bytes(op: &Op<'_>) -> usize {
    record_bytes(op.key.len(), op.value.map_or(0, <[u8]>::len), op.expiry_ms != NEVER_MS)
}
