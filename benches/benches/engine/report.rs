//! Rows of what was asked and what was got, as a table and as JSON lines.

use anyhow::Context;
use comfy_table::{CellAlignment, Table, TableStyle};
use serde_json::{Map, Value, json};
use std::fmt;
use std::fs::File;
use std::io::Write;
use std::path::Path;

/// What is asked of a figure.
#[derive(Clone, Copy)]
pub enum Target {
    /// Nothing: it is there to explain the others.
    None,
    AtLeast(f64),
    AtMost(f64),
}

impl Target {
    fn is_met(self, got: f64) -> Option<bool> {
        match self {
            Target::None => None,
            Target::AtLeast(min) => Some(got >= min),
            Target::AtMost(max) => Some(got <= max),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::None => Ok(()),
            Target::AtLeast(min) => write!(f, "≥ {}", format_number(*min)),
            Target::AtMost(max) => write!(f, "≤ {}", format_number(*max)),
        }
    }
}

struct Row {
    name: String,
    target: Target,
    actual: f64,
    unit: &'static str,
}

/// The rows of the scenario that runs, and where all of them are kept.
pub struct Report {
    json: Option<File>,
    environment: Map<String, Value>,
    scenario: &'static str,
    rows: Vec<Row>,
    notes: Vec<String>,
}

impl Report {
    /// Appends to `json` when it is given; `host` goes into each line.
    pub fn new(json: Option<&Path>, environment: Map<String, Value>) -> anyhow::Result<Report> {
        let open = |path: &Path| {
            let file = File::options().create(true).append(true).open(path);
            file.with_context(|| format!("opening {}", path.display()))
        };
        let json = json.map(open).transpose()?;
        Ok(Report { json, environment, scenario: "", rows: Vec::new(), notes: Vec::new() })
    }

    /// The next rows are of this scenario.
    pub fn begin(&mut self, scenario: &'static str) {
        assert!(self.rows.is_empty(), "what {} told was not printed", self.scenario);
        self.scenario = scenario;
    }

    /// Adds a figure.
    pub fn row(&mut self, name: impl Into<String>, target: Target, actual: f64, unit: &'static str) {
        assert!(actual.is_finite(), "a figure is a number");
        self.rows.push(Row { name: name.into(), target, actual, unit });
    }

    /// Adds words below the table: how something was counted, or why it was not.
    pub fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    /// Prints what was added since the last time, and appends it to the file.
    pub fn print(&mut self) -> anyhow::Result<()> {
        let mut table = Table::new();
        table.load_style(TableStyle::new()).set_header([self.scenario, "asked", "got", "unit", ""]);
        for row in &self.rows {
            let met = row.target.is_met(row.actual).map_or("", |met| if met { "met" } else { "MISSED" });
            table.add_row([&row.name, &row.target.to_string(), &format_number(row.actual), row.unit, met]);
        }
        table.column_iter_mut().skip(1).take(2).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
        println!("{table}");
        self.notes.drain(..).for_each(|note| println!("  {note}"));
        for row in std::mem::take(&mut self.rows) {
            let mut line = json!({ "scenario": self.scenario, "row": row.name, "got": row.actual, "unit": row.unit });
            match row.target {
                Target::None => {}
                Target::AtLeast(min) => line["asked"] = json!({ "at_least": min }),
                Target::AtMost(max) => line["asked"] = json!({ "at_most": max }),
            }
            line.as_object_mut().expect("it was made as one").extend(self.environment.clone());
            if let Some(file) = &mut self.json {
                writeln!(file, "{line}").context("writing the JSON lines")?;
            }
        }
        Ok(())
    }
}

/// Large numbers whole and with commas, small ones with three digits that count.
fn format_number(number: f64) -> String {
    if number.abs() < 100.0 {
        let decimals = if number == 0.0 { 0 } else { 2 - number.abs().log10().floor() as i32 };
        let digits = decimals.max(0) as usize;
        return format!("{number:.digits$}");
    }
    let mut digits = format!("{number:.0}");
    let mut at = digits.len();
    while at > 3 + usize::from(number < 0.0) {
        at -= 3;
        digits.insert(at, ',');
    }
    digits
}
