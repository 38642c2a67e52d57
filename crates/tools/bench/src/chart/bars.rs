//! Small panels of horizontal bars: one panel per test, one bar per stack.

use plotters::prelude::{ChartBuilder, ErrorBar, Rectangle};
use plotters::style::text_anchor::HPos;
use plotters::style::{Color, RGBColor};

use super::{Canvas, Drawn, INK, MUTED, bold, figure, font, render};

/// A bar, with the minimum and maximum over all rounds.
#[derive(Debug, Clone)]
pub(crate) struct Bar {
    pub(crate) label: String,
    pub(crate) colour: RGBColor,
    pub(crate) value: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

/// A group of bars with a common unit.
#[derive(Debug, Clone)]
pub(crate) struct Panel {
    pub(crate) title: String,
    /// The unit, and whether higher or lower is better.
    pub(crate) subtitle: String,
    pub(crate) bars: Vec<Bar>,
    /// Text under the bars, for instance about missing ones.
    pub(crate) note: String,
}

// In pixels.
const WIDTH: u32 = 490;
const TITLE: u32 = 44;
const HEAD: u32 = 44;
const ROW: u32 = 24;
const FOOT: u32 = 46;
const COLUMNS: usize = 2;

/// Draws panels in two columns under a title.
pub(crate) fn panels(title: &str, panels: &[Panel]) -> String {
    let rows = panels.iter().map(|panel| panel.bars.len()).max().unwrap_or(0) as u32;
    let (lines, columns) = (panels.len().div_ceil(COLUMNS).max(1), panels.len().clamp(1, COLUMNS));
    render((columns as u32 * WIDTH, TITLE + lines as u32 * (HEAD + rows * ROW + FOOT)), |canvas| {
        canvas.draw_text(title, &bold(21, INK, HPos::Left), (18, 22))?;
        let areas = canvas.margin(TITLE, 0, 0, 0).split_evenly((lines, columns));
        panels.iter().zip(&areas).try_for_each(|(panel, area)| draw(canvas, area, panel, rows))
    })
}

fn draw(canvas: &Canvas<'_>, area: &Canvas<'_>, panel: &Panel, rows: u32) -> Drawn {
    area.draw_text(&panel.title, &bold(16, INK, HPos::Left), (18, 10))?;
    area.draw_text(&panel.subtitle, &font(14, MUTED, HPos::Left), (18, 27))?;
    let bottom = HEAD + ROW * panel.bars.len() as u32;
    area.draw_text(&panel.note, &font(13, MUTED, HPos::Left), (18, bottom as i32 + 12))?;

    let most = panel.bars.iter().map(|bar| bar.max).fold(f64::MIN_POSITIVE, f64::max);
    let plot = area.margin(HEAD, FOOT, 114, 64);
    // The first row is at the top.
    let chart = ChartBuilder::on(&plot).build_cartesian_2d(0.0..most, -f64::from(rows)..0.0)?;
    for (row, bar) in (0_u32..).zip(&panel.bars) {
        let middle = -0.5 - f64::from(row);
        let corners = [(0.0, middle - 0.3), (bar.value, middle + 0.3)];
        chart.plotting_area().draw(&Rectangle::new(corners, bar.colour.filled()))?;
        if bar.max > bar.min {
            chart.plotting_area().draw(&ErrorBar::new_horizontal(middle, bar.min, bar.value, bar.max, INK, 6))?;
        }
        let ((left, y), (right, _)) = (chart.backend_coord(&(0.0, middle)), chart.backend_coord(&(bar.max, middle)));
        canvas.draw_text(&bar.label, &font(15, INK, HPos::Right), (left - 8, y))?;
        canvas.draw_text(&figure(bar.value), &font(15, INK, HPos::Left), (right + 7, y))?;
    }
    Ok(())
}
