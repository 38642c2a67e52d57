//! The text, CSV and report formats of `migd bench downtime`.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::figures::describe_phases;
use super::{CRIU_CONDITIONS, Downtime, Engine, Run};
use crate::chart::{Axis, Chart, Lines, Point, Series, Style, figure, with_range};
use crate::machine::Machine;
use crate::output::{Results, csv_line};
use crate::report::{Section, Table};
use crate::statistics::Spread;

impl Results for Downtime {
    fn sections(&self) -> Vec<Section> {
        vec![self.section()]
    }

    fn machine(&self) -> &Machine {
        &self.machine
    }

    fn text(&self) -> String {
        let mut out = String::new();
        let _ = writeln!(
            out,
            "\n{:<10} {:>9} {:>10} {:>12} {:>10} {:>10} {:>10}  STALL, ms; phases",
            "ENGINE", "MEMORY MB", "DIRTY MB/S", "CONNECTIONS", "MEDIAN", "MIN", "MAX"
        );
        for run in &self.runs {
            let Spread { median, min, max } = run.stall_ms;
            let mut parts = run.details();
            parts.extend(run.precopy_mb_s.as_ref().map(|rate| format!("pre-copy {:.0} MB/s", rate.median)));
            let _ = writeln!(
                out,
                "{:<10} {:>9} {:>10} {:>12} {median:>10.1} {min:>10.1} {max:>10.1}  {}",
                run.engine.name(),
                run.resident_mb,
                run.dirty_mb_s,
                run.connections,
                parts.join(", ")
            );
            let _ = writeln!(out, "{:10} total {} ms, {}", "", figure(run.total_ms.median), run.costs.line());
        }
        for reason in &self.unavailable {
            let _ = writeln!(out, "not available: {reason}");
        }
        for failure in &self.failed {
            let _ = writeln!(out, "FAILED: {failure}");
        }
        let rounds = self.runs.iter().map(|run| run.rounds).max().unwrap_or(0);
        let _ = writeln!(out, "{rounds} rounds in {:.0} s on {}", self.seconds, self.machine.line());
        out
    }

    fn csv(&self) -> String {
        let header = "engine,resident_mb,dirty_mb_s,connections,median_ms,min_ms,max_ms,rounds,phases,threads,mappings,processes,random,full_speed,active_percent\n".to_owned();
        let line = |run: &Run| {
            let phases: Vec<_> = run.phases_ms.iter().map(|(name, ms)| format!("{name}={ms}")).collect();
            csv_line(&[
                run.engine.name().to_owned(),
                run.resident_mb.to_string(),
                run.dirty_mb_s.to_string(),
                run.connections.to_string(),
                run.stall_ms.median.to_string(),
                run.stall_ms.min.to_string(),
                run.stall_ms.max.to_string(),
                run.rounds.to_string(),
                phases.join(";"),
                run.threads.to_string(),
                run.mappings.to_string(),
                run.processes.to_string(),
                run.random.to_string(),
                run.full_speed.to_string(),
                run.active_percent.to_string(),
            ])
        };
        header + &self.runs.iter().map(line).collect::<String>()
    }
}

impl Run {
    /// The workload's kind of writes and its additional threads, mappings and processes, such as "2000 threads".
    fn extras(&self) -> impl Iterator<Item = String> {
        let extras = [("threads", self.threads), ("mappings", self.mappings), ("processes", self.processes)];
        let flags = [self.full_speed.then_some("rewritten at full speed"), self.random.then_some("random writes")];
        let counts = extras.into_iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{count} {name}"));
        flags
            .into_iter()
            .flatten()
            .map(str::to_owned)
            .chain(counts)
            .chain((self.active_percent > 0).then(|| format!("{}% active", self.active_percent)))
    }

    /// The workload's extras, followed by the phases of the stall.
    fn details(&self) -> Vec<String> {
        self.extras().chain(describe_phases(&self.phases_ms)).collect()
    }

    /// Describes the workload, such as "64 MB, dirtying 100 MB/s".
    fn workload(&self) -> String {
        let mut parts = vec![format!("{} MB", self.resident_mb)];
        parts.extend((self.dirty_mb_s > 0).then(|| format!("dirtying {} MB/s", self.dirty_mb_s)));
        parts.extend((self.connections > 1).then(|| format!("{} connections", self.connections)));
        parts.extend(self.extras());
        parts.join(", ")
    }
}

