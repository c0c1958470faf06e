//! An embedded, ordered key-value store for one process, built on the LSM engine of [`ringkv_storage`].
//!
//! ```
//! use ringkv_db::Db;
//!
//! # fn main() -> Result<(), ringkv_db::Error> {
//! # let dir = tempfile::tempdir().unwrap();
//! # let path = dir.path().join("db");
//! let db = Db::open(&path)?;
//! let users = db.tree("users")?;
//! users.put(b"ada", b"1815")?;
//! assert_eq!(users.get(b"ada")?.as_deref(), Some(&b"1815"[..]));
//! for item in users.range(..) {
//!     let (name, born) = item?;
//!     println!("{name:?} {born:?}");
//! }
//! db.sync()?; // All earlier writes now survive a power loss.
//! # Ok(())
//! # }
//! ```
//!
//! A [`Db`] holds named [`Tree`]s, which are similar to RocksDB's column families. A tree maps byte-string keys to
//! byte-string values in key order. Handles are cheap to clone and can be used from any thread.
//!
//! The programs in `storage/db/examples` show a cache, an event log and a secondary index.
//! `storage/db/docs/choosing.md` compares this engine with others. `docs/design/engine.md` explains the design.
//!
//! # Durability
//! | Write | Survives `kill -9` | Survives a power loss |
//! |---|---|---|
//! | [`Durability::Buffered`] ([`Tree::put`]) | on return: the bytes are in the page cache | within 100 ms, or after a [`Db::sync`], a synced write or the close |
//! | [`Durability::Synced`] ([`Tree::put_synced`]) | on return | on return |
//!
//! Every write goes to the journal, the database's write-ahead log. After a power loss the database holds a prefix of
//! all writes, up to at least the last synced one. A [`Batch`] is atomic across all its trees. Concurrent syncs are
//! coalesced (group commit), so 4 threads that write synced wait about as long as 1.
//!
//! A background thread syncs the journal 40 ms after its previous sync, so the 100 ms hold on a disk that takes up to
//! 30 ms for one. If that sync fails, all later writes and syncs return [`StorageError::Poisoned`]. Dropping the last
//! handle syncs too, but can only log an error: call [`Db::sync`] first to receive it. The close does not flush; the
//! next open replays the journal.
//!
//! # Blocking
//! Reads never wait for writes: memtables have a single writer and lock-free readers, and tables are immutable. Writes
//! are serialized, and each goes to the journal and then to the memtable. Background threads flush full memtables to
//! tables and compact the tables.
//!
//! | Call | Blocks for |
//! |---|---|
//! | [`Tree::get`], [`Tree::get_many`], a step of a [`Range`] | one disk read per uncached block, usually at most one per key |
//! | the first step of a [`Range`] | also sorting the writes made since the previous scan (about 0.3 µs each), or a flush that is sorting them |
//! | a buffered write | other writers; a throttling delay of up to 20 ms when flush or compaction lags; a flush when all memtable memory is in use |
//! | a synced write, [`Db::sync`], [`Db::remove_tree`] | also one disk sync, or two if one has just started |
//! | [`Db::flush`], [`Db::checkpoint`] | all flushes requested earlier, or the first one that fails |
//! | [`Db::wait_for_compaction`], [`Db::compact`] | also compactions; the latter compacts all data |
//! | [`Builder::open`] | replaying the journal records that are not in tables yet; a flush or compaction if many short sessions have left many files |
//!
//! The methods of [`Db`], [`Tree`], [`Snapshot`] and [`Range`] block the calling thread. So does dropping the last
//! handle, which waits for a sync and for the background threads. An async program makes these calls on threads that
//! may block, for example with tokio's `spawn_blocking`.
//!
//! # Threads and processes
//! | Thread | Number | Work |
//! |---|---|---|
//! | `ringkv-db` | 1 per database | schedules background jobs, compacts tables and updates the manifest |
//! | `ringkv-db-flush` | 1 per database | flushes full memtables to tables |
//! | `ringkv-prealloc` | 1 per database | prefaults memory |
//! | `ringkv-journal` | 1 per database | prepares and releases journal segments |
//! | `ringkv-sync` | 1 per database | syncs the journal |
//! | `ringkv-compact` | up to 3 per database | runs part of a large compaction on an idle CPU |
//!
//! Flush and compaction use io_uring. Where io_uring is unavailable, each of their threads starts one more thread for
//! blocking system calls. A database's threads exit when its last handle is dropped: a [`Db`], [`Tree`], [`Batch`],
//! [`Snapshot`] or [`Range`]. A database can be open only once at a time; a second open fails with [`Error::InUse`].
//!
//! # Memory and journal size
//! [`Builder::memtable_bytes`] and [`Builder::cache_bytes`] bound nearly all memory use. Filters and indexes take about
//! 2.6 bytes per key and may use 87.5% of `cache_bytes`; any excess is read from disk. These items are outside both
//! budgets:
//!
//! - the memtables' indexes, up to 25% of the memtables' size;
//! - memtables that snapshots and ranges keep alive;
//! - a batch or value larger than a third of `memtable_bytes`, until it is flushed;
//! - the kernel's page cache, which holds journal pages and, without [`Builder::direct_io`], recently used tables.
//!
//! The budgets are limits, and memory is taken only as data arrives: a database with a few keys holds about 1 MiB.
//!
//! Journal segments start at 64 KiB after each open, and grow with the writes to 25% of `memtable_bytes`, clamped to
//! between 2 and 16 MiB. A lightly used database has 2 segments. Under heavy writes it keeps up to 8 empty ones in
//! addition to those with unflushed records. Closing removes the empty segments and truncates the current one.
//!
//! # File descriptors
//! An idle database holds 7 descriptors, and a busy one up to about 15, or more if the limit allows. The tables of all
//! databases in a process share a cache of at most 25% of the soft limit (`ulimit -n`), so the limit does not restrict
//! the amount of data. The library never changes the limit. While the process has no free descriptor, calls may fail;
//! they succeed again afterwards.
//!
//! # Limits
//! Keys and tree names are 1 to 65,535 bytes, and values at most 16 MiB. A batch is at most 1 GiB in the journal, which
//! counts keys, values and 12 to 20 bytes per write. A call that exceeds a limit fails with [`Error::InvalidSize`] and
//! writes nothing.
//!
//! All trees share the same settings. About 2^32 trees can be created over the lifetime of a database, including
//! removed ones; after that, creation fails with [`Error::NoMoreTrees`]. Only Linux is supported.
//!
//! # Snapshots and checkpoints
//! Taking a [`Snapshot`] copies nothing and takes no lock. A snapshot keeps its memtables in memory after they are
//! flushed, and its tables on disk after they are compacted or their tree is removed. Under steady writes, a snapshot
//! that lives for minutes may retain a multiple of `memtable_bytes`; [`Stats`] reports the amount as `retained_bytes`.
//! The same applies to a [`Range`], which is an implicit snapshot.
//!
//! [`Db::checkpoint`] creates an independent database by flushing and then hard-linking the tables. On the same file
//! system it takes almost no space until compaction replaces the original's tables. It is a backup only after its files
//! are copied to another disk.
//!
//! # Error handling
//! | Error | Meaning | Action |
//! |---|---|---|
//! | [`Error::InUse`], [`Error::InvalidOption`], [`Error::InvalidSize`], [`Error::NotACounter`] | Nothing was changed. | Correct the call, or close the other open instance. |
//! | [`Error::TreeRemoved`] | The tree was removed. Nothing was changed. | Drop the handle; [`Db::tree`] creates a new, empty tree. |
//! | [`StorageError::DiskFull`], [`DiskError::NoSpace`] | The write was not applied. Opening and reads still work. | Free disk space and retry; flushes and compactions retry automatically. Deletes are accepted for longer than puts. [`Db::remove_tree`] needs almost no space; deleted keys need [`Db::compact`], which needs space for its output. |
//! | [`StorageError::Poisoned`] | A sync failed, so the state of unsynced writes on disk is unknown, or the journal is gone (see below). Further writes are rejected. Reads still work. | Reopen the database, which recovers the data that reached the disk. |
//! | corruption ([`StorageError::is_corruption`]) during a read | Stored bytes failed verification and are not returned. Keys in other blocks are unaffected. | Restore the last checkpoint, or copy out the readable data. |
//! | corruption while opening | The journal or manifest is corrupt. No file was changed. | Restore the last checkpoint. |
//! | [`StorageError::UnsupportedVersion`] | A newer ringkv wrote the files. Nothing was changed. | Use the newer version. |
//! | [`Error::BackgroundFailed`] | The background thread has exited; the error names the cause. Reads still work. | Reopen the database. |
//! | any other [`StorageError`] | An I/O operation failed; the message names the file and the cause. A write was not applied, unless only its sync failed. | Follow the message. |
//!
//! If the directory, its lock file or the journal's current segment is deleted, renamed or replaced, writes fail with
//! [`StorageError::Poisoned`]. No synced write succeeds without its segment, and a background thread stops buffered
//! writes within about 50 ms. New directories have mode 0700 and new files 0600. Opening a database also removes other
//! users' permissions from its existing files. It fails if they belong to another user, also for root.
//!
//! Every block, journal record and table section has a checksum that is verified before the bytes are used.
//!
//! # Choosing settings
//! By default, the database keeps its own budgets small, and reads tables through the kernel's page cache. That cache
//! grows and shrinks with the free memory of the machine or the container. Tune in this order:
//!
//! - **`cache_bytes`**: filters and indexes have priority, at about 2.6 bytes per key, and the block cache gets the
//!   remainder. A hit saves a system call, a checksum and the decompression of a block.
//! - **`direct_io`**: together with a large `cache_bytes`, it avoids caching a block twice, and keeps compactions from
//!   evicting the files of other programs.
//! - **`memtable_bytes`**: a larger value lowers write amplification but lengthens journal replay on open. One memtable
//!   is a third of this value. Values above 256 MiB seldom help.
//! - **`compression`**: LZ4 is cheap. Use [`Compression::Zstd`] as [`Builder::bottommost_compression`] for rarely read
//!   data, and no compression for values that are already compressed or random.
//! - **`block_bytes`**: 4,096 suits point lookups. 16,384 compresses better and suits workloads that mostly scan.
//!
//! [`Stats`] shows whether the settings fit: cache hits and misses, compaction debt, and bytes flushed compared with
//! bytes compacted.

