//! Draws one line chart with axes, a grid and a legend.

use svg::node::element::path::Data;
use svg::node::element::{Circle, Group, Line, Path, Rectangle, Text};

use super::scale::{Scale, Tick};

/// Width of a chart including margins, in pixels.
pub const WIDTH: f64 = 960.0;
/// Height of a chart including margins, in pixels.
pub const HEIGHT: f64 = 360.0;
/// The plot area: left, top, width, height.
const PLOT: (f64, f64, f64, f64) = (92.0, 62.0, 824.0, 230.0);
/// The colorblind-safe palette of Okabe and Ito (2008), without yellow, which is too light.
const COLORS: [&str; 7] = ["#0072B2", "#D55E00", "#009E73", "#CC79A7", "#56B4E9", "#E69F00", "#444444"];
/// Approximate width of a legend character, in pixels.
const CHAR_WIDTH: f64 = 7.0;
/// A line with at most this number of points gets a dot at each point.
const MARKED_POINTS_MAX: usize = 40;

/// One line of a chart.
pub struct Series {
    /// Name in the legend.
    pub name: String,
    /// Data points, in axis units.
    pub points: Vec<(f64, f64)>,
    /// Palette index. A phase has the same color in every chart.
    pub color: usize,
}

impl Series {
    fn color(&self) -> &'static str {
        COLORS.get(self.color % COLORS.len()).copied().unwrap_or("#444444")
    }
}

/// One axis of a chart.
pub struct Axis {
    /// Axis title, including the unit.
    pub title: &'static str,
    /// Maps values to positions.
    pub scale: Scale,
    /// Formats a tick label.
    pub label: fn(f64) -> String,
}

/// A line chart.
pub struct Chart {
    /// Title above the plot.
    pub title: String,
    /// Horizontal axis.
    pub x: Axis,
    /// Vertical axis.
    pub y: Axis,
    /// Lines to draw.
    pub series: Vec<Series>,
    /// An x value to mark with a vertical line, and its label.
    pub marker: Option<(f64, String)>,
}

impl Chart {
    /// Draws the chart with its upper left corner at the origin.
    pub fn draw(&self) -> Group {
        let (left, top, width, height) = PLOT;
        let title = text(left, 26.0, &self.title).set("class", "title");
        let mut group = Group::new().add(title);
        for tick in self.x.scale.ticks() {
            let x = left + tick.position * width;
            group = group.add(grid((x, top), (x, top + height), &tick));
            if let Some(value) = tick.label {
                let label = text(x, top + height + 20.0, &(self.x.label)(value)).set("text-anchor", "middle");
                group = group.add(label);
            }
        }
        for tick in self.y.scale.ticks() {
            let y = top + (1.0 - tick.position) * height;
            group = group.add(grid((left, y), (left + width, y), &tick));
            if let Some(value) = tick.label {
                group = group.add(text(left - 10.0, y + 4.0, &(self.y.label)(value)).set("text-anchor", "end"));
            }
        }
        let frame = Rectangle::new().set("x", left).set("y", top).set("width", width).set("height", height);
        let x_title = text(left + width / 2.0, top + height + 44.0, self.x.title);
        let (at_x, at_y) = (20.0, top + height / 2.0);
        let y_title = text(at_x, at_y, self.y.title).set("transform", format!("rotate(-90 {at_x} {at_y})"));
        group = group
            .add(frame.set("class", "frame"))
            .add(x_title.set("text-anchor", "middle").set("class", "axis"))
            .add(y_title.set("text-anchor", "middle").set("class", "axis"));
        group = self.draw_marker(group);
        for series in &self.series {
            group = self.draw_line(group, series);
        }
        self.draw_legend(group)
    }

    fn to_pixels(&self, (x, y): (f64, f64)) -> (f64, f64) {
        let (left, top, width, height) = PLOT;
        let x = left + self.x.scale.position(x) * width;
        let y = top + (1.0 - self.y.scale.position(y)) * height;
        ((x * 10.0).round() / 10.0, (y * 10.0).round() / 10.0)
    }

    fn draw_line(&self, mut group: Group, series: &Series) -> Group {
        let color = series.color();
        let pixels: Vec<(f64, f64)> = series.points.iter().map(|point| self.to_pixels(*point)).collect();
        let Some((first, others)) = pixels.split_first() else { return group };
        let data = others.iter().fold(Data::new().move_to(*first), |data, pixel| data.line_to(*pixel));
        group = group.add(Path::new().set("d", data).set("stroke", color).set("class", "line"));
        if pixels.len() <= MARKED_POINTS_MAX {
            for (x, y) in pixels {
                group = group.add(Circle::new().set("cx", x).set("cy", y).set("r", 3).set("fill", color));
            }
        }
        group
    }

    fn draw_marker(&self, group: Group) -> Group {
        let Some((value, name)) = &self.marker else { return group };
        let (_, top, _, height) = PLOT;
        let (x, _) = self.to_pixels((*value, 0.0));
        let line = Line::new().set("x1", x).set("x2", x).set("y1", top).set("y2", top + height).set("class", "mark");
        let on_the_left = self.x.scale.position(*value) > 0.7;
        let (x, anchor) = if on_the_left { (x - 8.0, "end") } else { (x + 8.0, "start") };
        let label = text(x, top + 18.0, name).set("text-anchor", anchor).set("class", "mark-name");
        group.add(line).add(label)
    }

    /// Draws the legend above the plot, aligned to the right.
    fn draw_legend(&self, mut group: Group) -> Group {
        let (left, top, width, _) = PLOT;
        let mut x = left + width;
        for series in self.series.iter().rev() {
            x -= series.name.chars().count() as f64 * CHAR_WIDTH;
            let swatch = Line::new().set("x1", x - 24.0).set("x2", x - 6.0).set("y1", top - 18.0).set("y2", top - 18.0);
            group = group.add(swatch.set("stroke", series.color()).set("class", "line")).add(text(
                x,
                top - 14.0,
                &series.name,
            ));
            x -= 40.0;
        }
        group
    }
}

fn text(x: f64, y: f64, content: &str) -> Text {
    Text::new(content).set("x", x).set("y", y)
}

fn grid(from: (f64, f64), to: (f64, f64), tick: &Tick) -> Line {
    let class = if tick.label.is_some() { "grid" } else { "fine" };
    Line::new().set("x1", from.0).set("y1", from.1).set("x2", to.0).set("y2", to.1).set("class", class)
}
