//! Reports results and their targets as a table and as JSON lines.

use anyhow::Context;
use comfy_table::{CellAlignment, Table, TableStyle};
use serde_json::{Map, Value, json};
use std::fmt;
use std::fs::File;
use std::io::Write;
use std::path::Path;

/// The target for a result.
#[derive(Clone, Copy)]
pub enum Target {
    /// No target: the row is informational.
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

/// Collects the rows of the current scenario and writes them out.
pub struct Report {
    json: Option<File>,
    environment: Map<String, Value>,
    scenario: &'static str,
    rows: Vec<Row>,
    notes: Vec<String>,
}

impl Report {
    /// Creates a report that also appends to the file `json`, if given. `environment` is added to each JSON line.
    pub fn new(json: Option<&Path>, environment: Map<String, Value>) -> anyhow::Result<Report> {
        let open = |path: &Path| {
            let file = File::options().create(true).append(true).open(path);
            file.with_context(|| format!("opening {}", path.display()))
        };
        let json = json.map(open).transpose()?;
        Ok(Report { json, environment, scenario: "", rows: Vec::new(), notes: Vec::new() })
    }

    /// Starts the rows of `scenario`.
    pub fn begin(&mut self, scenario: &'static str) {
        assert!(self.rows.is_empty(), "the rows of scenario {} were not printed", self.scenario);
        self.scenario = scenario;
    }

    /// Adds a result row.
    pub fn row(&mut self, name: impl Into<String>, target: Target, actual: f64, unit: &'static str) {
        assert!(actual.is_finite(), "a result must be finite");
        self.rows.push(Row { name: name.into(), target, actual, unit });
    }

    /// Adds a note below the table, such as how a result was measured or why it is missing.
    pub fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    /// Prints the pending rows and notes, and appends the rows to the JSON file.
    pub fn print(&mut self) -> anyhow::Result<()> {
        let mut table = Table::new();
        table.load_style(TableStyle::new()).set_header([self.scenario, "target", "result", "unit", ""]);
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
            line.as_object_mut().expect("the line is a JSON object").extend(self.environment.clone());
            if let Some(file) = &mut self.json {
                writeln!(file, "{line}").context("writing the JSON lines")?;
            }
        }
        Ok(())
    }
}

/// Formats a number below 100 with 3 significant digits, and a larger one as an integer with thousands separators.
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
