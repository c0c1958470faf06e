//! The `overwrite` scenario on fjall, another LSM engine in Rust.
//!
//! fjall's journal cannot be disabled. Its bytes are excluded, because the ringkv scenario has no WAL either.

use crate::Bench;
use crate::data::{USER_BYTES, Values, present, shuffled};
use crate::overwrite::{ENTRIES, OverwriteResult, PASSES};
use crate::report::Target;
use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The directory that holds all of fjall's data except its journal.
const TABLES: &str = "keyspaces";
/// Sampling interval for file sizes, shorter than the lifetime of a table.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Compaction counts as finished after this time without activity.
const IDLE_PERIOD: Duration = Duration::from_millis(500);

/// Runs the scenario and adds notes on how its bytes were counted.
pub fn overwrite(bench: &mut Bench) {
    let (dir, entries, values) = (bench.temp_dir(), bench.scaled(ENTRIES), Values::new());
    let database = Database::builder(dir.path()).cache_size(bench.cache_bytes() as u64).manual_journal_persist(true);
    let database = database.open().expect("failed to open fjall");
    let options = || KeyspaceCreateOptions::default().max_memtable_size(bench.memtable_bytes() as u64);
    let keyspace = database.keyspace("bench", options).expect("failed to create the keyspace");
    put_all(&keyspace, entries, &values, 0);
    wait_for_compaction(&database, &keyspace);
    let (sampler, io) = (DirSampler::start(dir.path().join(TABLES)), bytes_to_disk());
    let started = Instant::now();
    (1..=PASSES).for_each(|pass| put_all(&keyspace, entries, &values, pass));
    let put = started.elapsed();
    wait_for_compaction(&database, &keyspace);
    let compacted = started.elapsed();
    let (io, usage) = (bytes_to_disk() - io, sampler.stop());
    let done = OverwriteResult {
        live_bytes: entries * USER_BYTES,
        bytes_written: usage.written,
        bytes_peak: usage.peak,
        bytes_compacted: usage.now,
        elapsed: [put, compacted],
        waited: None,
        cpu: None,
    };
    done.report(bench, "fjall: ", false);
    let all = io as f64 / (entries * PASSES * USER_BYTES) as f64;
    bench.report.row("fjall: written per user byte, with journal", Target::None, all, "bytes");
    bench
        .report
        .note("fjall: no compression, no journal fsync, background work on its own threads. Bytes written are the");
    bench.report.note("  maximum sizes of its table files, sampled every 10 ms. The figure with the journal is the");
    bench.report.note("  kernel's count for this process (write_bytes in /proc/self/io).");
}

fn put_all(keyspace: &Keyspace, entries: u64, values: &Values, pass: u64) {
    for number in shuffled(entries, pass).into_iter().map(u64::from) {
        keyspace.insert(present(number), &values.for_key(number, pass)[..]).expect("insert failed");
    }
}

/// Flushes the memtable and waits until compaction is idle.
fn wait_for_compaction(database: &Database, keyspace: &Keyspace) {
    keyspace.rotate_memtable_and_wait().expect("flush failed");
    let mut quiet = Instant::now();
    while quiet.elapsed() < IDLE_PERIOD {
        thread::sleep(POLL_INTERVAL);
        if database.active_compactions() > 0 || database.outstanding_flushes() > 0 {
            quiet = Instant::now();
        }
    }
}

/// Returns the bytes that this process has written to storage, according to the kernel.
fn bytes_to_disk() -> u64 {
    let text = fs::read_to_string("/proc/self/io").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    line.and_then(|bytes| bytes.trim().parse().ok()).unwrap_or_default()
}

/// Sampled space use of a directory, in bytes.
#[derive(Default)]
struct DirUsage {
    /// Bytes added since sampling started, including files that were deleted later.
    written: u64,
    peak: u64,
    now: u64,
}

/// A thread that periodically samples the file sizes in a directory.
struct DirSampler {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<DirUsage>,
}

impl DirSampler {
    fn start(folder: PathBuf) -> DirSampler {
        let (mut lengths, mut before) = (BTreeMap::new(), 0);
        sample_dir(&folder, &mut lengths, &mut before);
        let at_first: u64 = lengths.values().sum();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = thread::spawn(move || {
            let mut usage = DirUsage::default();
            loop {
                // Take one more sample after the stop request, to capture the final state.
                let last = stopped.load(Ordering::Relaxed);
                usage.now = 0;
                sample_dir(&folder, &mut lengths, &mut usage.now);
                usage.peak = usage.peak.max(usage.now);
                if last {
                    usage.written = lengths.values().sum::<u64>() - at_first;
                    return usage;
                }
                thread::sleep(POLL_INTERVAL);
            }
        });
        DirSampler { stop, thread }
    }

    fn stop(self) -> DirUsage {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the sampler thread panicked")
    }
}

/// Updates each file's maximum size in `lengths` and adds the current sizes to `now`. Skips files that disappear during
/// the scan.
fn sample_dir(folder: &Path, lengths: &mut BTreeMap<PathBuf, u64>, now: &mut u64) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            sample_dir(&entry.path(), lengths, now);
            continue;
        }
        *now += metadata.len();
        let longest = lengths.entry(entry.path()).or_default();
        *longest = metadata.len().max(*longest);
    }
}
