//! A process that writes until it dies, and what must be there then.
//!
//! The test binary runs itself again as the child. What it writes is a function of the write's number alone, and each write leaves a
//! value that carries its number: of what is found the highest number tells which writes there were, and all of it must be what those
//! leave. The child tells by memory shared with its parent, which survives it.

use memmap2::MmapRaw;
use ringkv_storage::db::{Batch, Db, Durability, Tree};
use std::fs::OpenOptions;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Names what a child is to do; without it the test that is the child does nothing.
const TASK_ENV: &str = "RINGKV_DB_CHILD";
/// Keys of a lane in one tree.
const SLOTS: usize = 400;
pub const TREES: [&str; 2] = ["a", "b"];

/// Numbers that a child and its parent share.
pub struct SharedCounters(MmapRaw);

impl SharedCounters {
    /// Those in this file, made of zeros when it is not there.
    pub fn open(path: &Path) -> SharedCounters {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap();
        file.set_len(4096).unwrap();
        SharedCounters(MmapRaw::map_raw(&file).unwrap())
    }

    pub fn counter(&self, at: usize) -> &AtomicU64 {
        assert!(at < 4096 / size_of::<u64>());
        // SAFETY: it lies in the mapping, is aligned as the mapping is, and everybody reaches it by atomics.
        unsafe { AtomicU64::from_ptr(self.0.as_mut_ptr().cast::<u64>().add(at)) }
    }

    pub fn get(&self, at: usize) -> u64 {
        self.counter(at).load(Ordering::Acquire)
    }

    pub fn set(&self, at: usize, number: u64) {
        self.counter(at).store(number, Ordering::Release);
    }
}

/// Where a lane tells of the last write that began, and of the last one that is promised.
pub fn started_slot(writer: usize) -> usize {
    2 * writer
}
pub fn acked_slot(writer: usize) -> usize {
    2 * writer + 1
}

fn mix(mut n: u64) -> u64 {
    n = (n ^ n >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    n = (n ^ n >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ n >> 31
}

/// One change: tree, slot, whether it puts.
type Change = (usize, usize, bool);

/// What write `n` changes, in order; the last one puts.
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

/// Its number, and as many bytes as it makes them.
fn value(n: u64) -> Vec<u8> {
    let h = mix(n);
    let more = if h.is_multiple_of(8) { 30_000 } else { h >> 20 & 1023 } as usize;
    let mut value = vec![h as u8; 8 + more];
    value[..8].copy_from_slice(&n.to_le_bytes());
    value
}

/// Does write `n`.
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

/// The number of the last write of a lane that is there: all before it must be, whole, and nothing else.
pub fn verify_last_write(db: &Db, writer: usize) -> u64 {
    let trees = trees(db);
    let mut found = vec![[0u64; SLOTS]; 2];
    for (tree, found) in trees.iter().zip(&mut found) {
        for item in tree.prefix(&[writer as u8]) {
            let (key_found, bytes) = item.expect("readable");
            let slot = u64::from_be_bytes(key_found[1..9].try_into().unwrap()) as usize;
            assert_eq!(key_found[..], key(writer, slot), "an invented key");
            let n = u64::from_le_bytes(bytes[..8].try_into().unwrap());
            assert!(bytes[..] == value(n), "not the value that was written");
            assert_eq!(tree.get(&key_found).expect("readable").as_deref(), Some(&bytes[..]));
            found[slot] = n;
        }
    }
    let last = found.iter().flatten().copied().max().unwrap_or(0);
    let mut expected = vec![[0u64; SLOTS]; 2];
    for n in 1..=last {
        let (changes, count) = changes(writer, n);
        changes[..count].iter().for_each(|(tree, slot, puts)| expected[*tree][*slot] = if *puts { n } else { 0 });
    }
    assert!(found == expected, "lane {writer}: not what {last} writes leave");
    last
}

/// A database whose memtables are small: it flushes and merges often.
pub fn open(dir: &Path) -> Db {
    Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20).open(dir).expect("it opens")
}

/// A process that does this task, dead when it is dropped.
pub struct ChildProcess(Child);

impl ChildProcess {
    pub fn start(task: &str, dir: &Path, counters: &Path) -> ChildProcess {
        let task = format!("{task}\n{}\n{}", dir.display(), counters.display());
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["db::child::the_child", "--exact", "--nocapture", "--test-threads=1"]).env(TASK_ENV, task);
        ChildProcess(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap())
    }

    /// Waits until `told` agrees; the child must live as long.
    pub fn wait_until(&mut self, what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(300);
        while !condition() {
            assert!(self.0.try_wait().unwrap().is_none(), "the child ended before it {what}");
            assert!(Instant::now() < deadline, "the child has not {what}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits until it ends by itself; it must do so well.
    pub fn join(mut self) {
        assert!(self.0.wait().unwrap().success(), "the child says why");
    }

    /// Kills it by SIGKILL, and waits for its end.
    pub fn kill(mut self) {
        self.kill_and_wait();
    }

    fn kill_and_wait(&mut self) {
        // It may have died by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill_and_wait();
    }
}

/// Not a test: the child that other tests start.
#[test]
fn the_child() {
    let Ok(task) = std::env::var(TASK_ENV) else { return };
    let [task, dir, counters] = task.split('\n').collect::<Vec<_>>().try_into().expect("a task");
    let (dir, counters) = (Path::new(dir), SharedCounters::open(Path::new(counters)));
    match task {
        "lanes" => run_writers(dir, &counters),
        "count" => run_sequential_puts(dir, &counters),
        "synced" => run_synced_writers(dir, &counters),
        "refused" => run_failing_opens(dir),
        "opened" => run_recovery(dir, &counters),
        other => panic!("no task {other}"),
    }
}

/// Lanes that [`lanes`] writes.
pub const WRITERS: usize = 3;

/// A thread for each lane: buffered writes as fast as they go.
fn run_writers(dir: &Path, counters: &SharedCounters) {
    let db = open(dir);
    let trees = trees(&db);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (db, trees) = (&db, &trees);
            scope.spawn(move || {
                for n in counters.get(acked_slot(writer)) + 1.. {
                    counters.set(started_slot(writer), n);
                    write(db, trees, writer, n, Durability::Buffered).unwrap();
                    counters.set(acked_slot(writer), n);
                }
            });
        }
    });
}

