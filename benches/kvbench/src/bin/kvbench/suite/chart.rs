//! Presents the rows as dot plots, with one marker per system in each logarithmic panel.

use std::io;

use kvbench::report::chart::{self, Axis, Plot, Series};
use kvbench::report::figures::{Figure, median};
use kvbench::report::format::{count, distinct, time};

use super::experiments::overload;
use super::experiments::stores::{self, Quantity};
use super::plan::{Group, Row, System};
use super::results::{Results, Sample};

/// Writes `results` as an SVG document.
pub fn write(results: &Results, to: impl io::Write) -> io::Result<()> {
    let heading = if results.quick { "kvbench suite, quick mode" } else { "kvbench suite" };
    let chart = |rows: &[Row]| Some((rows.first()?.group.title().to_owned(), plot(results, rows)));
    let mut charts: Vec<_> = results.groups().filter_map(chart).collect();
    for (subject, quantities) in stores::CHARTS {
        let title = format!("{}: {subject}", Group::Stores.title());
        charts.extend(plot_stores(results, quantities).map(|plot| (title, plot)));
    }
    charts.extend(overload::QUANTITIES.into_iter().filter_map(|quantity| plot_overload(results, quantity)));
    chart::write(heading, &results.machine, &charts, to)
}

/// Returns `quantity` by the offered load, with one line for each kind of call, or `None` if it was not measured.
fn plot_overload(results: &Results, quantity: overload::Quantity) -> Option<(String, Plot<'static>)> {
    let table = quantity.table(Group::Overload.experiment_dataset(results.quick)?);
    let figures = results.figures.iter().filter(|figure| figure.table == table);
    let line = |(style, name): (usize, &str)| {
        let point = |factor: f64| {
            let figure = figures.clone().find(|it| it.row == overload::row(name, factor))?;
            Some((factor, figure.value))
        };
        Series { points: overload::FACTORS.into_iter().filter_map(point).collect(), name: name.to_owned(), style }
    };
    let names = distinct(figures.clone().filter_map(|figure| Some(figure.row.split_once(": ")?.0)));
    let lines = Vec::from_iter(names.into_iter().enumerate().map(line));
    let offer = Axis { title: "offered load, in multiples of the capacity", is_logarithmic: false, label: count };
    let value = Axis { title: quantity.name, ..offer };
    (!lines.is_empty()).then_some((table, Plot::Lines(offer, value, lines)))
}

/// Returns one panel of medians for each of `quantities`, or `None` if the group `stores` has no figures.
fn plot_stores(results: &Results, quantities: &[Quantity]) -> Option<Plot<'static>> {
    let dataset = Group::Stores.experiment_dataset(results.quick)?;
    let figures = results.figures.iter().filter(|figure| figure.table.starts_with(Group::Stores.title()));
    let mut rows = distinct(figures.clone().map(|figure| figure.row.clone()));
    // The rows of one load are adjacent, so that the effect of the number of stores shows.
    rows.sort_by_key(|row| row.split_once(": ").map(|(_, load)| load.to_owned()));
    let columns = distinct(figures.clone().map(|figure| &figure.column));
    let panel = |quantity: &Quantity| {
        let table = quantity.table(dataset);
        let series = |(style, &column): (usize, &&String)| {
            let point = |(row, at): (&String, i32)| {
                let is_in_cell = |it: &&Figure| it.table == table && it.row == *row && it.column == *column;
                let runs: Vec<_> = figures.clone().filter(is_in_cell).map(|figure| figure.value).collect();
                (!runs.is_empty()).then(|| (median(runs), f64::from(at)))
            };
            Series { name: column.clone(), style, points: rows.iter().zip(0..).filter_map(point).collect() }
        };
        let axis = Axis { title: quantity.name, is_logarithmic: true, label: count };
        (axis, columns.iter().enumerate().map(series).collect())
    };
    let panels = quantities.iter().map(panel).collect();
    (!rows.is_empty()).then_some(Plot::Dots(rows, panels))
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
