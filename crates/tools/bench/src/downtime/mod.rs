//! `migd bench downtime`: the client stall during a migration by migd and by CRIU, as a function of the server's
//! memory, dirty rate and connections.
//!
//! One client sends requests on one connection; its stall is the longest round trip that overlaps the migration.
//! Afterwards the server's data and its other connections are verified.
//!
//! This module measures *points*: synthetic servers, each started for one migration, with the engines taking turns.
//! [`scenarios`] measures named workloads.

mod figures;
mod scenarios;
mod services;
mod session;
mod show;
mod workload;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;
use lab::Shaping;
use serde::{Deserialize, Serialize};

use self::figures::{Costs, Sample, phases_ms, spread};
use self::session::Session;
use self::workload::{FULL, Point, QUICK, Workload, parse_point};
use crate::chart::colour;
use crate::machine::Machine;
use crate::output::Output;
use crate::pauses::Watch;
use crate::stack::Stack;
use crate::statistics::{Spread, rounded};
use crate::testbed::{MoveOptions, Setup, Testbed};

const CRIU_CONDITIONS: [&str; 3] = [
    "CRIU runs without pre-copy, so its stall includes copying all memory. Its `pre-dump` would shorten the stall of \
     large servers, but needs soft-dirty tracking, which the kernel of the published results lacks.",
    "Packets are dropped while CRIU works, so its stall includes the client's retransmission backoff (200 ms or more). \
     migd queues them.",
    "CRIU's image stays in shared memory. migd sends every byte over an encrypted TCP connection.",
];

/// Arguments of `migd bench downtime`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Maximum number of rounds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Time budget in minutes, except for scenarios; no round starts that would exceed it
    #[arg(long, value_name = "N", default_value_t = 20.0)]
    minutes: f64,
    /// Run one round of a few workloads (under two minutes)
    #[arg(long)]
    quick: bool,
    /// Measure only this workload: memory in MB, dirty rate in MB/s or `max`, connections, and optionally random,
    /// threads=N, mappings=N, processes=N, or active=PERCENT of the connections, threads and processes (repeatable)
    #[arg(long = "point", value_name = "MB,MB/S,N", value_parser = parse_point)]
    points: Vec<Point>,
    /// Measure this named workload instead, by migrating one server back and forth (repeatable); `links` selects
    /// those with distant nodes or slow clients, which run beside plain TCP and with both TCP engines
    #[arg(long = "scenario", value_name = "NAME", value_delimiter = ',', conflicts_with = "points", value_parser = scenario_names())]
    scenarios: Vec<String>,
    /// Memory of the scenarios' large servers in MB, instead of their own
    #[arg(long, value_name = "N", requires = "scenarios", value_parser = clap::value_parser!(u32).range(16..))]
    memory_mb: Option<u32>,
    /// Size of the scenarios' volumes in MB, instead of their own
    #[arg(long, value_name = "N", requires = "scenarios")]
    volume_mb: Option<u32>,
    /// Rounds of each scenario for CRIU and the other migd binary [default: as --rounds]
    #[arg(long, value_name = "N", requires = "scenarios", value_parser = clap::value_parser!(u32).range(1..))]
    baseline_rounds: Option<u32>,
    /// Merge the scenarios' results into this JSON file, and write them as Markdown beside it
    #[arg(long, value_name = "FILE", requires = "scenarios")]
    save: Option<PathBuf>,
    /// Seconds after which a migration counts as failed; also limits a scenario's rounds of CRIU and the other binary
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    time_limit: u32,
    #[command(flatten)]
    link: Shaping,
    /// Requests per second of the client; 0 sends them back to back [default: 0, or the scenario's]
    #[arg(long, value_name = "N")]
    client_rate: Option<u32>,
    /// Pass --tcp to `migd run`, except for the other migd binary outside the scenarios of `links`
    #[arg(long, value_name = "ENGINE", conflicts_with = "save")]
    tcp: Option<api::TcpEngine>,
    /// Pass --post-copy to `migd move`
    #[arg(long)]
    post_copy: bool,
    /// Pass --no-throttle to `migd move`
    #[arg(long)]
    no_throttle: bool,
    /// Pass --max-downtime to `migd move`
    #[arg(long, value_name = "TIME")]
    max_downtime: Option<String>,
    /// Pass --bandwidth to `migd move`
    #[arg(long, value_name = "RATE")]
    bandwidth: Option<String>,
    /// Skip CRIU
    #[arg(long)]
    without_criu: bool,
    /// Also measure migd between nodes with unencrypted links
    #[arg(long)]
    with_unencrypted: bool,
    /// Also measure this other migd binary, without the options for `migd move`; its links are unencrypted with
    /// --with-unencrypted
    #[arg(long, value_name = "PATH")]
    with_release: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