mod background;
mod batch;
mod blocking_disk;
mod catalog;
mod error;
mod journal;
mod options;
mod range;
mod sharded_cache;
mod snapshot;
mod state;
mod super_version;
#[cfg(test)]
mod tests;
mod tree;

pub use batch::Batch;
pub use error::Error;
pub use options::Builder;
pub use range::{Entry, Range};
pub use ringkv_storage::engine::EngineStats as Stats;
pub use ringkv_storage::error::{DiskError, StorageError};
pub use ringkv_storage::sst::block::compression::Compression;
pub use snapshot::Snapshot;
pub use tree::Tree;

use arc_swap::ArcSwap;
use background::{Job, Reply, StartedThread, Syncer, job_result};
use catalog::Catalog;
use journal::{Op, SyncPages};
pub(crate) use options::DbOptions;
use ringkv_storage::disk::files::Root;
use ringkv_storage::internals::{ConcurrentMemtable, MemtableMemory, MemtableWriter};
use ringkv_storage::util::lock;
use sharded_cache::ShardedCache;
use state::{Core, MemtablePool, Writer};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use super_version::{ReaderTables, SuperVersion};

/// An open flushes if it recovers more journal segments than this. Each open adds a segment, and only a flush releases
/// them.
const RECOVERED_SEGMENTS_MAX: usize = 6;

