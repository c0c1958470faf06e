//! The engine as a library: an embedded, ordered key-value store for one process.
//!
//! ```
//! use ringkv_storage::db::Db;
//!
//! # fn main() -> Result<(), ringkv_storage::db::Error> {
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
//! db.sync()?; // Everything before it survives a power cut from here on.
//! # Ok(())
//! # }
//! ```
//!
//! A [`Db`] holds named [`Tree`]s of keys and values, bytes both; keys are ordered. All handles are cheap clones that any thread may
//! use. The programs in `storage/examples` show a cache, a log of events, a secondary index and
//! an async program; `storage/docs/choosing.md` tells when
//! another engine serves better.
//!
//! # What survives
//! | written by | survives kill -9 | survives a power cut |
//! |---|---|---|
//! | [`Durability::Buffered`] ([`Tree::put`]) | when it returns: its bytes are in memory that the kernel owns | after the next [`Db::sync`], or with a later synced write |
//! | [`Durability::Synced`] ([`Tree::put_synced`]) | when it returns | when it returns |
//!
//! Writes become durable in their order: after a power cut a beginning of them is there, at least up to the last that was synced. A
//! [`Batch`] is all there or not at all, over all its trees. Syncs of many threads are one: four threads that write synced wait for
//! the disk about as long as one. Closing neither syncs nor flushes; what was written is there when it is opened again.
//!
//! # What waits, and for what
//! Reads never wait for writes: a reader looks at memtables that one thread writes and any number read, and at tables that never change.
//! Writes go one after the other, each into the log and the memtable; threads of the database's own make tables of full memtables and
//! merge them.
//!
//! | call | waits for |
//! |---|---|
//! | [`Tree::get`], [`Tree::get_many`], a step of a [`Range`] | nothing, or a read of each block that is not in the cache: mostly one a key. The first step of a range also for the order of what was written since the last walk, some 0.3 us a write, and for a flush that does the same |
//! | a buffered write | other writers; when flushes or merges are behind up to 20 ms, by bytes written; when all memory of memtables is full, the end of a flush |
//! | a synced write, [`Db::sync`], [`Db::remove_tree`] | besides, one sync of the disk, or two when one has just begun |
//! | [`Db::flush`], [`Db::checkpoint`] | all flushes asked for before, or the first one that fails |
//! | [`Db::settle`], [`Db::compact`] | besides, merges: of all data in the latter's case |
//! | [`Builder::open`] | reading what no table holds yet from the log |
//!
//! The calls of [`Db`], [`Tree`], [`Snapshot`] and [`Range`] wait on the thread they are made on.
//!
//! # In an async program
//! [`Db::asynchronous`], or [`AsyncDb::open`], is the same database for futures on any executor; none is needed or known besides.
//!
//! ```
//! use ringkv_storage::db::AsyncDb;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), ringkv_storage::db::Error> {
//! # let dir = tempfile::tempdir().unwrap();
//! # let path = dir.path().join("db");
//! let db = AsyncDb::open(&path).await?;
//! let users = db.tree("users").await?;
//! users.put_synced(b"ada", b"1815").await?; // Whoever syncs at the same time shares the sync.
//! let mut all = users.range(..);
//! while let Some(item) = all.next().await {
//!     let (name, born) = item?;
//!     println!("{name:?} {born:?}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! No call of it waits on the executor's thread. What memory answers (a key in a memtable or a cached block, a key that no filter knows, a
//! buffered write of up to 256 KiB when nobody else is writing and there is room) is done in the first poll, as fast as without futures. What
//! waits, in the table above, is done by threads of a pool: reads side by side, of each database one write and one sync at a
//! time. So reads find a thread however many writes wait, and synced writes that wait at a time are durable after two syncs of the disk.
//!
//! - **Order**: of two writes the one that was awaited before the other began is the earlier. Those that are polled side by side
//!   have no order.
//! - **A future that is dropped** before its first poll did nothing. A write that was polled may be made or not, at once or a little
//!   later: nobody knows. A read is forgotten; a step of an [`AsyncRange`] is not lost but goes on with the next one. Futures that
//!   are kept and not polled hold up nobody.
//! - **Closing**: work that is in the pool holds the database open until it is done, so after dropped futures it may be closed a
//!   little later than its last handle is dropped. Where the last handle is dropped, the thread waits for the end of the database's threads;
//!   [`AsyncDb::close`] does that elsewhere.
//!
//! # Threads and processes
//! Four threads of its own for each open database, or six where io_uring is refused: `ringkv-db-flush` makes tables of full memtables, `ringkv-db` merges tables (both over
//! io_uring, or where that is refused by ordinary system calls), `ringkv-db-ready` prepares memory, `ringkv-db-log` prepares and removes segments of the log.
//! While a merge of many megabytes runs, up to three more (`ringkv-db-merge`) write parts of it on processors that are idle. All end with the last
//! handle: [`Db`], [`Tree`], [`Batch`], [`Snapshot`], [`Range`], or one of the asynchronous kind. For the latter a process has up to 32 more for all its databases,
//! `ringkv-db-pool`, which end when there was nothing to do for some seconds. One process has a database open; a second one gets [`Error::InUse`].
//!
//! # Memory
//! [`Builder::memtable_bytes`] and [`Builder::cache_bytes`] are nearly all of it: filters and indexes (2.4 bytes a key) that do not fit into
//! seven eighths of the latter are read from the disk. Beyond them: the memtables' indexes, up to a quarter of their memory, what snapshots and walks still hold, a batch or value larger than
//! a third of `memtable_bytes` until it is flushed, and pages of the log, which are the kernel's.
//! Its files are segments of a quarter of `memtable_bytes`, 2 to 16 MiB each: two when little is written, up to eight beside those of
//! the memtables when much is, and a few KiB in one when the database is closed.
//!
//! # Limits
//! Keys and names of trees have 1 to 65,535 bytes, values up to 16 MiB; a batch up to 1 GiB in the log, which counts keys, values and 12
//! to 20 bytes a write. What is beyond gets [`Error::Size`], and nothing is written. All trees have the same settings; there may be
//! some four thousand million of them in the life of a database, those that were removed counted (then [`Error::NoMoreTrees`]). Each table takes two open files: beyond
//! some 50 GB the process needs more than the usual 1,024 (`ulimit -n`). Linux only.
//!
//! # Snapshots and checkpoints
//! A [`Snapshot`] takes no copy and no lock, and costs what it keeps: memtables that were flushed since stay in memory, tables that were merged
//! since stay on the disk, removed trees with them. Under steady writing one that lives for minutes may hold a multiple of
//! `memtable_bytes`; [`Stats`] tells how much (`held_bytes`). So does a [`Range`], which is the snapshot of its own moment.
//!
//! [`Db::checkpoint`] makes a second database that opens by itself: it flushes, then gives the tables a second name, so on the same file
//! system it takes next to no space until merges replace them here. It is a backup only when its files are copied to another
//! disk.
//!
//! # Errors, and what to do
//! | error | what is so | what to do |
//! |---|---|---|
//! | [`Error::InUse`], [`Error::Setting`], [`Error::Size`], [`Error::NotACounter`] | nothing was changed | correct the call, or close the other opening |
//! | [`Error::Removed`] | somebody removed the tree; nothing was changed | forget the handle; [`Db::tree`] makes a new one, empty |
//! | [`StorageError::DiskFull`], or [`DiskError::NoSpace`] | the write was not made; reads go on | make room, write again: flushes and merges try again by themselves. Deleting keys makes room only by merges, which need some |
//! | [`StorageError::Poisoned`] | a sync failed: nobody knows what of the unsynced writes is on the disk, so none are taken any more; reads go on | open it again, which recovers what the disk really has |
//! | an error for which [`StorageError::is_damage`] holds, of a read | these bytes are not what was written. Never is wrong data answered; keys in other blocks are unharmed | restore the last checkpoint, or copy what can be read |
//! | the same when opening | log or manifest are damaged; nothing was changed on the disk | restore the last checkpoint |
//! | [`StorageError::Newer`] | a newer ringkv wrote it; nothing was changed | use that one |
//! | [`Error::Failed`] | the database's thread has ended, for the reason that it names; reads go on | open it again |
//! | other [`StorageError`]s | the disk refused; the message has file and reason | as it says; a write was not made unless it was the sync that failed |
//!
//! Every block, record of the log and section of a table has a checksum that is looked at before its bytes are believed.
//!
//! # Choosing settings
//! The defaults suit some gigabytes on a machine with little memory to spare. In this order:
//! - **`cache_bytes`**: filters and indexes come first, 2.4 bytes a key; what is left keeps blocks that are read again. With
//!   [`Builder::direct`], the default, this is all that reads have; without it the page cache helps beside it.
//! - **`memtable_bytes`**: the larger, the fewer merges a written byte sees, and the longer an opening reads the log. A third of
//!   it is one memtable. Above 256 MiB there is seldom more to gain.
//! - **`compression`**: LZ4 costs little; [`Compression::Zstd`] for [`Builder::last_compression`] where data is read seldom; none when values
//!   are compressed or random already.
//! - **`block_bytes`**: 4,096 for lookups; 16,384 when most reads are walks, for better compression.
//!
//! [`Stats`] tells whether they fit: cache hits and misses, what is owed to merges, bytes flushed beside bytes merged.
//!
//! [`StorageError`]: crate::error::StorageError
//! [`StorageError::DiskFull`]: crate::error::StorageError::DiskFull
//! [`StorageError::Poisoned`]: crate::error::StorageError::Poisoned
//! [`StorageError::Newer`]: crate::error::StorageError::Newer
//! [`StorageError::is_damage`]: crate::error::StorageError::is_damage
//! [`DiskError::NoSpace`]: crate::error::DiskError::NoSpace

