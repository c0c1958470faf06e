//! What all handles of a database share, and the way of a write: log, memtable, visible.

use crate::db::background::{Job, JobSender, sleep};
use crate::db::error::Error;
use crate::db::journal::{self, Op, Position};
use crate::db::sharded_cache::ShardedCache;
use crate::db::super_version::{DroppedKeyspaces, SuperVersion};
use crate::db::{DbOptions, Durability};
use crate::engine::EngineStats;
use crate::error::StorageError;
use crate::key::{NEVER_MS, Value};
use crate::memtable::concurrent::{ConcurrentMemtable, MemtableMemory, MemtableWriter, record_bytes};
use crate::tree::LookupKey;
use arc_swap::ArcSwap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, TryLockError, Weak};
use std::time::Duration;

/// Memtables there may be: one is written, the others are flushed meanwhile.
pub(crate) const MEMTABLES_MAX: usize = 3;
/// A writer that owes less than this goes on: a shorter sleep would take longer than it says.
const DELAY_MIN_NS: u64 = 200_000;
/// It never sleeps longer at once.
const DELAY_MAX_NS: u64 = 20_000_000;
/// Why nothing happens when the database's thread is no more.
pub(crate) const THREAD_EXITED: StorageError = StorageError::Interrupted { what: "the work of the database's thread" };
/// What is copied in less time than another thread takes to hear of it, and to answer.
const INLINE_WRITE_BYTES_MAX: usize = 256 << 10;
/// Writes of a batch whose memory is fetched side by side.
const PREFETCH_BATCH: usize = 16;
/// How often a writer that waits for memory looks whether it is in vain.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Core {
    pub options: DbOptions,
    pub super_version: ArcSwap<SuperVersion>,
    /// The last write that readers may see: all of a batch, or nothing of it.
    pub visible_seq: AtomicU64,
    /// Bytes of records written since it was opened.
    pub written_bytes: AtomicU64,
    pub cache: Arc<ShardedCache>,
    pub journal: Arc<journal::JournalState>,
    pub writer: Mutex<Writer>,
    pub memtable_pool: MemtablePool,
    pub job_sender: JobSender,
    pub stats: Mutex<EngineStats>,
    /// What writers wait for each byte, ns, as bits of an `f64`.
    pub write_delay_ns_per_byte: AtomicU64,
}

/// What only one thread at a time may do.
pub(crate) struct Writer {
    pub journal: journal::JournalWriter,
    pub memtable_writer: MemtableWriter,
    /// Of the next write.
    pub next_seq: u64,
    /// What writers have not waited yet, ns.
    pub delay_debt_ns: f64,
    /// Trees that are there no more; none: none.
    pub dropped: Option<Arc<DroppedKeyspaces>>,
}

impl Writer {
    fn apply(&mut self, op: &Op<'_>, lookup_key: LookupKey<'_>) {
        self.memtable_writer.write(self.next_seq, lookup_key.tree_key(), lookup_key.hash, op.value, op.expiry_ms);
        self.next_seq += 1;
    }

    /// At most [`SIDE_BY_SIDE`] of them, their memory fetched together.
    fn apply_batch(&mut self, ops: &[Op<'_>]) {
        let mut keys = [LookupKey::default(); PREFETCH_BATCH];
        for (op, lookup_key) in ops.iter().zip(&mut keys) {
            *lookup_key = LookupKey::new(op.keyspace, op.key);
            self.memtable_writer.memtable().prefetch_slot(lookup_key.hash);
        }
        ops.iter().zip(keys).for_each(|(op, lookup_key)| self.apply(op, lookup_key));
    }
}

/// What is left to be done for a write that readers see.
#[derive(Debug)]
pub(crate) struct AppliedWrite {
    pub position: Position,
    /// What it is to wait so that flushes and merges keep up.
    pub delay_ns: u64,
}

/// What a change was made of. It holds until somebody else has written, or the value is gone: others may have seen that while the change
/// waited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Precondition {
    /// The last write that was seen.
    pub version: u64,
    /// Until then there is the value that was seen, ms; [`NEVER_MS`] when there is none.
    pub expiry_ms: u64,
}

impl Precondition {
    /// A value, or that there is none, as of a version.
    pub fn new(version: u64, found: Option<&Value>) -> Precondition {
        Precondition { version, expiry_ms: found.map_or(NEVER_MS, |found| found.expiry_ms) }
    }
}

/// Memory of memtables: so much and no more, whoever needs it waits.
pub(crate) struct MemtablePool {
    pool: Mutex<PoolState>,
    freed: Condvar,
    memtable_bytes: usize,
}

