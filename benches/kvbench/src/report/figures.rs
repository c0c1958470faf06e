//! Tables of repeated measurements, with their medians, ranges, ratios and goals.

use serde::Serialize;

use super::format::{ABSENT, count, distinct, table};

/// Returns the median, or 0 if there are no `values`. For an even count, it is the mean of the two central values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let upper = values.get(values.len() / 2);
    let lower = values.get(values.len().saturating_sub(1) / 2);
    upper.zip(lower).map_or(0.0, |(upper, lower)| (upper + lower) / 2.0)
}

/// A bound that a result should keep.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// An inclusive lower bound.
    AtLeast(f64),
    /// An inclusive upper bound.
    AtMost(f64),
}

impl Goal {
    /// Returns whether `value` keeps the bound.
    pub fn is_met_by(self, value: f64) -> bool {
        match self {
            Goal::AtLeast(min) => value >= min,
            Goal::AtMost(max) => value <= max,
        }
    }
}

/// One measured value. Figures that differ only in their values are repetitions.
#[derive(Debug, Clone, Serialize)]
pub struct Figure {
    /// The title of its table.
    pub table: String,
    /// The name of the quantity.
    pub row: String,
    /// The name of the measured system or variant.
    pub column: String,
    /// The value, in `unit`.
    pub value: f64,
    /// The unit. It is empty for a pure number.
    pub unit: &'static str,
    /// The goal of the row's last result: the ratio in a table of two columns, or the value in a table of one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goal: Option<Goal>,
}

impl Figure {
    /// Creates a figure without a goal.
    pub fn new(table: &str, row: &str, column: &str, value: f64, unit: &'static str) -> Figure {
        Figure { table: table.into(), row: row.into(), column: column.into(), value, unit, goal: None }
    }
}

/// Returns one Markdown table per title. Tables, rows and columns are in the order in which they first occur.
///
/// A cell has the median and the range of its repetitions. The first column is also divided by each of the others.
/// These ratios pair the repetitions in order, which cancels a slow drift of the machine if the columns alternated.
pub fn tables(figures: &[Figure]) -> Vec<String> {
    let render = |title: &String| {
        let figures = figures.iter().filter(|figure| figure.table == *title);
        let columns = distinct(figures.clone().map(|figure| figure.column.clone()));
        let (first, others) = columns.split_first()?;
        let mut header = [&["Measurement".to_owned(), "Unit".to_owned()], columns.as_slice()].concat();
        header.extend(others.iter().map(|other| format!("{first} / {other}")));
        header.extend(figures.clone().any(|figure| figure.goal.is_some()).then(|| "Target".to_owned()));
        let line =
            |row: &String| cells(&figures.clone().filter(|figure| figure.row == *row).collect::<Vec<_>>(), &columns);
        table(title, &header, distinct(figures.clone().map(|figure| &figure.row)).into_iter().filter_map(line))
    };
    distinct(figures.iter().map(|figure| &figure.table)).into_iter().filter_map(render).collect()
}

/// Returns the cells for the figures of one row.
fn cells(figures: &[&Figure], columns: &[String]) -> Option<Vec<String>> {
    let Figure { row, unit, goal, .. } = figures.first()?;
    let values = |column: &String| -> Vec<f64> {
        figures.iter().filter(|figure| figure.column == *column).map(|figure| figure.value).collect()
    };
    let mut results: Vec<_> = columns.iter().map(values).collect();
    for other in 1..columns.len() {
        results.push(results[0].iter().zip(&results[other]).map(|(first, other)| first / other).collect());
    }
    let mut cells = vec![row.clone(), (*unit).to_owned()];
    cells.extend(results.iter().map(|values| median_and_range(values)));
    if let (Some(goal), Some(last)) = (*goal, results.pop().filter(|last| !last.is_empty())) {
        let verdict = if goal.is_met_by(median(last)) { "met" } else { "**missed**" };
        cells.push(match goal {
            Goal::AtLeast(min) => format!("at least {}: {verdict}", count(min)),
            Goal::AtMost(max) => format!("at most {}: {verdict}", count(max)),
        });
    }
    Some(cells)
}

fn median_and_range(values: &[f64]) -> String {
    let values = values.iter().copied();
    match [f64::min, f64::max].map(|pick| values.clone().reduce(pick).map(count)) {
        [Some(min), Some(max)] if min != max => format!("{} ({min} to {max})", count(median(values))),
        [only, _] => only.unwrap_or_else(|| ABSENT.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_pair_the_repetitions_and_are_compared_with_the_goal() {
        let figure =
            |column, value| Figure { goal: Some(Goal::AtLeast(3.0)), ..Figure::new("T", "get", column, value, "s") };
        let mut figures = [(4.0, 1.0), (8.0, 4.0), (2.0, 1.0)].map(|(a, b)| [figure("a", a), figure("b", b)]).concat();
        figures.push(Figure::new("T", "put", "b", 7.0, "s"));
        figures.push(Figure { goal: Some(Goal::AtMost(8.0)), ..Figure::new("U", "scan", "a", 7.0, "s") });
        let text = tables(&figures).concat();
        for line in [
            "| Measurement | Unit | a | b | a / b | Target |",
            "| get | s | 4.00 (2.00 to 8.00) | 1.00 (1.00 to 4.00) | 2.00 (2.00 to 4.00) | at least 3.00: **missed** |",
            "| scan | s | 7.00 | at most 8.00: met |",
            "| put | s | - | 7.00 | - | - |",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
    }
}
