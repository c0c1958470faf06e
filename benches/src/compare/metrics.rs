//! The raw measurements of a trial, and the metrics that the report derives from them.

use crate::compare::engine::{Engine, WriteCounters};
use crate::compare::workload::Workload;
use kvbench::Percentiles;
use serde::{Deserialize, Serialize};

/// The raw measurements of one trial. The serialized names are the keys of the JSON result files and must not change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrialMetrics {
    /// The engine under test.
    pub engine: Engine,
    /// The workload that ran.
    #[serde(rename = "row")]
    pub workload: Workload,
    /// Number of timed calls.
    pub calls: u64,
    /// Mean number of entries that one call contributes to the rate: the batch size for `synced`, otherwise 1.
    #[serde(rename = "entries_each")]
    pub entries_per_call: f64,
    /// Seconds until the last call returned.
    pub acked_s: f64,
    /// Seconds until the engine was idle, with no flush or compaction left.
    #[serde(rename = "settled_s")]
    pub until_idle_s: f64,
    /// Latency of the timed calls.
    pub latency_us: Percentiles,
    /// CPU seconds of all threads until the engine was idle, excluding the meter threads.
    pub cpu_s: f64,
    /// Peak resident set size, including mapped files.
    pub peak_rss_bytes: u64,
    /// Peak resident anonymous memory.
    pub peak_anonymous_bytes: u64,
    /// Key and value bytes passed to the timed puts.
    pub user_bytes: u64,
    /// Key and value bytes of all live entries.
    pub live_bytes: u64,
    /// Bytes written to all files, including the WAL, as counted by the kernel.
    pub kernel_written_bytes: u64,
    /// Bytes read from the disk, as counted by the kernel.
    pub kernel_read_bytes: u64,
    /// Bytes written, as counted by the engine.
    #[serde(rename = "counted")]
    pub engine_counters: WriteCounters,
    /// Total length of the new tables observed in the data directory.
    #[serde(rename = "tables_seen_bytes")]
    pub observed_table_bytes: u64,
    /// Observed growth of the WAL files.
    #[serde(rename = "logs_seen_bytes")]
    pub observed_wal_bytes: u64,
    /// Peak disk space of all files.
    pub space_peak_bytes: u64,
    /// Peak disk space, excluding the WAL.
    #[serde(rename = "space_peak_but_logs_bytes")]
    pub space_peak_without_wal_bytes: u64,
    /// Disk space of all files once the engine was idle.
    #[serde(rename = "space_settled_bytes")]
    pub space_final_bytes: u64,
    /// The WAL's share of `space_final_bytes`.
    #[serde(rename = "space_settled_logs_bytes")]
    pub space_final_wal_bytes: u64,
    /// The 99th percentile of the wake-up delay after a 1 ms sleep. It indicates host noise, not engine latency.
    pub hiccup_p99_us: f64,
    /// The maximum wake-up delay.
    pub hiccup_max_us: f64,
}

impl TrialMetrics {
    fn entries(&self) -> f64 {
        self.calls as f64 * self.entries_per_call
    }

    fn if_writes(&self) -> Option<&TrialMetrics> {
        self.workload.writes().then_some(self)
    }
}

/// A reported metric, derived from [`TrialMetrics`].
pub struct Metric {
    /// Display name. A unit follows after a semicolon.
    pub name: &'static str,
    /// Short identifier, which is also the file stem of the metric's chart.
    pub key: &'static str,
    /// Whether a larger value is better.
    pub higher_is_better: bool,
    /// Computes the value. Returns `None` if the metric does not apply to the trial.
    pub extract: fn(&TrialMetrics) -> Option<f64>,
}

const MIB: f64 = 1_048_576.0;

const fn higher_better(name: &'static str, key: &'static str, extract: fn(&TrialMetrics) -> Option<f64>) -> Metric {
    Metric { name, key, higher_is_better: true, extract }
}

const fn lower_better(name: &'static str, key: &'static str, extract: fn(&TrialMetrics) -> Option<f64>) -> Metric {
    Metric { name, key, higher_is_better: false, extract }
}

