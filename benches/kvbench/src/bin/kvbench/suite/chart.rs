//! Presents the rows as dot plots, with one marker per system in each of three logarithmic panels.

use std::io;

use kvbench::report::chart::{self, Axis, Plot, Series};
use kvbench::report::format::{count, time};

use super::plan::{Row, System};
use super::results::{Results, Sample};

/// Writes `results` as an SVG document.
pub fn write(results: &Results, to: impl io::Write) -> io::Result<()> {
    let heading = if results.quick { "kvbench suite, quick mode" } else { "kvbench suite" };
    let chart = |rows: &[Row]| Some((rows.first()?.group.title().to_owned(), plot(results, rows)));
    chart::write(heading, &results.machine, &results.groups().filter_map(chart).collect::<Vec<_>>(), to)
}

fn plot(results: &Results, rows: &[Row]) -> Plot<'static> {
    let label = |Row { case, .. }: &Row| {
        let failures = results.failures().filter(|(failed, _)| failed.case == *case);
        let notes: String = failures.map(|(failed, _)| format!(" ({} failed)", failed.system)).collect();
        format!("{}: {}{notes}", case.dataset, case.load)
    };
    let panel = |title, label: fn(f64) -> String, value: fn(&Sample) -> f64| {
        let series = |(system, version): &(System, String)| {
            let sample = |row: &Row| results.outcome(*system, &row.case)?.as_ref().ok();
            let points = rows.iter().zip(0..).filter_map(|(row, at)| Some((value(sample(row)?), f64::from(at))));
            Series { name: format!("{system} {version}"), style: *system as usize, points: points.collect() }
        };
        (Axis { title, is_logarithmic: true, label }, results.systems.iter().map(series).collect())
    };
    let panels = vec![
        panel("keys/s (right is better)", count, |sample| sample.keys_per_s),
        panel("keys per server CPU second", count, |sample| sample.keys_per_cpu_s),
        panel("p99 (left is better)", time, |sample| sample.p99_us),
    ];
    Plot::Dots(rows.iter().map(label).collect(), panels)
}
