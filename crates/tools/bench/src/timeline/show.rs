//! The text, CSV and report formats of `migd bench timeline`.

use std::fmt::Write as _;

use super::{BulkLine, Engine, RequestLine, Timeline};
use crate::chart::{Axis, Chart, Lines, Point, Series, Style};
use crate::machine::Machine;
use crate::output::{Results, csv_line};
use crate::report::Section;
use crate::stream::Direction;

/// Width of the bars on a terminal.
const BAR: usize = 50;
/// The latency chart shows only the slowest request of each interval of this length.
const BUCKET_MS: f64 = 2.0;

impl Results for Timeline {
    fn sections(&self) -> Vec<Section> {
        vec![self.section()]
    }

    fn machine(&self) -> &Machine {
        &self.machine
    }

    fn text(&self) -> String {
        let mut out = String::new();
        for line in &self.rr {
            let (median, longest) = line.summary();
            let _ = writeln!(
                out,
                "\n{}: {} requests, median {median:.1} us before the migration, slowest {:.1} ms; the migration took {:.0} ms",
                line.engine.name(),
                line.requests.len(),
                longest / 1e3,
                line.move_ms[1] - line.move_ms[0]
            );
        }
        for line in &self.bulk {
            let direction = format!("{:?}", line.direction).to_lowercase();
            let _ = writeln!(
                out,
                "\n{}, bulk {direction}: no data for {} ms in total",
                line.engine.name(),
                line.silent_ms()
            );
            let most = line.gbit_s.iter().copied().fold(0.001, f64::max);
            for (index, rate) in line.gbit_s.iter().enumerate() {
                let at = index as u64 * line.step_ms;
                let during = line.move_ms[0] <= (at + line.step_ms) as f64 && at as f64 <= line.move_ms[1];
                // Show only the intervals close to the migration.
                if !(line.move_ms[0] - 100.0..line.move_ms[1] + 100.0).contains(&(at as f64)) {
                    continue;
                }
                #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
                let bar = "#".repeat((rate / most * BAR as f64) as usize);
                let _ = writeln!(out, "{at:>6} ms {rate:>7.2} Gbit/s {} {bar}", if during { '>' } else { ' ' });
            }
        }
        for failure in &self.failed {
            let _ = writeln!(out, "FAILED: {failure}");
        }
        for reason in &self.unavailable {
            let _ = writeln!(out, "not available: {reason}");
        }
        let _ = writeln!(out, "on {}", self.machine.line());
        out
    }

    fn csv(&self) -> String {
        let mut out = "kind,engine,direction,at_ms,value,unit\n".to_owned();
        for line in &self.bulk {
            let direction = format!("{:?}", line.direction).to_lowercase();
            for (index, rate) in line.gbit_s.iter().enumerate() {
                let at = (index as u64 * line.step_ms).to_string();
                let engine = line.engine.name().to_owned();
                let fields = ["bulk".to_owned(), engine, direction.clone(), at, rate.to_string(), "Gbit/s".to_owned()];
                out += &csv_line(&fields);
            }
        }
        for line in &self.rr {
            for (at, us) in &line.requests {
                let engine = line.engine.name().to_owned();
                out += &csv_line(&[
                    "rr".to_owned(),
                    engine,
                    String::new(),
                    at.to_string(),
                    us.to_string(),
                    "us".to_owned(),
                ]);
            }
        }
        out
    }
}

impl Timeline {
    fn section(&self) -> Section {
        let mut charts = Vec::new();
        if let Some(first) = self.rr.first() {
            let title =
                format!("Request latency on one TCP connection while a {} MB server migrates", first.resident_mb);
            let unit = "request latency, ms (log scale)";
            let series = self.rr.iter().map(requests_of).collect();
            let migd = self.rr.iter().find(|line| line.engine == Engine::Migd);
            charts.push(chart("timeline-requests", &title, unit, true, series, migd.map(|line| line.move_ms)));
        }
        for (name, direction, verb) in
            [("timeline-send", Direction::Send, "sending"), ("timeline-receive", Direction::Receive, "receiving")]
        {
            let mut lines = self.bulk.iter().filter(|line| line.direction == direction);
            let series: Vec<Series> = lines.clone().map(rates_of).collect();
            if !series.is_empty() {
                let title = format!("Throughput while a {verb} server migrates, in 10 ms intervals");
                let migd = lines.find(|line| line.engine == Engine::Migd);
                charts.push(chart(name, &title, "Gbit/s", false, series, migd.map(|line| line.move_ms)));
            }
        }
        let unavailable = self.unavailable.iter().map(|reason| format!("Not available: {reason}."));
        Section {
            title: "Timeline of a migration".to_owned(),
            intro: "Each series is a single migration, so it is an example and not a statistic. Each dot is the \
                slowest request of a 2 ms interval. migd copies memory \
                while the server keeps running (pre-copy), then pauses it briefly to switch nodes."
                .to_owned(),
            charts,
            tables: Vec::new(),
            notes: unavailable.chain(self.failed.iter().map(|failure| format!("Failed: {failure}."))).collect(),
        }
    }
}

fn chart(
    name: &'static str,
    title: &str,
    unit: &str,
    logarithmic: bool,
    series: Vec<Series>,
    migd_move_ms: Option<[f64; 2]>,
) -> Chart {
    let shade = migd_move_ms.map(|[start, end]| {
        (0.0, end - start, format!("migd's migration, {:.0} ms: pre-copy, then a short pause", end - start))
    });
    let lines = Lines {
        title: title.to_owned(),
        x: Axis { name: "time since the migration started, ms".to_owned(), logarithmic: false, ticks: Vec::new() },
        y: Axis { name: unit.to_owned(), logarithmic, ticks: Vec::new() },
        series,
        shade,
    };
    Chart { name, caption: format!("{title}."), svg: lines.draw() }
}

/// One point per bucket: the slowest request that started in it, drawn at the bucket's middle.
fn requests_of(line: &RequestLine) -> Series {
    let mut points: Vec<Point> = Vec::new();
    let mut bucket = f64::NEG_INFINITY;
    for &(at, us) in &line.requests {
        let number = (at / BUCKET_MS).floor();
        match points.last_mut() {
            Some(last) if number <= bucket => *last = Point::single(last.x, last.y.max(us / 1e3)),
            _ => {
                points.push(Point::single((number + 0.5) * BUCKET_MS - line.move_ms[0], us / 1e3));
                bucket = number;
            }
        }
    }
    Series { name: line.engine.legend().to_owned(), colour: line.engine.colour(), style: Style::Dots, points }
}

fn rates_of(line: &BulkLine) -> Series {
    // A step's rate is drawn at the step's middle.
    let at = |index: usize| (index as f64 + 0.5) * line.step_ms as f64 - line.move_ms[0];
    let points = line.gbit_s.iter().enumerate().map(|(index, rate)| Point::single(at(index), *rate)).collect();
    Series { name: line.engine.legend().to_owned(), colour: line.engine.colour(), style: Style::Line, points }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_request_of_a_bucket_extends_the_axis() {
        let requests = vec![(0.1, 50.0), (0.2, 14_000.0)];
        let line = RequestLine { engine: Engine::Migd, resident_mb: 1, requests, move_ms: [0.0, 20.0] };
        let [point] = requests_of(&line).points[..] else { panic!("one bucket") };
        assert_eq!((point.y, point.max), (14.0, 14.0));
    }
}