/// The kind of failure that a write survives once its call has returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// The write survives a process crash, including `kill -9`. A background sync makes it durable within 100 ms.
    #[default]
    Buffered,
    /// The write also survives a power loss at once.
    Synced,
}

/// A handle to an open database.
///
/// Clones refer to the same database. It syncs and closes when the last clone and every [`Tree`], [`Batch`],
/// [`Snapshot`] and [`Range`] of it have been dropped.
#[derive(Clone)]
pub struct Db(Arc<DbInner>);

struct DbInner {
    core: Arc<Core>,
    catalog: Catalog,
    thread: Option<JoinHandle<()>>,
    syncer: Option<Syncer>,
    /// The directory lock, held while the database is open.
    lock: Option<options::DirLock>,
}

impl Drop for DbInner {
    fn drop(&mut self) {
        self.core.job_sender.send(Job::Stop);
        if let Some(thread) = self.thread.take() {
            // The thread logs its own errors.
            let _ = thread.join();
        }
        self.syncer.take().into_iter().for_each(Syncer::finish);
        self.core.writer().journal.close();
        drop(self.lock.take());
    }
}

impl Db {
    /// Opens the database in the directory `path` with the default settings of [`Builder`]. Creates it if it is
    /// missing.
    ///
    /// # Errors
    /// [`Error::InUse`] if the database is already open. [`Error::Storage`] on an I/O error or corruption.
    pub fn open(path: impl AsRef<Path>) -> Result<Db, Error> {
        Db::builder().open(path)
    }

