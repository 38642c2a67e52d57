//! The text, CSV and report formats of the scenarios.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use api::TcpEngine;

use super::{Row, Scenarios};
use crate::chart::{figure, with_range};
use crate::downtime::figures::describe_phases;
use crate::downtime::{CRIU_CONDITIONS, Engine};
use crate::machine::Machine;
use crate::output::{Results, csv_line};
use crate::report::{Section, Table};
use crate::statistics::Spread;

/// A column's heading and CSV name, and its figure.
type Column = (&'static str, &'static str, fn(&Row) -> Option<f64>);

const COSTS: [Column; 9] = [
    ("Total, s", "total_s", |row| Some(row.total_ms?.median / 1e3)),
    ("Sent / memory", "sent_per_memory", |row| Some(row.costs.sent_per_memory?.median)),
    ("MB/s", "copy_mb_s", |row| Some(row.costs.copy_mb_s?.median)),
    ("Pre-copy, MB/s", "precopy_sent_mb_s", |row| Some(row.costs.precopy_sent_mb_s?.median)),
    ("Job's throughput, %", "throughput_percent", |row| Some(row.costs.throughput_percent?.median)),
    ("Client p99, ms", "p99_during_ms", |row| Some(row.costs.p99_during_ms?.median)),
    ("Shims, MB", "shim_mb", |row| Some(row.costs.shim_mb?.max)),
    ("Downtime, ms", "downtime_ms", |row| Some(row.costs.downtime_ms?.median)),
    ("Predicted, ms", "predicted_ms", |row| Some(row.costs.predicted_ms?.median)),
];

/// The additional columns of the scenarios that run beside plain TCP.
const LINK_COSTS: [Column; 5] = [
    ("Predicted, s", "predicted_total_s", |row| Some(row.costs.predicted_total_ms?.median / 1e3)),
    ("Plain TCP, MB/s", "plain_tcp_mb_s", |row| row.plain_tcp_mb_s),
    ("Copy / TCP", "bulk_per_plain_tcp", |row| Some(row.costs.bulk_mb_s?.median / row.plain_tcp_mb_s?)),
    ("In the pause, MB", "paused_mb", |row| Some(row.costs.paused_mb?.median)),
    ("Larger shim, MB", "larger_shim_mb", |row| Some(row.costs.larger_shim_mb?.max)),
];

const METHOD: &str = "A server migrates back and forth between two nodes, and the cluster store is on a third. The \
    client stall is the longest round trip of a client during the whole migration, including throttling and \
    post-copy. The client sends its requests back to back unless a rate is given. A link rate also limits the \
    responses to the client. The server's data and connections are verified after each migration.";

const COLUMNS: &str = "*Sent* is every byte that left the source's uplink, including files; *MB/s* divides it by the \
    total time. *Job's throughput* compares the pages written, objects allocated, commands or transactions per second \
    during the migration with those just before; for an idle server, it compares the client's requests. *Shims* is the \
    largest sum of both shims' peak resident memory, without mapped files. *Predicted* comes from `migd move --dry-run`. \
    *Copy / TCP* divides the rate of the phase that sent the most by that of plain TCP.";

impl Results for Scenarios {
    fn machine(&self) -> &Machine {
        &self.machine
    }

    fn text(&self) -> String {
        let mut out = String::new();
        for rows in self.by_scenario() {
            let _ = writeln!(out, "\n{}: {}", rows[0].scenario, rows[0].workload);
            for row in rows {
                let total = row.total_ms.map_or_else(|| "-".to_owned(), with_range);
                let _ =
                    writeln!(out, "  {:<10}  stall {}; total {total} ms", row.with_tcp(row.engine.name()), row.stall());
                let phases = describe_phases(&row.phases_ms).collect::<Vec<_>>().join(", ");
                for line in [row.costs.line(), phases].into_iter().chain(row.remarks()).filter(|line| !line.is_empty())
                {
                    let _ = writeln!(out, "{:14}{line}", "");
                }
            }
        }
        let _ = writeln!(out, "\nstall in ms: median (range) of n migrations, on {}", self.machine.line());
        out.extend(self.links().map(|table| format!("\n{}", table.text())));
        out + &self.predictions() + "\n"
    }

    fn csv(&self) -> String {
        let first = ["scenario", "engine", "workload", "rounds", "median_ms", "min_ms", "max_ms"];
        let columns = || COSTS.into_iter().chain(LINK_COSTS);
        let header: Vec<String> =
            first.into_iter().chain(columns().map(|column| column.1)).chain(["tcp"]).map(str::to_owned).collect();
        let line = |row: &Row| {
            let words =
                [&row.scenario, row.engine.name(), &row.workload, &row.stalls_ms.len().to_string()].map(str::to_owned);
            let stall = row.stall_ms.map_or([None; 3], |Spread { median, min, max }| [median, min, max].map(Some));
            let figures = stall.into_iter().chain(columns().map(|column| column.2(row)));
            let figures = figures.map(|figure| figure.map_or_else(String::new, |figure| figure.to_string()));
            csv_line(&words.into_iter().chain(figures).chain([row.tcp.to_string()]).collect::<Vec<_>>())
        };
        csv_line(&header) + &self.scenarios.iter().map(line).collect::<String>()
    }

