//! Displays a report in a terminal: the workload, a table of rates and percentiles, and the latency histograms.

use std::collections::BTreeMap;
use std::fmt;

use comfy_table::{CellAlignment, Table, TableStyle};

use super::format::count;
use super::{PhaseReport, Report, TAIL_CALLS_MIN, micros, thousands};
use crate::{Environment, Latencies, Percentiles, full_seconds};

/// A delay outside the target is shown unasked if it is at least this long, and at least this share of the calls' p99.
const NOTABLE_DELAY_US: f64 = 500.0;
const NOTABLE_SHARE: f64 = 0.25;
/// The length of a histogram's longest bar.
const BAR_COLUMNS: u64 = 50;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_workload(&self.conditions, &self.phases, f)?;
        // A load that only prepares the other phases gets no histogram.
        for phase in self.phases.iter().filter(|phase| phase.phase != "load" || self.phases.len() == 1) {
            let parts = reads_and_writes(phase);
            if parts.is_empty() {
                fmt_histogram(&phase.phase, &phase.latencies, f)?;
            }
            for part in parts {
                fmt_histogram(&format!("{} {}", phase.phase, part.name), &part.latencies, f)?;
            }
        }
        write!(f, "\n{}", table(&self.phases, f.alternate()))?;
        for phase in &self.phases {
            let counts = [
                (phase.conflicts, "conflicts"),
                (phase.scanned_rows, "scanned rows"),
                (phase.underreplicated, "underreplicated writes"),
            ];
            for (count, name) in counts {
                if count > 0 {
                    let [count, calls] = [count, phase.calls].map(|number| thousands(number as f64));
                    write!(f, "\n{}: {count} {name} in {calls} calls", phase.phase)?;
                }
            }
            if phase.errors.not_applied + phase.errors.unknown > 0 {
                fmt_failures(phase, f)?;
            }
        }
        self.phases.iter().filter(|phase| !phase.rates.is_empty()).try_for_each(|phase| fmt_knee_table(phase, f))
    }
}

fn fmt_failures(phase: &PhaseReport, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let seconds = Vec::from_iter(full_seconds(&phase.per_second).map(|second| second.successes_per_s));
    let [not_applied, unknown] = [phase.errors.not_applied, phase.errors.unknown].map(|count| thousands(count as f64));
    write!(f, "\n{}: the table includes {not_applied} not applied and {unknown} with an unknown outcome", phase.phase)?;
    if !seconds.is_empty() {
        write!(f, "; {} calls/s succeeded", thousands(seconds.iter().sum::<f64>() / seconds.len() as f64))?;
    }
    Ok(())
}