    /// Returns a builder for opening a database with custom settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Starts the background thread, which opens the tables, then replays the journal and loads the catalog.
    fn start(options: DbOptions, root: Root, lock: options::DirLock, sync_pages: SyncPages) -> Result<Db, Error> {
        let started = background::start(root.clone(), options.clone())?;
        let mut replay = Replay::new(&options);
        let mut apply = |seq, op: Op<'_>| replay.apply(seq, &op);
        let flushed = started.opened.tables.flushed_index();
        let (journal_writer, journal, last) =
            match journal::open(&root, flushed, options.journal_options(), &mut apply, sync_pages) {
                Ok(journal) => journal,
                Err(error) => {
                    // Join the thread first: the directory lock is released when this function returns.
                    started.abort();
                    return Err(error.into());
                }
            };
        journal.watch_lock_file(lock.file());
        let StartedThread { opened, job_sender, core_sender, thread } = started;
        let next_seq = last.max(flushed) + 1;
        let view = replay.super_version(opened.tables);
        let Replay { frozen, writer: memtable_writer, .. } = replay;
        let core = Arc::new(Core {
            super_version: ArcSwap::from_pointee(view),
            visible_seq: AtomicU64::new(next_seq - 1),
            written_bytes: AtomicU64::new(0),
            skipped_entries: AtomicU64::new(0),
            cache: Arc::new(ShardedCache::new(options.block_cache_bytes(opened.stats.mapped_bytes))),
            journal,
            writer: Mutex::new(Writer {
                journal: journal_writer,
                memtable_writer,
                next_seq,
                delay_debt_ns: 0.0,
                dropped: None,
                is_reserve: false,
            }),
            memtable_pool: MemtablePool::new(options.memtable_bytes(), frozen.len()),
            job_sender,
            stats: Mutex::new(opened.stats),
            write_delay_ns_per_byte: AtomicU64::new(0),
            options,
        });
        // If the thread has already exited, later requests to it report the failure.
        let _ = core_sender.send(core.clone());
        let mut inner = DbInner {
            core: core.clone(),
            catalog: Catalog::default(),
            thread: Some(thread),
            syncer: None,
            lock: Some(lock),
        };
        // If this fails, dropping `inner` stops the other threads.
        inner.syncer = Some(Syncer::start(core.journal.clone(), core.options.sync_pause())?);
        let db = Db(Arc::new(inner));
        db.load_catalog()?;
        frozen.into_iter().for_each(|(memtable, last_seq)| core.job_sender.send(Job::Flush { memtable, last_seq }));
        if core.journal.recovered_segments() > RECOVERED_SEGMENTS_MAX {
            // The database must open even if it cannot flush. The scheduler logs the error and retries.
            let _ = db.flush();
        }
        Ok(db)
    }

