//! A shard's tree with the jobs that its store would run beside it. Every call of flush and merge is in this file.

use crate::counting::{CountingDisk, FileKind};
use crate::data::{Key, Values, present, shuffled};
use crate::executor::Executor;
use bytes::Bytes;
use indicatif::ProgressBar;
use ringkv_benches::KEYSPACE;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringOptions};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::throttle::WriteLimiter;
use ringkv_storage::tree::{FlushPoint, Tree};
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// What a store takes for its memtables when nobody says otherwise.
pub const MEMTABLE_BYTES: usize = 64 << 20;
/// And for its block cache.
pub const CACHE_BYTES: usize = 64 << 20;
/// A memtable that is never flushed for its size.
pub const MEMTABLE_NO_LIMIT: usize = usize::MAX / 2;
/// The store's folder, and that of its tables.
const STORE_DIR: &str = "store-0000";
pub const TABLES_DIR: &str = "store-0000/tables";
/// Puts between two turns of the jobs: the keys of one call.
pub const PUTS_PER_POLL: u64 = 64;

/// The disk of these benches.
pub type BenchDisk = CountingDisk<UringDisk>;

/// A tree, its disk, and the jobs beside it.
pub struct Harness {
    pub disk: BenchDisk,
    pub executor: Executor,
    pub engine: Engine<BenchDisk>,
    pub tree: Tree<BenchDisk>,
    /// A memtable above this is flushed.
    memtable_bytes: usize,
    /// Index of the last write.
    index: u64,
    flush: Job,
    compaction: Job,
    /// How long writes waited for room in memory.
    stall_time: Cell<Duration>,
    /// And for their pace.
    throttle_time: Cell<Duration>,
    limiter: Cell<WriteLimiter>,
    started: Instant,
    /// Bytes written since the last turn.
    unthrottled_bytes: Cell<usize>,
}

/// A kind of job, of which one runs at a time.
#[derive(Default)]
struct Job {
    running: Rc<Cell<bool>>,
    cpu: Rc<Cell<Duration>>,
}

impl Job {
    fn start<E: std::fmt::Debug>(&self, executor: &Executor, work: impl Future<Output = Result<(), E>> + 'static) {
        let running = self.running.clone();
        running.set(true);
        executor.spawn_metered(&self.cpu, async move {
            work.await.expect("a job on a sound disk succeeds");
            running.set(false);
        });
    }
}

impl Harness {
    /// The tree of a new store in `dir`.
    pub fn open(dir: &Path, cache_bytes: usize, memtable_bytes: usize) -> Harness {
        Harness::open_with(dir, memtable_bytes, EngineOptions { cache_bytes, seed: 1, ..EngineOptions::default() })
    }

    /// The tree of a new store in `dir`, whose engine is set up so.
    pub fn open_with(dir: &Path, memtable_bytes: usize, options: EngineOptions) -> Harness {
        let uring = Uring::new(UringOptions::default()).expect("this system has io_uring");
        let root = Root::open(dir).expect("the folder can be written to");
        let disk = CountingDisk::new(UringDisk::with_root(root, uring.clone()));
        let executor = Executor::new(uring);
        let engine = executor.block_on(Engine::open(disk.clone(), STORE_DIR, options)).expect("an empty folder opens");
        let tree = engine.tree(ShardId(1));
        let (flush, compaction) = (Job::default(), Job::default());
        let (stall_time, throttle_time, limiter, unthrottled_bytes) = Default::default();
        let started = Instant::now();
        Harness {
            disk,
            executor,
            engine,
            tree,
            memtable_bytes,
            index: 0,
            flush,
            compaction,
            stall_time,
            throttle_time,
            limiter,
            started,
            unthrottled_bytes,
        }
    }

    /// Writes a key, and takes a turn now and then. Waits while two memtables are full.
    pub fn put(&mut self, key: &Key, value: Bytes) {
        self.write(key, value);
        if self.index.is_multiple_of(PUTS_PER_POLL) {
            self.poll_jobs();
        }
    }

    /// Writes a key and does nothing else.
    pub fn write(&mut self, key: &Key, value: Bytes) {
        self.index += 1;
        self.unthrottled_bytes.set(self.unthrottled_bytes.get() + key.len() + value.len());
        self.tree.put(self.index, KEYSPACE, key, value);
    }