fn scenario_names() -> PossibleValuesParser {
    PossibleValuesParser::new(
        workload::scenarios().into_iter().map(|(name, _)| name).chain([scenarios::LINKS, scenarios::ALL]),
    )
}

impl Args {
    fn rounds(&self) -> u32 {
        if self.quick { 1 } else { self.rounds }
    }

    fn engines(&self) -> Vec<Engine> {
        let optional = [
            self.with_unencrypted.then_some(Engine::MigdPlain),
            self.with_release.is_some().then_some(Engine::MigdOther),
            (!self.without_criu).then_some(Engine::Criu),
        ];
        [Engine::Migd].into_iter().chain(optional.into_iter().flatten()).collect()
    }

    /// Applies the options that override a workload's conditions.
    fn adjust(&self, workload: Workload) -> Workload {
        Workload {
            link: self.link.or(workload.link),
            client_rate: self.client_rate.unwrap_or(workload.client_rate),
            post_copy: self.post_copy || workload.post_copy,
            ..workload
        }
    }

    fn setup(&self, engine: Engine, link: Shaping) -> Setup {
        Setup {
            binary: self.with_release.clone().filter(|_| engine == Engine::MigdOther),
            unencrypted: self.with_unencrypted && matches!(engine, Engine::MigdPlain | Engine::MigdOther),
            link,
            tcp: self.tcp.filter(|_| !engine.is_baseline()),
            ..Setup::default()
        }
    }

    fn move_options(&self, engine: Engine, workload: Workload) -> MoveOptions {
        let arguments = [
            workload.post_copy.then(|| "--post-copy".to_owned()),
            self.no_throttle.then(|| "--no-throttle".to_owned()),
            self.max_downtime.as_ref().map(|time| format!("--max-downtime={time}")),
            self.bandwidth.as_ref().map(|rate| format!("--bandwidth={rate}")),
        ];
        let arguments = arguments.into_iter().flatten().filter(|_| !engine.is_baseline()).collect();
        MoveOptions { arguments, time_limit: Duration::from_secs(self.time_limit.into()) }
    }
}

/// The tool that migrates the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Engine {
    Migd,
    Criu,
    /// migd with unencrypted links.
    #[serde(rename = "migd-plain")]
    MigdPlain,
    /// Another release of migd.
    #[serde(rename = "migd-other")]
    MigdOther,
}

impl Engine {
    pub(crate) const ALL: [Engine; 2] = [Engine::Migd, Engine::Criu];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Engine::Migd => "migd",
            Engine::Criu => "criu",
            Engine::MigdPlain => "migd-plain",
            Engine::MigdOther => "migd-other",
        }
    }

    /// Whether the engine is only measured for comparison.
    fn is_baseline(self) -> bool {
        matches!(self, Engine::Criu | Engine::MigdOther)
    }

    /// The engine's name in prose and table headers.
    pub(crate) fn label(self) -> &'static str {
        if self == Engine::Criu { "CRIU" } else { self.name() }
    }

    /// The engine's name in chart legends, which must state CRIU's conditions.
    pub(crate) fn legend(self) -> &'static str {
        if self == Engine::Criu { "CRIU (dump and restore, no pre-copy)" } else { self.name() }
    }

    /// The engine's color in charts.
    pub(crate) fn colour(self) -> plotters::style::RGBColor {
        colour(match self {
            Engine::Migd | Engine::MigdPlain | Engine::MigdOther => Stack::Migd,
            Engine::Criu => Stack::Criu,
        })
    }

    pub(crate) fn stack(self) -> Stack {
        match self {
            Engine::Migd | Engine::MigdPlain | Engine::MigdOther => Stack::MigdMoved,
            Engine::Criu => Stack::Criu,
        }
    }
}