mod asynchronous;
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

pub use crate::engine::EngineStats as Stats;
pub use crate::sst::block::compression::Compression;
pub use asynchronous::{AsyncDb, AsyncRange, AsyncSnapshot, AsyncTree};
pub use batch::Batch;
pub use error::Error;
pub use options::Builder;
pub use range::{Entry, Range};
pub use snapshot::Snapshot;
pub use tree::Tree;

use crate::disk::files::Root;
use crate::memtable::concurrent::{ConcurrentMemtable, MemtableMemory};
use arc_swap::ArcSwap;
use asynchronous::SerialQueues;
use background::{Job, StartedThread, job_result};
use catalog::Catalog;
use journal::{Op, SyncPages};
pub(crate) use options::DbOptions;
use sharded_cache::ShardedCache;
use state::{Core, MemtablePool, Writer};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use super_version::{ReaderTables, SuperVersion};

/// What a write survives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// The death of the process, also by kill -9.
    #[default]
    Buffered,
    /// A power cut.
    Synced,
}

/// An open database. Clones are the same one; it is closed with the last of them, of its [`Tree`]s and [`Snapshot`]s.
#[derive(Clone)]
pub struct Db(Arc<DbInner>);

struct DbInner {
    core: Arc<Core>,
    catalog: Catalog,
    thread: Option<JoinHandle<()>>,
    /// Where what futures wait for is done.
    queues: SerialQueues,
    /// Held while it is open.
    lock: Option<options::DirLock>,
}

