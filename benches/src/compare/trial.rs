//! A trial: one workload on one engine, in a child process that reports its measurements on standard output.

mod work;

use crate::compare::engine::Engine;
use crate::compare::meters::{Meters, Usage, evict_page_cache, peak_rss_bytes, space_bytes};
use crate::compare::metrics::TrialMetrics;
use crate::compare::workload::Workload;
use crate::data::{USER_BYTES, VALUE_BYTES, Values};
use crate::report::progress;
use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};
use work::Runner;

/// An engine that has read nothing from the disk for this long is assumed to have finished opening.
const OPEN_QUIET_PERIOD: Duration = Duration::from_millis(100);

/// Size of the buffer that values are sliced from. It exceeds LZ4's 64 KiB window but uses little of the CPU cache.
const VALUE_BUFFER_BYTES: usize = 256 << 10;

/// Table compression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// No compression. Values are random bytes.
    None,
    /// LZ4. Half of each value is random bytes and half is zeros.
    Lz4,
}

/// The parameters of a trial. The parent passes them to the child process as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// The engine under test.
    pub engine: Engine,
    /// The workload to run.
    pub workload: Workload,
    /// The data directory. It is empty or holds the data written by [`Workload::LoadRandom`].
    pub dir: PathBuf,
    /// Number of distinct keys.
    pub entries: u64,
    /// Number of timed passes over all keys in the overwrite workloads.
    pub passes: u64,
    /// Number of calls in the get and mixed workloads. [`Trial::calls`] derives the count for each workload.
    pub gets: u64,
    /// Table compression.
    pub compression: Compression,
    /// Write buffer (memtable) size.
    pub write_buffer_bytes: u64,
    /// Block cache size.
    pub cache_bytes: u64,
}

impl Trial {
    /// Returns the key and value bytes of the full data set, counting each key once.
    pub fn live_bytes(&self) -> u64 {
        self.entries * USER_BYTES
    }

    /// Returns the value generator for this trial.
    pub fn values(&self) -> Values {
        let shape: fn(usize, u8) -> u8 = match self.compression {
            Compression::None => |_, byte| byte,
            Compression::Lz4 => |at, byte| if at % VALUE_BYTES < VALUE_BYTES / 2 { byte } else { 0 },
        };
        Values::with_buffer(VALUE_BYTES, VALUE_BUFFER_BYTES, shape)
    }

    /// Returns the number of timed calls.
    pub fn calls(&self) -> u64 {
        match self.workload {
            Workload::LoadRandom | Workload::LoadSequential => self.entries,
            Workload::Synced => self.entries.div_ceil(work::BATCH_ENTRIES),
            Workload::GetCached | Workload::GetMissing | Workload::Mixed => self.gets,
            Workload::Scan => (self.gets / 20).max(1),
            // Read at most 2% of the keys, so that a get rarely hits a block that an earlier get has cached.
            Workload::GetDisk => (self.entries / 50).min(self.gets).max(1),
            Workload::Overwrite | Workload::Steady => self.entries * self.passes,
        }
    }
}

/// Runs the trial in this process and returns its measurements.
///
/// The steps are: untimed preparation, the timed calls, a wait for flushes and compactions (write workloads only), and
/// verification. CPU time and I/O cover the timed calls and the wait.
pub fn run(trial: &Trial, label: &str) -> Result<TrialMetrics> {
    let engine = trial.engine;
    let values = trial.values();
    let mut runner = Runner::new(trial, &values, engine.open(trial).context("cannot open the database")?);
    runner.prepare()?;
    if trial.workload == Workload::GetDisk {
        wait_until_reads_stop();
        evict_page_cache(&trial.dir)?;
    }
    let meters = Meters::start(engine, &trial.dir, runner.timer.done.clone(), progress(label, trial.calls()));
    runner.db.reset_counters();
    let before = Usage::now();
    runner.timer.start();
    runner.run_timed()?;
    let acked_s = runner.timer.elapsed().as_secs_f64();
    let acked_at = Instant::now();
    let idle_at = if trial.workload.writes() { runner.wait_for_compaction()? } else { acked_at };
    let until_idle_s = acked_s + idle_at.saturating_duration_since(acked_at).as_secs_f64();
    let usage = Usage::now() - before;
    let (noise, dir_usage, meters_cpu) = meters.stop();
    let final_bytes = space_bytes(&trial.dir, |_| true);
    let final_wal_bytes = space_bytes(&trial.dir, |path| engine.is_wal(path));
    runner.verify()?;
    let peak_rss = peak_rss_bytes();
    let Runner { db, timer, .. } = runner;
    let engine_counters = db.close().context("cannot close the database")?;
    Ok(TrialMetrics {
        engine,
        workload: trial.workload,
        calls: timer.latencies.count(),
        entries_per_call: if trial.workload == Workload::Synced {
            trial.entries as f64 / trial.calls() as f64
        } else {
            1.0
        },
        acked_s,
        until_idle_s,
        latency_us: timer.latencies.percentiles(),
        cpu_s: usage.cpu.saturating_sub(meters_cpu).as_secs_f64(),
        peak_rss_bytes: peak_rss,
        peak_anonymous_bytes: dir_usage.anonymous_bytes,
        user_bytes: work::user_bytes(trial),
        live_bytes: trial.live_bytes(),
        kernel_written_bytes: usage.write_bytes,
        kernel_read_bytes: usage.read_bytes,
        engine_counters,
        observed_table_bytes: dir_usage.tables_written(),
        observed_wal_bytes: dir_usage.wal_written(),
        space_peak_bytes: dir_usage.peak_bytes,
        space_peak_without_wal_bytes: dir_usage.peak_without_wal_bytes,
        space_final_bytes: final_bytes,
        space_final_wal_bytes: final_wal_bytes,
        hiccup_p99_us: noise.hiccup_us.p99,
        hiccup_max_us: noise.hiccup_us.max,
    })
}

/// Blocks until this process has read nothing from the disk for [`OPEN_QUIET_PERIOD`].
///
/// An engine may keep reading after it has opened, for example a WAL segment. Those reads must not be attributed to the
/// timed gets.
fn wait_until_reads_stop() {
    let mut before = None;
    let mut now = Usage::now().read_bytes;
    while before != Some(now) {
        thread::sleep(OPEN_QUIET_PERIOD);
        before = Some(now);
        now = Usage::now().read_bytes;
    }
}
