//! Presents the samples of a soak run: as a table with a column for each sixth of the run, and as charts.

use std::collections::BTreeSet;
use std::io;

use kvbench::HostInfo;
use kvbench::report::chart::{self, Axis, Plot, Series};
use kvbench::report::format::{ABSENT, count, table};
use serde::Serialize;

use super::SoakArgs;
use super::sampler::{NodeSample, Sample};

const PARTS: usize = 6;

/// A figure for the time between two samples.
type Rate = fn(&Sample, &Sample) -> f64;
/// A figure of one node at one time.
type Gauge = fn(&NodeSample) -> f64;

const RATES: [(&str, Rate); 3] = [
    ("Keys/s", |a, b| (b.keys - a.keys) as f64 / (b.elapsed_s - a.elapsed_s)),
    ("Keys per server CPU second", keys_per_cpu_s),
    ("Write amplification, without the WAL", |Sample { work: a, .. }, Sample { work: b, .. }| {
        let flushed_bytes = b.flushed_bytes.saturating_sub(a.flushed_bytes);
        1.0 + b.compacted_bytes.saturating_sub(a.compacted_bytes) as f64 / flushed_bytes as f64
    }),
];
const GAUGES: [(&str, Gauge); 4] = [
    ("Sorted runs", |node| node.sorted_runs as f64),
    ("Disk use, MiB", |node| (node.disk_bytes >> 20) as f64),
    ("Resident memory, MiB", |node| (node.resident_bytes >> 20) as f64),
    ("File descriptors", |node| node.descriptors as f64),
];

fn keys_per_cpu_s(a: &Sample, b: &Sample) -> f64 {
    (b.keys - a.keys) as f64 / (b.work.cpu_s - a.work.cpu_s)
}

/// Formats a number with at most one decimal.
fn short(number: f64) -> String {
    if number.is_finite() {
        format!("{number:.*}", usize::from(number < 100.0 && number.fract() > 0.0))
    } else {
        ABSENT.to_owned()
    }
}

/// The results of a run, which may have ended early.
#[derive(Default, Serialize)]
pub struct Report {
    conditions: String,
    /// The minute and the name of each event.
    pub events: Vec<(f64, &'static str)>,
    pub samples: Vec<Sample>,
    pub verified_keys: usize,
    pub failure: Option<String>,
}

impl Report {
    pub fn new(SoakArgs { data, memory, stores, one_shard, .. }: &SoakArgs) -> Report {
        let cpu = HostInfo::detect(None).cpu;
        let shape = if *one_shard { " in one shard" } else { "" };
        let conditions = format!("{cpu}; {data} of data{shape}, {memory} of memory and {stores} store(s) per node");
        Report { conditions, ..Report::default() }
    }

    fn description(&self) -> String {
        let events = self.events.iter().map(|(minute, event)| format!("; {event} at {minute:.1} min"));
        self.conditions.clone() + &events.collect::<String>()
    }

    /// Returns the samples of each sixth of the run. Neighboring parts share a sample.
    fn parts(&self) -> Vec<&[Sample]> {
        let Some(last) = self.samples.last() else { return Vec::new() };
        let start =
            |part| self.samples.partition_point(|it| it.elapsed_s < last.elapsed_s * (part as f64 / PARTS as f64));
        (0..PARTS).map(|part| &self.samples[start(part)..=start(part + 1)]).collect()
    }

    /// Returns the table and the verdict as Markdown.
    pub fn text(&self) -> String {
        let parts = self.parts();
        let over = |part: &[Sample], rate: Rate| rate(&part[0], &part[part.len() - 1]);
        let line = |name: &str, figure: &dyn Fn(&[Sample]) -> f64| {
            Vec::from_iter(std::iter::once(name.to_owned()).chain(parts.iter().map(|part| short(figure(part)))))
        };
        let peak = |part: &[Sample], gauge| part.iter().flat_map(|it| it.nodes.values()).map(gauge).fold(0.0, f64::max);
        let rates = RATES.map(|(name, rate)| line(name, &|part| over(part, rate)));
        let peaks = GAUGES.map(|(name, gauge)| line(&format!("{name} (peak of any node)"), &|part| peak(part, gauge)));
        let header = line("Until minute", &|part| over(part, |_, last| last.elapsed_s / 60.0));
        let table = table("Soak run", &header, rates.into_iter().chain(peaks)).unwrap_or_default();
        let efficiency = |at: usize| parts.get(at).map_or(f64::NAN, |part| over(part, keys_per_cpu_s));
        let verdict = match &self.failure {
            Some(failure) => format!("**Failed:** {failure}"),
            None => format!(
                "All {} keys are right. The last sixth has {}% of the keys per server CPU second of the second sixth.",
                self.verified_keys,
                short(100.0 * efficiency(PARTS - 1) / efficiency(1))
            ),
        };
        format!("{table}\n{}.\n\n{verdict}\n", self.description())
    }

    /// Writes the charts as an SVG document.
    pub fn write_svg(&self, to: impl io::Write) -> io::Result<()> {
        let chart = |title: &str, label: fn(f64) -> String, series| {
            let x = Axis { title: "minutes", is_logarithmic: false, label: short };
            (title.to_owned(), Plot::Lines(x, Axis { title: "", label, ..x }, series))
        };
        let rates = RATES[..2].iter().enumerate().map(|(style, (name, rate))| {
            let points = self.samples.windows(2).map(|pair| (pair[1].elapsed_s / 60.0, rate(&pair[0], &pair[1])));
            Series { name: name.to_string(), style, points: points.collect() }
        });
        let names: BTreeSet<&String> = self.samples.iter().flat_map(|sample| sample.nodes.keys()).collect();
        let mut charts = vec![chart("Throughput", count, rates.collect())];
        for (title, gauge) in GAUGES {
            let nodes = names.iter().enumerate().map(|(style, &name)| {
                let point = |sample: &Sample| Some((sample.elapsed_s / 60.0, gauge(sample.nodes.get(name)?)));
                Series { name: name.clone(), style, points: self.samples.iter().filter_map(point).collect() }
            });
            charts.push(chart(title, short, nodes.collect()));
        }
        chart::write("kvbench soak", &self.description(), &charts, to)
    }
}