impl Drop for DbInner {
    fn drop(&mut self) {
        self.core.job_sender.send(Job::Stop);
        if let Some(thread) = self.thread.take() {
            let (core, lock) = (self.core.clone(), self.lock.take());
            background::join_then(thread, move || {
                core.writer().journal.close();
                drop(lock);
            });
        }
    }
}

impl Db {
    /// Opens the database in a directory, made when it is not there, with the settings that [`Builder`] begins with.
    ///
    /// # Errors
    /// [`Error::InUse`]; what disk, log or tables say.
    pub fn open(path: impl AsRef<Path>) -> Result<Db, Error> {
        Db::builder().open(path)
    }

    /// The same database for futures, on any executor.
    pub fn asynchronous(&self) -> AsyncDb {
        AsyncDb::new(self.clone())
    }

    /// Settings to open a database with.
    pub fn builder() -> Builder {
        Builder::default()
    }

    fn start(options: DbOptions, root: Root, lock: options::DirLock, sync_pages: SyncPages) -> Result<Db, Error> {
        let started = background::start(root.clone(), options.clone())?;
        let mut replay = Replay::new(&options);
        let mut apply = |seq, op: Op<'_>| replay.apply(seq, &op);
        let flushed = started.opened.flushed_seq;
        let (journal_writer, journal, last) =
            match journal::open(&root, flushed, options.journal_options(), &mut apply, sync_pages) {
                Ok(journal) => journal,
                Err(error) => {
                    // The directory is somebody else's when this returns.
                    started.abort();
                    return Err(error.into());
                }
            };
        let StartedThread { opened, job_sender, core_sender, thread } = started;
        let next_seq = last.max(opened.flushed_seq) + 1;
        let view = replay.super_version(opened.tables);
        let Replay { frozen, writer: memtable_writer, .. } = replay;
        let core = Arc::new(Core {
            super_version: ArcSwap::from_pointee(view),
            visible_seq: AtomicU64::new(next_seq - 1),
            written_bytes: AtomicU64::new(0),
            cache: Arc::new(ShardedCache::new(options.block_cache_bytes(opened.stats.mapped_bytes), options.seed)),
            journal,
            writer: Mutex::new(Writer {
                journal: journal_writer,
                memtable_writer,
                next_seq,
                delay_debt_ns: 0.0,
                dropped: None,
            }),
            memtable_pool: MemtablePool::new(options.memtable_bytes(), frozen.len()),
            job_sender,
            stats: Mutex::new(opened.stats),
            write_delay_ns_per_byte: AtomicU64::new(0),
            options,
        });
        // A thread that ended by now says so to whoever asks it for something.
        let _ = core_sender.send(core.clone());
        let db = Db(Arc::new(DbInner {
            core: core.clone(),
            catalog: Catalog::default(),
            thread: Some(thread),
            queues: SerialQueues::default(),
            lock: Some(lock),
        }));
        db.load_catalog()?;
        frozen.into_iter().for_each(|(memtable, last_seq)| core.job_sender.send(Job::Flush { memtable, last_seq }));
        Ok(db)
    }