/// All metrics, in report order.
pub const METRICS: [Metric; 19] = [
    higher_better("rate; 1/s", "rate", |m| Some(m.entries() / m.acked_s)),
    higher_better("rate including compaction; 1/s", "rate-settled", |m| {
        Some(m.if_writes()?.entries() / m.until_idle_s)
    }),
    lower_better("p50; us", "p50", |m| Some(m.latency_us.p50)),
    lower_better("p99; us", "p99", |m| Some(m.latency_us.p99)),
    lower_better("p99.9; us", "p99.9", |m| Some(m.latency_us.p999)),
    lower_better("p99.99; us", "p99.99", |m| Some(m.latency_us.p9999)),
    lower_better("max; us", "max", |m| Some(m.latency_us.max)),
    lower_better("CPU per operation; us", "cpu", |m| Some(m.cpu_s * 1e6 / m.entries())),
    lower_better("peak memory; MiB", "anonymous", |m| Some(m.peak_anonymous_bytes as f64 / MIB)),
    lower_better("peak memory with mapped files; MiB", "rss", |m| Some(m.peak_rss_bytes as f64 / MIB)),
    lower_better("write amplification, total", "written", |m| {
        Some(m.if_writes()?.kernel_written_bytes as f64 / m.user_bytes as f64)
    }),
    lower_better("write amplification, tables", "written-tables", |m| {
        let tables = m.engine_counters.tables().unwrap_or(m.if_writes()?.observed_table_bytes);
        (tables > 0).then(|| tables as f64 / m.user_bytes as f64)
    }),
    lower_better("peak space amplification", "space-peak", |m| {
        Some(m.if_writes()?.space_peak_bytes as f64 / m.live_bytes as f64)
    }),
    lower_better("peak space amplification without WAL", "space-peak-tables", |m| {
        Some(m.if_writes()?.space_peak_without_wal_bytes as f64 / m.live_bytes as f64)
    }),
    lower_better("final space amplification", "space-settled", |m| {
        Some(m.if_writes()?.space_final_bytes as f64 / m.live_bytes as f64)
    }),
    lower_better("final space amplification without WAL", "space-settled-tables", |m| {
        Some(m.if_writes()?.space_final_bytes.saturating_sub(m.space_final_wal_bytes) as f64 / m.live_bytes as f64)
    }),
    lower_better("disk reads per call; bytes", "read", |m| {
        (m.workload == Workload::GetDisk).then(|| m.kernel_read_bytes as f64 / m.calls as f64)
    }),
    lower_better("host hiccups, p99; us", "hiccup-p99", |m| Some(m.hiccup_p99_us)),
    lower_better("host hiccups, max; us", "hiccup-max", |m| Some(m.hiccup_max_us)),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns trial measurements with round numbers.
    fn sample_metrics(engine: Engine, workload: Workload, acked_s: f64) -> TrialMetrics {
        TrialMetrics {
            engine,
            workload,
            calls: 1000,
            entries_per_call: 1.0,
            acked_s,
            until_idle_s: 2.0 * acked_s,
            latency_us: Percentiles::default(),
            cpu_s: 0.1,
            peak_rss_bytes: 100 << 20,
            peak_anonymous_bytes: 50 << 20,
            user_bytes: 116_000,
            live_bytes: 116_000,
            kernel_written_bytes: 232_000,
            kernel_read_bytes: 4_096_000,
            engine_counters: WriteCounters::default(),
            observed_table_bytes: 116_000,
            observed_wal_bytes: 116_000,
            space_peak_bytes: 232_000,
            space_peak_without_wal_bytes: 200_000,
            space_final_bytes: 116_000,
            space_final_wal_bytes: 16_000,
            hiccup_p99_us: 60.0,
            hiccup_max_us: 900.0,
        }
    }

    fn of(metrics: &TrialMetrics, key: &str) -> Option<f64> {
        let metric = METRICS.iter().find(|metric| metric.key == key).unwrap();
        (metric.extract)(metrics)
    }

    #[test]
    fn read_workloads_have_no_write_metrics() {
        let wrote = sample_metrics(Engine::Fjall, Workload::LoadRandom, 0.5);
        assert_eq!((of(&wrote, "rate"), of(&wrote, "rate-settled")), (Some(2000.0), Some(1000.0)));
        assert_eq!((of(&wrote, "written"), of(&wrote, "written-tables")), (Some(2.0), Some(1.0)));
        assert_eq!((of(&wrote, "cpu"), of(&wrote, "read")), (Some(100.0), None));
        let read = sample_metrics(Engine::Fjall, Workload::GetDisk, 0.5);
        assert_eq!((of(&read, "rate-settled"), of(&read, "written-tables")), (None, None));
        assert_eq!(of(&read, "read"), Some(4096.0));
    }

    #[test]
    fn engine_counters_take_precedence() {
        let mut wrote = sample_metrics(Engine::Rocksdb, Workload::Overwrite, 1.0);
        wrote.engine_counters =
            WriteCounters { flushed_bytes: Some(116_000), compacted_bytes: Some(232_000), wal_bytes: None };
        assert_eq!(of(&wrote, "written-tables"), Some(3.0));
    }
}
