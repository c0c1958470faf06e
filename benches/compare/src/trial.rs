//! A turn: one engine does one row's work in a process of its own, which tells its figures and ends.

mod work;

use crate::data::{USER_BYTES, Values};
use crate::engine::Engine;
use crate::error::Error;
use crate::meters::{Meters, Usage, evict_page_cache, peak_rss_bytes, space_bytes};
use crate::metrics::TrialMetrics;
use crate::workload::Workload;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};
use work::Runner;

/// An engine that has read nothing for so long has opened what it wants open.
const OPEN_QUIET_PERIOD: Duration = Duration::from_millis(100);

/// How tables are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// Not at all; values are random bytes.
    None,
    /// By LZ4; half of each value is random bytes, half is zeros.
    Lz4,
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// By whom.
    pub engine: Engine,
    /// Which work.
    pub row: Workload,
    /// Its folder: empty, or with what [`Row::LoadRandom`] left.
    pub dir: PathBuf,
    /// Keys that there are.
    pub entries: u64,
    /// Passes of the rows that overwrite.
    pub passes: u64,
    /// Gets of the rows that get; scans are a twentieth of it.
    pub gets: u64,
    /// On all sides.
    pub compression: Compression,
    /// Memory for entries that are not in tables.
    pub write_buffer_bytes: u64,
    /// Memory for what was read from tables.
    pub cache_bytes: u64,
}

impl Trial {
    /// What the user has stored when each key is there once.
    pub fn live_bytes(&self) -> u64 {
        self.entries * USER_BYTES
    }

    /// The values of this turn.
    pub fn values(&self) -> Values {
        Values::new(self.compression == Compression::Lz4)
    }

    /// Calls that are timed.
    pub fn calls(&self) -> u64 {
        match self.row {
            Workload::LoadRandom | Workload::LoadSequential => self.entries,
            Workload::Synced => self.entries.div_ceil(work::BATCH_ENTRIES),
            Workload::GetCached | Workload::GetMissing | Workload::Mixed => self.gets,
            Workload::Scan => (self.gets / 20).max(1),
            // Few enough that hardly one meets what another has brought.
            Workload::GetDisk => (self.entries / 50).min(self.gets).max(1),
            Workload::Overwrite | Workload::Steady => self.entries * self.passes,
        }
    }
}

/// What such a process says, one line each.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChildMessage {
    /// So many calls are done.
    Done(u64),
    /// All are.
    Figures(Box<TrialMetrics>),
    /// It could not be.
    Failed(String),
}

impl ChildMessage {
    /// Says it.
    pub fn send(&self) {
        println!("{}", serde_json::to_string(self).expect("it is made of what JSON has"));
    }
}

/// Does the work.
///
/// # Errors
/// What the engine says, or what it answered wrongly.
pub fn run(trial: &Trial) -> Result<TrialMetrics, Error> {
    let engine = trial.engine;
    let values = trial.values();
    let mut runner = Runner::new(trial, &values, engine.open(trial)?);
    runner.prepare()?;
    if trial.row == Workload::GetDisk {
        wait_until_reads_stop();
        evict_page_cache(&trial.dir)?;
    }
    let meters = Meters::start(engine, &trial.dir, runner.timer.done.clone(), |done| ChildMessage::Done(done).send());
    runner.db.reset_counters();
    let before = Usage::now();
    runner.timer.start();
    runner.run_timed()?;
    let acked_s = runner.timer.elapsed().as_secs_f64();
    let acked_at = Instant::now();
    let idle_at = if trial.row.writes() { runner.wait_for_compaction()? } else { acked_at };
    let settled_s = acked_s + idle_at.saturating_duration_since(acked_at).as_secs_f64();
    let usage = Usage::now() - before;
    let (hiccups, dir_usage, meters_cpu) = meters.stop();
    let settled_bytes = space_bytes(&trial.dir, |_| true);
    let settled_logs_bytes = space_bytes(&trial.dir, |path| engine.is_wal(path));
    runner.verify()?;
    let peak_rss = peak_rss_bytes();
    let Runner { db, timer, .. } = runner;
    let counted = db.close().map_err(Error::engine(engine, "being closed"))?;
    Ok(TrialMetrics {
        engine,
        row: trial.row,
        calls: timer.calls(),
        entries_each: if trial.row == Workload::Synced { trial.entries as f64 / trial.calls() as f64 } else { 1.0 },
        acked_s,
        settled_s,
        latency_us: timer.latencies(),
        cpu_s: usage.cpu.saturating_sub(meters_cpu).as_secs_f64(),
        peak_rss_bytes: peak_rss,
        peak_anonymous_bytes: dir_usage.anonymous_bytes,
        user_bytes: work::user_bytes(trial),
        live_bytes: trial.live_bytes(),
        kernel_written_bytes: usage.write_bytes,
        kernel_read_bytes: usage.read_bytes,
        counted,
        tables_seen_bytes: dir_usage.tables_written(),
        logs_seen_bytes: dir_usage.wal_written(),
        space_peak_bytes: dir_usage.peak_bytes,
        space_peak_but_logs_bytes: dir_usage.peak_without_wal_bytes,
        space_settled_bytes: settled_bytes,
        space_settled_logs_bytes: settled_logs_bytes,
        hiccup_p99_us: hiccups.p99.as_secs_f64() * 1e6,
        hiccup_max_us: hiccups.max.as_secs_f64() * 1e6,
    })
}

/// Until this process has read nothing for a while: what an engine still brings into memory after its opening, a segment of its log
/// for instance, is no part of what gets read.
fn wait_until_reads_stop() {
    let (mut before, mut now) = (None, Usage::now().read_bytes);
    while before != Some(now) {
        thread::sleep(OPEN_QUIET_PERIOD);
        before = Some(now);
        now = Usage::now().read_bytes;
    }
}
