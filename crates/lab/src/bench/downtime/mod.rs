//! `migd bench downtime`: the client stall during a migration by migd and by CRIU, as a function of the server's
//! memory, dirty rate and connections.
//!
//! One client exchanges single bytes back to back on one connection; its stall is the longest round trip that overlaps
//! the migration. Afterwards every other connection must still echo.

mod show;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::chart::colour;
use super::latency::Exchange;
use super::machine::Machine;
use super::output::Output;
use super::pauses::{Watch, within};
use super::programs::Program;
use super::resident::Size;
use super::stack::Stack;
use super::statistics::{Spread, rounded};
use super::stream::connect;
use super::testbed::{Migration, Testbed};
use crate::demo::longest_operation;

/// How long after a migration round trips still count towards its stall.
const SETTLE: Duration = Duration::from_millis(300);
/// The phases of a migration that precede the pause.
const PHASES_BEFORE_PAUSE: [&str; 3] = ["connect", "offer", "precopy"];
/// Number of threads that open connections.
const OPENERS: u32 = 8;

/// Arguments of `migd bench downtime`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Maximum number of rounds
    #[arg(long, value_name = "N", default_value_t = 5)]
    rounds: u32,
    /// Time budget in minutes; no round starts that would exceed it
    #[arg(long, value_name = "N", default_value_t = 20.0)]
    minutes: f64,
    /// Run one round of a few workloads (under two minutes)
    #[arg(long)]
    quick: bool,
    /// Measure only this workload: memory in MB, dirty rate in MB/s, connections, and optionally threads=N, mappings=N
    /// or processes=N (repeatable)
    #[arg(long = "point", value_name = "MB,MB/S,N", value_parser = parse_point)]
    points: Vec<Point>,
    /// Skip CRIU
    #[arg(long)]
    without_criu: bool,
    /// Also measure migd between nodes with unencrypted links
    #[arg(long, alias = "with-plain")]
    with_unencrypted: bool,
    /// Also measure this other migd binary, with unencrypted links
    #[arg(long, value_name = "PATH")]
    with_release: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// The tool that migrates the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Engine {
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
    pub(super) const ALL: [Engine; 2] = [Engine::Migd, Engine::Criu];

    pub(super) fn name(self) -> &'static str {
        match self {
            Engine::Migd => "migd",
            Engine::Criu => "criu",
            Engine::MigdPlain => "migd-plain",
            Engine::MigdOther => "migd-other",
        }
    }

    /// The engine's name in prose and table headers.
    pub(super) fn label(self) -> &'static str {
        if self == Engine::Criu { "CRIU" } else { self.name() }
    }

    /// The engine's name in chart legends, which must state CRIU's conditions.
    pub(super) fn legend(self) -> &'static str {
        if self == Engine::Criu { "CRIU (dump and restore, no pre-copy)" } else { self.name() }
    }

    /// The engine's color in charts.
    pub(super) fn colour(self) -> &'static str {
        colour(match self {
            Engine::Migd | Engine::MigdPlain | Engine::MigdOther => Stack::Migd,
            Engine::Criu => Stack::Criu,
        })
    }

    pub(super) fn stack(self) -> Stack {
        match self {
            Engine::Migd | Engine::MigdPlain | Engine::MigdOther => Stack::MigdMoved,
            Engine::Criu => Stack::Criu,
        }
    }
}

/// A workload: the server to migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Point {
    size: Size,
    connections: u32,
}

const fn point(resident_mb: u32, dirty_mb_s: u32, connections: u32) -> Point {
    Point { size: Size { resident_mb, dirty_mb_s, threads: 0, mappings: 0, processes: 0 }, connections }
}

