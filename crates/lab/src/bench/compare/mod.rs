//! `migd bench compare`: throughput, latency and CPU cost of migrated sockets, compared with home-routed sockets,
//! kernel TCP, smoltcp and CRIU.
//!
//! Each round runs every test on all stacks back to back, starting with a different stack each round. Every measurement
//! restarts the server. For stacks that include a migration, long-lived connections are opened before it.

mod measure;
mod report;
mod sections;

use std::process::ExitCode;
use std::time::{Duration, Instant};

pub(super) use report::Compare;

use super::output::Output;
use super::stack::Stack;
use super::testbed::Testbed;
use measure::{Effort, Figure, measure};

/// Arguments of `migd bench compare`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Maximum number of rounds
    #[arg(long, value_name = "N", default_value_t = 9)]
    rounds: u32,
    /// Time budget in minutes; no round starts that would exceed it
    #[arg(long, value_name = "N", default_value_t = 20.0)]
    minutes: f64,
    /// Run one short round (under two minutes)
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: Output,
}

/// A workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Test {
    BulkSend,
    BulkReceive,
    Rr,
    RedisBenchmark,
    Connect,
}

impl Test {
    /// The test's name in JSON.
    pub(super) fn name(self) -> &'static str {
        match self {
            Test::BulkSend => "bulk-send",
            Test::BulkReceive => "bulk-receive",
            Test::Rr => "rr",
            Test::RedisBenchmark => "redis-benchmark",
            Test::Connect => "connect",
        }
    }

    pub(super) fn unit(self) -> &'static str {
        match self {
            Test::BulkSend | Test::BulkReceive => "Gbit/s",
            Test::Rr => "us",
            Test::RedisBenchmark => "requests/s",
            Test::Connect => "connections/s",
        }
    }
}

/// The stacks in the order of the tables.
pub(super) const STACKS: [Stack; 6] =
    [Stack::Kernel, Stack::Migd, Stack::MigdMoved, Stack::HomeRouted, Stack::Smoltcp, Stack::Criu];
/// The tests with their numbers of connections.
pub(super) const TESTS: [(Test, u32); 7] = [
    (Test::BulkSend, 1),
    (Test::BulkSend, 8),
    (Test::BulkReceive, 1),
    (Test::BulkReceive, 8),
    (Test::Rr, 1),
    (Test::RedisBenchmark, super::tools::REDIS_CLIENTS),
    (Test::Connect, super::tools::WRK_CONNECTIONS),
];

/// All measurements, before they are summarised.
#[derive(Debug, Default)]
pub(super) struct Collected {
    figures: Vec<(Stack, Test, u32, Figure)>,
    /// Measurements that are not possible, with the reason; without duplicates.
    missing: Vec<(Stack, Option<Test>, String)>,
    /// Measurements that failed.
    failed: Vec<String>,
}

/// Runs the benchmark.
pub(super) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let testbed = Testbed::create()?;
    let compare = run(&testbed, args.rounds, Duration::from_secs_f64(args.minutes.max(0.0) * 60.0), args.quick)?;
    drop(testbed);
    args.output.emit(&compare)?;
    Ok(if compare.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs at least one round, and more until `rounds` or `time` is reached.
pub(super) fn run(testbed: &Testbed, rounds: u32, time: Duration, quick: bool) -> anyhow::Result<Compare> {
    anyhow::ensure!(rounds > 0, "at least one round is needed");
    let rounds = if quick { 1 } else { rounds };
    let effort = if quick { Effort::QUICK } else { Effort::FULL };
    let mut collected = Collected::default();
    let mut stacks = Vec::new();
    for stack in STACKS {
        match testbed.unavailable(stack) {
            None => stacks.push(stack),
            Some(reason) => {
                eprintln!("{}: not available: {reason}", stack.name());
                collected.missing.push((stack, None, reason));
            }
        }
    }
    let began = Instant::now();
    for round in 1..=rounds {
        for (test, streams) in TESTS {
            measure(testbed, &stacks, test, streams, round, &effort, &mut collected)?;
            let latest = collected.latest(test, streams, &stacks);
            eprintln!("round {round} of {rounds}, {} x{streams}: {latest} {}", test.name(), test.unit());
        }
        stacks.rotate_left(1);
        // Another round of the same length must fit.
        let spent = began.elapsed();
        if spent + spent / round > time && round < rounds {
            eprintln!("{round} rounds took {:.0} s: the time budget allows no more", spent.as_secs_f64());
            break;
        }
    }
    Ok(Compare::new(testbed, collected, began.elapsed()))
}

impl Collected {
    fn add(&mut self, stack: Stack, test: Test, streams: u32, figure: Figure) {
        self.figures.push((stack, test, streams, figure));
    }

    fn miss(&mut self, stack: Stack, test: Test, why: String) {
        let entry = (stack, Some(test), why);
        if !self.missing.contains(&entry) {
            eprintln!("{}, {}: {}", stack.name(), test.name(), entry.2);
            self.missing.push(entry);
        }
    }

    fn fail(&mut self, stack: Stack, test: Test, streams: u32, error: &anyhow::Error) {
        let failure = format!("{}, {} x{streams}: {error:#}", stack.name(), test.name());
        eprintln!("{failure}");
        self.failed.push(failure);
    }

    /// The last result of each stack, in the order of the tables.
    fn latest(&self, test: Test, streams: u32, stacks: &[Stack]) -> String {
        let last = |stack: &Stack| {
            let matching = |entry: &&(Stack, Test, u32, Figure)| (entry.0, entry.1, entry.2) == (*stack, test, streams);
            self.figures.iter().rev().find(matching).map(|entry| format!("{} {:.2}", stack.name(), entry.3.value))
        };
        STACKS.iter().filter(|stack| stacks.contains(stack)).filter_map(last).collect::<Vec<_>>().join(", ")
    }
}
