//! The chart renderer. It draws a page of line charts or dot plots as SVG, with plotters.

use std::io;

use plotters::coord::Shift;
use plotters::prelude::*;

/// Sizes in pixels.
const WIDTH: u32 = 1_400;
const HEADER_HEIGHT: u32 = 72;
const TITLE_HEIGHT: u32 = 28;
const AXIS_HEIGHT: u32 = 56;
const PLOT_HEIGHT: u32 = 320;
const ROW_HEIGHT: u32 = 20;
const ROW_LABEL_WIDTH: u32 = 520;
const MARGIN: i32 = 24;
/// The approximate width of a character at [`FONT_SIZE`].
const CHAR_WIDTH: i32 = 8;
const FONT: &str = "sans-serif";
const FONT_SIZE: u32 = 15;
const GRID: RGBColor = RGBColor(0xde, 0xde, 0xde);
/// The colorblind-safe palette of Okabe and Ito (2008), without yellow, which is too light.
const COLORS: [u32; 7] = [0x0072b2, 0xd55e00, 0x009e73, 0xcc79a7, 0x56b4e9, 0xe69f00, 0x444444];
/// A line with at most this number of points gets a marker at each point.
const MARKED_POINTS_MAX: usize = 40;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), DrawingAreaErrorKind<io::Error>>;

/// The points of one phase, system or engine.
pub struct Series {
    /// The name in the legend.
    pub name: String,
    /// Selects the color and the marker, so that a subject can look the same in every chart.
    pub style: usize,
    /// The points. One that has no finite position on an axis is left out.
    pub points: Vec<(f64, f64)>,
}

/// One axis. Its range follows from the points.
#[derive(Clone, Copy)]
pub struct Axis<'a> {
    /// The quantity, with its unit.
    pub title: &'a str,
    /// A logarithmic axis spans whole powers of 10. A linear one starts at 0.
    pub is_logarithmic: bool,
    /// Formats the value of a tick.
    pub label: fn(f64) -> String,
}