    fn sections(&self) -> Vec<Section> {
        let mut notes = vec![COLUMNS.to_owned(), self.predictions()];
        for row in &self.scenarios {
            notes.extend(row.remarks().map(|remark| format!("`{}`, {}: {remark}.", row.scenario, row.label())));
        }
        if self.scenarios.iter().any(|row| row.engine == Engine::Criu) {
            notes.extend(CRIU_CONDITIONS.map(str::to_owned));
        }
        vec![Section {
            title: "Scenarios".to_owned(),
            intro: format!("{METHOD}\n\nMeasured on {}.", self.machine.line()),
            charts: Vec::new(),
            tables: [self.stalls(), self.costs()].into_iter().chain(self.links()).collect(),
            notes,
        }]
    }
}

impl Row {
    fn with_tcp(&self, engine: &str) -> String {
        if self.tcp == TcpEngine::Kernel { format!("{engine} --tcp kernel") } else { engine.to_owned() }
    }

    fn label(&self) -> String {
        self.with_tcp(self.engine.label())
    }

    fn stall(&self) -> String {
        self.stall_ms
            .map_or_else(|| "failed".to_owned(), |stall| format!("{}, n={}", with_range(stall), self.stalls_ms.len()))
    }

    fn remarks(&self) -> impl Iterator<Item = String> {
        let failure = self.failure.iter().map(|failure| format!("failed: {}", failure.replace('\n', " ")));
        self.conditions.iter().cloned().chain(failure)
    }
}

impl Scenarios {
    fn by_scenario(&self) -> impl Iterator<Item = &[Row]> {
        self.scenarios.chunk_by(|one, other| one.scenario == other.scenario)
    }

    fn stalls(&self) -> Table {
        let engines: BTreeSet<_> = self.scenarios.iter().map(|row| (row.engine, row.label())).collect();
        let header = ["Scenario", "Workload"].into_iter().chain(engines.iter().map(|(_, label)| label.as_str()));
        let line = |rows: &[Row]| {
            let cell = |(_, label): &(Engine, String)| {
                rows.iter().find(|row| row.label() == *label).map_or("-".to_owned(), Row::stall)
            };
            [format!("`{}`", rows[0].scenario), rows[0].workload.clone()]
                .into_iter()
                .chain(engines.iter().map(cell))
                .collect()
        };
        Table {
            title: "Client stall in ms: median (range) of n migrations".to_owned(),
            header: header.map(str::to_owned).collect(),
            rows: self.by_scenario().map(line).collect(),
            words: 2,
        }
    }

    fn costs(&self) -> Table {
        let shown = self.scenarios.iter().filter(|row| row.engine != Engine::Criu && row.stall_ms.is_some());
        table("The cost of a migration: medians", &COSTS, shown)
    }

    fn links(&self) -> Option<Table> {
        let [total, .., downtime, predicted] = COSTS;
        let columns = [&[downtime, predicted, total][..], &LINK_COSTS].concat();
        let shown = self.scenarios.iter().filter(|row| row.plain_tcp_mb_s.is_some());
        Some(table("Distant nodes and slow clients: medians", &columns, shown)).filter(|table| !table.rows.is_empty())
    }

    fn predictions(&self) -> String {
        let sum = |count: fn(&Row) -> usize| {
            self.scenarios.iter().filter(|row| !row.engine.is_baseline()).map(count).sum::<usize>()
        };
        format!(
            "Of migd's {} predictions, {} were within a factor of two, or 20 ms, of the downtime, and {} of the total time.",
            sum(|row| row.costs.predictions),
            sum(|row| row.costs.close_downtimes),
            sum(|row| row.costs.close_totals)
        )
    }
}

fn table<'a>(title: &str, columns: &[Column], rows: impl Iterator<Item = &'a Row>) -> Table {
    let line = |row: &Row| {
        let figures = columns.iter().map(|column| column.2(row).map_or_else(|| "-".to_owned(), figure));
        let engine = row.label() + if row.failure.is_some() { " (failed)" } else { "" };
        [format!("`{}`", row.scenario), engine].into_iter().chain(figures).collect()
    };
    let header = ["Scenario", "Engine"].into_iter().chain(columns.iter().map(|column| column.0));
    Table {
        title: title.to_owned(),
        header: header.map(str::to_owned).collect(),
        rows: rows.map(line).collect(),
        words: 2,
    }
}
