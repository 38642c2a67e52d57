//! `migd bench soak`: migrates a redis under load round three nodes, as fast as possible. No connection may break, every
//! response must be right, and the nodes must hold no more resources at the end than after the first migrations.

mod census;
mod clients;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use api::{MigrationOptions, MigrationOutcome, TcpEngine};
use lab::demo::clients::Operation;
use lab::demo::redis::Connection;
use serde::Serialize;

use self::census::{Census, Count};
use crate::chart::figure;
use crate::machine::Machine;
use crate::output::{Output, Results, csv_line};
use crate::programs::Program;
use crate::report::{self, Section, Table};
use crate::stack::Stack;
use crate::statistics::{quantile, rounded};
use crate::testbed::{Setup, Testbed};

const JOB: &str = "redis";
/// The job starts on the first.
const NODES: [&str; 3] = ["B", "C", "A"];
/// The job starts with the first.
const ENGINES: [TcpEngine; 2] = [TcpEngine::User, TcpEngine::Kernel];
/// Migrations until the job has the same node and the same engine again.
const CYCLE: usize = NODES.len() * ENGINES.len();
/// Migrations before the first census, so that caches and pools have filled.
const WARM_UP: usize = 5 * CYCLE;
/// The wait before each census. A daemon's periodic tasks open descriptors for a job up to a second after it arrives.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// How long the nodes may take to release idle threads and connections.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// Migrations between two lines of progress.
const PROGRESS_INTERVAL: usize = 500;

/// Arguments of `migd bench soak`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of migrations
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    migrations: u32,
    /// Stop earlier, after this many minutes
    #[arg(long, value_name = "N")]
    minutes: Option<u32>,
    /// Switch between the two TCP engines in each migration
    #[arg(long)]
    alternate_engines: bool,
    /// Write the results to this JSON file, and as Markdown beside it
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct Soak {
    migrations: usize,
    alternate_engines: bool,
    seconds: f64,
    /// Verified responses on the connections that stayed open.
    requests: usize,
    /// Connections that were opened, used and closed.
    new_connections: usize,
    p50_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
    resources: Vec<Count>,
    /// Failed migrations, broken connections, wrong responses and leaks.
    failed: Vec<String>,
    machine: Machine,
}

/// The migrations so far.
struct Tour<'testbed> {
    testbed: &'testbed Testbed,
    alternate_engines: bool,
    /// When each migration began.
    starts: Vec<Instant>,
}

pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let soak = run(args)?;
    args.output.emit(&soak)?;
    args.save.as_deref().map_or(Ok(()), |path| report::save_results(path, &soak, &soak.sections()))?;
    Ok(if soak.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run(args: &Args) -> anyhow::Result<Soak> {
    let testbed = &Testbed::create_with(&Setup { separate_store: true, ..Setup::default() })?;
    let server = testbed.start(Stack::Migd, JOB, Program::Redis)?;
    let address = server.address();
    testbed.wait_until_listening(address)?;
    let client = &testbed.client()?;
    let mut idle = client.run(|| Connection::open(address))?;
    idle.increment("idle")?;
    let stop = &AtomicBool::new(false);
    let mut tour = Tour { testbed, alternate_engines: args.alternate_engines, starts: Vec::new() };
    let mut failed = Vec::new();
    let (resources, [counted, swapped, connected]) = std::thread::scope(|scope| {
        let clients = clients::ALL.map(|requests| scope.spawn(move || client.run(|| Ok(requests(address, stop)))));
        let resources = tour.run(args, || clients.iter().any(|client| client.is_finished()));
        stop.store(true, Ordering::Relaxed);
        (resources, clients.map(|client| client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    });
    testbed.check()?;
    let [counted, swapped, connected] = [counted?, swapped?, connected?].map(|(operations, result)| {
        failed.extend(result.err().map(|error| format!("a client failed: {error}")));
        operations
    });
    let resources = resources.unwrap_or_else(|error| {
        failed.push(format!("{error:#}"));
        Vec::new()
    });
    if !idle.increment("idle").is_ok_and(|value| value == 2) {
        failed.push("the idle connection broke".to_owned());
    }
    let leaks = resources.iter().filter(|count| count.leaks());
    failed.extend(leaks.map(|Count { name, before, after, .. }| format!("{name} grew from {before} to {after}")));

    // The last entry only ends the last measured migration.
    let starts = tour.starts.get(WARM_UP..).unwrap_or_default();
    let stalls_us = stalls_us(starts, &[&counted, &swapped]);
    let ms = |share| f64::from(quantile(&stalls_us, share)) / 1e3;
    Ok(Soak {
        migrations: stalls_us.len(),
        alternate_engines: args.alternate_engines,
        seconds: starts.first().zip(starts.last()).map_or(0.0, |(first, last)| rounded((*last - *first).as_secs_f64())),
        requests: counted.len() + swapped.len(),
        new_connections: connected.len(),
        p50_ms: ms(0.5),
        p99_ms: ms(0.99),
        p999_ms: ms(0.999),
        max_ms: ms(1.0),
        resources,
        failed,
        machine: Machine::detect(testbed),
    })
}

impl Tour<'_> {
    /// Runs all migrations, and returns the resources before and after them.
    fn run(&mut self, args: &Args, has_client_failed: impl Fn() -> bool) -> anyhow::Result<Vec<Count>> {
        (0..WARM_UP).try_for_each(|_| self.migrate())?;
        let before = self.census()?;
        let began = Instant::now();
        for done in 1..=args.migrations as usize {
            self.migrate()?;
            ensure!(!has_client_failed(), "stopped after {done} migrations");
            if done.is_multiple_of(PROGRESS_INTERVAL) {
                eprintln!("{done} migrations in {:.0} s", began.elapsed().as_secs_f64());
            }
            if args.minutes.is_some_and(|minutes| began.elapsed().as_secs() >= u64::from(minutes) * 60) {
                break;
            }
        }
        // Return to the node and the engine of the first census.
        let measured = self.starts.len() + 1;
        self.migrate()?;
        while !self.starts.len().is_multiple_of(CYCLE) {
            self.migrate()?;
        }
        self.starts.truncate(measured);
        let began = Instant::now();
        loop {
            let counts = before.compare(&self.census()?);
            if !counts.iter().any(Count::leaks) || began.elapsed() > RELEASE_TIMEOUT {
                return Ok(counts);
            }
        }
    }

    fn migrate(&mut self) -> anyhow::Result<()> {
        self.testbed.check()?;
        let number = self.starts.len();
        self.starts.push(Instant::now());
        let [from, to] = [number, number + 1].map(|index| NODES[index % NODES.len()]);
        let options = MigrationOptions {
            tcp: self.alternate_engines.then_some(ENGINES[(number + 1) % ENGINES.len()]),
            ..Default::default()
        };
        let migration = format!("migration {} from {from} to {to}", number + 1);
        let outcome = self.testbed.lab().outcome(JOB, from, to, options).context(migration.clone())?;
        ensure!(matches!(outcome, MigrationOutcome::Moved(_)), "{migration} ended with {outcome:?}");
        Ok(())
    }

    fn census(&self) -> anyhow::Result<Census> {
        NODES[1..].iter().try_for_each(|node| self.testbed.wait_until_vacated(node))?;
        self.testbed.sleep(SETTLING_TIME)?;
        Census::take(self.testbed)
    }
}

/// For each interval between two `starts`, the longest request that began in it; sorted, in microseconds.
fn stalls_us(starts: &[Instant], clients: &[&[Operation]]) -> Vec<u32> {
    let longest = |interval: &[Instant]| {
        let durations = clients.iter().flat_map(|operations| {
            let index = |time: Instant| operations.partition_point(|operation| operation.began < time);
            operations[index(interval[0])..index(interval[1])].iter().map(Operation::duration)
        });
        // Without a request of its own, the interval lies within an earlier one.
        u32::try_from(durations.max().unwrap_or(interval[1] - interval[0]).as_micros()).unwrap_or(u32::MAX)
    };
    let mut stalls: Vec<u32> = starts.windows(2).map(longest).collect();
    stalls.sort_unstable();
    stalls
}

impl Soak {
    fn stalls_ms(&self) -> [f64; 4] {
        [self.p50_ms, self.p99_ms, self.p999_ms, self.max_ms]
    }

    fn verdict(&self) -> Vec<String> {
        if !self.failed.is_empty() {
            return self.failed.iter().map(|failure| format!("Failed: {failure}.")).collect();
        }
        let [requests, connections] = [self.requests, self.new_connections];
        vec![
            format!("No connection broke, and all {requests} responses and {connections} new connections were right."),
            "Nothing leaked: memory, file descriptors and threads of the daemons, the shim and the job; processes, \
             mappings, interfaces, routes, mounts, cgroups and state files."
                .to_owned(),
        ]
    }
}

impl Results for Soak {
    fn text(&self) -> String {
        let mut out = format!("{:<44} {:>9} {:>9}\n", "RESOURCE", "BEFORE", "AFTER");
        for Count { name, before, after, .. } in &self.resources {
            let _ = writeln!(out, "{name:<44} {before:>9} {after:>9}");
        }
        let [p50, p99, p999, max] = self.stalls_ms().map(figure);
        let _ = writeln!(out, "\n{} migrations in {:.0} s on {}", self.migrations, self.seconds, self.machine.line());
        let _ = writeln!(out, "client stall in ms: p50 {p50}, p99 {p99}, p99.9 {p999}, maximum {max}");
        out + &self.verdict().join("\n") + "\n"
    }

    fn csv(&self) -> String {
        let figures = [self.migrations as f64, self.seconds].into_iter().chain(self.stalls_ms());
        let figures: Vec<_> = figures.map(|figure| figure.to_string()).collect();
        "migrations,seconds,p50_ms,p99_ms,p999_ms,max_ms\n".to_owned() + &csv_line(&figures)
    }

    fn sections(&self) -> Vec<Section> {
        let header = ["Migrations", "Duration, s", "50th percentile", "99th", "99.9th", "Maximum"];
        let figures = [self.migrations as f64, self.seconds].into_iter().chain(self.stalls_ms());
        vec![Section {
            title: "Soak test".to_owned(),
            intro: format!(
                "A redis migrates round three nodes without a break. Two clients each send {} writes per second and \
                 check every response; a migration's client stall is their longest round trip. A third client opens \
                 new connections, and a fourth stays idle.\n\nMeasured on {}.",
                clients::REQUESTS_PER_S,
                self.machine.line()
            ),
            charts: Vec::new(),
            tables: vec![Table {
                title: "Client stall in ms".to_owned(),
                header: header.map(str::to_owned).into(),
                rows: vec![figures.map(figure).collect()],
                words: 0,
            }],
            notes: self.verdict(),
        }]
    }

    fn machine(&self) -> &Machine {
        &self.machine
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_for_the_migration_in_which_it_began() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let requests = |times: &[(u64, u64)]| -> Vec<Operation> {
            times.iter().map(|&(began, ended)| Operation { began: at(began), ended: at(ended) }).collect()
        };
        let (one, other) = (requests(&[(0, 1), (5, 12), (12, 14)]), requests(&[(1, 2), (15, 18), (20, 90)]));
        assert_eq!(stalls_us(&[0, 10, 20].map(at), &[&one, &other]), [3000, 7000]);
    }
}
