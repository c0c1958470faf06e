//! Child-process workloads for the crash tests, and the checks of their results.
//!
//! The test binary runs itself as the child. Each writer numbers its writes from 1. The content of a write is a
//! function of the writer and that number, and each write stores at least one value that contains the number. After a
//! crash, the highest number found therefore determines the exact expected state. The child reports its progress
//! through shared memory, which survives its death.

#![expect(unsafe_code, reason = "processes share counters in a mapped file")]

use super::harness::open;
use memmap2::MmapRaw;
use ringkv_db::{Batch, Db, Durability, Tree};
use ringkv_testbed::{Process, rerun_test};
use ringkv_wire::splitmix::mix;
use std::fs::OpenOptions;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Environment variable with the child's task and paths. If it is unset, `child_main` does nothing.
const TASK_ENV: &str = "RINGKV_DB_CHILD";
/// Number of keys per writer in each tree.
const SLOTS: usize = 400;
pub const TREES: [&str; 2] = ["a", "b"];

/// Counters in a memory-mapped file that the child and its parent share.
pub struct SharedCounters(MmapRaw);

impl SharedCounters {
    /// Maps the file at `path`. A new file starts with all counters at 0.
    pub fn open(path: &Path) -> SharedCounters {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap();
        file.set_len(4096).unwrap();
        SharedCounters(MmapRaw::map_raw(&file).unwrap())
    }

    pub fn counter(&self, at: usize) -> &AtomicU64 {
        assert!(at < 4096 / size_of::<u64>());
        // SAFETY: The counter lies within the page-aligned mapping, and both processes access it only atomically.
        unsafe { AtomicU64::from_ptr(self.0.as_mut_ptr().cast::<u64>().add(at)) }
    }

    pub fn get(&self, at: usize) -> u64 {
        self.counter(at).load(Ordering::Acquire)
    }

    pub fn set(&self, at: usize, number: u64) {
        self.counter(at).store(number, Ordering::Release);
    }
}

/// Index of the counter with the number of the last write that `writer` started.
pub fn started_slot(writer: usize) -> usize {
    2 * writer
}
/// Index of the counter with the number of the last write of `writer` that must survive.
pub fn acked_slot(writer: usize) -> usize {
    2 * writer + 1
}

/// Tree index, key slot, and true for a put or false for a delete.
type Change = (usize, usize, bool);

/// Returns the changes of write `n` in order, and how many of the 4 are used. The last change is always a put.
fn changes(writer: usize, n: u64) -> ([Change; 4], usize) {
    let h = mix(n.wrapping_mul(31).wrapping_add(writer as u64));
    let slot = |shift: u32| (h >> shift) as usize % SLOTS;
    let tree = (h >> 8 & 1) as usize;
    match h % 8 {
        0 => ([(tree, slot(16), false), (0, slot(28), true), (1, slot(28), true), (tree, slot(40), true)], 4),
        1 => ([(tree, slot(16), false), (1 - tree, slot(28), true), (0, 0, true), (0, 0, true)], 2),
        _ => ([(tree, slot(16), true), (0, 0, true), (0, 0, true), (0, 0, true)], 1),
    }
}

fn key(writer: usize, slot: usize) -> [u8; 12] {
    let mut key = [writer as u8; 12];
    key[1..9].copy_from_slice(&(slot as u64).to_be_bytes());
    key
}

/// Returns the value of write `n`: the number itself, then padding of a pseudorandom length.
fn value(n: u64) -> Vec<u8> {
    let h = mix(n);
    let more = if h.is_multiple_of(8) { 30_000 } else { h >> 20 & 1023 } as usize;
    let mut value = vec![h as u8; 8 + more];
    value[..8].copy_from_slice(&n.to_le_bytes());
    value
}

/// Performs write `n` of `writer`.
pub fn write(db: &Db, trees: &[Tree; 2], writer: usize, n: u64, durability: Durability) -> Result<(), String> {
    let (changes, count) = changes(writer, n);
    let value = value(n);
    let done = match &changes[..count] {
        [(tree, slot, _)] if durability == Durability::Buffered => trees[*tree].put(&key(writer, *slot), &value),
        [(tree, slot, _)] => trees[*tree].put_synced(&key(writer, *slot), &value),
        changes => {
            let mut batch: Batch = db.batch();
            for (tree, slot, puts) in changes {
                match puts {
                    true => batch.put(&trees[*tree], &key(writer, *slot), &value),
                    false => batch.delete(&trees[*tree], &key(writer, *slot)),
                }
            }
            db.write(batch, durability)
        }
    };
    done.map_err(|error| error.to_string())
}

