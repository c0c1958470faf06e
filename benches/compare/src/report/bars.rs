//! SVG bar charts: one chart per metric, with a group of bars per workload and one bar per engine.

use super::number::{format_ratio, format_short};
use super::{Report, ratio};
use crate::engine::Engine;
use crate::error::Error;
use crate::metrics::{METRICS, Metric, Spread};
use crate::workload::Workload;
use std::path::Path;
use svg::Document;
use svg::node::element::{Group, Line, Rectangle, Style, Text};

const WIDTH: f64 = 960.0;
/// Height of the chart's title block. All dimensions are in pixels.
const HEADER_HEIGHT: f64 = 104.0;
/// Height of a group's title.
const TITLE_HEIGHT: f64 = 26.0;
/// Height of a bar plus the gap below it.
const BAR_PITCH: f64 = 24.0;
const BAR_HEIGHT: f64 = 18.0;
/// Gap below a group.
const GAP: f64 = 18.0;
/// The x coordinate at which bars start.
const LEFT: f64 = 110.0;
/// Length of the longest bar. The space to its right holds the labels.
const BAR_WIDTH_MAX: f64 = 560.0;
/// A fixed color per engine, from a colorblind-safe palette (Okabe and Ito 2008).
const COLORS: [(Engine, &str); 4] =
    [(Engine::Ringkv, "#0072B2"), (Engine::Fjall, "#D55E00"), (Engine::Lmdb, "#009E73"), (Engine::Rocksdb, "#CC79A7")];
