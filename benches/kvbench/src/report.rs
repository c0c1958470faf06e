//! The report of a run, which serializes to JSON and displays as a table.
//!
//! The submodules present results as comparisons, as charts, and in HdrHistogram's format.
//!
//! JSON keys must stay stable, because `--compare` reads the reports of earlier versions.

pub mod chart;
pub mod compare;
pub(crate) mod environment;
pub mod figures;
pub mod format;
pub mod hgrm;
pub mod svg;
mod terminal;

use ringkv::stats::LatencyBreakdown;
use serde::{Deserialize, Serialize};

use crate::history::HistorySummary;
use crate::measure::counters::{Counters, Errors};
use crate::measure::hiccups::NoiseReport;
use crate::measure::latency::{Latencies, Percentiles};
use crate::report::environment::Environment;
use crate::runner::IntervalResult;
use crate::workload::PhaseKind;
use crate::workload::distribution::Distribution;

/// The results of a run. The format `{:#}` shows the machine's diagnostics even if they explain nothing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Results per phase, in execution order.
    pub phases: Vec<PhaseReport>,
    /// Summary of the history, if one was recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<HistorySummary>,
    /// The machine and the settings of the run.
    pub conditions: Environment,
}

/// The results of one phase. After a knee search, the figures are those of the highest sustained rate.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PhaseReport {
    /// `load`, `get`, `put`, `delete`, `mixed`, `ycsb-a` and so on, or `verify`.
    pub phase: String,
    /// Key distribution, such as `uniform` or `zipfian 0.99`; `in order` for a sequential phase.
    #[serde(default)]
    pub distribution: String,
    /// Duration of the phase.
    pub seconds: f64,
    /// Number of completed calls.
    pub calls: u64,
    /// Number of keys in those calls.
    pub keys: u64,
    /// Compare-and-sets whose condition did not hold, and attempts to acquire a held lock. They are not errors. A call
    /// includes the retries of its compare-and-set.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub conflicts: u64,
    /// Number of rows that scans returned.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub scanned_rows: u64,
    /// Writes to an eventual keyspace that were stored on fewer than W nodes. They are not errors.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub underreplicated: u64,
    /// Calls per second.
    pub ops_per_s: f64,
    /// Keys per second.
    pub keys_per_s: f64,
    /// Open loop only: the offered rate, in keys/s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offered_keys_per_s: Option<f64>,
    /// Call latency in microseconds. An open loop measures it from the call's scheduled start.
    pub latency_us: Percentiles,
    /// Call latency with host stall time subtracted. `None` if stalls could not be detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unstalled_us: Option<Percentiles>,
    /// Open loop only: delay from a call's scheduled start to its actual start, in microseconds. It grows when all
    /// callers are busy.
    #[serde(rename = "late_us", default, skip_serializing_if = "Option::is_none")]
    pub start_delay_us: Option<Percentiles>,
    /// Open loop only: calls that were due but had not started when the phase ended. Each is recorded with the latency
    /// from its scheduled start to the end of the phase.
    #[serde(rename = "unmade", default, skip_serializing_if = "is_zero")]
    pub unsent: u64,
    /// Mean latency per key by stage, if the client reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub breakdown_us: Option<Breakdown>,
    /// CPU time of this process per key, without the noise meters, in microseconds. A knee search has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_cpu_us: Option<f64>,
    /// Knee search only: the highest sustained rate, in keys/s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub knee_keys_per_s: Option<f64>,
    /// Knee search only: every rate tried, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rates: Vec<RateStep>,
    /// Results per second. The last entry may cover less than a second.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub per_second: Vec<SecondReport>,
    /// The full latency histogram.
    #[serde(skip)]
    pub latencies: Latencies,
    /// The part of that histogram that belongs to calls that write.
    #[serde(skip)]
    pub write_latencies: Latencies,
    /// Error counts, including those of the warm-up.
    pub errors: Errors,
    /// Host noise during the phase.
    #[serde(flatten)]
    pub noise: NoiseReport,
}

