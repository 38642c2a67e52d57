//! `migd bench compare`: throughput, latency and CPU cost of migrated sockets, compared with home-routed sockets,
//! kernel TCP, pasta, smoltcp and CRIU.
//!
//! Each round runs every test on all stacks back to back, starting with a different stack each round. Every measurement
//! restarts the server. For stacks that include a migration, long-lived connections are opened before it.

mod measure;
mod report;
mod samples;
mod sections;
mod test;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

pub(crate) use report::Compare;

use crate::output::Output;
use crate::stack::Stack;
use crate::testbed::{Setup, Testbed};
use measure::{Effort, Measurement};
use samples::Samples;
use test::{TESTS, Test};

/// The number of rounds without `--precision`.
const ROUNDS: u32 = 9;

/// Arguments of `migd bench compare`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Maximum number of rounds [default: 9, or no limit with --precision]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Time budget in minutes; no round starts that would exceed it
    #[arg(long, value_name = "N", default_value_t = 20.0)]
    minutes: f64,
    /// Repeat each test until the 95% confidence intervals of its ratios to the kernel are within this many percent
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    precision: Option<u8>,
    /// Measure only these stacks, beside the kernel
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    stacks: Vec<Stack>,
    /// Run only these tests
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    tests: Vec<Test>,
    /// Also measure this other migd binary, as the stack migd-other
    #[arg(long, value_name = "PATH")]
    with_release: Option<PathBuf>,
    /// Run one short round (about two minutes)
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: Output,
}

/// What to measure, and when to stop.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    rounds: u32,
    time: Duration,
    /// A test ends when a difference of this fraction can be told from noise.
    precision: Option<f64>,
    stacks: Vec<Stack>,
    tests: Vec<(Test, u32)>,
    effort: Effort,
}

impl Plan {
    /// All tests on all stacks of this release.
    pub(crate) fn new(rounds: u32, time: Duration, quick: bool) -> Plan {
        let (rounds, effort) = if quick { (1, Effort::QUICK) } else { (rounds, Effort::FULL) };
        let stacks = Stack::ALL.into_iter().filter(|stack| *stack != Stack::MigdOther).collect();
        Plan { rounds, time, precision: None, stacks, tests: TESTS.into(), effort }
    }
}

/// Runs the benchmark.
pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        args.with_release.is_some() || !args.stacks.contains(&Stack::MigdOther),
        "the stack migd-other needs --with-release PATH"
    );
    let rounds = args.rounds.unwrap_or(if args.precision.is_some() { u32::MAX } else { ROUNDS });
    let time = Duration::try_from_secs_f64(args.minutes.max(0.0) * 60.0).unwrap_or(Duration::MAX);
    let mut plan = Plan::new(rounds, time, args.quick);
    plan.precision = args.precision.map(|percent| f64::from(percent) / 100.0);
    plan.stacks.retain(|stack| args.stacks.is_empty() || *stack == Stack::Kernel || args.stacks.contains(stack));
    plan.stacks.extend(args.with_release.is_some().then_some(Stack::MigdOther));
    plan.tests.retain(|(test, _)| args.tests.is_empty() || args.tests.contains(test));

    let testbed = Testbed::create()?;
    let other = |binary| Testbed::create_with(&Setup { binary: Some(binary), ..Setup::default() });
    let other = args.with_release.clone().map(other).transpose()?;
    let compare = run(&testbed, other.as_ref(), plan)?;
    drop((testbed, other));
    args.output.emit(&compare)?;
    Ok(if compare.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs at least one round. `other` is the lab of [`Stack::MigdOther`].
pub(crate) fn run(testbed: &Testbed, other: Option<&Testbed>, plan: Plan) -> anyhow::Result<Compare> {
    let Plan { rounds, time, precision, mut stacks, mut tests, effort } = plan;
    let mut samples = Samples::default();
    stacks.retain(|stack| testbed.unavailable(*stack).map(|reason| samples.miss(*stack, None, reason)).is_none());
    let began = Instant::now();
    for round in 1..=rounds {
        let round_began = Instant::now();
        for &case in &tests {
            for &stack in &stacks {
                let testbed = other.filter(|_| stack == Stack::MigdOther).unwrap_or(testbed);
                Measurement { testbed, stack, case, round, effort }.add_to(&mut samples)?;
            }
            let result = |stack: Stack| Some(format!("{} {:.2}", stack.name(), samples.value(case, stack, round)?));
            let results: Vec<_> = Stack::ALL.into_iter().filter_map(result).collect();
            eprintln!("round {round}, {} x{}: {} {}", case.0.name(), case.1, results.join(", "), case.0.unit());
        }
        stacks.rotate_left(1);
        tests.retain(|case| precision.is_none_or(|fraction| !samples.is_precise(*case, &stacks, fraction)));
        if tests.is_empty() {
            break;
        }
        // Another round of the same length must fit.
        if began.elapsed() + round_began.elapsed() > time && round < rounds {
            eprintln!("{round} rounds took {:.0} s: the time budget allows no more", began.elapsed().as_secs_f64());
            break;
        }
    }
    Ok(Compare::new(other.unwrap_or(testbed), samples, began.elapsed()))
}