/// The body of a chart.
pub enum Plot<'a> {
    /// The horizontal axis, the vertical axis, and one line per series.
    Lines(Axis<'a>, Axis<'a>, Vec<Series>),
    /// The labels of the rows, and panels side by side. A point is a value and the index of its row.
    Dots(Vec<String>, Vec<(Axis<'a>, Vec<Series>)>),
}

/// Writes an SVG document with the titled `charts` below each other.
///
/// # Errors
/// Returns any I/O error from `to`.
pub fn write(heading: &str, subtitle: &str, charts: &[(String, Plot<'_>)], mut to: impl io::Write) -> io::Result<()> {
    let mut svg = String::new();
    draw_page(&mut svg, heading, subtitle, charts).map_err(io::Error::other)?;
    to.write_all(svg.as_bytes())
}

fn draw_page(svg: &mut String, heading: &str, subtitle: &str, charts: &[(String, Plot<'_>)]) -> Drawn {
    let height = |plot: &Plot<'_>| match plot {
        Plot::Lines(..) => TITLE_HEIGHT + PLOT_HEIGHT + AXIS_HEIGHT,
        Plot::Dots(rows, _) => TITLE_HEIGHT + rows.len() as u32 * ROW_HEIGHT + AXIS_HEIGHT,
    };
    let page_height = HEADER_HEIGHT + charts.iter().map(|(_, plot)| height(plot)).sum::<u32>();
    let page = SVGBackend::with_string(svg, (WIDTH, page_height)).into_drawing_area();
    page.fill(&WHITE)?;
    page.draw(&Text::new(heading, (MARGIN, 16), (FONT, 26, FontStyle::Bold)))?;
    page.draw(&Text::new(subtitle, (MARGIN, 44), (FONT, FONT_SIZE)))?;
    let mut top = HEADER_HEIGHT;
    for (title, plot) in charts {
        let (head, body) = page.clone().shrink((0, top), (WIDTH, height(plot))).split_vertically(TITLE_HEIGHT);
        top += height(plot);
        head.draw(&Text::new(title.as_str(), (MARGIN, 8), (FONT, 18, FontStyle::Bold)))?;
        match plot {
            Plot::Lines(x, y, series) => {
                draw_legend(&head, series)?;
                draw_plot(&body, x, Some(y), series)?;
            }
            Plot::Dots(rows, panels) => {
                draw_legend(&head, panels.first().map_or(&[], |(_, series)| series))?;
                for (row, y) in rows.iter().zip((0..).step_by(ROW_HEIGHT as usize)) {
                    body.draw(&PathElement::new([(MARGIN, y), (WIDTH as i32 - MARGIN, y)], GRID))?;
                    body.draw(&Text::new(row.as_str(), (MARGIN, y + 5), (FONT, FONT_SIZE)))?;
                }
                let areas = body.margin(0, 0, ROW_LABEL_WIDTH, 0).split_evenly((1, panels.len()));
                areas.iter().zip(panels).try_for_each(|(area, (x, series))| draw_plot(area, x, None, series))?;
            }
        }
    }
    page.present()
}

impl Axis<'_> {
    fn position(&self, value: f64) -> f64 {
        if self.is_logarithmic { value.log10() } else { value }
    }

    fn tick(&self, position: f64) -> String {
        (self.label)(if self.is_logarithmic { 10f64.powf(position) } else { position })
    }

    /// Returns a non-empty range of positions that covers `values`, and the most ticks that it should have.
    fn range(&self, values: impl Iterator<Item = f64> + Clone) -> (std::ops::Range<f64>, usize) {
        let positions = values.map(|value| self.position(value)).filter(|position| position.is_finite());
        let [min, max] = [f64::min, f64::max].map(|pick| positions.clone().reduce(pick).unwrap_or_default());
        if !self.is_logarithmic {
            return (0.0..max.max(1.0) * 1.05, 10);
        }
        let start = min.floor();
        let end = max.floor() + 1.0;
        (start..end, (end - start) as usize + 1)
    }
}

/// Draws the axes and the series. Without a vertical axis, the points lie in rows and are not connected.
fn draw_plot(area: &Area<'_>, x: &Axis<'_>, y: Option<&Axis<'_>>, series: &[Series]) -> Drawn {
    let points = series.iter().flat_map(|series| &series.points);
    let (x_range, x_ticks) = x.range(points.clone().map(|point| point.0));
    let rows = f64::from(area.dim_in_pixel().1.saturating_sub(AXIS_HEIGHT) / ROW_HEIGHT);
    let (y_range, y_ticks) = y.map_or((rows - 0.5..-0.5, 0), |y| y.range(points.map(|point| point.1)));
    let mut chart = ChartBuilder::on(&area.margin(0, 14, MARGIN, MARGIN + 8))
        .x_label_area_size(AXIS_HEIGHT - 14)
        .y_label_area_size(y.map_or(0, |_| 84))
        .build_cartesian_2d(x_range, y_range)?;
    let x_tick = |at: &f64| x.tick(*at);
    let y_tick = |at: &f64| y.map(|y| y.tick(*at)).unwrap_or_default();
    let mut mesh = chart.configure_mesh();
    mesh.x_desc(x.title).x_labels(x_ticks).x_label_formatter(&x_tick);
    mesh.y_desc(y.map_or("", |y| y.title)).y_labels(y_ticks).y_label_formatter(&y_tick);
    mesh.label_style((FONT, FONT_SIZE)).bold_line_style(GRID).max_light_lines(0).draw()?;
    // The first series is drawn last, so that no other hides it.
    for series in series.iter().rev() {
        let position = |point: &(f64, f64)| (x.position(point.0), y.map_or(point.1, |y| y.position(point.1)));
        let points: Vec<_> = series.points.iter().map(position).filter(|at| (at.0 + at.1).is_finite()).collect();
        if y.is_none() || points.len() <= MARKED_POINTS_MAX {
            chart.draw_series(points.iter().map(|point| EmptyElement::at(*point) + series.marker()))?;
        }
        chart.draw_series(y.map(|_| PathElement::new(points, series.color().stroke_width(2))))?;
    }
    Ok(())
}

/// Draws the names of the series that have points, aligned to the right.
fn draw_legend(area: &Area<'_>, series: &[Series]) -> Drawn {
    let mut x = WIDTH as i32;
    for series in series.iter().rev().filter(|series| !series.points.is_empty()) {
        x -= series.name.chars().count() as i32 * CHAR_WIDTH + MARGIN + 10;
        let label = Text::new(series.name.clone(), (10, -5), (FONT, FONT_SIZE));
        area.draw(&(EmptyElement::at((x, 14)) + series.marker() + label))?;
    }
    Ok(())
}

impl Series {
    fn color(&self) -> RGBColor {
        let [_, red, green, blue] = COLORS[self.style % COLORS.len()].to_be_bytes();
        RGBColor(red, green, blue)
    }

    /// The series differ in shape as well as in color.
    fn marker(&self) -> Polygon<(i32, i32)> {
        let corners: &[_] = match self.style % 4 {
            0 => &[(-4, -4), (4, -4), (4, 4), (-4, 4)],
            1 => &[(0, -7), (6, 0), (0, 7), (-6, 0)],
            2 => &[(0, -6), (6, 5), (-6, 5)],
            _ => &[(0, 6), (6, -5), (-6, -5)],
        };
        Polygon::new(corners, self.color())
    }
}
