//! The `overwrite` scenario: write and space amplification over 10 overwrite passes of 2 million entries.

use crate::Bench;
use crate::counting::FileKind;
use crate::data::{USER_BYTES, Values, present, shuffled};
use crate::harness::{Harness, tables};
use crate::report::Target;
use ringkv_benches::KEYSPACE;
use std::path::Path;
use std::time::{Duration, Instant};

pub const ENTRIES: u64 = 2_000_000;
pub const PASSES: u64 = 10;
/// Number of keys that are read back to verify the last pass.
const CHECKED_KEYS: usize = 1000;

const WRITE_AMP_TARGET: f64 = 3.2;
const PEAK_SPACE_TARGET: f64 = 2.0;
const FINAL_SPACE_TARGET: f64 = 1.1;

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    bench.report.begin("overwrite");
    let done = overwrite(bench);
    done.report(bench, "", true);
    #[cfg(feature = "peers")]
    crate::fjall::overwrite(bench);
}

/// The measurements of the overwrite passes.
pub struct OverwriteResult {
    pub live_bytes: u64,
    /// Bytes written to data files, excluding any WAL or journal.
    pub bytes_written: u64,
    pub bytes_peak: u64,
    pub bytes_compacted: u64,
    /// Time until the last put, and time until compaction finished.
    pub elapsed: [Duration; 2],
    /// Time that puts stalled on full memtables, and time that they were throttled, if known.
    pub waited: Option<[Duration; 2]>,
    /// CPU time of flushes and of compactions, if known.
    pub cpu: Option<[Duration; 2]>,
}

impl OverwriteResult {
    /// Adds the result rows, with `prefix` before each name. `target` selects whether the rows have targets.
    pub fn report(&self, bench: &mut Bench, prefix: &str, target: bool) {
        let target = |max: f64| if target { Target::AtMost(max) } else { Target::None };
        let (live, user) = (self.live_bytes as f64, (self.live_bytes * PASSES) as f64);
        let mut row = |name: &str, target, got, unit| bench.report.row(format!("{prefix}{name}"), target, got, unit);
        row("written per user byte", target(WRITE_AMP_TARGET), self.bytes_written as f64 / user, "bytes");
        row("peak space per live byte", target(PEAK_SPACE_TARGET), self.bytes_peak as f64 / live, "bytes");
        row("compacted space per live byte", target(FINAL_SPACE_TARGET), self.bytes_compacted as f64 / live, "bytes");
        let puts = user / USER_BYTES as f64;
        row("puts", Target::None, puts / self.elapsed[0].as_secs_f64(), "1/s");
        row("puts, including full compaction", Target::None, puts / self.elapsed[1].as_secs_f64(), "1/s");
        if let Some([waited, throttled]) = self.waited {
            row("puts throttled", Target::None, throttled.as_secs_f64(), "s");
            row("puts stalled on full memtables", Target::None, waited.as_secs_f64(), "s");
        }
        if let Some([flushes, compactions]) = self.cpu {
            row("flush CPU, excluding kernel I/O", Target::None, flushes.as_secs_f64(), "s");
            row("compaction CPU, excluding kernel I/O", Target::None, compactions.as_secs_f64(), "s");
        }
    }
}

fn overwrite(bench: &Bench) -> OverwriteResult {
    let (dir, entries, values) = (bench.temp_dir(), bench.scaled(ENTRIES), Values::new());
    let mut harness = Harness::open(dir.path(), bench.cache_bytes(), bench.memtable_bytes());
    let progress = bench.progress("overwriting", entries * (PASSES + 1));
    harness.load(entries, &values, 0, &progress);
    harness.compact_fully();
    // Start measuring here: the initial load has no older data to compact with.
    harness.disk.reset_peaks();
    let (written, (flushes, compactions)) = (harness.bytes_written(), harness.jobs_cpu());
    let (started, waited, throttled) = (Instant::now(), harness.stall_time(), harness.throttle_time());
    (1..=PASSES).for_each(|pass| harness.load(entries, &values, pass, &progress));
    let (put, waited) = (started.elapsed(), [harness.stall_time() - waited, harness.throttle_time() - throttled]);
    harness.compact_fully();
    let compacted = started.elapsed();
    progress.finish_and_clear();
    check(&harness, dir.path(), entries, &values);
    let tables = harness.disk.counts(FileKind::Table);
    let cpu = harness.jobs_cpu();
    OverwriteResult {
        live_bytes: entries * USER_BYTES,
        bytes_written: harness.bytes_written() - written,
        bytes_peak: tables.bytes_peak,
        bytes_compacted: tables.bytes_now,
        elapsed: [put, compacted],
        waited: Some(waited),
        cpu: Some([cpu.0 - flushes, cpu.1 - compactions]),
    }
}

/// Verifies the counted space against the file sizes, and a sample of keys against the last pass.
fn check(harness: &Harness, dir: &Path, entries: u64, values: &Values) {
    let on_disk: u64 =
        tables(dir).iter().map(|path| path.metadata().expect("failed to get a table's size").len()).sum();
    assert_eq!(harness.disk.counts(FileKind::Table).bytes_now, on_disk, "the counted space must match the file sizes");
    for number in shuffled(entries, 99).into_iter().take(CHECKED_KEYS).map(u64::from) {
        let got = harness.executor.block_on(harness.tree.get(KEYSPACE, &present(number))).expect("get failed");
        assert_eq!(got.expect("the key must exist").value, values.for_key(number, PASSES), "key {number}");
    }
}
