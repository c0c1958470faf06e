//! Text tables: one per workload, with a line per metric and a column per engine.
//!
//! Each engine after the first, except `null`, also has a column with the ratio of the first engine to it.

use super::number::{format_ratio, format_short};
use super::{Report, ratio};
use crate::engine::Engine;
use crate::metrics::Spread;
use crate::workload::Workload;
use comfy_table::{CellAlignment, Table, TableStyle};

/// Renders the tables of all workloads.
pub fn tables(report: &Report) -> String {
    report.workloads().into_iter().map(|workload| format!("{}\n\n", table(report, workload))).collect()
}

fn table(report: &Report, workload: Workload) -> Table {
    let engines = report.engines();
    let has_ratio = |index: usize| index > 0 && engines.get(index) != Some(&Engine::Null);
    let mut header = vec![workload.title().to_owned()];
    for (index, engine) in engines.iter().enumerate() {
        header.push(engine.name().to_owned());
        if let Some(first) = engines.first().filter(|_| has_ratio(index)) {
            header.push(format!("{first}/{engine}"));
        }
    }
    let mut table = Table::new();
    table.load_style(TableStyle::new()).set_header(header);
    for (metric, spreads) in report.metrics(workload) {
        let name = match metric.key {
            "rate" | "rate-settled" => metric.name.replace("1/s", workload.rate_unit()),
            "p50" => metric.name.replace("p50", &format!("{}: p50", workload.call_label())),
            _ => metric.name.to_owned(),
        };
        let mut cells = vec![name];
        let first = spreads.first().copied().flatten();
        for (index, spread) in spreads.into_iter().enumerate() {
            cells.push(spread.map_or_else(String::new, format_spread));
            if has_ratio(index) {
                cells.push(ratio(first, spread).map_or_else(String::new, format_ratio));
            }
        }
        table.add_row(cells);
    }
    table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    table
}

/// Formats the median, followed by `[min..max]` if the two differ after rounding.
fn format_spread(spread: Spread) -> String {
    let [median, min, max] = [spread.median, spread.min, spread.max].map(format_short);
    if min == max { median } else { format!("{median} [{min}..{max}]") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::tests::sample_metrics;

    fn report() -> Report {
        let mut report = Report::default();
        for seconds in [0.5, 0.4, 1.0] {
            report.add(sample_metrics(Engine::Rocksdb, Workload::LoadRandom, 2.0 * seconds));
            report.add(sample_metrics(Engine::Fjall, Workload::LoadRandom, seconds));
            report.add(sample_metrics(Engine::Null, Workload::LoadRandom, 0.1));
        }
        report
    }

    fn line<'a>(text: &'a str, with: &str) -> Vec<&'a str> {
        let line = text.lines().find(|line| line.contains(with)).unwrap();
        line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect()
    }

    #[test]
    fn table_shows_medians_and_ratios() {
        let text = tables(&report());
        assert_eq!(
            line(&text, "put, random"),
            ["put, random order, buffered", "fjall", "RocksDB", "fjall/RocksDB", "null"]
        );
        assert_eq!(
            line(&text, "rate, entries/s"),
            ["rate, entries/s", "2.00k [1.00k..2.50k]", "1.00k [500..1.25k]", "2.00x", "10.0k"]
        );
        assert_eq!(line(&text, "put latency: p50"), ["put latency: p50, us", "1.00", "1.00", "1.00x", "1.00"]);
    }

    #[test]
    fn missing_metrics_are_omitted() {
        assert!(!tables(&report()).contains("disk reads"));
        assert_eq!(tables(&Report::default()), "");
    }
}
