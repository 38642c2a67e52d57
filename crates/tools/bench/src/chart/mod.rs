//! Charts as SVG, and their conversion to PNG.

mod bars;
mod lines;
mod png;

pub(crate) use bars::{Bar, Panel, panels};
pub(crate) use lines::{Axis, Lines, Point, Series, Style};
pub(crate) use png::PngConverter;

use plotters::coord::Shift;
use plotters::prelude::{DrawingArea, DrawingAreaErrorKind, IntoDrawingArea, SVGBackend};
use plotters::style::text_anchor::{HPos, Pos, VPos};
use plotters::style::{FontStyle, IntoFont, RGBColor, TextStyle, WHITE};

use crate::stack::Stack;
use crate::statistics::Spread;

const INK: RGBColor = RGBColor(0x1f, 0x29, 0x33);
const MUTED: RGBColor = RGBColor(0x66, 0x72, 0x7f);
const GRID: RGBColor = RGBColor(0xe3, 0xe7, 0xeb);

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// A chart with its name, which is also the name of its files.
#[derive(Debug, Clone)]
pub(crate) struct Chart {
    pub(crate) name: &'static str,
    /// What the chart shows, in a sentence.
    pub(crate) caption: String,
    pub(crate) svg: String,
}

/// A stack's color in all charts, from the colorblind-safe Okabe-Ito palette.
pub(crate) fn colour(stack: Stack) -> RGBColor {
    match stack {
        Stack::Kernel => RGBColor(0x7a, 0x84, 0x90),
        Stack::Migd => RGBColor(0x00, 0x72, 0xb2),
        Stack::MigdMoved => RGBColor(0x56, 0xb4, 0xe9),
        Stack::HomeRouted => RGBColor(0xe6, 0x9f, 0x00),
        Stack::Smoltcp => RGBColor(0x00, 0x9e, 0x73),
        Stack::Criu => RGBColor(0xd5, 0x5e, 0x00),
        Stack::Pasta => RGBColor(0xcc, 0x79, 0xa7),
        Stack::MigdOther => RGBColor(0x33, 0x22, 0x88),
        Stack::Bridge => RGBColor(0x99, 0x99, 0x33),
        Stack::MigdKernel => RGBColor(0x88, 0x22, 0x55),
    }
}

/// Returns the SVG of a drawing. Its background is opaque, so that it is also readable on dark pages.
fn render(size: (u32, u32), draw: impl FnOnce(&Canvas<'_>) -> Drawn) -> String {
    let mut svg = String::new();
    let canvas = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    let drawn = canvas.fill(&WHITE).and_then(|()| draw(&canvas)).and_then(|()| canvas.present());
    drawn.expect("a string can be written");
    drop(canvas);
    svg
}

/// Text that is centered vertically on its point.
fn font(size: u32, colour: RGBColor, anchor: HPos) -> TextStyle<'static> {
    ("sans-serif", size).into_font().color(&colour).pos(Pos::new(anchor, VPos::Center))
}

fn bold(size: u32, colour: RGBColor, anchor: HPos) -> TextStyle<'static> {
    let regular = font(size, colour, anchor);
    TextStyle { font: regular.font.style(FontStyle::Bold), ..regular }
}

/// Formats a value with about three significant digits.
pub(crate) fn figure(value: f64) -> String {
    match value.abs() {
        magnitude if magnitude >= 10_000.0 => {
            let text = format!("{value:.0}");
            let (head, tail) = text.split_at(text.len() - 3);
            format!("{head},{tail}")
        }
        magnitude if magnitude >= 100.0 || magnitude == magnitude.trunc() => format!("{value:.0}"),
        magnitude if magnitude >= 10.0 => format!("{value:.1}"),
        magnitude if magnitude >= 0.1 => format!("{value:.2}").trim_end_matches('0').trim_end_matches('.').to_owned(),
        _ => format!("{value:.3}").trim_end_matches('0').trim_end_matches('.').to_owned(),
    }
}

/// Formats a median with its range, such as `8.1 (6.5–8.84)`. A single sample has no range.
pub(crate) fn with_range(Spread { median, min, max }: Spread) -> String {
    if min < max { format!("{} ({}–{})", figure(median), figure(min), figure(max)) } else { figure(median) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_rounded_to_significant_digits() {
        let figures = [0.0, 0.0123, 0.5, 1.234, 12.34, 123.4, 1234.0, 12_345.6, 100.0, 10.0];
        let expected = ["0", "0.012", "0.5", "1.23", "12.3", "123", "1234", "12,346", "100", "10"];
        assert_eq!(figures.map(figure), expected);
    }

    #[test]
    fn charts_show_their_values() {
        let (colour, points) = (colour(Stack::Migd), vec![Point::single(1.0, 0.0), Point::single(64.0, 12.5)]);
        for (style, logarithmic) in [(Style::Marked, true), (Style::Dots, false)] {
            let axis = |ticks| Axis { name: "a < b".into(), logarithmic, ticks };
            let series = vec![Series { name: "migd".into(), colour, style, points: points.clone() }];
            let (x, y, shade) = (axis(vec![1.0, 77.0]), axis(Vec::new()), Some((1.0, 2.0, "shade".into())));
            let svg = Lines { title: "title".into(), x, y, series, shade }.draw();
            assert!(["12.5", "\n77\n", "a &lt; b", "</svg>"].iter().all(|text| svg.contains(text)), "{svg}");
        }
        let bars = vec![Bar { label: "migd".into(), colour, value: 12.5, min: 0.0, max: 20.0 }];
        let panel = Panel { title: "panel".into(), subtitle: String::new(), bars, note: String::new() };
        assert!(panels("title", &[panel]).contains("12.5"));
        assert!(panels("title", &[]).contains("title"));
    }

    #[test]
    fn a_single_sample_has_no_range() {
        assert_eq!(with_range(Spread::of(vec![6802.0])), "6802");
        assert_eq!(with_range(Spread::of(vec![1.0, 3.0])), "2 (1–3)");
    }
}