/// The output of `--json`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Downtime {
    pub(crate) runs: Vec<Run>,
    /// Measurements that are not possible, with the reason.
    pub(crate) unavailable: Vec<String>,
    /// Migrations that failed, with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed: Vec<String>,
    pub(crate) seconds: f64,
    pub(crate) machine: Machine,
}

/// The results of one point with one engine.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Run {
    pub(crate) engine: Engine,
    pub(crate) resident_mb: u32,
    pub(crate) dirty_mb_s: u32,
    pub(crate) connections: u32,
    /// Additional threads, mappings and processes.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) threads: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) mappings: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) processes: u32,
    /// The share of the connections, threads and processes that isn't idle.
    #[serde(skip_serializing_if = "is_zero")]
    active_percent: u32,
    /// Whether the server writes to random pages, and whether it rewrites them as fast as it can.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    random: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    full_speed: bool,
    /// The client stall.
    pub(crate) stall_ms: Spread,
    /// Median duration of each phase. Names that start with "target" overlap the source's phases, and those with "criu"
    /// are CRIU's own statistics. "first byte" is the remainder of the stall, and "machine stopped" is the part of the
    /// stall in which the hypervisor ran no CPU of this machine.
    #[serde(serialize_with = "as_map")]
    pub(crate) phases_ms: Vec<(String, f64)>,
    /// From the request to the end of the migration.
    pub(crate) total_ms: Spread,
    /// Pre-copy throughput in MB/s; `None` for CRIU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) precopy_mb_s: Option<Spread>,
    pub(crate) rounds: usize,
    #[serde(flatten)]
    costs: Costs,
}

impl Run {
    /// Whether the server has no additional threads, mappings or processes, and at most a steady sequential writer.
    fn is_simple(&self) -> bool {
        self.threads + self.mappings + self.processes + self.active_percent == 0 && !self.random && !self.full_speed
    }
}

pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    if !args.scenarios.is_empty() {
        return scenarios::main(args);
    }
    let points = if args.points.is_empty() { points(args.quick) } else { &args.points };
    let mut engines = args.engines();
    // CRIU's image does not cross the link.
    engines.retain(|engine| *engine != Engine::Criu || args.link.is_none());
    let mut testbeds = BTreeMap::new();
    for &engine in engines.iter().filter(|engine| **engine != Engine::Criu) {
        testbeds.insert(engine, Testbed::create_with(&args.setup(engine, args.link))?);
    }
    let testbed = &testbeds[&Engine::Migd];
    let time = Duration::from_secs_f64(args.minutes.max(0.0) * 60.0);
    let downtime = measure(testbed, &engines, points, 1..=args.rounds(), time, |engine, name, point| {
        let workload = args.adjust(Workload::of(point));
        let mut session = Session::start(testbeds.get(&engine).unwrap_or(testbed), engine.stack(), name, workload)?;
        session.measure(&args.move_options(engine, workload), !engine.is_baseline())
    })?;
    drop(testbeds);
    args.output.emit(&downtime)?;
    Ok(if downtime.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The points of a full or a quick run.
pub(crate) fn points(quick: bool) -> &'static [Point] {
    if quick { &QUICK } else { &FULL }
}

/// Measures migd and CRIU with default options. Runs the minimum of `rounds`, and more until their maximum or `time`
/// is reached.
pub(crate) fn run(
    testbed: &Testbed,
    points: &[Point],
    rounds: RangeInclusive<u32>,
    time: Duration,
) -> anyhow::Result<Downtime> {
    let options = MoveOptions { arguments: Vec::new(), time_limit: Duration::MAX };
    measure(testbed, &Engine::ALL, points, rounds, time, |engine, name, point| {
        Session::start(testbed, engine.stack(), name, Workload::of(point))?.measure(&options, false)
    })
}