fn parse_point(text: &str) -> Result<Point, String> {
    let wanted = || "expected three numbers: memory in MB, dirty rate in MB/s, connections (at least one)".to_owned();
    let words: Vec<&str> = text.split(',').map(str::trim).collect();
    let (first, rest) = words.split_at_checked(3).ok_or_else(wanted)?;
    let numbers: Vec<u32> = first.iter().filter_map(|number| number.parse().ok()).collect();
    let mut point = match numbers[..] {
        [resident_mb, dirty_mb_s, connections] if connections > 0 => point(resident_mb, dirty_mb_s, connections),
        _ => return Err(wanted()),
    };
    for word in rest {
        let (name, count) = word.split_once('=').unwrap_or((word, ""));
        let count = count.parse().map_err(|_| format!("expected NAME=N, such as threads=2000, instead of {word:?}"))?;
        match name {
            "threads" => point.size.threads = count,
            "mappings" => point.size.mappings = count,
            "processes" => point.size.processes = count,
            _ => return Err(format!("expected threads, mappings or processes instead of {name:?}")),
        }
    }
    Ok(point)
}

/// The workloads of a full run: memory in MB, dirty rate in MB/s, connections.
const FULL: [Point; 15] = [
    point(1, 0, 1),
    point(64, 0, 1),
    point(256, 0, 1),
    point(1024, 0, 1),
    point(4096, 0, 1),
    point(1024, 100, 1),
    point(1024, 500, 1),
    point(64, 100, 1),
    point(64, 500, 1),
    point(1, 0, 100),
    point(1, 0, 1000),
    point(1, 0, 10_000),
    Point { size: Size { threads: 2000, ..point(1, 0, 1).size }, connections: 1 },
    Point { size: Size { mappings: 60_000, ..point(1, 0, 1).size }, connections: 1 },
    Point { size: Size { processes: 50, ..point(1, 0, 1).size }, connections: 1 },
];
const QUICK: [Point; 4] = [point(1, 0, 1), point(256, 0, 1), point(256, 100, 1), point(1, 0, 1000)];

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Point { size: Size { resident_mb, dirty_mb_s, threads, mappings, processes }, connections } = self;
        write!(f, "{resident_mb} MB, {dirty_mb_s} MB/s dirtied, {connections} connections")?;
        let further = [(threads, "threads"), (mappings, "mappings"), (processes, "processes")];
        further.iter().filter(|(count, _)| **count > 0).try_for_each(|(count, name)| write!(f, ", {count} {name}"))
    }
}

/// The output of `--json`.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Downtime {
    pub(super) runs: Vec<Run>,
    /// Measurements that are not possible, with the reason.
    pub(super) unavailable: Vec<String>,
    /// Migrations that failed, with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) failed: Vec<String>,
    pub(super) seconds: f64,
    pub(super) machine: Machine,
}

/// The results of one point with one engine.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Run {
    pub(super) engine: Engine,
    pub(super) resident_mb: u32,
    pub(super) dirty_mb_s: u32,
    pub(super) connections: u32,
    /// Additional threads, mappings and processes.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) threads: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) mappings: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) processes: u32,
    /// The client stall.
    pub(super) stall_ms: Spread,
    /// Median duration of each phase. Names that start with "target" overlap the source's phases, and those with "criu"
    /// are CRIU's own statistics. "first byte" is the remainder of the stall, and "machine stopped" is the part of the
    /// stall in which the hypervisor ran no CPU of this machine.
    #[serde(serialize_with = "as_map")]
    pub(super) phases_ms: Vec<(String, f64)>,
    /// From the request to the end of the migration.
    pub(super) total_ms: Spread,
    /// Pre-copy throughput in MB/s; `None` for CRIU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) precopy_mb_s: Option<Spread>,
    pub(super) rounds: usize,
}

impl Run {
    /// Whether the server has no additional threads, mappings or processes.
    fn is_simple(&self) -> bool {
        self.threads + self.mappings + self.processes == 0
    }
}

/// The timings of one migration.
struct Timed {
    stall_ms: f64,
    total_ms: f64,
    precopy_ms: Option<f64>,
    phases: Vec<(String, f64)>,
}