    fn core(&self) -> &Core {
        &self.0.core
    }

    /// An empty batch.
    pub fn batch(&self) -> Batch {
        Batch::new(self.clone())
    }

    /// Writes all of a batch, or on an error nothing. Readers see all of it or nothing.
    ///
    /// # Errors
    /// [`Error::Size`] and [`Error::Storage`]: nothing was written. After an error of a sync nothing is known of its durability, but
    /// readers see it.
    ///
    /// # Panics
    /// When a tree in it is another database's.
    pub fn write(&self, batch: Batch, durability: Durability) -> Result<(), Error> {
        batch.write_to(self, durability)
    }

    /// Makes all that was written before this call durable; waits for one sync of the disk, or for two when one has just begun.
    /// Nothing is to be done when it is durable already.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`](crate::error::StorageError::Poisoned): a sync failed, now or before, and no more writes are taken until
    /// it is opened again.
    pub fn sync(&self) -> Result<(), Error> {
        let last = self.core().visible_seq.load(Ordering::Acquire);
        Ok(self.core().journal.sync_to(journal::Position(last))?)
    }

    /// What there is now; later writes do not change it. It keeps memtables in memory and replaced tables on the disk as long as it
    /// lives.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.clone())
    }

    /// Makes tables of all that was written before this call, so that the next opening has none of it to read from the log.
    ///
    /// # Errors
    /// What the disk says, a full one too: the flush is tried again by itself, and nothing is lost. [`Error::Failed`].
    pub fn flush(&self) -> Result<(), Error> {
        self.rotate_memtable()?;
        job_result(self.core().job_sender.request(Job::WaitForFlush).wait())
    }

    /// As [`Db::flush`], then waits until the merges are done that the database wants by itself, those too that it would put off until
    /// it was left alone for a while: when no more than a sixteenth is left above its last levels. Worth a call between a large load and the first
    /// reads: merges wait while it goes on, and reads look into each sorted run that it left, which may be some ninety.
    ///
    /// # Errors
    /// As [`Db::flush`], and those of a merge, which is tried again.
    pub fn wait_for_compaction(&self) -> Result<(), Error> {
        self.rotate_memtable()?;
        job_result(self.core().job_sender.request(Job::WaitForCompaction).wait())
    }

    /// As [`Db::flush`], then merges all tables: each key stands once on the disk then, and what was deleted is gone, as most of what had
    /// expired when something was last flushed. Reads and writes go on meanwhile, and what is written then need not be merged when it ends; it reads
    /// and writes nearly all there is.
    ///
    /// # Errors
    /// As [`Db::flush`], and those of a merge.
    pub fn compact(&self) -> Result<(), Error> {
        self.rotate_memtable()?;
        job_result(self.core().job_sender.request(Job::CompactAll).wait())
    }

    /// Makes `dir`, which must not be there, a database with all that was written before this call. It shares the tables' files with
    /// this one where the file system can, and is durable when this returns; elsewhere they are copied, and nothing else is flushed
    /// meanwhile. Until it is whole it is called `dir` with `.partial` behind; what is left there of a try before is removed.
    ///
    /// # Errors
    /// `dir` is there; what the disk refuses; damage of a table, which a checkpoint would only hide.
    pub fn checkpoint(&self, dir: impl AsRef<Path>) -> Result<(), Error> {
        self.rotate_memtable()?;
        let dir = dir.as_ref().components().collect();
        job_result(self.core().job_sender.request(|reply| Job::Checkpoint(dir, reply)).wait())
    }

    fn rotate_memtable(&self) -> Result<(), Error> {
        let core = self.core();
        let mut writer = core.writer();
        if writer.memtable_writer.memtable().entries() == 0 { Ok(()) } else { core.rotate_memtable(&mut writer, 0, 0) }
    }

    /// What it holds and has done since it was opened: as it was some milliseconds ago, 50 when nothing goes on.
    pub fn stats(&self) -> Stats {
        *self.core().stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bytes of the log's files whose records no table holds yet; those that are ready for what comes are not counted.
    pub fn journal_bytes(&self) -> u64 {
        self.core().journal.bytes()
    }
}

