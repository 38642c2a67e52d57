//! Charts as SVG, and their conversion to PNG.

mod bars;
mod lines;
mod png;
mod svg;

pub(super) use bars::{Bar, Panel, panels};
pub(super) use lines::{Axis, Lines, Point, Series, Style};
pub(super) use png::PngConverter;
pub(super) use svg::escape;

use super::stack::Stack;
use super::statistics::Spread;

const INK: &str = "#1f2933";
const MUTED: &str = "#66727f";
const GRID: &str = "#e3e7eb";

/// A chart with its name, which is also the name of its files.
#[derive(Debug, Clone)]
pub(super) struct Chart {
    pub(super) name: &'static str,
    /// What the chart shows, in a sentence.
    pub(super) caption: String,
    pub(super) svg: String,
}

/// A stack's color in all charts, from the colorblind-safe Okabe-Ito palette.
pub(super) fn colour(stack: Stack) -> &'static str {
    match stack {
        Stack::Kernel => "#7a8490",
        Stack::Migd => "#0072b2",
        Stack::MigdMoved => "#56b4e9",
        Stack::HomeRouted => "#e69f00",
        Stack::Smoltcp => "#009e73",
        Stack::Criu => "#d55e00",
        Stack::Pasta => "#cc79a7",
        Stack::MigdOther => "#332288",
        Stack::Bridge => "#999933",
        Stack::MigdKernel => "#882255",
    }
}

/// Formats a value with about three significant digits.
pub(super) fn figure(value: f64) -> String {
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
pub(super) fn with_range(Spread { median, min, max }: Spread) -> String {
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
    fn a_single_sample_has_no_range() {
        assert_eq!(with_range(Spread::of(vec![6802.0])), "6802");
        assert_eq!(with_range(Spread::of(vec![1.0, 3.0])), "2 (1–3)");
    }
}