pub fn trees(db: &Db) -> [Tree; 2] {
    TREES.map(|name| db.tree(name).unwrap())
}

/// Returns the number of the last write of `writer` in `db`, and asserts that `db` reflects exactly writes 1 to it.
pub fn verify_last_write(db: &Db, writer: usize) -> u64 {
    let trees = trees(db);
    let mut found = vec![[0u64; SLOTS]; 2];
    for (tree, found) in trees.iter().zip(&mut found) {
        for item in tree.prefix(&[writer as u8]) {
            let (key_found, bytes) = item.expect("read failed");
            let slot = u64::from_be_bytes(key_found[1..9].try_into().unwrap()) as usize;
            assert_eq!(key_found[..], key(writer, slot), "this key was never written");
            let n = u64::from_le_bytes(bytes[..8].try_into().unwrap());
            assert!(bytes[..] == value(n), "this value was never written");
            assert_eq!(tree.get(&key_found).expect("read failed").as_deref(), Some(&bytes[..]));
            found[slot] = n;
        }
    }
    let last = found.iter().flatten().copied().max().unwrap_or(0);
    let mut expected = vec![[0u64; SLOTS]; 2];
    for n in 1..=last {
        let (changes, count) = changes(writer, n);
        changes[..count].iter().for_each(|(tree, slot, puts)| expected[*tree][*slot] = if *puts { n } else { 0 });
    }
    assert!(found == expected, "writer {writer}: contents do not match writes 1 to {last}");
    last
}

/// A child process that runs one task of `child_main`. It is killed on drop.
pub struct ChildProcess(Process);

impl ChildProcess {
    pub fn start(task: &str, dir: &Path, counters: &Path) -> ChildProcess {
        let task = format!("{task}\n{}\n{}", dir.display(), counters.display());
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["db::child::child_main", "--exact", "--nocapture", "--test-threads=1"]).env(TASK_ENV, task);
        ChildProcess(Process::spawn(command, counters.with_extension("log")).unwrap())
    }

    /// Waits until `condition` holds. Panics if the child exits first or after 300 s. `what` names the awaited event.
    pub fn wait_until(&mut self, what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(300);
        while !condition() {
            assert!(self.0.check_running().is_ok(), "the child exited before {what}");
            assert!(Instant::now() < deadline, "timed out waiting for {what}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits for the child to exit, and asserts that it succeeded.
    pub fn join(mut self) {
        assert!(self.0.wait_for_exit() == Some(0), "the child failed");
    }

    /// Kills the child with `SIGKILL` and waits for it to exit.
    pub fn kill(mut self) {
        self.0.kill();
    }
}

/// Returns true if the calling test is the only one in this process. Otherwise runs the test in a new process, asserts
/// that it passes, and returns false.
pub fn is_own_process() -> bool {
    const TEST_ENV: &str = "RINGKV_DB_TEST";
    if std::env::var_os(TEST_ENV).is_some() {
        return true;
    }
    rerun_test(Command::new("env").env(TEST_ENV, "1"));
    false
}

/// Entry point of the child process. It does nothing in a normal test run.
#[test]
fn child_main() {
    let Ok(task) = std::env::var(TASK_ENV) else { return };
    let [task, dir, counters] = task.split('\n').collect::<Vec<_>>().try_into().expect("expected a task and 2 paths");
    let dir = Path::new(dir);
    let counters = SharedCounters::open(Path::new(counters));
    match task {
        "writers" => run_writers(dir, &counters),
        "sequential-puts" => run_sequential_puts(dir, &counters),
        "synced-writers" => run_synced_writers(dir, &counters),
        "failing-opens" => run_failing_opens(dir),
        "recovery" => run_recovery(dir, &counters),
        other => panic!("unknown task {other}"),
    }
}

/// Number of threads in [`run_writers`].
pub const WRITERS: usize = 3;

/// Runs one thread per writer, each making buffered writes as fast as it can.
fn run_writers(dir: &Path, counters: &SharedCounters) {
    let db = open(dir);
    let trees = trees(&db);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let db = &db;
            let trees = &trees;
            scope.spawn(move || {
                for n in counters.get(acked_slot(writer)) + 1..u64::MAX {
                    counters.set(started_slot(writer), n);
                    write(db, trees, writer, n, Durability::Buffered).unwrap();
                    counters.set(acked_slot(writer), n);
                }
            });
        }
    });
}