/// Mean latency per key by stage, in microseconds.
///
/// The keys of one call may be sent in several requests and complete at different times. The call takes as long as its
/// slowest key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Breakdown {
    /// Time queued in the client before the key was sent.
    pub queued: f64,
    /// The rest of the round trip: the network, both kernels, and the wait until each side polls its socket.
    #[serde(rename = "way")]
    pub network: f64,
    /// Time in the store, from the event-loop iteration that received the request to the reply.
    pub store: f64,
    /// Number of keys that were resent.
    #[serde(rename = "again", default)]
    pub retries: u64,
}

impl Breakdown {
    fn from_stages(stages: LatencyBreakdown, retries: u64) -> Option<Breakdown> {
        let mean = |sum_ns: u64| sum_ns as f64 / stages.keys as f64 / 1_000.0;
        (stages.keys > 0).then(|| Breakdown {
            queued: mean(stages.queued_ns),
            network: mean(stages.round_trip_ns - stages.store_ns),
            store: mean(stages.store_ns),
            retries,
        })
    }

    /// Formats the breakdown of `phase` as one line.
    pub fn line(&self, phase: &str) -> String {
        let all = self.queued + self.network + self.store;
        let part = |name: &str, us: f64| format!("{name} {} ({:.0}%)", micros(us), 100.0 * us / all);
        let parts = [
            part("client queue", self.queued),
            part("network and scheduling", self.network),
            part("store", self.store),
        ];
        let retries = if self.retries > 0 { format!("; retried: {} keys", self.retries) } else { String::new() };
        format!("{phase}, mean per key: {}: {}{retries}", micros(all), parts.join(", "))
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The results of one second of a phase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct SecondReport {
    /// End of this second, in seconds since the phase started.
    pub second: f64,
    /// Keys per second.
    pub keys_per_s: f64,
    /// Median latency of the calls that completed in this second, in microseconds.
    pub p50_us: f64,
    /// 99th percentile latency, in microseconds.
    pub p99_us: f64,
    /// The same for the reads alone, or 0 if there were none.
    #[serde(default)]
    pub read_p99_us: f64,
    /// Maximum latency, in microseconds.
    pub max_us: f64,
    /// Number of failed keys.
    pub errors: u64,
    /// The writes among them whose outcome is unknown.
    #[serde(default)]
    pub unknown: u64,
    /// The goodput: the calls per second that succeeded.
    #[serde(default)]
    pub successes_per_s: f64,
    /// The 99th percentile latency of those calls, in microseconds.
    #[serde(default)]
    pub success_p99_us: f64,
}

impl SecondReport {
    /// Summarizes `counters`, which cover the `width` seconds that ended at `second`.
    pub fn new(second: f64, width: f64, counters: &Counters) -> SecondReport {
        SecondReport {
            second,
            keys_per_s: counters.keys as f64 / width,
            p50_us: counters.latencies.quantile_us(0.5),
            p99_us: counters.latencies.quantile_us(0.99),
            read_p99_us: counters.latencies.without(&counters.write_latencies).quantile_us(0.99),
            max_us: counters.latencies.quantile_us(1.0),
            errors: counters.errors.total(),
            unknown: counters.errors.unknown,
            successes_per_s: counters.calls.saturating_sub(counters.failed_latencies.count()) as f64 / width,
            success_p99_us: counters.latencies.without(&counters.failed_latencies).quantile_us(0.99),
        }
    }
}

/// Yields the entries that cover more than 0.9 s. This skips a partial last second, in which callers are stopping.
pub fn full_seconds(seconds: &[SecondReport]) -> impl Iterator<Item = &SecondReport> {
    let mut before = 0.0;
    seconds.iter().filter(move |second| second.second - std::mem::replace(&mut before, second.second) > 0.9)
}

/// The results of one rate in a knee search.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RateStep {
    /// Offered rate, in keys/s.
    pub offered_keys_per_s: f64,
    /// Achieved rate, in keys/s.
    pub keys_per_s: f64,
    /// Call latency from the scheduled start, in microseconds.
    pub latency_us: Percentiles,
    /// Calls that were due but had not started when the step ended.
    #[serde(rename = "unmade")]
    pub unsent: u64,
    /// Number of failed keys.
    pub errors: u64,
    /// Whether the target sustained the rate.
    #[serde(rename = "well")]
    pub sustained: bool,
}

impl RateStep {
    /// Summarizes `report`, which was measured at `offered_keys_per_s`.
    pub fn new(report: &PhaseReport, offered_keys_per_s: f64, sustained: bool) -> RateStep {
        RateStep {
            offered_keys_per_s,
            keys_per_s: report.keys_per_s,
            latency_us: report.latency_us,
            unsent: report.unsent,
            errors: report.errors.total(),
            sustained,
        }
    }
}

impl PhaseReport {
    /// Returns the latencies of the reads. Calls that an open loop never sent have no kind, and count as reads.
    pub fn read_latencies(&self) -> Latencies {
        self.latencies.without(&self.write_latencies)
    }