    /// Starts the jobs that are due and gives each a slice; goes on with them until there is room for a write.
    pub fn poll_jobs(&self) {
        self.start_jobs();
        self.executor.poll();
        self.throttle();
        if self.is_full() {
            let started = Instant::now();
            while self.is_full() {
                self.executor.poll_blocking();
                self.start_jobs();
            }
            self.stall_time.set(self.stall_time.get() + started.elapsed());
        }
    }

    /// Leaves the jobs the time that the engine asks for, as a store does that answers later.
    fn throttle(&self) {
        let (ns_per_byte, now) = (self.engine.write_delay_ns_per_byte(self.memtable_bytes), self.started.elapsed());
        let mut limiter = self.limiter.get();
        let due_ns = limiter.due_ns(now.as_nanos() as u64, self.unthrottled_bytes.take(), ns_per_byte);
        self.limiter.set(limiter);
        let due = Duration::from_nanos(due_ns);
        if due > now {
            while self.started.elapsed() < due {
                self.executor.poll();
            }
            self.throttle_time.set(self.throttle_time.get() + (self.started.elapsed() - now));
        }
    }

    /// As [`Drive::tend`] when no write is due before `limit` has passed: sleeps when the jobs do.
    pub fn poll_jobs_timeout(&self, limit: Duration) {
        self.start_jobs();
        self.executor.poll_timeout(limit);
    }

    /// Whether one memtable is being flushed and the next is full too.
    fn is_full(&self) -> bool {
        self.flush.running.get() && self.engine.memtable_bytes() >= 2 * self.memtable_bytes
    }

    fn start_jobs(&self) {
        if !self.flush.running.get() && self.engine.memtable_bytes() >= self.memtable_bytes {
            self.start_flush();
        }
        if !self.compaction.running.get() && self.tree.needs_compaction() {
            self.compaction.start(&self.executor, self.tree.compact());
        }
    }

    fn start_flush(&self) {
        let at = FlushPoint { index: self.index, ..FlushPoint::default() };
        self.flush.start(&self.executor, self.tree.flush(at, Vec::new()));
    }

    /// Flushes what is in memory and merges until nothing wants to be merged.
    pub fn compact_fully(&self) {
        self.executor.run();
        self.start_flush();
        self.executor.run();
        self.compaction.start(&self.executor, self.tree.compact_fully());
        self.executor.run();
        self.executor.block_on(self.engine.purge_obsolete_files());
    }

    /// Puts entries 0..`count`, in an order without a pattern.
    pub fn load(&mut self, count: u64, values: &Values, pass: u64, progress: &ProgressBar) {
        self.load_with_keys(count, values, pass, present, progress);
    }

    /// As [`Drive::load`], with keys of another kind.
    pub fn load_with_keys(
        &mut self,
        count: u64,
        values: &Values,
        pass: u64,
        key_fn: fn(u64) -> Key,
        progress: &ProgressBar,
    ) {
        for number in shuffled(count, pass) {
            self.put(&key_fn(u64::from(number)), values.for_key(u64::from(number), pass));
            if self.index.is_multiple_of(1 << 12) {
                progress.inc(1 << 12);
            }
        }
    }

    /// How many tables may have to be asked for one key.
    pub fn sorted_runs(&self) -> usize {
        self.tree.run_count()
    }

    /// CPU time of flushes and of merges, without what the kernel does for them.
    pub fn jobs_cpu(&self) -> (Duration, Duration) {
        (self.flush.cpu.get(), self.compaction.cpu.get())
    }

    /// How long writes waited to leave the jobs their time.
    pub fn throttle_time(&self) -> Duration {
        self.throttle_time.get()
    }

    /// How long writes waited because two memtables were full.
    pub fn stall_time(&self) -> Duration {
        self.stall_time.get()
    }

    /// Bytes written to tables and manifests.
    pub fn bytes_written(&self) -> u64 {
        self.disk.counts(FileKind::Table).bytes_written + self.disk.counts(FileKind::Manifest).bytes_written
    }
}

/// Flushes a tree whose disk answers at once; `index` is that of its last write.
pub fn flush_to_memory(tree: &Tree<FaultDisk>, index: u64) {
    block_on(tree.flush(FlushPoint { index, ..FlushPoint::default() }, Vec::new())).expect("the disk is sound");
}

/// All table files below a store's folder.
pub fn tables(dir: &Path) -> Vec<PathBuf> {
    let listed = std::fs::read_dir(dir.join(TABLES_DIR)).expect("the store is there");
    listed.map(|entry| entry.expect("it can be listed").path()).collect()
}
