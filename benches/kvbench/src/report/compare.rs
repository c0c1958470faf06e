//! Compares two sets of reports by the median of each metric.

use std::collections::BTreeMap;

use comfy_table::{CellAlignment, Table, TableStyle};

use super::figures::median;
use crate::{PhaseReport, Report, TAIL_CALLS_MIN, full_seconds, micros, thousands};

/// Parses a sequence of JSON reports, either pretty-printed or one per line.
///
/// # Errors
/// Returns an error if `text` contains anything else.
pub fn read(text: &str) -> serde_json::Result<Vec<Report>> {
    serde_json::Deserializer::from_str(text).into_iter().collect()
}

/// A metric's name, the function that extracts it, and the function that formats it.
type Metric = (&'static str, fn(&PhaseReport) -> f64, fn(f64) -> String);

const METRICS: [Metric; 8] = [
    ("keys/s", keys_per_s, thousands),
    ("p50", |phase| phase.latency_us.p50, micros),
    ("p90", |phase| phase.latency_us.p90, micros),
    ("p99", |phase| phase.latency_us.p99, micros),
    ("p99.9", |phase| phase.latency_us.p999, micros),
    ("p99.99", |phase| if phase.calls < TAIL_CALLS_MIN { 0.0 } else { phase.latency_us.p9999 }, micros),
    ("max", |phase| phase.latency_us.max, micros),
    ("knee", |phase| phase.knee_keys_per_s.unwrap_or_default(), thousands),
];

/// Minimum number of full seconds for the per-second median to be used instead of the phase's mean.
const MEDIAN_SECONDS_MIN: usize = 3;

/// Returns the median throughput of the full seconds, which ignores an outlier second. A short phase uses its mean.
fn keys_per_s(phase: &PhaseReport) -> f64 {
    let rates: Vec<f64> = full_seconds(&phase.per_second).map(|second| second.keys_per_s).collect();
    if rates.len() < MEDIAN_SECONDS_MIN { phase.keys_per_s } else { median(rates) }
}

/// Groups the phases of several runs by name and by occurrence of that name within a run.
fn phases(reports: &[Report]) -> BTreeMap<(String, usize), Vec<&PhaseReport>> {
    let mut all: BTreeMap<(String, usize), Vec<&PhaseReport>> = BTreeMap::new();
    for report in reports {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for phase in &report.phases {
            // Older reports use other phase names.
            let name = match phase.phase.as_str() {
                "read" => "get",
                "write" => "put",
                "sweep" => "verify",
                name => name,
            };
            let occurrence = counts.entry(name).or_default();
            all.entry((name.to_owned(), *occurrence)).or_default().push(phase);
            *occurrence += 1;
        }
    }
    all
}

/// One side of a comparison: its name and its runs.
pub type Side<'a> = (&'a str, &'a [Report]);

/// Returns a table of medians and ratios for the phases that both sides have, followed by the conditions that differ.
pub fn compare((old_name, old): Side<'_>, (new_name, new): Side<'_>) -> String {
    let before = phases(old);
    let after = phases(new);
    let mut table = Table::new();
    table.load_style(TableStyle::new());
    table.set_header(["", "", old_name, new_name, &format!("{new_name} / {old_name}")]);
    for ((name, occurrence), now) in &after {
        let Some(then) = before.get(&(name.clone(), *occurrence)) else { continue };
        let mut title = name.clone();
        for (metric, extract, render) in METRICS {
            let median_of = |phases: &[&PhaseReport]| median(phases.iter().map(|phase| extract(phase)));
            let then = median_of(then);
            let now = median_of(now);
            if then > 0.0 && now > 0.0 {
                let ratio = format!("{:.2}", now / then);
                table.add_row([std::mem::take(&mut title), metric.to_owned(), render(then), render(now), ratio]);
            }
        }
    }
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    let mut text = format!("medians of {} and {} runs\n", old.len(), new.len());
    if before.keys().all(|phase| !after.contains_key(phase)) {
        text.push_str("  the runs have no phase in common\n");
    } else {
        text.push_str(&format!("{table}\n"));
    }
    for (name, then, now) in differences(old, new) {
        text.push_str(&format!("  differs: {name}: {then} -> {now}\n"));
    }
    text
}

/// Returns `(name, old, new)` for each condition that differs between the last reports of the two sides.
fn differences(old: &[Report], new: &[Report]) -> Vec<(String, String, String)> {
    let conditions_of = |reports: &[Report]| {
        let conditions = reports.last().and_then(|report| serde_json::to_value(&report.conditions).ok());
        conditions.and_then(|value| value.as_object().cloned()).unwrap_or_default()
    };
    let then = conditions_of(old);
    let now = conditions_of(new);
    let both = then.iter().filter_map(|(name, then)| Some((name, then, now.get(name)?)));
    both.filter(|(_, then, now)| then != now).map(|(name, a, b)| (name.clone(), a.to_string(), b.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Environment, Percentiles, RunOptions, SecondReport, Workload};

    fn report(name: &str, rates: &[f64], p50: f64) -> Report {
        let second = |(at, rate): (usize, &f64)| SecondReport {
            second: at as f64 + 1.0,
            keys_per_s: *rate,
            ..SecondReport::default()
        };
        let phase = PhaseReport {
            phase: name.to_owned(),
            keys_per_s: 1.0,
            latency_us: Percentiles { p50, ..Percentiles::default() },
            per_second: rates.iter().enumerate().map(second).collect(),
            ..PhaseReport::default()
        };
        let conditions = Environment::detect(1, 1, &Workload::default(), &RunOptions::default());
        Report { phases: vec![phase], history: None, conditions }
    }

    #[test]
    fn compares_medians_and_lists_differing_conditions() {
        let old = [report("read", &[100.0, 200.0, 900.0], 10.0), report("get", &[100.0, 300.0, 900.0], 30.0)];
        let mut new = report("get", &[500.0, 400.0, 1.0], 10.0);
        new.conditions.tasks = 7;
        let text = compare(("then", &old), ("now", &[new]));
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert!(rows.contains(&vec!["get", "keys/s", "250", "400", "1.60"]), "{text}");
        assert!(rows.contains(&vec!["p50", "20", "us", "10", "us", "0.50"]), "{text}");
        assert!(text.contains("differs: tasks: 64 -> 7"), "{text}");
        assert!(!text.contains("p99"), "a metric that neither side measured must be omitted: {text}");
    }

    #[test]
    fn reports_without_common_phases_say_so() {
        let text = compare(("then", &[report("get", &[], 1.0)]), ("now", &[report("put", &[], 1.0)]));
        assert!(text.contains("no phase in common"), "{text}");
    }

    #[test]
    fn stored_report_still_parses_and_keeps_its_conditions() {
        let text = include_str!("stored-report.json");
        let reports = read(text).unwrap();
        assert!(compare(("a", &reports), ("b", &reports)).contains("1.00"));
        let stored: serde_json::Value = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_value(&reports[0].conditions).unwrap(), stored["conditions"]);
        assert!(!reports[0].conditions.extra.contains_key("kernel"));
    }
}