impl Downtime {
    fn section(&self) -> Section {
        let idle = |run: &Run| run.is_simple() && run.dirty_mb_s == 0 && run.connections == 1;
        let many_connections = |run: &Run| run.is_simple() && run.resident_mb == 1 && run.dirty_mb_s == 0;
        let memory = self.runs.iter().filter(|run| run.dirty_mb_s > 0).map(|run| run.resident_mb).max().unwrap_or(0);
        let written = |run: &Run| run.is_simple() && run.resident_mb == memory && run.connections == 1;
        let charts = [
            self.chart(
                "downtime-memory",
                "Client stall by memory size (idle server)",
                ("server memory, MB", true),
                idle,
                |run| run.resident_mb,
            ),
            self.chart(
                "downtime-written",
                &format!("Client stall by dirty rate ({memory} MB server)"),
                ("dirty rate, MB/s", false),
                written,
                |run| run.dirty_mb_s,
            ),
            self.chart(
                "downtime-connections",
                "Client stall by number of connections",
                ("connections", true),
                many_connections,
                |run| run.connections,
            ),
        ];
        Section {
            title: "Client stall".to_owned(),
            intro: "A client exchanges single bytes with an echo server back to back while the server migrates. The \
                client stall is its longest round trip. Afterwards, every connection must still work. Unless noted, \
                the server has one connection and does not write to its memory."
                .to_owned(),
            charts: charts.into_iter().flatten().collect(),
            tables: vec![self.table()],
            notes: self.notes(),
        }
    }

    fn chart(
        &self,
        name: &'static str,
        title: &str,
        (axis, logarithmic): (&str, bool),
        wanted: impl Fn(&Run) -> bool,
        x: impl Fn(&Run) -> u32,
    ) -> Option<Chart> {
        let mut ticks: Vec<f64> = self.runs.iter().filter(|run| wanted(run)).map(|run| f64::from(x(run))).collect();
        ticks.sort_by(f64::total_cmp);
        ticks.dedup();
        let series = Engine::ALL.into_iter().map(|engine| {
            let runs = self.runs.iter().filter(|run| run.engine == engine && wanted(run));
            let point = |run: &Run| {
                let Spread { median, min, max } = run.stall_ms;
                Point { x: f64::from(x(run)), y: median, min, max }
            };
            let mut points: Vec<Point> = runs.map(point).collect();
            points.sort_by(|one, other| one.x.total_cmp(&other.x));
            Series { name: engine.legend().to_owned(), colour: engine.colour(), style: Style::Marked, points }
        });
        let series: Vec<Series> = series.filter(|series| !series.points.is_empty()).collect();
        // A single point makes no line.
        if ticks.len() < 2 {
            return None;
        }
        let lines = Lines {
            title: title.to_owned(),
            x: Axis { name: axis.to_owned(), logarithmic, ticks },
            y: Axis { name: "client stall, ms (log scale)".to_owned(), logarithmic: true, ticks: Vec::new() },
            series,
            shade: None,
        };
        Some(Chart { name, caption: format!("{title}."), svg: lines.draw() })
    }

    /// One row per workload, with the stall and the total time of each engine.
    fn table(&self) -> Table {
        let engines: BTreeSet<Engine> = self.runs.iter().map(|run| run.engine).collect();
        let mut header = vec!["Server".to_owned()];
        header.extend(engines.iter().map(|engine| format!("{} stall", engine.label())));
        header.extend(engines.iter().map(|engine| format!("{} total", engine.label())));
        let row = |runs: &[Run]| {
            let cell = |engine: &Engine, show: fn(&Run) -> String| {
                runs.iter().find(|run| run.engine == *engine).map_or_else(|| "-".to_owned(), show)
            };
            let mut row = vec![runs[0].workload()];
            row.extend(engines.iter().map(|engine| cell(engine, |run| with_range(run.stall_ms))));
            row.extend(engines.iter().map(|engine| cell(engine, |run| figure(run.total_ms.median))));
            row
        };
        let rounds = self.runs.iter().map(|run| run.rounds).max().unwrap_or(0);
        Table {
            title: format!("Client stall and total migration time in ms: median (range) of {rounds} migrations"),
            header,
            rows: self.runs.chunk_by(|one, other| one.workload() == other.workload()).map(row).collect(),
            words: 1,
        }
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.runs.iter().any(|run| run.engine == Engine::Criu) {
            notes.extend(CRIU_CONDITIONS.map(str::to_owned));
        }
        notes.extend(self.unavailable.iter().map(|reason| format!("Not available: {reason}.")));
        notes.extend(self.failed.iter().map(|failure| format!("Failed: {failure}.")));
        notes
    }
}