    fn core(&self) -> &Core {
        &self.0.core
    }

    /// Creates an empty batch for [`Db::write`].
    pub fn batch(&self) -> Batch {
        Batch::new(self.clone())
    }

    /// Applies `batch` atomically. Readers see either all of its writes or none.
    ///
    /// # Errors
    /// [`Error::InvalidSize`] if a key, a value or the batch exceeds its limit; otherwise as [`Tree::put`]. Nothing was
    /// written, unless only the sync failed: then the batch is visible but may not be durable.
    ///
    /// # Panics
    /// If the batch belongs to another database.
    pub fn write(&self, batch: Batch, durability: Durability) -> Result<(), Error> {
        let ops = batch.ops(self)?;
        if ops.is_empty() {
            return if durability == Durability::Synced { self.sync() } else { Ok(()) };
        }
        self.core().write(&ops, durability, None).map(drop)
    }

    /// Makes all earlier writes durable.
    ///
    /// Blocks for one disk sync, or for two if one has just started. Returns at once if the writes are already durable.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] if this or an earlier sync failed. The database
    /// then rejects writes until it is reopened.
    pub fn sync(&self) -> Result<(), Error> {
        let last = self.core().visible_seq.load(Ordering::Acquire);
        Ok(self.core().journal.sync_to(journal::Position(last))?)
    }

    /// Returns a point-in-time view of all trees, which later writes do not change.
    ///
    /// While the snapshot lives, it keeps its memtables in memory and its tables on disk.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.clone())
    }

    /// Flushes all earlier writes to tables, so that the next open does not have to replay them from the journal.
    ///
    /// # Errors
    /// [`Error::Storage`] on an I/O error, including a full disk. No data is lost, and the flush is retried in the
    /// background. [`Error::BackgroundFailed`] if the background thread has exited.
    pub fn flush(&self) -> Result<(), Error> {
        self.run_after_flush(Job::WaitForFlush)
    }

    /// Flushes the memtable and blocks until all pending compactions have finished.
    ///
    /// This includes compactions that are normally deferred until the database is idle. Without concurrent writes, at
    /// most 1/16 of the data is above the last level on return. Call it after a bulk load: compaction is deferred
    /// during a load, so reads may otherwise have to search up to about 90 sorted runs.
    ///
    /// # Errors
    /// As [`Db::flush`], and any error of a compaction. A failed compaction is retried in the background.
    pub fn wait_for_compaction(&self) -> Result<(), Error> {
        self.run_after_flush(Job::WaitForCompaction)
    }

    /// Flushes the memtable and runs a full compaction, which reads and rewrites nearly all data.
    ///
    /// Afterwards each key is stored once, and deleted keys and the values that had expired before the call are gone.
    /// Reads and writes continue meanwhile, but concurrent writes may be left uncompacted. A [`Snapshot`] or [`Range`]
    /// keeps its files until it is dropped. An idle database returns most of this space by itself, after about 20 s.
    ///
    /// # Errors
    /// As [`Db::flush`], and any error of a compaction.
    pub fn compact(&self) -> Result<(), Error> {
        self.free_spare_space();
        self.run_after_flush(Job::CompactAll)
    }

    /// Creates a checkpoint: a new database in `dir` that holds all earlier writes and is durable on return.
    ///
    /// `dir` must not exist. Tables are hard-linked if the file system allows it. Otherwise they are copied, and
    /// flushes pause during the copy. The checkpoint is built in `<dir>.partial` and then renamed; a directory of that
    /// name from an earlier attempt is removed first.
    ///
    /// # Errors
    /// [`Error::Storage`] if `dir` exists, on an I/O error, or if a table is known to be corrupt, because the
    /// checkpoint would hide the corruption. Otherwise as [`Db::flush`].
    pub fn checkpoint(&self, dir: impl AsRef<Path>) -> Result<(), Error> {
        let dir = dir.as_ref().components().collect();
        self.run_after_flush(|reply| Job::Checkpoint(dir, reply))
    }

    /// Flushes the active memtable, and waits for the reply to `job`, which starts after that flush.
    fn run_after_flush(&self, job: impl FnOnce(Reply) -> Job) -> Result<(), Error> {
        self.rotate_memtable()?;
        job_result(self.core().job_sender.request(job))
    }

    /// Queues the active memtable for flushing, unless it is empty.
    fn rotate_memtable(&self) -> Result<(), Error> {
        let core = self.core();
        let rotate = || {
            let mut writer = core.writer();
            let is_empty = writer.memtable_writer.memtable().entries() == 0;
            if is_empty { Ok(()) } else { core.rotate_memtable(&mut writer, 0, 0) }
        };
        match rotate() {
            // The error is that of the last flush. The caller may have removed its cause since then.
            Err(Error::Storage(_)) => job_result(core.job_sender.request(Job::WaitForFlush)).and_then(|()| rotate()),
            rotated => rotated,
        }
    }

    /// Gives up the journal's empty segments if a flush or compaction has ever failed. The disk may be full, and the
    /// work that frees space needs some first.
    fn free_spare_space(&self) {
        if self.stats().failures > 0 {
            self.core().journal.remove_unused();
        }
    }

    /// Returns current sizes, and counters since the database was opened.
    ///
    /// The figures are a few milliseconds old under load, and up to 50 ms old when the database is idle.
    pub fn stats(&self) -> Stats {
        let skipped_entries = self.core().skipped_entries.load(Ordering::Relaxed);
        Stats { skipped_entries, ..*lock(&self.core().stats) }
    }

    /// Returns the total size of the journal segments that hold unflushed records. Prepared segments are not counted.
    pub fn journal_bytes(&self) -> u64 {
        self.core().journal.bytes()
    }
}