#[derive(Default)]
struct PoolState {
    free: Vec<MemtableMemory>,
    /// Flushed ones that readers looked at then, and may do still.
    held_by_readers: Vec<Weak<ConcurrentMemtable>>,
    /// Those that are written, flushed, or blank.
    allocated: usize,
    /// Why nothing is flushed.
    flush_error: Option<StorageError>,
    /// Whether nothing ever will be.
    closed: bool,
}

impl MemtablePool {
    /// Memtables of so many bytes each; one is in use, and `frozen` ones are to be flushed.
    pub fn new(memtable_bytes: usize, frozen: usize) -> MemtablePool {
        let pool = PoolState { allocated: 1 + frozen, ..PoolState::default() };
        MemtablePool { pool: Mutex::new(pool), freed: Condvar::new(), memtable_bytes }
    }

    fn pool(&self) -> MutexGuard<'_, PoolState> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes memory of so many bytes for one more, waiting until one was flushed if need be; an error when none can be.
    fn acquire(&self, bytes: usize) -> Result<MemtableMemory, Error> {
        let mut pool = self.pool();
        loop {
            match pool.free.pop() {
                Some(memory) if memory.is_sized_for(bytes) => return Ok(memory),
                // It goes back to the system for the one that is made.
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

    /// Makes one ready when `used_bytes` of the one in use are written and none is.
    pub fn preallocate(&self, used_bytes: usize) {
        let is_needed = || {
            let pool = self.pool();
            used_bytes > self.memtable_bytes / 2 && pool.free.is_empty() && pool.allocated < MEMTABLES_MAX
        };
        if is_needed() {
            let memory = MemtableMemory::new(self.memtable_bytes).prefaulted();
            let mut pool = self.pool();
            // The writer may have been faster.
            if pool.allocated < MEMTABLES_MAX {
                pool.allocated += 1;
                pool.free.push(memory);
            }
        }
    }

    /// One was flushed. Its memory serves again unless a reader still looks at it.
    pub fn release(&self, flushed: Arc<ConcurrentMemtable>) {
        let unwrapped = Arc::try_unwrap(flushed);
        let held = unwrapped.as_ref().err().map(Arc::downgrade);
        let memory = unwrapped.ok().map(ConcurrentMemtable::into_memory);
        let mut pool = self.pool();
        pool.held_by_readers.extend(held);
        // An opening may have found more of them in the log than there may be.
        match memory.filter(|memory| memory.is_sized_for(self.memtable_bytes) && pool.allocated <= MEMTABLES_MAX) {
            Some(memory) => pool.free.push(memory),
            None => pool.allocated -= 1,
        }
        pool.flush_error = None;
        self.freed.notify_all();
    }

    /// Nothing is flushed for this reason, until one is again.
    pub fn set_flush_error(&self, error: StorageError) {
        self.pool().flush_error = Some(error);
        self.freed.notify_all();
    }

    /// Nothing is flushed any more.
    pub fn close(&self) {
        let mut pool = self.pool();
        pool.closed = true;
        pool.flush_error.get_or_insert(THREAD_EXITED);
        self.freed.notify_all();
    }

    /// Bytes of those that were flushed and that readers still look at.
    pub fn held_bytes(&self) -> usize {
        let mut pool = self.pool();
        pool.held_by_readers.retain(|held| held.strong_count() > 0);
        pool.held_by_readers.iter().filter_map(Weak::upgrade).map(|held| held.bytes()).sum()
    }

    /// Bytes of those that nobody uses.
    pub fn spare_bytes(&self) -> usize {
        self.pool().free.iter().map(MemtableMemory::memory_bytes).sum()
    }
}

impl Core {
    pub fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes all of `ops` or nothing, and waits for what it has to wait for; see [`Core::write`].
    pub fn write_blocking(
        &self,
        ops: &[Op<'_>],
        durability: Durability,
        precondition: Option<Precondition>,
    ) -> Result<bool, Error> {
        let Some(written) = self.write(ops, precondition)? else { return Ok(false) };
        if durability == Durability::Synced {
            self.journal.sync_to(written.position)?;
        }
        if written.delay_ns > 0 {
            sleep(Duration::from_nanos(written.delay_ns));
        }
        Ok(true)
    }

    /// Writes all of `ops`, or nothing when what they were made of does not hold any more: none then.
    pub fn write(&self, ops: &[Op<'_>], precondition: Option<Precondition>) -> Result<Option<AppliedWrite>, Error> {
        let bytes = ops.iter().map(op_record_bytes).sum();
        self.write_locked(&mut self.writer(), ops, bytes, precondition)
    }

    /// [`Core::write`] where nothing is to be waited for: neither other writers, nor memory, nor a segment of the log, nor the copying of
    /// more than a little; none when something is, and nothing has changed.
    pub fn try_write(
        &self,
        ops: &[Op<'_>],
        precondition: Option<Precondition>,
    ) -> Result<Option<Option<AppliedWrite>>, Error> {
        let bytes = ops.iter().map(op_record_bytes).sum();
        if bytes > INLINE_WRITE_BYTES_MAX {
            return Ok(None);
        }
        let mut writer = match self.writer.try_lock() {
            Ok(writer) => writer,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return Ok(None),
        };
        if !self.has_capacity(&writer.memtable_writer, ops.len(), bytes) || !writer.journal.has_capacity(ops) {
            return Ok(None);
        }
        self.write_locked(&mut writer, ops, bytes, precondition).map(Some)
    }

    fn write_locked(
        &self,
        writer: &mut Writer,
        ops: &[Op<'_>],
        bytes: usize,
        precondition: Option<Precondition>,
    ) -> Result<Option<AppliedWrite>, Error> {
        if writer.dropped.as_ref().is_some_and(|dropped| ops.iter().any(|op| dropped.contains(&op.keyspace))) {
            return Err(Error::TreeRemoved);
        }
        if precondition.is_some_and(|precondition| {
            self.is_expired(precondition.expiry_ms)
                || !self.super_version.load().is_unchanged(ops, precondition.version)
        }) {
            return Ok(None);
        }
        let position = self.append(writer, ops, bytes)?;
        Ok(Some(AppliedWrite { position, delay_ns: self.write_delay_ns(writer, bytes) }))
    }

    /// Whether the memtable takes so much more. One that was made larger, for a large batch, is full when any other would be: until it
    /// is flushed writers wait for its memory.
    fn has_capacity(&self, memtable_writer: &MemtableWriter, records: usize, bytes: usize) -> bool {
        memtable_writer.has_capacity(records, bytes)
            && memtable_writer.memtable().bytes() < self.options.memtable_bytes()
    }

    fn is_expired(&self, expiry_ms: u64) -> bool {
        expiry_ms != NEVER_MS && self.options.now_ms() >= expiry_ms
    }

    fn append(&self, writer: &mut Writer, ops: &[Op<'_>], bytes: usize) -> Result<Position, Error> {
        if !self.has_capacity(&writer.memtable_writer, ops.len(), bytes) {
            self.rotate_memtable(writer, ops.len(), bytes)?;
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

    /// From now on another memtable is written to, with room for so much; the one before is flushed.
    pub fn rotate_memtable(&self, writer: &mut Writer, records: usize, bytes: usize) -> Result<(), Error> {
        let memory =
            self.memtable_pool.acquire(MemtableMemory::size_for(records, bytes).max(self.options.memtable_bytes()))?;
        let (memtable, memtable_writer) = ConcurrentMemtable::new(memory, self.options.seed);
        writer.memtable_writer = memtable_writer;
        let last_seq = writer.next_seq - 1;
        let before = self.super_version.rcu(|view| {
            let frozen = std::iter::once(&view.active).chain(&view.frozen).cloned().collect();
            SuperVersion { active: memtable.clone(), frozen, ..(**view).clone() }
        });
        self.job_sender.send(Job::Flush { memtable: before.active.clone(), last_seq });
        Ok(())
    }

    /// From now on these trees are there no more, for readers and writers; for tables when they hold all writes up to `upto`.
    pub fn set_dropped(&self, dropped: DroppedKeyspaces, last_seq: u64) {
        let mut writer = self.writer();
        let dropped = Arc::new(dropped);
        writer.dropped = Some(dropped.clone());
        self.super_version.rcu(|view| SuperVersion { dropped: Some(dropped.clone()), ..(**view).clone() });
        self.job_sender.send(Job::DropTrees { trees: dropped, last_seq });
    }

    /// What this write is to wait so that flushes and merges keep up, ns; 0: nothing yet.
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

    /// The value, unless it has expired.
    #[inline]
    pub fn unexpired(&self, value: Option<Value>) -> Option<Value> {
        value.filter(|value| value.is_live(|| self.options.now_ms()))
    }

    /// What there is, and the last write that a reader of it is to see.
    pub fn read_view(&self) -> (Arc<SuperVersion>, u64) {
        // In this order: the view is as new as the version, or newer. Its tables are of whole memtables, so when they are newer they are
        // one later moment: that one, since a memtable may still stand beside the tables that were made of it.
        let version = self.visible_seq.load(Ordering::Acquire);
        let view = self.super_version.load_full();
        let version = version.max(view.flushed_seq());
        (view, version)
    }
}

pub(super) fn op_record_bytes(op: &Op<'_>) -> usize {
    record_bytes(op.key.len(), op.value.map_or(0, <[u8]>::len), op.expiry_ms != NEVER_MS)
}
