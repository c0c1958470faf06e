//! Presents the results of the fleets: as one table for each, and as charts by the number of stores.

use std::collections::BTreeMap;
use std::io;

use kvbench::HostInfo;
use kvbench::report::chart::{self, Axis, Plot, Series};
use kvbench::report::format::{ABSENT, count, table};
use serde::Serialize;

use super::FleetArgs;
use super::steps::Step;

const COLUMNS: [&str; 10] = [
    "Step",
    "Time, s",
    "Leader CPU, s",
    "per store, µs",
    "Leader RSS, MiB",
    "Elections",
    "Epochs",
    "Controller passes",
    "Confirmed stores",
    "Notes",
];

#[derive(Serialize)]
pub struct Report {
    conditions: String,
    /// The smallest fleet comes first.
    pub runs: Vec<Run>,
    pub failures: Vec<String>,
}

#[derive(Default, Serialize)]
pub struct Run {
    pub nodes: u16,
    pub steps: Vec<Row>,
}

/// The results of one step.
#[derive(Default, Serialize)]
pub struct Row {
    pub step: Step,
    pub seconds: f64,
    /// The CPU time of the whole process that leads the meta group at the end.
    pub leader_cpu_s: f64,
    pub leader_resident_mib: u64,
    /// The rise of the meta group's term.
    pub elections: u64,
    pub epochs: u64,
    pub controller_passes: Option<u64>,
    /// The hollow stores that run.
    pub stores: usize,
    pub confirmed_stores: usize,
    #[serde(flatten)]
    pub figures: BTreeMap<&'static str, u64>,
}

impl Row {
    fn cells(&self) -> Vec<String> {
        let notes = self.figures.iter().map(|(name, figure)| format!("{}: {figure}", name.replace('_', " ")));
        vec![
            self.step.name(),
            format!("{:.1}", self.seconds),
            format!("{:.2}", self.leader_cpu_s),
            count(1e6 * self.leader_cpu_s / self.stores as f64),
            self.leader_resident_mib.to_string(),
            self.elections.to_string(),
            self.epochs.to_string(),
            self.controller_passes.map_or(ABSENT.to_owned(), |passes| passes.to_string()),
            format!("{} of {}", self.confirmed_stores, self.stores),
            Vec::from_iter(notes).join(", "),
        ]
    }
}

impl Report {
    pub fn new(FleetArgs { stores, zones, tls, .. }: &FleetArgs) -> Report {
        let cpu = HostInfo::detect(None).cpu;
        let security = if *tls { "with TLS" } else { "without TLS" };
        let conditions = format!("{cpu}; 4 real nodes; hollow nodes with {stores} stores in {zones} zones; {security}");
        Report { conditions, runs: Vec::new(), failures: Vec::new() }
    }

    /// Returns the tables and the verdict as Markdown.
    pub fn text(&self) -> String {
        let header = COLUMNS.map(str::to_owned);
        let of_run =
            |run: &Run| table(&format!("{} hollow nodes", run.nodes), &header, run.steps.iter().map(Row::cells));
        let mut parts = Vec::from_iter(self.runs.iter().filter_map(of_run));
        parts.push(format!("{}.\n", self.conditions));
        parts.extend(self.failures.iter().map(|failure| format!("**Failed:** {failure}\n")));
        parts.extend(self.failures.is_empty().then(|| "All steps have passed.\n".to_owned()));
        parts.join("\n")
    }

    /// Writes the charts as an SVG document.
    pub fn write_svg(&self, to: impl io::Write) -> io::Result<()> {
        let line = |step: Step, name: &str, figure: fn(&Row) -> f64| {
            let rows = self.runs.iter().flat_map(|run| &run.steps).filter(|row| row.step == step);
            let points = rows.map(|row| (row.stores as f64, figure(row))).collect();
            Series { name: name.to_owned(), style: usize::from(step != Step::Idle), points }
        };
        let cpu = vec![
            line(Step::Idle, "10 s without a change", |row| 10.0 * row.leader_cpu_s / row.seconds),
            line(Step::KillLeader, "a failover, until all stores are confirmed", |row| row.leader_cpu_s),
        ];
        let memory = vec![
            line(Step::Idle, "after the founding", |row| row.leader_resident_mib as f64),
            line(Step::KillLeader, "after a failover", |row| row.leader_resident_mib as f64),
        ];
        let x = Axis { title: "stores", is_logarithmic: false, label: count };
        let charts = [
            ("CPU time of the meta leader".to_owned(), Plot::Lines(x, Axis { title: "seconds", ..x }, cpu)),
            ("Resident memory of the meta leader".to_owned(), Plot::Lines(x, Axis { title: "MiB", ..x }, memory)),
        ];
        chart::write("kvbench fleet", &self.conditions, &charts, to)
    }
}
