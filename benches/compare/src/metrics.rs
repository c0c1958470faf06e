//! What a turn has shown, and what is told of it.

mod median;

pub use median::Spread;

use crate::engine::{Engine, WriteCounters};
use crate::workload::Workload;
use serde::{Deserialize, Serialize};

/// How long calls took, microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Latencies {
    /// Half were no slower.
    pub p50: f64,
    /// 99 of 100.
    pub p99: f64,
    /// 999 of 1,000.
    pub p999: f64,
    /// 9,999 of 10,000.
    pub p9999: f64,
    /// All.
    pub max: f64,
}

/// What one turn has shown.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrialMetrics {
    /// Whose.
    pub engine: Engine,
    /// Of which work.
    pub row: Workload,
    /// Calls that were timed.
    pub calls: u64,
    /// Entries of a call that the rate counts, on average.
    pub entries_each: f64,
    /// Until the last call was answered, seconds.
    pub acked_s: f64,
    /// Until nothing was left to flush or compact.
    pub settled_s: f64,
    /// Of calls.
    pub latency_us: Latencies,
    /// CPU time of all its threads until it was settled, without the harness's meters.
    pub cpu_s: f64,
    /// Most that was resident at once, mapped files with it.
    pub peak_rss_bytes: u64,
    /// Most that was resident and no file's.
    pub peak_anonymous_bytes: u64,
    /// Bytes that the puts brought.
    pub user_bytes: u64,
    /// Bytes of all entries that are there.
    pub live_bytes: u64,
    /// Bytes that were written, log and all, by the kernel's count.
    pub kernel_written_bytes: u64,
    /// Bytes read from the disk, by the kernel's count.
    pub kernel_read_bytes: u64,
    /// Bytes written by the engine's count.
    pub counted: WriteCounters,
    /// Lengths of tables that came, as they were seen in its folder.
    pub tables_seen_bytes: u64,
    /// By how much its logs became longer.
    pub logs_seen_bytes: u64,
    /// Most room that its files took at once.
    pub space_peak_bytes: u64,
    /// The same without logs.
    pub space_peak_but_logs_bytes: u64,
    /// Room that they took when it was settled.
    pub space_settled_bytes: u64,
    /// Of that, the logs'.
    pub space_settled_logs_bytes: u64,
    /// How late a thread woke that slept 1 ms: the machine's hiccups, not the engine's.
    pub hiccup_p99_us: f64,
    /// The latest.
    pub hiccup_max_us: f64,
}

impl TrialMetrics {
    fn entries(&self) -> f64 {
        self.calls as f64 * self.entries_each
    }

    fn if_writes(&self) -> Option<&TrialMetrics> {
        self.row.writes().then_some(self)
    }
}

/// A figure that is told.
pub struct Metric {
    /// Its name, with its unit.
    pub name: &'static str,
    /// Its name in files.
    pub key: &'static str,
    /// Whether more of it is better.
    pub higher_is_better: bool,
    /// Its value, where a row has it.
    pub extract: fn(&TrialMetrics) -> Option<f64>,
}

const MIB: f64 = 1_048_576.0;

const fn higher_better(name: &'static str, key: &'static str, extract: fn(&TrialMetrics) -> Option<f64>) -> Metric {
    Metric { name, key, higher_is_better: true, extract }
}

const fn lower_better(name: &'static str, key: &'static str, extract: fn(&TrialMetrics) -> Option<f64>) -> Metric {
    Metric { name, key, higher_is_better: false, extract }
}

/// All of them, in the order in which they are told.
pub const METRICS: [Metric; 19] = [
    higher_better("rate, 1/s", "rate", |f| Some(f.entries() / f.acked_s)),
    higher_better("rate until settled, 1/s", "rate-settled", |f| Some(f.if_writes()?.entries() / f.settled_s)),
    lower_better("p50, us", "p50", |f| Some(f.latency_us.p50)),
    lower_better("p99, us", "p99", |f| Some(f.latency_us.p99)),
    lower_better("p99.9, us", "p99.9", |f| Some(f.latency_us.p999)),
    lower_better("p99.99, us", "p99.99", |f| Some(f.latency_us.p9999)),
    lower_better("max, us", "max", |f| Some(f.latency_us.max)),
    lower_better("CPU of each, us", "cpu", |f| Some(f.cpu_s * 1e6 / f.entries())),
    lower_better("peak memory, MiB", "anonymous", |f| Some(f.peak_anonymous_bytes as f64 / MIB)),
    lower_better("peak memory with mapped files, MiB", "rss", |f| Some(f.peak_rss_bytes as f64 / MIB)),
    lower_better("written a user byte, all", "written", |f| {
        Some(f.if_writes()?.kernel_written_bytes as f64 / f.user_bytes as f64)
    }),
    lower_better("written a user byte, tables", "written-tables", |f| {
        let tables = f.counted.tables().unwrap_or(f.if_writes()?.tables_seen_bytes);
        (tables > 0).then(|| tables as f64 / f.user_bytes as f64)
    }),
    lower_better("peak space a live byte", "space-peak", |f| {
        Some(f.if_writes()?.space_peak_bytes as f64 / f.live_bytes as f64)
    }),
    lower_better("the same, logs apart", "space-peak-tables", |f| {
        Some(f.if_writes()?.space_peak_but_logs_bytes as f64 / f.live_bytes as f64)
    }),
    lower_better("settled space a live byte", "space-settled", |f| {
        Some(f.if_writes()?.space_settled_bytes as f64 / f.live_bytes as f64)
    }),
    lower_better("the same, logs apart", "space-settled-tables", |f| {
        Some(f.if_writes()?.space_settled_bytes.saturating_sub(f.space_settled_logs_bytes) as f64 / f.live_bytes as f64)
    }),
    lower_better("read from disk a call, bytes", "read", |f| {
        (f.row == Workload::GetDisk).then(|| f.kernel_read_bytes as f64 / f.calls as f64)
    }),
    lower_better("machine's hiccups, p99, us", "hiccup-p99", |f| Some(f.hiccup_p99_us)),
    lower_better("machine's hiccups, max, us", "hiccup-max", |f| Some(f.hiccup_max_us)),
];

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Figures with round numbers.
    pub fn sample_metrics(engine: Engine, row: Workload, acked_s: f64) -> TrialMetrics {
        TrialMetrics {
            engine,
            row,
            calls: 1000,
            entries_each: 1.0,
            acked_s,
            settled_s: 2.0 * acked_s,
            latency_us: Latencies { p50: 1.0, p99: 2.0, p999: 3.0, p9999: 4.0, max: 5000.0 },
            cpu_s: 0.1,
            peak_rss_bytes: 100 << 20,
            peak_anonymous_bytes: 50 << 20,
            user_bytes: 116_000,
            live_bytes: 116_000,
            kernel_written_bytes: 232_000,
            kernel_read_bytes: 4_096_000,
            counted: WriteCounters::default(),
            tables_seen_bytes: 116_000,
            logs_seen_bytes: 116_000,
            space_peak_bytes: 232_000,
            space_peak_but_logs_bytes: 200_000,
            space_settled_bytes: 116_000,
            space_settled_logs_bytes: 16_000,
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
        wrote.counted = WriteCounters { flushed_bytes: Some(116_000), compacted_bytes: Some(232_000), log_bytes: None };
        assert_eq!(of(&wrote, "written-tables"), Some(3.0));
    }
}
