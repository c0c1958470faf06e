//! Renders a report as SVG charts: latency by percentile, throughput over time, and latency by rate.

use std::io;

use super::chart::{self, Axis, Plot, Series};
use super::format::{count, time};
use crate::{PhaseReport, RateStep, Report, full_seconds, thousands};

/// Points in the percentile plot per halving of the distance to 100%.
const TICKS: u32 = 8;
const LATENCY: Axis<'_> = Axis { title: "latency", is_logarithmic: true, label: time };

type Chart = (String, Plot<'static>);

/// Writes `report` as an SVG document.
///
/// # Errors
/// Returns any I/O error from `to`.
pub fn write(report: &Report, to: impl io::Write) -> io::Result<()> {
    let charts: Vec<Chart> =
        [by_percentile(report), over_time(report)].into_iter().flatten().chain(by_rate(report)).collect();
    let conditions = &report.conditions;
    let extra = |name: &str| conditions.extra.get(name).map(|value| value.to_string().trim_matches('"').to_owned());
    let heading = match (extra("target"), extra("nodes")) {
        (Some(target), _) => target,
        (None, Some(nodes)) => format!("ringkv, {nodes} nodes"),
        (None, None) => "ringkv".to_owned(),
    };
    let plural = if conditions.batch == 1 { "" } else { "s" };
    let subtitle = format!(
        "{}; {} keys, {} B values, {} key{plural} per call, {} callers; loop: {}; distribution: {}",
        conditions.host.cpu,
        thousands(conditions.keys as f64),
        conditions.value_bytes,
        conditions.batch,
        conditions.tasks,
        conditions.load_mode,
        conditions.distribution,
    );
    chart::write(&heading, &subtitle, &charts, to)
}

/// Yields each phase with its index and label. Repeated phases of one kind are numbered.
fn labeled_phases(report: &Report) -> impl Iterator<Item = (usize, (&PhaseReport, String))> {
    let name = |(position, phase): (usize, &'_ PhaseReport)| {
        let same_kind = |other: &&PhaseReport| other.phase == phase.phase;
        match report.phases.iter().filter(same_kind).count() {
            1 => phase.phase.clone(),
            _ => format!("{} {}", phase.phase, report.phases.iter().take(position + 1).filter(same_kind).count()),
        }
    };
    let names: Vec<String> = report.phases.iter().enumerate().map(name).collect();
    report.phases.iter().zip(names).enumerate()
}

/// Plots quantile q at 1 / (1 - q) on a logarithmic axis, so that 90%, 99% and 99.9% are equally spaced.
fn by_percentile(report: &Report) -> Option<Chart> {
    let curve = |(style, (phase, name)): (usize, (&PhaseReport, String))| {
        let histogram = phase.latencies.histogram();
        let steps = histogram.iter_quantiles(TICKS);
        let points =
            steps.map(|step| (1.0 / (1.0 - step.quantile_iterated_to()), step.value_iterated_to() as f64 / 1e3));
        // The curve ends at quantile 1 - 1/n, because n samples cannot resolve a higher one.
        let last = (histogram.len() as f64, histogram.max() as f64 / 1e3);
        Series { name, style, points: points.filter(|point| point.0 <= last.0).chain([last]).collect() }
    };
    let measured = labeled_phases(report).filter(|(_, (phase, _))| phase.latencies.count() > 0);
    let series: Vec<Series> = measured.map(curve).collect();
    let has_knee = report.phases.iter().any(|phase| phase.knee_keys_per_s.is_some());
    let title = format!("Latency by percentile{}", if has_knee { ", at the knee" } else { "" });
    let label = |x: f64| format!("{:.*}%", (x.log10().round() - 2.0) as usize, 100.0 - 100.0 / x);
    let x = Axis { title: "percentile of calls", is_logarithmic: true, label };
    (!series.is_empty()).then_some((title, Plot::Lines(x, LATENCY, series)))
}

fn over_time(report: &Report) -> Option<Chart> {
    let line = |(style, (phase, name)): (usize, (&PhaseReport, String))| {
        let points = full_seconds(&phase.per_second).map(|second| (second.second, second.keys_per_s)).collect();
        Series { name, style, points }
    };
    let series: Vec<Series> = labeled_phases(report).map(line).filter(|series| series.points.len() > 1).collect();
    let [x, y] = ["seconds into the phase", "keys/s"].map(|title| Axis { title, is_logarithmic: false, label: count });
    (!series.is_empty()).then(|| ("Throughput".to_owned(), Plot::Lines(x, y, series)))
}

fn by_rate(report: &Report) -> Vec<Chart> {
    let phases = labeled_phases(report).filter(|(_, (phase, _))| !phase.rates.is_empty());
    let chart = |(_, (phase, name)): (usize, (&PhaseReport, String))| {
        let line = |style: usize, name: &str, of: fn(&RateStep) -> f64| {
            let points = phase.rates.iter().map(|step| (step.offered_keys_per_s, of(step))).collect();
            Series { name: name.to_owned(), style, points }
        };
        let mut series = vec![
            line(0, "p50", |step| step.latency_us.p50),
            line(1, "p99", |step| step.latency_us.p99),
            line(2, "p99.9", |step| step.latency_us.p999),
            line(3, "max", |step| step.latency_us.max),
        ];
        if let Some(knee) = phase.knee_keys_per_s {
            let points = vec![(knee, phase.latency_us.p50), (knee, phase.latency_us.max)];
            series.push(Series { name: format!("knee: {} keys/s", thousands(knee)), style: 6, points });
        }
        let offered = || phase.rates.iter().map(|step| step.offered_keys_per_s);
        let is_logarithmic = offered().fold(f64::MIN, f64::max) > 20.0 * offered().fold(f64::MAX, f64::min);
        let x = Axis { title: "offered keys/s", is_logarithmic, label: count };
        let y = Axis { title: "latency from scheduled start", ..LATENCY };
        (format!("Latency by rate: {name}"), Plot::Lines(x, y, series))
    };
    phases.map(chart).collect()
}
