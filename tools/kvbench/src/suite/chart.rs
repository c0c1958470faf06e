//! Draws the results as a dot plot: one line per row, one marker per system, and three logarithmic panels.

use std::io;

use svg::Document;
use svg::node::element::{Group, Line, Path, Rectangle, Style, Text};

use super::plan::{Row, System};
use super::results::{Results, Sample};

/// Sizes in pixels.
const LABEL_WIDTH: f64 = 500.0;
const PANEL_WIDTH: f64 = 250.0;
const PANEL_GAP: f64 = 50.0;
const WIDTH: f64 = LABEL_WIDTH + 3.0 * (PANEL_WIDTH + PANEL_GAP);
const LINE_HEIGHT: f64 = 20.0;
const MARGIN: f64 = 20.0;
const STYLE: &str = "
text { font: 12px system-ui, 'Segoe UI', Arial, 'DejaVu Sans', sans-serif; fill: #333 }
.head { font-size: 20px; font-weight: 600 } .title { font-size: 14px; font-weight: 600 }
.tick { font-size: 10px; fill: #666 } .failed { fill: #c00 } line { stroke: #ddd }
";

/// One quantity on a logarithmic axis.
struct Panel {
    title: &'static str,
    value: fn(&Sample) -> f64,
    /// The labels of 1, 1,000 and 1,000,000.
    units: [&'static str; 3],
}

const RATE_UNITS: [&str; 3] = ["", " K", " M"];
const PANELS: [Panel; 3] = [
    Panel { title: "keys/s (right is better)", value: |sample| sample.keys_per_s, units: RATE_UNITS },
    Panel { title: "keys per server CPU second", value: |sample| sample.keys_per_cpu_s, units: RATE_UNITS },
    Panel { title: "p99 (left is better)", value: |sample| sample.p99_us, units: [" µs", " ms", " s"] },
];

/// A panel's axis within one group.
struct Axis {
    panel: &'static Panel,
    left: f64,
    /// The powers of 10 at its ends, from 0 to 8. A value beyond them is drawn at the end.
    powers: (u32, u32),
}

impl Axis {
    /// Returns the shortest axis that covers `samples`.
    fn new(panel: &'static Panel, left: f64, samples: &[&Sample]) -> Axis {
        let values = samples.iter().map(|sample| (panel.value)(sample)).filter(|value| value.is_finite());
        let powers = values.map(|value| (value.log10() as u32).min(7));
        Axis { panel, left, powers: (powers.clone().min().unwrap_or(0), powers.max().unwrap_or(0) + 1) }
    }

    fn x(&self, value: f64) -> f64 {
        let (from, to) = (f64::from(self.powers.0), f64::from(self.powers.1));
        (self.left + PANEL_WIDTH * ((value.log10() - from) / (to - from)).clamp(0.0, 1.0)).round()
    }
}

fn panels() -> impl Iterator<Item = (&'static Panel, f64)> {
    PANELS.iter().zip(0..).map(|(panel, at)| (panel, LABEL_WIDTH + f64::from(at) * (PANEL_WIDTH + PANEL_GAP)))
}

/// Writes `results` as an SVG document.
pub fn write(results: &Results, to: impl io::Write) -> io::Result<()> {
    let heading = if results.quick { "kvbench suite, quick mode" } else { "kvbench suite" };
    let mut body = Group::new().add(text(MARGIN, 32.0, heading, "head")).add(text(MARGIN, 52.0, &results.machine, ""));
    for ((system, version), at) in results.systems.iter().zip(0..) {
        let x = MARGIN + 6.0 + f64::from(at) * 130.0;
        body = body.add(marker(*system, x, 74.0)).add(text(x + 10.0, 78.0, &format!("{system} {version}"), ""));
    }
    for (panel, left) in panels() {
        body = body.add(text(left, 102.0, panel.title, "title"));
    }
    let mut top = 126.0;
    for rows in results.groups() {
        body = body.add(draw_group(results, rows, top));
        top += (rows.len() as f64 + 1.75) * LINE_HEIGHT;
    }
    let background = Rectangle::new().set("width", WIDTH).set("height", top).set("fill", "#fff");
    let document = Document::new().set("viewBox", (0, 0, WIDTH, top)).set("width", WIDTH).set("height", top);
    svg::write(to, &document.add(Style::new(STYLE)).add(background).add(body))
}

fn draw_group(results: &Results, rows: &[Row], top: f64) -> Group {
    let mut group = Group::new().add(text(MARGIN, top, rows.first().map_or("", |row| row.group.title()), "title"));
    let (first, bottom) = (top + 6.0, top + 6.0 + rows.len() as f64 * LINE_HEIGHT);
    let own = results.measurements.iter().filter(|found| rows.iter().any(|row| row.case == found.case));
    let samples: Vec<_> = own.filter_map(|found| found.outcome.as_ref().ok()).collect();
    let axes: Vec<_> = panels().map(|(panel, left)| Axis::new(panel, left, &samples)).collect();
    for axis in &axes {
        for power in axis.powers.0..=axis.powers.1 {
            let x = axis.x(10f64.powf(power.into()));
            let label = format!("{}{}", 10u32.pow(power % 3), axis.panel.units[power as usize / 3]);
            group =
                group.add(line((x, first), (x, bottom))).add(text(x, top, &label, "tick").set("text-anchor", "middle"));
        }
    }
    for (Row { case, .. }, at) in rows.iter().zip(0..) {
        let y = first + (f64::from(at) + 0.5) * LINE_HEIGHT;
        let (mut label, mut class) = (format!("{}: {}", case.dataset, case.load), "");
        group = group.add(line((MARGIN, y + LINE_HEIGHT / 2.0), (WIDTH - PANEL_GAP, y + LINE_HEIGHT / 2.0)));
        // ringkv is drawn last, so that no peer hides it.
        for system in results.measured_systems().into_iter().rev() {
            match results.outcome(system, case) {
                Some(Ok(sample)) => {
                    let markers = axes.iter().map(|axis| marker(system, axis.x((axis.panel.value)(sample)), y));
                    group = markers.fold(group, Group::add);
                }
                Some(Err(_)) => (label, class) = (format!("{label} ({system} failed)"), "failed"),
                None => {}
            }
        }
        group = group.add(text(MARGIN, y + 4.0, &label, class));
    }
    group
}

/// The systems differ in shape as well as in color. The colors are from Okabe and Ito (2008).
fn marker(system: System, x: f64, y: f64) -> Path {
    let (color, shape) = match system {
        System::Ringkv => ("#0072B2", "m-4.5 0a4.5 4.5 0 1 0 9 0a4.5 4.5 0 1 0-9 0"),
        System::Valkey => ("#D55E00", "m0-7l6 7l-6 7l-6-7z"),
        System::Kvrocks => ("#009E73", "m0-6l6 11h-12z"),
        System::Etcd => ("#CC79A7", "m-4.5-4.5h9v9h-9z"),
    };
    Path::new().set("d", format!("M{x} {y}{shape}")).set("fill", color)
}

fn text(x: f64, y: f64, content: &str, class: &str) -> Text {
    Text::new(content).set("x", x).set("y", y).set("class", class)
}

fn line(from: (f64, f64), to: (f64, f64)) -> Line {
    Line::new().set("x1", from.0).set("y1", from.1).set("x2", to.0).set("y2", to.1)
}