    /// Returns the share of the completed calls that were writes, from 0 to 1.
    pub fn write_share(&self) -> f64 {
        self.write_latencies.count() as f64 / self.calls.max(1) as f64
    }

    /// Computes the rates and percentiles of an interval. The caller fills in the noise and open-loop fields.
    pub(crate) fn new(kind: PhaseKind, distribution: Distribution, interval: IntervalResult) -> PhaseReport {
        let seconds = interval.elapsed.as_secs_f64();
        let rate = |count: u64| if seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        let unstalled = interval.counters.unstalled();
        let Counters {
            latencies, calls, keys, conflicts, scanned_rows, underreplicated, errors, stages, retries, ..
        } = interval.counters;
        let in_order = kind.is_sequential();
        PhaseReport {
            phase: kind.name().to_owned(),
            distribution: if in_order { "in order".to_owned() } else { distribution.to_string() },
            seconds,
            calls,
            keys,
            conflicts,
            scanned_rows,
            underreplicated,
            ops_per_s: rate(calls),
            keys_per_s: rate(keys),
            latency_us: latencies.percentiles(),
            unstalled_us: Some(unstalled.percentiles()),
            breakdown_us: Breakdown::from_stages(stages, retries),
            latencies,
            write_latencies: interval.counters.write_latencies,
            per_second: interval.per_second,
            errors,
            ..PhaseReport::default()
        }
    }
}

impl Report {
    /// Returns the number of failed keys across all phases.
    pub fn errors(&self) -> u64 {
        self.phases.iter().map(|phase| phase.errors.total()).sum()
    }
}

/// Minimum number of calls for p99.99 and higher percentiles to be meaningful.
pub const TAIL_CALLS_MIN: u64 = 100_000;

/// Rounds a number and adds thousands separators: `1234567.8` becomes `1,234,568`.
pub fn thousands(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a duration given in microseconds as `us`, `ms` or `s`, depending on its size.
pub fn micros(us: f64) -> String {
    match us {
        us if us < 1_000.0 => format!("{us:.0} us"),
        us if us < 1_000_000.0 => format!("{:.1} ms", us / 1_000.0),
        us => format!("{:.1} s", us / 1_000_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_counts_and_durations() {
        assert_eq!(thousands(1_234_567.8), "1,234,568");
        assert_eq!(thousands(999.0), "999");
        assert_eq!(micros(12.4), "12 us");
        assert_eq!(micros(12_400.0), "12.4 ms");
        assert_eq!(micros(12_400_000.0), "12.4 s");
    }

    #[test]
    fn latency_breakdown_sums_to_the_total() {
        let stages = LatencyBreakdown { keys: 4, queued_ns: 40_000, round_trip_ns: 360_000, store_ns: 160_000 };
        let breakdown = Breakdown::from_stages(stages, 3).unwrap();
        assert_eq!(breakdown, Breakdown { queued: 10.0, network: 50.0, store: 40.0, retries: 3 });
        let line = breakdown.line("get");
        assert!(line.contains("100 us") && line.contains("network and scheduling 50 us (50%)"), "{line}");
        assert!(line.ends_with("retried: 3 keys"), "{line}");
        assert_eq!(Breakdown::from_stages(LatencyBreakdown::default(), 0), None);
    }
}