/// Calls `once` with a new job name for each round, point and engine.
fn measure(
    testbed: &Testbed,
    engines: &[Engine],
    points: &[Point],
    rounds: RangeInclusive<u32>,
    time: Duration,
    once: impl Fn(Engine, &str, Point) -> anyhow::Result<Sample>,
) -> anyhow::Result<Downtime> {
    let (least, rounds) = rounds.into_inner();
    let mut unavailable = Vec::new();
    let mut usable = Vec::new();
    for &engine in engines {
        match testbed.unavailable(engine.stack()) {
            None => usable.push(engine),
            Some(reason) => unavailable.push(format!("{}: {reason}", engine.name())),
        }
    }
    if let Err(error) = Watch::start().and_then(Watch::stop) {
        unavailable.push(format!("detection of hypervisor pauses, which needs real-time priority: {error}"));
    }
    let mut failed = Vec::new();
    let mut timed: BTreeMap<(Point, Engine), Vec<Sample>> = BTreeMap::new();
    let began = Instant::now();
    for round in 1..=rounds {
        for (index, &point) in points.iter().enumerate() {
            for &engine in &usable {
                let what = format!("{}: {point}", engine.name());
                match once(engine, &format!("resident-{index}-{round}"), point) {
                    Ok(one) => {
                        eprintln!("round {round} of {rounds}, {what}: {:.1} ms", one.stall_ms);
                        timed.entry((point, engine)).or_default().push(one);
                    }
                    Err(error) => {
                        testbed.check()?;
                        // One failure must not discard the other results. It is shown, and the exit status reports it.
                        let failure = format!("{what}: {error:#}");
                        eprintln!("{failure}");
                        if !failed.contains(&failure) {
                            failed.push(failure);
                        }
                    }
                }
                testbed.check()?;
            }
        }
        // Another round of the same length must fit.
        let spent = began.elapsed();
        if spent + spent / round > time && (least..rounds).contains(&round) {
            eprintln!("{round} rounds took {:.0} s: the time budget allows no more", spent.as_secs_f64());
            break;
        }
    }
    let mut runs = Vec::new();
    for &point in points {
        let of = |engine: &Engine| timed.get(&(point, *engine)).map(|timed| Run::of(*engine, point, timed));
        runs.extend(usable.iter().filter_map(of));
    }
    let seconds = rounded(began.elapsed().as_secs_f64());
    Ok(Downtime { runs, unavailable, failed, seconds, machine: Machine::detect(testbed) })
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u32) -> bool {
    *count == 0
}

fn as_map<S: serde::Serializer>(pairs: &[(String, f64)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().map(|(name, ms)| (name, ms)))
}

impl Run {
    fn of(engine: Engine, point: Point, timed: &[Sample]) -> Run {
        Run {
            engine,
            resident_mb: point.size.resident_mb,
            dirty_mb_s: point.size.dirty_mb_s,
            connections: point.connections,
            threads: point.size.threads,
            mappings: point.size.mappings,
            processes: point.size.processes,
            active_percent: point.size.active_percent,
            random: point.size.random,
            full_speed: point.size.full_speed,
            stall_ms: Spread::of(timed.iter().map(|one| one.stall_ms).collect()),
            phases_ms: phases_ms(timed),
            total_ms: Spread::of(timed.iter().map(|one| one.total_ms).collect()),
            precopy_mb_s: spread(timed, |one| Some(f64::from(point.size.resident_mb) / one.precopy_ms? * 1e3)),
            rounds: timed.len(),
            costs: Costs::of(timed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_format_is_stable() {
        let timed =
            Sample { stall_ms: 12.5, total_ms: 80.0, phases: vec![("freeze".into(), 2.0)], ..Sample::default() };
        let run = Run::of(Engine::Migd, workload::point(1, 0, 1), &[timed]);
        let expected = r#"{"engine":"migd","resident_mb":1,"dirty_mb_s":0,"connections":1,"#.to_owned()
            + r#""stall_ms":{"median":12.5,"min":12.5,"max":12.5},"phases_ms":{"freeze":2.0},"#
            + r#""total_ms":{"median":80.0,"min":80.0,"max":80.0},"rounds":1,"#;
        let json = serde_json::to_string(&run).expect("plain data");
        assert!(json.starts_with(&expected), "{json}");
    }
}