const STYLE: &str = "
text { font: 13px system-ui, 'Segoe UI', 'Helvetica Neue', Arial, 'DejaVu Sans', sans-serif; fill: #333 }
.head { font-size: 20px; font-weight: 600; fill: #111 } .sub { fill: #666 }
.title { font-size: 15px; font-weight: 600; fill: #111 } .ratio { fill: #666 }
.spread { stroke: #111; stroke-width: 1.2 } .axis { stroke: #9a9a9a; stroke-width: 1 }
";

/// Writes `<key>.svg` to `dir` for every metric that has data. `conditions` is the subtitle of each chart.
///
/// # Errors
/// [`Error::File`] if the directory or a chart cannot be written.
pub fn write(report: &Report, conditions: &str, dir: &Path) -> Result<(), Error> {
    std::fs::create_dir_all(dir).map_err(Error::file("create", dir))?;
    for metric in &METRICS {
        if let Some(document) = chart(report, metric, conditions) {
            let path = dir.join(format!("{}.svg", metric.key));
            svg::save(&path, &document).map_err(Error::file("write", &path))?;
        }
    }
    Ok(())
}

/// The bars of one workload.
struct BarGroup {
    workload: Workload,
    bars: Vec<(Engine, Spread)>,
}

impl BarGroup {
    fn height(&self) -> f64 {
        TITLE_HEIGHT + self.bars.len() as f64 * BAR_PITCH + GAP
    }
}

fn chart(report: &Report, metric: &Metric, conditions: &str) -> Option<Document> {
    // Omit the null engine: its rates would dwarf all other bars.
    let mut engines = report.engines();
    engines.retain(|engine| *engine != Engine::Null);
    let group_of = |workload: Workload| {
        let bar = |engine: &Engine| Some((*engine, report.spread(workload, *engine, metric)?));
        BarGroup { workload, bars: engines.iter().filter_map(bar).collect() }
    };
    let groups: Vec<BarGroup> =
        report.workloads().into_iter().map(group_of).filter(|group| !group.bars.is_empty()).collect();
    let first = *engines.first().filter(|_| !groups.is_empty())?;
    let height = HEADER_HEIGHT + groups.iter().map(BarGroup::height).sum::<f64>();
    let better = if metric.higher_is_better { "longer is better" } else { "shorter is better" };
    let title = format!("{}: {better}", metric.name);
    let legend =
        format!("bars: medians; lines: minimum to maximum of all runs; ratios: {first} divided by each engine");
    let mut document = Document::new()
        .set("viewBox", (0, 0, WIDTH, height))
        .set("width", WIDTH)
        .set("height", height)
        .add(Style::new(STYLE))
        .add(Rectangle::new().set("width", WIDTH).set("height", height).set("fill", "#fff"))
        .add(text(24.0, 34.0, &title).set("class", "head"))
        .add(text(24.0, 56.0, conditions).set("class", "sub"))
        .add(text(24.0, 76.0, &legend).set("class", "sub"));
    let mut y = HEADER_HEIGHT;
    for group in &groups {
        document = document.add(draw(group, first).set("transform", format!("translate(0 {y})")));
        y += group.height();
    }
    Some(document)
}

/// Draws one group, scaled to its own maximum. Each bar has a range line, its median and the ratio of `first` to it.
fn draw(bar_group: &BarGroup, first: Engine) -> Group {
    let longest = bar_group.bars.iter().map(|(_, spread)| spread.max).fold(f64::MIN_POSITIVE, f64::max);
    let x_of = |value: f64| (LEFT + value / longest * BAR_WIDTH_MAX).round();
    let baseline = bar_group.bars.iter().find(|(engine, _)| *engine == first).map(|(_, spread)| *spread);
    let mut group = Group::new().add(text(24.0, 14.0, bar_group.workload.title()).set("class", "title"));
    for (at, (engine, spread)) in bar_group.bars.iter().enumerate() {
        let top = TITLE_HEIGHT + at as f64 * BAR_PITCH;
        let middle = top + BAR_HEIGHT / 2.0;
        let (end, min, max) = (x_of(spread.median), x_of(spread.min), x_of(spread.max));
        let bar =
            Rectangle::new().set("x", LEFT).set("y", top).set("width", (end - LEFT).max(1.0)).set("height", BAR_HEIGHT);
        group = group
            .add(text(LEFT - 10.0, middle + 4.5, engine.name()).set("text-anchor", "end"))
            .add(bar.set("fill", color(*engine)).set("rx", 2));
        if max - min >= 2.0 {
            group = group.add(line((min, middle), (max, middle)).set("class", "spread"));
        }
        let after = end.max(max) + 10.0;
        group = group.add(text(after, middle + 4.5, &format_short(spread.median)));
        if let Some(ratio) = ratio(baseline, Some(*spread)).filter(|_| *engine != first) {
            let label = format!("{first}/{engine} {}", format_ratio(ratio));
            group = group.add(text(after + 64.0, middle + 4.5, &label).set("class", "ratio"));
        }
    }
    let bottom = TITLE_HEIGHT + bar_group.bars.len() as f64 * BAR_PITCH - (BAR_PITCH - BAR_HEIGHT) + 2.0;
    group.add(line((LEFT, TITLE_HEIGHT - 2.0), (LEFT, bottom)).set("class", "axis"))
}

fn color(engine: Engine) -> &'static str {
    COLORS.iter().find(|(of, _)| *of == engine).map_or("#444444", |(_, color)| color)
}

fn text(x: f64, y: f64, content: &str) -> Text {
    Text::new(content).set("x", x).set("y", y)
}

fn line(from: (f64, f64), to: (f64, f64)) -> Line {
    Line::new().set("x1", from.0).set("y1", from.1).set("x2", to.0).set("y2", to.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::tests::sample_metrics;

    #[test]
    fn only_metrics_with_data_get_a_chart() {
        let mut report = Report::default();
        report.add(sample_metrics(Engine::Fjall, Workload::LoadRandom, 1.0));
        report.add(sample_metrics(Engine::Lmdb, Workload::LoadRandom, 0.5));
        report.add(sample_metrics(Engine::Null, Workload::LoadRandom, 0.001));
        let dir = tempfile::tempdir().unwrap();
        write(&report, "1,000 entries", dir.path()).unwrap();
        let rate = std::fs::read_to_string(dir.path().join("rate.svg")).unwrap();
        assert!(rate.contains("fjall/LMDB 0.500x") && rate.contains("longer is better") && rate.contains("2.00k"));
        assert!(!rate.contains("null"));
        assert!(!dir.path().join("read.svg").exists());
    }
}