impl std::fmt::Debug for Db {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Db({})", self.core().options.path.display())
    }
}

/// Memtables of what the log holds.
struct Replay<'s> {
    options: &'s DbOptions,
    writer: crate::memtable::concurrent::MemtableWriter,
    /// Full ones, oldest first, with the last write in each.
    frozen: Vec<(Arc<ConcurrentMemtable>, u64)>,
}

impl Replay<'_> {
    fn new(options: &DbOptions) -> Replay<'_> {
        let (_, writer) = ConcurrentMemtable::new(MemtableMemory::new(options.memtable_bytes()), options.seed);
        Replay { options, writer, frozen: Vec::new() }
    }

    /// What there is, with these tables.
    fn super_version(&self, tables: Arc<ReaderTables>) -> SuperVersion {
        let frozen = self.frozen.iter().rev().map(|(memtable, _)| memtable.clone()).collect();
        SuperVersion { active: self.writer.memtable().clone(), frozen, tables, dropped: None }
    }

    fn apply(&mut self, seq: u64, op: &Op<'_>) -> Result<(), crate::error::StorageError> {
        let bytes = state::op_record_bytes(op);
        if !self.writer.has_capacity(1, bytes) {
            let size = MemtableMemory::size_for(1, bytes).max(self.options.memtable_bytes());
            let (_, memtable_writer) = ConcurrentMemtable::new(MemtableMemory::new(size), self.options.seed);
            let previous = std::mem::replace(&mut self.writer, memtable_writer);
            self.frozen.push((previous.memtable().clone(), seq - 1));
        }
        let lookup_key = crate::tree::LookupKey::new(op.keyspace, op.key);
        self.writer.write(seq, lookup_key.tree_key(), lookup_key.hash, op.value, op.expiry_ms);
        Ok(())
    }
}