/// So many puts as number 1 says, each told of by number 0, then nothing.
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

/// What is left of [`count`], checked.
pub fn verify_sequential_puts(dir: &Path) -> u64 {
    let db = Db::open(dir).unwrap();
    let tree = db.tree("t").unwrap();
    let mut last = 0u64;
    for item in tree.range(..) {
        let (key, value) = item.unwrap();
        last += 1;
        assert_eq!(key[..], last.to_be_bytes(), "one is missing");
        assert_eq!(value[..], mix(last).to_le_bytes().repeat(12));
    }
    for n in (1..=last).step_by(97) {
        assert!(tree.get(&n.to_be_bytes()).unwrap().is_some());
    }
    last
}

/// Number of the last whole checkpoint, and of a write that is in it.
pub const CHECKPOINT: usize = 100;
pub const IN_CHECKPOINT: usize = 101;

/// Three threads write lane 0, one write at a time in the order of their numbers, and promise what they synced; two more flush, merge,
/// and make checkpoints.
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
    for number in counters.get(CHECKPOINT) + 1.. {
        let min = counters.get(acked_slot(0));
        db.checkpoint(dir.join(format!("checkpoint-{number}"))).unwrap();
        // In this order: less is promised in between.
        counters.set(IN_CHECKPOINT, 0);
        counters.set(CHECKPOINT, number);
        counters.set(IN_CHECKPOINT, min);
        // It may not be there.
        let _ = std::fs::remove_dir_all(dir.join(format!("checkpoint-{}", number - 1)));
        std::thread::sleep(Duration::from_millis(30));
    }
}

/// Files below a directory that this process has open.
fn open_files_under(dir: &Path) -> Vec<std::path::PathBuf> {
    let open = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
    open.filter(|file| file.starts_with(dir)).collect()
}

/// A database that cannot be opened, tried often: nobody is left who works in its directory.
fn run_failing_opens(dir: &Path) {
    for _ in 0..100 {
        assert!(Db::open(dir).is_err());
        assert_eq!(open_files_under(&dir.canonicalize().unwrap()), Vec::<std::path::PathBuf>::new());
    }
}

/// What the opening of `synced`'s database found, which is durable then.
fn run_recovery(dir: &Path, counters: &SharedCounters) {
    let db = open(&dir.join("db"));
    counters.set(acked_slot(0), verify_last_write(&db, 0));
    loop {
        std::thread::park();
    }
}
