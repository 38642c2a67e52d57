//! Line and scatter charts on linear or logarithmic axes, with error bars for the range over all rounds.

use std::ops::Range;

use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint, Ranged};
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::{
    Cartesian2d, ChartBuilder, Circle, DrawingArea, ErrorBar, IntoLogRange, LogCoord, PathElement, Rectangle,
    SVGBackend,
};
use plotters::style::text_anchor::HPos;
use plotters::style::{Color, RGBColor, TRANSPARENT};

use super::{Canvas, Drawn, GRID, INK, MUTED, bold, figure, font, render};

/// A point, with the minimum and maximum over all rounds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Point {
    pub(crate) x: f64,
    pub(crate) y: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Point {
    /// A point with a single value.
    pub(crate) fn single(x: f64, y: f64) -> Point {
        Point { x, y, min: y, max: y }
    }
}

/// How the points of a series are drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// A line with markers, error bars and value labels.
    Marked,
    /// Only the line.
    Line,
    /// Request latencies as dots. The highest is enlarged and labelled with its value in milliseconds.
    Dots,
}

/// A series of points.
#[derive(Debug, Clone)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) colour: RGBColor,
    pub(crate) style: Style,
    pub(crate) points: Vec<Point>,
}

/// An axis.
#[derive(Debug, Clone)]
pub(crate) struct Axis {
    pub(crate) name: String,
    pub(crate) logarithmic: bool,
    /// Positions of the ticks; if empty, powers of ten or round steps.
    pub(crate) ticks: Vec<f64>,
}

/// A chart.
#[derive(Debug, Clone)]
pub(crate) struct Lines {
    pub(crate) title: String,
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    pub(crate) series: Vec<Series>,
    /// A shaded span and its label.
    pub(crate) shade: Option<(f64, f64, String)>,
}

const SIZE: (u32, u32) = (960, 360);
const SHADE: RGBColor = RGBColor(0xf3, 0xe9, 0xd2);

type Plot<'a> = DrawingArea<SVGBackend<'a>, Cartesian2d<Scale, Scale>>;

impl Lines {
    /// Returns the chart as SVG.
    pub(crate) fn draw(&self) -> String {
        render(SIZE, |canvas| self.draw_on(canvas))
    }

    fn draw_on(&self, canvas: &Canvas<'_>) -> Drawn {
        let points = || self.series.iter().flat_map(|series| &series.points);
        let x = Scale::new(&self.x, points().map(|point| point.x));
        let y = Scale::new(&self.y, points().flat_map(|point| [point.min, point.max]));
        let Range { start: bottom, end: top } = y.range();
        canvas.draw_text(&self.title, &bold(19, INK, HPos::Left), (18, 20))?;
        let area = canvas.margin(68, 8, 12, 40);
        let mut chart = ChartBuilder::on(&area).x_label_area_size(46).y_label_area_size(70).build_cartesian_2d(x, y)?;
        if let Some((from, to, name)) = &self.shade {
            chart.plotting_area().draw(&Rectangle::new([(*from, top), (*to, bottom)], SHADE.filled()))?;
            let (x, y) = chart.backend_coord(&(*from, top));
            canvas.draw_text(name, &font(14, MUTED, HPos::Left), (x, y - 9))?;
        }
        let format = |value: &f64| figure(*value);
        chart
            .configure_mesh()
            .disable_x_mesh()
            .y_labels(8)
            .bold_line_style(GRID)
            .light_line_style(TRANSPARENT)
            .axis_style(MUTED)
            .label_style(font(14, MUTED, HPos::Center))
            .axis_desc_style(font(15, INK, HPos::Center))
            .x_label_formatter(&format)
            .y_label_formatter(&format)
            .x_desc(&self.x.name)
            .y_desc(&self.y.name)
            .draw()?;
        // The legend is a row above the plot, where it hides no point.
        let mut left = 82;
        for (index, series) in self.series.iter().enumerate() {
            series.draw(canvas, chart.plotting_area(), index == 0)?;
            canvas.draw(&Rectangle::new([(left, 37), (left + 14, 47)], series.colour.filled()))?;
            canvas.draw_text(&series.name, &font(15, INK, HPos::Left), (left + 20, 42))?;
            left += 44 + 7 * series.name.len() as i32;
        }
        Ok(())
    }
}

impl Series {
    /// The labels of the first series go below their points and all others above, so that they don't overlap.
    fn draw(&self, canvas: &Canvas<'_>, plot: &Plot<'_>, is_first: bool) -> Drawn {
        let (colour, path) = (self.colour, Vec::from_iter(self.points.iter().map(|point| (point.x, point.y))));
        match self.style {
            Style::Line => plot.draw(&PathElement::new(path, colour)),
            Style::Marked => {
                plot.draw(&PathElement::new(path, colour.stroke_width(2)))?;
                self.points.iter().try_for_each(|&Point { x, y, min, max }| {
                    plot.draw(&ErrorBar::new_vertical(x, min, y, max, colour.filled(), 8))?;
                    let (end, offset) = if is_first { (min, 13) } else { (max, -13) };
                    let at = plot.map_coordinate(&(x, end));
                    canvas.draw_text(&figure(y), &font(14, colour, HPos::Center), (at.0, at.1 + offset))
                })
            }
            Style::Dots => {
                path.iter().try_for_each(|at| plot.draw(&Circle::new(*at, 1, colour.filled())))?;
                let Some(peak) = path.iter().max_by(|one, other| one.1.total_cmp(&other.1)) else { return Ok(()) };
                plot.draw(&Circle::new(*peak, 4, colour.filled()))?;
                let (label, (x, y)) = (format!("slowest request: {} ms", figure(peak.1)), plot.map_coordinate(peak));
                let fits_right = x + 10 + 8 * label.len() as i32 <= SIZE.0 as i32;
                let (offset, anchor) = if fits_right { (10, HPos::Left) } else { (-10, HPos::Right) };
                canvas.draw_text(&label, &bold(15, colour, anchor), (x + offset, y))
            }
        }
    }
}

/// A coordinate whose kind is chosen at run time, whereas plotters has a type for each kind.
struct Scale {
    axis: Axis,
    range: Range<f64>,
}

impl Scale {
    /// Covers the values and the axis's ticks, with room for labels.
    fn new(axis: &Axis, values: impl Iterator<Item = f64>) -> Scale {
        let all = values.chain(axis.ticks.iter().copied()).map(|value| (value, value));
        let (low, high) = all.reduce(|all, one| (all.0.min(one.0), all.1.max(one.1))).unwrap_or((0.0, 1.0));
        let range = if axis.logarithmic {
            let low = low.max(1e-3);
            low / 1.9..high.max(low * 10.0) * 1.9
        } else {
            let low = low.min(0.0);
            low..if high > low { high * 1.06 } else { low + 1.0 }
        };
        Scale { axis: axis.clone(), range }
    }
}

impl Ranged for Scale {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, pixels: (i32, i32)) -> i32 {
        let value = value.max(self.range.start).min(self.range.end);
        if self.axis.logarithmic {
            LogCoord::from(self.range().log_scale()).map(&value, pixels)
        } else {
            RangedCoordf64::from(self.range()).map(&value, pixels)
        }
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        if !self.axis.ticks.is_empty() {
            self.axis.ticks.clone()
        } else if self.axis.logarithmic {
            LogCoord::from(self.range().log_scale()).key_points(hint)
        } else {
            RangedCoordf64::from(self.range()).key_points(hint)
        }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}
