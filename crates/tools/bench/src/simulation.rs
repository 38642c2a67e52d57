//! `migd bench simulation`: compares the balancing policies in a [simulated](balance_simulator) cluster. It needs no
//! lab.

use std::fmt::Write;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::Context;
use balance::policy::PolicyName;
use balance_simulator::{Report, Scenario, Strategy};
use serde::Serialize;

use crate::chart::{self, Bar, Chart, Panel, figure};
use crate::report::{self, Section, Table};
use crate::stack::Stack;

/// Arguments of `migd bench simulation`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 2048, value_parser = clap::value_parser!(u32).range(8..=8192))]
    nodes: u32,
    /// Number of jobs
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    jobs: u32,
    /// Seed of the nodes, the jobs and the gossip
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Write the results to this JSON file, and as Markdown and an SVG chart beside it
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Print as JSON
    #[arg(long)]
    json: bool,
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct Simulation {
    #[serde(flatten)]
    scenario: Scenario,
    /// ln n.
    expected_age_periods: f64,
    /// The time that all simulations have taken.
    wall_seconds: f64,
    threads: usize,
    strategies: Vec<Report>,
}

/// Runs the simulations. Fails if a balancer has broken a promise.
pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let simulation = run(Scenario::new(args.nodes as usize, args.jobs as usize, args.seed));
    let section = simulation.section();
    match args.json {
        true => host::stdout::print_json(&simulation)?,
        false => host::stdout::print(&text(&section))?,
    }
    if let Some(path) = &args.save {
        let chart = path.with_file_name(format!("{}.svg", section.charts[0].name));
        std::fs::write(&chart, &section.charts[0].svg).with_context(|| format!("can't write {}", chart.display()))?;
        report::save_results(path, &simulation, &[section])?;
    }
    let is_sound = simulation.strategies.iter().all(|report| report.violations.is_empty());
    Ok(if is_sound { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run(scenario: Scenario) -> Simulation {
    let (begun, strategies, next) = (Instant::now(), Strategy::all(), AtomicUsize::new(0));
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).min(strategies.len());
    let work = || {
        let turns = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        turns.map_while(|turn| Some((turn, scenario.run(*strategies.get(turn)?)))).collect::<Vec<_>>()
    };
    let mut reports: Vec<_> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a simulation has panicked")).collect()
    });
    reports.sort_by_key(|(turn, _)| *turn);
    Simulation {
        scenario,
        expected_age_periods: (scenario.nodes as f64).ln(),
        wall_seconds: begun.elapsed().as_secs_f64(),
        threads,
        strategies: reports.into_iter().map(|(_, report)| report).collect(),
    }
}

impl Simulation {
    fn section(&self) -> Section {
        let Scenario { nodes, jobs, .. } = self.scenario;
        let (nodes, jobs, first) = (count(nodes), count(jobs), &self.strategies[0]);
        let intro = format!(
            "`make simulation` runs the daemon's gossip, placement and balancer on {nodes} simulated nodes with 2 to 8 \
             CPUs. {jobs} jobs of 6 to 180 s and 0.1 to 3 GB keep 60% of the CPUs busy; half of them are submitted on a \
             fifth of the nodes. Meanwhile {} nodes join, {} are drained and {} die, and the owners of one node in 20 \
             return for a minute. Migrations use 10 Gbit/s links, take CPU on both nodes and pause the job. A node \
             whose jobs exceed its memory runs at half speed. *Slowdown* is a job's time in the cluster divided \
             by its time on idle CPUs.",
            first.joined_nodes, first.drained_nodes, first.dead_nodes
        );
        let header =
            ["Strategy", "Mean slowdown", "99th percentile", "Migrations", "Nodes in use", "Age of load, periods"];
        let row = |report: &Report| {
            vec![
                report.strategy.to_owned(),
                format!("{:.2}", report.mean_slowdown),
                format!("{:.2}", report.p99_slowdown),
                count(report.migrations),
                count(report.mean_nodes_in_use.round() as usize),
                report.mean_age_periods.map_or_else(|| "–".to_owned(), |age| format!("{age:.2}")),
            ]
        };
        let table = Table {
            title: "Slowdown by strategy".into(),
            header: header.map(str::to_owned).into(),
            rows: self.strategies.iter().map(row).collect(),
            words: 1,
        };
        let panel = |title: &str, value: fn(&Report) -> f64| {
            let bar = |report: &Report| {
                let is_policy = report.strategy.parse::<PolicyName>().is_ok();
                let (colour, value) =
                    (chart::colour(if is_policy { Stack::Migd } else { Stack::Kernel }), value(report));
                Bar { label: report.strategy.into(), colour, value, min: value, max: value }
            };
            let bars = self.strategies.iter().map(bar).collect();
            Panel {
                title: title.into(),
                subtitle: "lower is better; 1 is an idle node".into(),
                bars,
                note: String::new(),
            }
        };
        let panels = [
            panel("Mean slowdown", |report| report.mean_slowdown),
            panel("99th percentile", |report| report.p99_slowdown),
        ];
        let svg = chart::panels(&format!("Slowdown of {jobs} jobs on {nodes} simulated nodes"), &panels);
        let chart = Chart { name: "simulation", caption: "Slowdown by balancing policy.".into(), svg };
        Section {
            title: "Balancing, simulated".into(),
            intro,
            charts: vec![chart],
            tables: vec![table],
            notes: self.notes(),
        }
    }

    fn notes(&self) -> Vec<String> {
        let ages = self.strategies.iter().filter_map(|report| report.mean_age_periods);
        let deviation = ages.map(|age| (age / self.expected_age_periods - 1.0).abs()).fold(0.0, f64::max);
        let violations: Vec<_> = self.strategies.iter().flat_map(|report| &report.violations).collect();
        vec![
            format!(
                "The mean age of load information is within {:.0}% of ln n = {:.2} periods.",
                (deviation * 100.0).ceil(),
                self.expected_age_periods
            ),
            match violations.first() {
                None => "No job was moved back and forth or against its constraints, and the limits of concurrent \
                         migrations held."
                    .to_owned(),
                Some(first) => format!("FAILED: {} migrations broke a rule. The first: {first}.", violations.len()),
            },
            format!("All simulations together took {:.0} s on {} CPUs.", self.wall_seconds, self.threads),
        ]
    }
}

/// A number with a thousands separator.
fn count(number: usize) -> String {
    match number {
        ..1000 => figure(number as f64),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

fn text(section: &Section) -> String {
    let mut text = String::new();
    for Table { header, rows, .. } in &section.tables {
        for row in std::iter::once(header).chain(rows) {
            let _ = write!(text, "{:<16}", row[0]);
            for (cell, title) in row.iter().zip(header).skip(1) {
                let _ = write!(text, "  {cell:>0$}", title.len());
            }
            text.push('\n');
        }
    }
    format!("{text}\n{}\n", section.notes.join("\n"))
}