fn fmt_workload(conditions: &Environment, phases: &[PhaseReport], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let Environment { keys, key_bytes, value_bytes, tasks, clients, client_threads, batch, extra, .. } = conditions;
    let fact = |name| {
        let value = extra.get(name)?;
        Some(format!("{name} {}", value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
    };
    let names = ["keyspace", "mode", "nodes", "stores", "shards", "read_level", "read_quorum", "write_quorum"];
    let facts: Vec<_> = names.into_iter().filter_map(fact).collect();
    if !facts.is_empty() {
        writeln!(f, "Cluster: {}", facts.join(", "))?;
    }
    writeln!(f, "Data:    {} keys of {key_bytes} bytes, with values of {value_bytes} bytes", thousands(*keys as f64))?;
    writeln!(f, "Load:    callers {tasks}, clients {clients}, threads {client_threads}, batch size {batch}")?;
    for phase in phases {
        let pace = match phase.offered_keys_per_s {
            Some(rate) => format!("{} keys/s offered, timed from the schedule", thousands(rate)),
            None => "each caller waits for its reply".to_owned(),
        };
        let PhaseReport { phase: name, seconds, distribution, .. } = phase;
        let writes_percent = 100.0 * phase.write_share();
        writeln!(f, "Phase:   {name} for {seconds:.1} s, {writes_percent:.0}% writes, keys {distribution}; {pace}")?;
    }
    Ok(())
}

/// The reads or the writes of a phase.
struct Part {
    name: &'static str,
    share: f64,
    latencies: Latencies,
}

/// Returns both parts of a phase that has reads and writes, and otherwise nothing.
fn reads_and_writes(phase: &PhaseReport) -> Vec<Part> {
    if !(1..phase.calls).contains(&phase.write_latencies.count()) {
        return Vec::new();
    }
    vec![
        Part { name: "reads", share: 1.0 - phase.write_share(), latencies: phase.read_latencies() },
        Part { name: "writes", share: phase.write_share(), latencies: phase.write_latencies.clone() },
    ]
}

/// Draws one bar per bucket. The bounds are 1, 2 and 5 times the powers of 10, and only an empty bucket has no bar.
fn fmt_histogram(name: &str, latencies: &Latencies, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let bounds_us = || (0..10).flat_map(|power| [1, 2, 5].map(|factor| factor * 10_u64.pow(power)));
    let mut buckets = BTreeMap::<u64, u64>::new();
    for value in latencies.histogram().iter_recorded() {
        let bound_us = bounds_us().find(|bound_us| value.value_iterated_to() < bound_us * 1_000);
        *buckets.entry(bound_us.unwrap_or(u64::MAX)).or_default() += value.count_at_value();
    }
    let Some(&most) = buckets.values().max() else { return Ok(()) };
    writeln!(f, "\nLatency of {name}, {} calls", thousands(latencies.count() as f64))?;
    let is_in_range = |us: &u64| buckets.range(..=*us).next().and(buckets.range(*us..).next()).is_some();
    for bound_us in bounds_us().filter(is_in_range) {
        let calls = buckets.get(&bound_us).copied().unwrap_or_default();
        let percent = count(100.0 * calls as f64 / latencies.count() as f64);
        let bar = match calls * BAR_COLUMNS / most {
            0 if calls > 0 => "▏".to_owned(),
            columns => "█".repeat(columns as usize),
        };
        writeln!(f, "  < {:>8} {percent:>9}% {bar}", micros(bound_us as f64))?;
    }
    Ok(())
}

fn table(phases: &[PhaseReport], shows_all: bool) -> Table {
    let show_tail = phases.iter().any(|phase| phase.calls >= TAIL_CALLS_MIN);
    let mut table = Table::new();
    table.load_style(TableStyle::new());
    let common = ["", "keys/s", "calls/s", "p50", "p90", "p99", "p99.9"];
    let tail = ["p99.99", "p99.999"].into_iter().filter(|_| show_tail);
    table.set_header(common.into_iter().chain(tail).chain(["max", "errors"]));
    for phase in phases {
        let row = |name: String, share: Option<f64>, percentiles: Percentiles| {
            let rate = |total: f64| share.map(|share| thousands(total * share)).unwrap_or_default();
            let first_cells = [name, rate(phase.keys_per_s), rate(phase.ops_per_s)];
            first_cells.into_iter().chain(percentile_cells(&percentiles, show_tail))
        };
        table.add_row(row(phase.phase.clone(), Some(1.0), phase.latency_us).chain([phase.errors.total().to_string()]));
        for part in reads_and_writes(phase) {
            table.add_row(row(format!("  {}", part.name), Some(part.share), part.latencies.percentiles()));
        }
        for (name, percentiles) in diagnostics(phase, shows_all) {
            table.add_row(row(format!("  {name}"), None, percentiles));
        }
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Returns the rows about delays outside the target: all of them, or those that explain a part of the p99.
fn diagnostics(phase: &PhaseReport, shows_all: bool) -> Vec<(String, Percentiles)> {
    let p99_us = phase.latency_us.p99;
    let is_shown = |delay_us: f64| shows_all || delay_us >= NOTABLE_DELAY_US.max(NOTABLE_SHARE * p99_us);
    let mut rows = Vec::new();
    if let (Some(percent), Some(unstalled)) = (phase.noise.stalled_percent, phase.unstalled_us)
        && is_shown(p99_us - unstalled.p99)
    {
        rows.push((format!("minus host stalls ({percent:.1}%)"), unstalled));
    }
    let delays = [
        ("start delay in kvbench", phase.start_delay_us),
        ("hiccups of this machine", Some(phase.noise.hiccup_us)),
        ("fdatasync on this machine", phase.noise.fdatasync_us.filter(|_| shows_all || phase.write_share() > 0.0)),
    ];
    for (name, delay) in delays {
        rows.extend(delay.filter(|delay| is_shown(delay.p99)).map(|delay| (name.to_owned(), delay)));
    }
    rows
}

/// Formats the latency cells of one table row.
fn percentile_cells(percentiles: &Percentiles, show_tail: bool) -> Vec<String> {
    let common = [percentiles.p50, percentiles.p90, percentiles.p99, percentiles.p999];
    let tail = [percentiles.p9999, percentiles.p99999].into_iter().filter(|_| show_tail);
    common.into_iter().chain(tail).chain([percentiles.max]).map(micros).collect()
}

/// Writes the table of the rates that a knee search tried.
fn fmt_knee_table(phase: &PhaseReport, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut table = Table::new();
    table.load_style(TableStyle::new());
    table.set_header([phase.phase.as_str(), "offered/s", "achieved/s", "p50", "p99", "p99.9", "max", "unsent", ""]);
    for step in &phase.rates {
        let [p50, p99, p999, max] =
            [step.latency_us.p50, step.latency_us.p99, step.latency_us.p999, step.latency_us.max].map(micros);
        let is_knee = phase.knee_keys_per_s == Some(step.offered_keys_per_s);
        let verdict = if is_knee {
            "knee"
        } else if step.sustained {
            ""
        } else {
            "overloaded"
        };
        let [offered, achieved] = [step.offered_keys_per_s, step.keys_per_s].map(thousands);
        let cells =
            [String::new(), offered, achieved, p50, p99, p999, max, step.unsent.to_string(), verdict.to_owned()];
        table.add_row(cells);
    }
    for column in table.column_iter_mut().skip(1).take(7) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    write!(f, "\n\n{table}")?;
    match phase.knee_keys_per_s {
        Some(rate) => write!(f, "\nknee of {}: {} keys/s", phase.phase, thousands(rate)),
        None => write!(f, "\n{}: no rate was sustained", phase.phase),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{RunOptions, Workload};

    /// Returns a report of 60 reads of 150 us, 30 reads of 700 us, and 10 writes of 3 ms.
    fn mixed_report() -> Report {
        let mut phase = PhaseReport { phase: "mixed".into(), calls: 100, keys_per_s: 100.0, ..PhaseReport::default() };
        (0..60).for_each(|_| phase.latencies.record(Duration::from_micros(150)));
        (0..30).for_each(|_| phase.latencies.record(Duration::from_micros(700)));
        (0..10).for_each(|_| phase.write_latencies.record(Duration::from_millis(3)));
        phase.latencies.merge(&phase.write_latencies);
        phase.latency_us = phase.latencies.percentiles();
        let conditions = Environment::detect(1, 1, &Workload::default(), &RunOptions::default());
        Report { phases: vec![phase], history: None, conditions }
    }

    #[test]
    fn report_states_the_workload_and_shows_reads_and_writes_apart() {
        let text = mixed_report().to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        let half = "█".repeat(25);
        let reads = format!("reads, 90 calls < 200 us 66.7% {half}{half} < 500 us 0% < 1.0 ms 33.3% {half} Latency");
        for expected in ["100,000 keys of 16 bytes", "10% writes", "reads 90 0 150 us", "writes 10 0 3.0 ms", &reads] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
    }

    #[test]
    fn diagnostics_appear_on_request_or_if_they_explain_the_tail() {
        let mut report = mixed_report();
        report.phases[0].noise.hiccup_us.p99 = 600.0;
        assert!(!report.to_string().contains("hiccups"));
        assert!(format!("{report:#}").contains("hiccups"));
        report.phases[0].noise.hiccup_us.p99 = 2_000.0;
        assert!(report.to_string().contains("hiccups"));
    }
}