pub(super) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let points = if args.points.is_empty() { points(args.quick) } else { &args.points };
    let rounds = if args.quick { 1 } else { args.rounds };
    let mut own_testbeds = BTreeMap::new();
    if args.with_unencrypted {
        own_testbeds.insert(Engine::MigdPlain, Testbed::create_unencrypted()?);
    }
    if let Some(program) = &args.with_release {
        own_testbeds.insert(Engine::MigdOther, Testbed::create_with_binary(program)?);
    }
    let mut engines = vec![Engine::Migd];
    engines.extend(own_testbeds.keys());
    engines.extend((!args.without_criu).then_some(Engine::Criu));
    let testbed = Testbed::create()?;
    let time = Duration::from_secs_f64(args.minutes.max(0.0) * 60.0);
    let downtime = run(&testbed, &own_testbeds, &engines, points, 1..=rounds, time)?;
    drop((testbed, own_testbeds));
    args.output.emit(&downtime)?;
    Ok(if downtime.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The points of a full or a quick run.
pub(super) fn points(quick: bool) -> &'static [Point] {
    if quick { &QUICK } else { &FULL }
}

/// Runs the minimum of `rounds`, and more until their maximum or `time` is reached. Engines in `own_testbeds` use those
/// labs instead of `testbed`.
pub(super) fn run(
    testbed: &Testbed,
    own_testbeds: &BTreeMap<Engine, Testbed>,
    engines: &[Engine],
    points: &[Point],
    rounds: RangeInclusive<u32>,
    time: Duration,
) -> anyhow::Result<Downtime> {
    let (least, rounds) = rounds.into_inner();
    anyhow::ensure!(rounds > 0, "at least one round is needed");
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
    let mut timed: BTreeMap<(Point, Engine), Vec<Timed>> = BTreeMap::new();
    let began = Instant::now();
    for round in 1..=rounds {
        for &point in points {
            for &engine in &usable {
                let what = format!("{}: {point}", engine.name());
                let testbed = own_testbeds.get(&engine).unwrap_or(testbed);
                match once(testbed, engine, point, round) {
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

fn once(testbed: &Testbed, engine: Engine, point: Point, round: u32) -> anyhow::Result<Timed> {
    let Point { size, connections } = point;
    let name =
        format!("resident-{}-{round}", size.arguments().into_iter().skip(1).step_by(2).collect::<Vec<_>>().join("-"));
    let mut server = testbed.start(engine.stack(), &format!("{name}-{connections}"), Program::Resident(size))?;
    // The server listens once its memory is filled.
    testbed.wait_until_listening(server.address())?;
    let mut idle = open(testbed, server.address(), connections - 1).context("can't open the connections")?;
    let socket = testbed.client()?.run(|| connect(server.address()))?;
    let sampler = Exchange::over(socket)?.record();
    let watch = Watch::start();
    testbed.sleep(Duration::from_millis(300))?;
    let moved = server.migrate();
    testbed.sleep(SETTLE)?;
    let operations = sampler.stop().context("the client's connection broke");
    let pauses = watch.and_then(Watch::stop);
    let moved = moved?;
    let operations = operations?;
    for socket in &mut idle {
        echoes(socket).context("an idle connection broke during the migration")?;
    }
    let Migration { began, ended, downtime_ms, mut phases } = moved;
    let stall = longest_operation(&operations, began, ended + SETTLE).context("the client exchanged nothing")?;
    let stall_ms = stall.duration().as_secs_f64() * 1e3;
    let precopy_ms = phases.iter().find(|(name, _)| name == "precopy").map(|(_, ms)| *ms);
    // Phases before the pause don't contribute to the stall.
    phases.retain(|(name, _)| !PHASES_BEFORE_PAUSE.contains(&name.as_str()));
    phases.push(("first byte".to_owned(), (stall_ms - downtime_ms).max(0.0)));
    if let Ok(pauses) = pauses {
        phases.push(("machine stopped".to_owned(), within(&pauses, stall.began..stall.ended).as_secs_f64() * 1e3));
    }
    Ok(Timed { stall_ms, total_ms: (ended - began).as_secs_f64() * 1e3, precopy_ms, phases })
}

/// Opens connections, and has each echo once. Uses several threads, because a single one would wait for each handshake.
fn open(testbed: &Testbed, server: SocketAddr, count: u32) -> anyhow::Result<Vec<TcpStream>> {
    let client = testbed.client()?;
    let share = |opener: u32| (0..count).skip(opener as usize).step_by(OPENERS as usize).count();
    let opened: Vec<std::io::Result<Vec<TcpStream>>> = std::thread::scope(|scope| {
        let openers: Vec<_> = (0..OPENERS)
            .map(|opener| {
                let client = &client;
                scope.spawn(move || {
                    client.run(|| {
                        let mut sockets = Vec::new();
                        for _ in 0..share(opener) {
                            let mut socket = connect(server)?;
                            socket.set_read_timeout(Some(Duration::from_secs(60)))?;
                            echoes(&mut socket)?;
                            sockets.push(socket);
                        }
                        Ok(sockets)
                    })
                })
            })
            .collect();
        let panicked = |_| Err(std::io::Error::other("a thread that opens connections panicked"));
        openers.into_iter().map(|opener| opener.join().unwrap_or_else(panicked)).collect()
    });
    let mut all = Vec::new();
    for sockets in opened {
        all.extend(sockets?);
    }
    Ok(all)
}

fn echoes(socket: &mut TcpStream) -> std::io::Result<()> {
    let mut byte = [0x42];
    socket.write_all(&byte)?;
    socket.read_exact(&mut byte)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u32) -> bool {
    *count == 0
}

fn as_map<S: serde::Serializer>(pairs: &[(String, f64)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().map(|(name, ms)| (name, ms)))
}

impl Run {
    fn of(engine: Engine, point: Point, timed: &[Timed]) -> Run {
        // The phases in the order in which they happen.
        let mut by_phase: Vec<(String, Vec<f64>)> = Vec::new();
        for (name, ms) in timed.iter().flat_map(|one| &one.phases) {
            match by_phase.iter_mut().find(|(known, _)| known == name) {
                Some((_, all)) => all.push(*ms),
                None => by_phase.push((name.clone(), vec![*ms])),
            }
        }
        let rate = |ms: f64| f64::from(point.size.resident_mb) / ms * 1e3;
        let rates: Vec<f64> = timed.iter().filter_map(|one| one.precopy_ms).map(rate).collect();
        Run {
            engine,
            resident_mb: point.size.resident_mb,
            dirty_mb_s: point.size.dirty_mb_s,
            connections: point.connections,
            threads: point.size.threads,
            mappings: point.size.mappings,
            processes: point.size.processes,
            stall_ms: Spread::of(timed.iter().map(|one| one.stall_ms).collect()),
            phases_ms: by_phase.into_iter().map(|(name, ms)| (name, Spread::of(ms).median)).collect(),
            total_ms: Spread::of(timed.iter().map(|one| one.total_ms).collect()),
            precopy_mb_s: (!rates.is_empty()).then(|| Spread::of(rates)),
            rounds: timed.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_format_is_stable() {
        let timed = Timed { stall_ms: 12.5, total_ms: 80.0, precopy_ms: None, phases: vec![("freeze".into(), 2.0)] };
        let run = Run::of(Engine::Migd, point(1, 0, 1), &[timed]);
        let expected = r#"{"engine":"migd","resident_mb":1,"dirty_mb_s":0,"connections":1,"#.to_owned()
            + r#""stall_ms":{"median":12.5,"min":12.5,"max":12.5},"phases_ms":{"freeze":2.0},"#
            + r#""total_ms":{"median":80.0,"min":80.0,"max":80.0},"rounds":1}"#;
        assert_eq!(serde_json::to_string(&run).expect("plain data"), expected);
    }
}
