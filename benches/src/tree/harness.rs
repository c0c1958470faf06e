//! Drives one shard's tree with the flush, compaction and write throttling that a store would run.
//!
//! Every flush and compaction of the engine benchmarks is started from this file.

use super::counting::{CountingDisk, FileKind};
use super::executor::Executor;
use crate::data::{Key, VALUE_BYTES, Values, shuffled, value_number};
use crate::report::progress;
use bytes::Bytes;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringOptions};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::throttle::WriteLimiter;
use ringkv_storage::tree::{FlushPoint, Tree};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The keyspace of all keys.
pub const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// A store's default memtable budget.
pub const MEMTABLE_BYTES: usize = 64 << 20;
/// A store's default block cache size.
pub const CACHE_BYTES: usize = 64 << 20;
/// A memtable budget that never triggers a flush.
pub const MEMTABLE_NO_LIMIT: usize = usize::MAX / 2;
/// The store's directory.
const STORE_DIR: &str = "store-0000";
pub const TABLES_DIR: &str = "store-0000/tables";
/// Puts between two polls of the background jobs, equal to the keys of one batch call.
pub const PUTS_PER_POLL: u64 = 64;

/// The disk that the engine benchmarks use.
pub type BenchDisk = CountingDisk<UringDisk>;

/// A tree with its disk, executor and background jobs.
pub struct Harness {
    pub disk: BenchDisk,
    pub executor: Executor,
    pub engine: Engine<BenchDisk>,
    pub tree: Tree<BenchDisk>,
    pub values: Values,
    /// Memtable size that triggers a flush.
    memtable_bytes: usize,
    /// Log index of the last write.
    index: u64,
    flush: Job,
    compaction: Job,
    /// Total time that writes stalled because the memtables were full.
    stall_time: Cell<Duration>,
    /// Total time that writes were delayed by the throttle.
    throttle_time: Cell<Duration>,
    limiter: Cell<WriteLimiter>,
    started: Instant,
    /// Bytes written since the throttle last ran.
    unthrottled_bytes: Cell<usize>,
}

/// One kind of background job. At most one job of a kind runs at a time.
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
            work.await.expect("a background job failed");
            running.set(false);
        });
    }
}

impl Harness {
    /// Creates a new store in `dir` and opens its tree.
    pub fn open(dir: &Path, cache_bytes: usize, memtable_bytes: usize) -> Harness {
        Harness::open_with(dir, memtable_bytes, EngineOptions { cache_bytes, seed: 1, ..EngineOptions::default() })
    }

    /// Like [`Harness::open`], with explicit engine options.
    pub fn open_with(dir: &Path, memtable_bytes: usize, options: EngineOptions) -> Harness {
        let uring = Uring::new(UringOptions::default()).expect("io_uring is unavailable");
        let root = Root::open(dir).expect("failed to open the benchmark directory");
        let disk = CountingDisk::new(UringDisk::with_root(root, uring.clone()));
        let executor = Executor::new(uring);
        let engine =
            executor.block_on(Engine::open(disk.clone(), STORE_DIR, options)).expect("failed to open the engine");
        let tree = engine.tree(ShardId(1));
        let flush = Job::default();
        let compaction = Job::default();
        let (stall_time, throttle_time, limiter, unthrottled_bytes) = Default::default();
        let started = Instant::now();
        Harness {
            disk,
            executor,
            engine,
            tree,
            values: incompressible_values(),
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

    /// Writes a key and polls the background jobs every [`PUTS_PER_POLL`] writes. Blocks while two memtables are full.
    pub fn put(&mut self, key: &Key, value: Bytes) {
        self.write(key, value);
        if self.index.is_multiple_of(PUTS_PER_POLL) {
            self.poll_jobs();
        }
    }

    /// Writes a key without polling the background jobs.
    pub fn write(&mut self, key: &Key, value: Bytes) {
        self.index += 1;
        self.unthrottled_bytes.set(self.unthrottled_bytes.get() + key.len() + value.len());
        self.tree.put(self.index, KEYSPACE, key, value);
    }

    /// Starts the jobs that are due, polls each once, and applies the throttle. Blocks while two memtables are full.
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

    /// Runs the background jobs for the write delay that the engine requests. A store delays its replies instead.
    fn throttle(&self) {
        let now = self.started.elapsed();
        self.engine.set_due_runs(self.tree.due_runs());
        let ns_per_byte = self.engine.write_delay_ns_per_byte(now.as_nanos() as u64, self.memtable_bytes);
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

    /// Starts and polls the jobs when no write is due. Sleeps for up to `limit` if the jobs are idle or wait for I/O.
    pub fn poll_jobs_timeout(&self, limit: Duration) {
        self.start_jobs();
        self.executor.poll_timeout(limit);
    }

    /// Returns whether one memtable is being flushed and the next is also full.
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

    /// Flushes the memtable, runs a full compaction, and deletes obsolete files.
    pub fn compact_fully(&self) {
        self.executor.run();
        self.start_flush();
        self.executor.run();
        self.compaction.start(&self.executor, self.tree.compact_fully());
        self.executor.run();
        self.executor.block_on(self.engine.purge_obsolete_files());
    }

    /// Puts entries `0..count` in the pseudorandom order of `pass`, with keys from `key_fn`.
    pub fn load(&mut self, count: u64, pass: u64, key_fn: fn(u64) -> Key) {
        let progress = progress(&format!("writing pass {pass}"), count);
        for number in shuffled(count, pass) {
            self.put(&key_fn(number), self.values.for_key(value_number(number, pass)));
            if self.index.is_multiple_of(1 << 12) {
                progress.inc(1 << 12);
            }
        }
    }

    /// Returns the number of sorted runs, which is the most tables that a lookup may check.
    pub fn sorted_runs(&self) -> usize {
        self.tree.run_count()
    }

    /// Returns the CPU time of flushes and of compactions, excluding the kernel's I/O work for them.
    pub fn jobs_cpu(&self) -> (Duration, Duration) {
        (self.flush.cpu.get(), self.compaction.cpu.get())
    }

    /// Returns the total time that writes were delayed by the throttle.
    pub fn throttle_time(&self) -> Duration {
        self.throttle_time.get()
    }

    /// Returns the total time that writes stalled because two memtables were full.
    pub fn stall_time(&self) -> Duration {
        self.stall_time.get()
    }

    /// Returns the bytes written to tables and manifests.
    pub fn bytes_written(&self) -> u64 {
        self.disk.counts(FileKind::Table).bytes_written + self.disk.counts(FileKind::Manifest).bytes_written
    }
}

/// Returns values from a random buffer of 16 MiB, which exceeds any compressor's window.
pub fn incompressible_values() -> Values {
    Values::with_buffer(VALUE_BYTES, 16 << 20, |_, byte| byte)
}

/// Returns the paths of all table files of the store in `dir`.
pub fn tables(dir: &Path) -> Vec<PathBuf> {
    let listed = std::fs::read_dir(dir.join(TABLES_DIR)).expect("failed to list the tables");
    listed.map(|entry| entry.expect("failed to read a directory entry").path()).collect()
}