/// Makes the number of puts given in counter 1, reports progress in counter 0, and then waits to be killed.
fn run_sequential_puts(dir: &Path, counters: &SharedCounters) {
    let db = Db::builder().memtable_bytes(16 << 20).open(dir).unwrap();
    let tree = db.tree("t").unwrap();
    for n in 1..=counters.get(1) {
        tree.put(&n.to_be_bytes(), &mix(n).to_le_bytes().repeat(12)).unwrap();
        counters.set(0, n);
    }
    loop {
        std::thread::park();
    }
}

/// Checks that the database holds a gapless prefix of [`run_sequential_puts`], and returns its length.
pub fn verify_sequential_puts(dir: &Path) -> u64 {
    let db = Db::open(dir).unwrap();
    let tree = db.tree("t").unwrap();
    let mut last = 0u64;
    for item in tree.range(..) {
        let (key, value) = item.unwrap();
        last += 1;
        assert_eq!(key[..], last.to_be_bytes(), "a key is missing");
        assert_eq!(value[..], mix(last).to_le_bytes().repeat(12));
    }
    for n in (1..=last).step_by(97) {
        assert!(tree.get(&n.to_be_bytes()).unwrap().is_some());
    }
    last
}

/// Index of the counter with the number of the last complete checkpoint.
pub const CHECKPOINT: usize = 100;
/// Index of the counter with the number of a write that this checkpoint must contain.
pub const IN_CHECKPOINT: usize = 101;

/// Runs 3 threads that make the writes of writer 0 in order and acknowledge only synced writes. A fourth thread flushes
/// and compacts, and a fifth creates checkpoints.
fn run_synced_writers(dir: &Path, counters: &SharedCounters) {
    let db = open(&dir.join("db"));
    let trees = trees(&db);
    let next = Mutex::new(counters.get(acked_slot(0)) + 1);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                loop {
                    let mut next_guard = next.lock().unwrap();
                    let n = *next_guard;
                    *next_guard += 1;
                    counters.set(started_slot(0), n);
                    let is_synced = n.is_multiple_of(20);
                    let durability = if is_synced { Durability::Synced } else { Durability::Buffered };
                    write(&db, &trees, 0, n, durability).unwrap();
                    drop(next_guard);
                    if n.is_multiple_of(7) {
                        db.sync().unwrap();
                    }
                    if is_synced || n.is_multiple_of(7) {
                        counters.counter(acked_slot(0)).fetch_max(n, Ordering::AcqRel);
                    }
                }
            });
        }
        scope.spawn(|| {
            loop {
                db.flush().unwrap();
                std::thread::sleep(Duration::from_millis(20));
                db.compact().unwrap();
            }
        });
        scope.spawn(|| run_checkpoints(&db, dir, counters));
    });
}

fn run_checkpoints(db: &Db, dir: &Path, counters: &SharedCounters) {
    for number in counters.get(CHECKPOINT) + 1..u64::MAX {
        let min = counters.get(acked_slot(0));
        db.checkpoint(dir.join(format!("checkpoint-{number}"))).unwrap();
        // Reset the lower bound first, so that the two counters are consistent if the process dies in between.
        counters.set(IN_CHECKPOINT, 0);
        counters.set(CHECKPOINT, number);
        counters.set(IN_CHECKPOINT, min);
        // The previous checkpoint may not exist.
        let _ = std::fs::remove_dir_all(dir.join(format!("checkpoint-{}", number - 1)));
        std::thread::sleep(Duration::from_millis(30));
    }
}

/// Returns the files under `dir` that this process has open.
fn open_files_under(dir: &Path) -> Vec<std::path::PathBuf> {
    let open = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
    open.filter(|file| file.starts_with(dir)).collect()
}

/// Repeatedly fails to open a corrupt database, and checks that no attempt leaves a file open.
fn run_failing_opens(dir: &Path) {
    for _ in 0..100 {
        assert!(Db::open(dir).is_err());
        assert_eq!(open_files_under(&dir.canonicalize().unwrap()), Vec::<std::path::PathBuf>::new());
    }
}

/// Opens the database of [`run_synced_writers`] and acknowledges all recovered writes, which must now be durable.
fn run_recovery(dir: &Path, counters: &SharedCounters) {
    let db = open(&dir.join("db"));
    counters.set(acked_slot(0), verify_last_write(&db, 0));
    loop {
        std::thread::park();
    }
}