impl std::fmt::Debug for Db {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Db({})", self.core().options.path.display())
    }
}

/// Rebuilds memtables from the journal while the database is opened.
struct Replay<'s> {
    options: &'s DbOptions,
    writer: MemtableWriter,
    /// Full memtables, oldest first, each with the sequence number of its last write.
    frozen: Vec<(Arc<ConcurrentMemtable>, u64)>,
}

impl Replay<'_> {
    fn new(options: &DbOptions) -> Replay<'_> {
        let (_, writer) = ConcurrentMemtable::new(MemtableMemory::new(options.memtable_bytes()), options.seed);
        Replay { options, writer, frozen: Vec::new() }
    }

    /// Combines the replayed memtables with `tables`.
    fn super_version(&self, tables: Arc<ReaderTables>) -> SuperVersion {
        let frozen = self.frozen.iter().rev().map(|(memtable, _)| memtable.clone()).collect();
        SuperVersion { active: self.writer.memtable().clone(), frozen, tables, dropped: None }
    }

    fn apply(&mut self, seq: u64, op: &Op<'_>) -> Result<(), StorageError> {
        let bytes = state::op_record_bytes(op);
        if !self.writer.has_capacity(1, bytes) {
            let size = MemtableMemory::size_for(1, bytes).max(self.options.memtable_bytes());
            let mut memory = MemtableMemory::new(size);
            memory.use_huge_pages();
            let (_, memtable_writer) = ConcurrentMemtable::new(memory, self.options.seed);
            let previous = std::mem::replace(&mut self.writer, memtable_writer);
            self.frozen.push((previous.memtable().clone(), seq - 1));
        }
        let lookup_key = ringkv_storage::tree::LookupKey::new(op.keyspace, op.key);
        self.writer.write(seq, lookup_key.tree_key(), lookup_key.hash, op.value, op.expiry_ms);
        Ok(())
    }
}

/// Runs the examples in the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
