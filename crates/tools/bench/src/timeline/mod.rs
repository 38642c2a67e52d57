//! `migd bench timeline`: records what clients see during a migration by migd and by CRIU: the latency of every request
//! on one connection, and the throughput of a bulk stream in 10 ms intervals.

mod show;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::downtime::Engine;
use crate::latency::Exchange;
use crate::machine::Machine;
use crate::output::Output;
use crate::programs::Program;
use crate::resident::Size;
use crate::statistics::{quantile, rounded};
use crate::stream::{Bulk, Direction};
use crate::testbed::Testbed;

/// The sampling interval for throughput.
const STEP: Duration = Duration::from_millis(10);
/// How long a stream runs before anything is recorded.
const WARM_UP: Duration = Duration::from_millis(500);

/// Arguments of `migd bench timeline`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Time to record before and after the migration, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 700)]
    margin_ms: u64,
    /// Memory size of the server in MB
    #[arg(long, value_name = "MB", default_value_t = 64)]
    resident_mb: u32,
    /// Skip CRIU
    #[arg(long)]
    without_criu: bool,
    #[command(flatten)]
    output: Output,
}

/// The output of `--json`. Times are in milliseconds since the start of the timeline.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Timeline {
    pub(crate) bulk: Vec<BulkLine>,
    pub(crate) rr: Vec<RequestLine>,
    /// Timelines that are not possible, with the reason.
    pub(crate) unavailable: Vec<String>,
    /// Timelines that failed, with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed: Vec<String>,
    pub(crate) machine: Machine,
}

/// The throughput of a bulk stream during a migration.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BulkLine {
    pub(crate) engine: Engine,
    pub(crate) direction: Direction,
    pub(crate) step_ms: u64,
    /// The rate in each step.
    pub(crate) gbit_s: Vec<f64>,
    /// Start and end of the migration.
    pub(crate) move_ms: [f64; 2],
}

/// Request latencies during a migration.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RequestLine {
    pub(crate) engine: Engine,
    /// Memory of the server.
    pub(crate) resident_mb: u32,
    /// The start time of each request in milliseconds, and its latency in microseconds.
    pub(crate) requests: Vec<(f64, f64)>,
    /// Start and end of the migration.
    pub(crate) move_ms: [f64; 2],
}

pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let engines: &[Engine] = if args.without_criu { &[Engine::Migd] } else { &Engine::ALL };
    let testbed = Testbed::create()?;
    let timeline = run(&testbed, engines, Duration::from_millis(args.margin_ms), args.resident_mb)?;
    drop(testbed);
    args.output.emit(&timeline)?;
    Ok(if timeline.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(crate) fn run(
    testbed: &Testbed,
    engines: &[Engine],
    margin: Duration,
    resident_mb: u32,
) -> anyhow::Result<Timeline> {
    let mut timeline =
        Timeline { bulk: vec![], rr: vec![], unavailable: vec![], failed: vec![], machine: Machine::detect(testbed) };
    for &engine in engines {
        if let Some(reason) = testbed.unavailable(engine.stack()) {
            timeline.unavailable.push(format!("{}: {reason}", engine.name()));
            continue;
        }
        let recorded = record(testbed, engine, margin, resident_mb, &mut timeline);
        testbed.check()?;
        // One failure must not discard the other results. It is shown, and the exit status reports it.
        if let Err(error) = recorded {
            let failure = format!("a timeline of {}: {error:#}", engine.name());
            eprintln!("{failure}");
            timeline.failed.push(failure);
        }
    }
    Ok(timeline)
}

fn record(
    testbed: &Testbed,
    engine: Engine,
    margin: Duration,
    resident_mb: u32,
    timeline: &mut Timeline,
) -> anyhow::Result<()> {
    eprintln!("{}: request latency during a migration", engine.name());
    timeline.rr.push(requests(testbed, engine, margin, resident_mb)?);
    for direction in [Direction::Send, Direction::Receive] {
        eprintln!("{}: bulk throughput during a migration, {direction:?}", engine.name());
        timeline.bulk.push(bulk(testbed, engine, direction, margin)?);
    }
    Ok(())
}

fn requests(testbed: &Testbed, engine: Engine, margin: Duration, resident_mb: u32) -> anyhow::Result<RequestLine> {
    let program = Program::Resident(Size { resident_mb, ..Size::default() });
    let mut server = testbed.start(engine.stack(), "timeline-rr", program)?;
    testbed.wait_until_listening(server.address())?;
    let socket = testbed.client()?.run(|| super::stream::connect(server.address()))?;
    let sampler = Exchange::over(socket)?.record();
    testbed.sleep(WARM_UP + margin)?;
    let moved = server.migrate()?;
    testbed.sleep(margin)?;
    let operations = sampler.stop().context("the client's connection broke")?;
    let origin = moved.began - margin;
    let requests = operations
        .iter()
        .filter(|operation| operation.began >= origin)
        .map(|operation| {
            let latency_us = operation.duration().as_secs_f64() * 1e6;
            (ms(operation.began - origin), rounded(latency_us))
        })
        .collect();
    let move_ms = [ms(moved.began - origin), ms(moved.ended - origin)];
    Ok(RequestLine { engine, resident_mb, requests, move_ms })
}

fn bulk(testbed: &Testbed, engine: Engine, direction: Direction, margin: Duration) -> anyhow::Result<BulkLine> {
    let name = format!("timeline-{direction:?}").to_lowercase();
    let mut server = testbed.start(engine.stack(), &name, Program::Peer)?;
    let bulk = Bulk::start_fine_grained(&testbed.client()?, server.address(), direction)?;
    testbed.sleep(WARM_UP)?;
    let origin = Instant::now();
    let done = std::sync::atomic::AtomicBool::new(false);
    let (moved, gbit_s) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| sample(&bulk, origin, &done));
        let moved = testbed.sleep(margin).and_then(|()| server.migrate());
        let slept = testbed.sleep(margin);
        done.store(true, std::sync::atomic::Ordering::Relaxed);
        let gbit_s = sampler.join().unwrap_or_default();
        slept.and(moved).map(|moved| (moved, gbit_s))
    })?;
    let move_ms = [ms(moved.began - origin), ms(moved.ended - origin)];
    let step_ms = u64::try_from(STEP.as_millis()).unwrap_or(u64::MAX);
    Ok(BulkLine { engine, direction, step_ms, gbit_s, move_ms })
}

/// Measures the rate in each step until `done`.
fn sample(bulk: &Bulk, origin: Instant, done: &std::sync::atomic::AtomicBool) -> Vec<f64> {
    let mut rates = Vec::new();
    let mut before = (origin, bulk.bytes());
    let mut next = origin;
    while !done.load(std::sync::atomic::Ordering::Relaxed) {
        next += STEP;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        let now = (Instant::now(), bulk.bytes());
        // Exact up to 2^53 bytes.
        #[allow(clippy::cast_precision_loss)]
        let bits = (now.1 - before.1) as f64 * 8.0;
        rates.push(rounded(bits / (now.0 - before.0).as_secs_f64() / 1e9));
        before = now;
    }
    rates
}

fn ms(duration: Duration) -> f64 {
    rounded(duration.as_secs_f64() * 1e3)
}

impl RequestLine {
    /// The median latency before the migration and the maximum latency overall, in microseconds.
    pub(crate) fn summary(&self) -> (f64, f64) {
        let before = self.requests.iter().filter(|(at, _)| *at < self.move_ms[0]);
        // Microseconds, far below 2^32.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let mut before: Vec<u32> = before.map(|(_, us)| (us * 1000.0) as u32).collect();
        before.sort_unstable();
        let longest = self.requests.iter().map(|(_, us)| *us).fold(0.0, f64::max);
        (f64::from(quantile(&before, 0.5)) / 1000.0, longest)
    }
}

impl BulkLine {
    /// The total length of the intervals without data since the migration started, in milliseconds.
    pub(crate) fn silent_ms(&self) -> u64 {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let first = (self.move_ms[0] / self.step_ms as f64) as usize;
        let silent = self.gbit_s.iter().skip(first).filter(|rate| **rate == 0.0).count();
        silent as u64 * self.step_ms
    }
}
