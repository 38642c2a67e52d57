//! `migd bench published`: the throughput of a published port, relative to that of the job's own address.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use serde::Serialize;

use crate::programs::Program;
use crate::statistics::Spread;
use crate::stream::{Bulk, Direction};
use crate::testbed::{SOURCE, TARGET, Testbed};

/// How long streams run before each measurement, so that windows and buffers have grown.
const WARM_UP: Duration = Duration::from_millis(300);
const NODE_PORT: u16 = 8080;

/// Arguments of `migd bench published`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print as JSON
    #[arg(long)]
    json: bool,
    /// Number of measurements per combination
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each measurement in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    interval_ms: u64,
}

#[derive(Debug, Serialize)]
struct Run {
    direction: Direction,
    streams: u32,
    direct_gbit_s: Spread,
    /// The ratios to the direct throughput of the same round, through the job's node and through another.
    own_node: Spread,
    other_node: Spread,
}

pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let testbed = Testbed::create()?;
    let (argv, port) = (Program::Peer.argv(testbed.files())?, Program::Peer.port());
    let argv: Vec<_> = argv.iter().map(String::as_str).collect();
    let server = testbed.start_command("peer", &["--publish", &format!("{NODE_PORT}:{port}")], &argv, port)?;
    let published = |node| Some(SocketAddr::from((testbed.lab().layout().member(node)?.address, NODE_PORT)));
    let [own, other] = [SOURCE, TARGET].map(|node| published(node).context("the lab lacks a node"));
    let addresses = [server.address(), own?, other?];
    let mut runs = Vec::new();
    for (streams, direction) in [1, 8].into_iter().flat_map(|n| [(n, Direction::Send), (n, Direction::Receive)]) {
        let mut rounds = Vec::new();
        for round in 0..args.rounds as usize {
            let mut gbit_s = [0.0; 3];
            // Each path takes each place in the order equally often.
            for path in (round..round + 3).map(|turn| turn % 3) {
                let bulk = Bulk::start(&testbed.client()?, addresses[path], direction, streams)?;
                testbed.sleep(WARM_UP)?;
                gbit_s[path] = bulk.measure(Duration::from_millis(args.interval_ms))?;
            }
            rounds.push(gbit_s);
        }
        let [own_node, other_node] =
            [1, 2].map(|path| Spread::of(rounds.iter().map(|all| all[path] / all[0]).collect()));
        let direct_gbit_s = Spread::of(rounds.iter().map(|all| all[0]).collect());
        runs.push(Run { direction, streams, direct_gbit_s, own_node, other_node });
    }
    if args.json {
        host::stdout::print_json(&runs)?;
    } else {
        host::stdout::print(&table(&runs))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn table(runs: &[Run]) -> String {
    let line = |[direction, streams, direct, own, other]: [&str; 5]| {
        format!("{direction:<10} {streams:<8} {direct:<22} {own:<22} {other}\n")
    };
    let row = |run: &Run| {
        let [direct, own, other] =
            [run.direct_gbit_s, run.own_node, run.other_node].map(|Spread { median, min, max }| {
                if min < max { format!("{median:.2} ({min:.2}-{max:.2})") } else { format!("{median:.2}") }
            });
        line([&format!("{:?}", run.direction).to_lowercase(), &run.streams.to_string(), &direct, &own, &other])
    };
    let header = line(["DIRECTION", "STREAMS", "DIRECT, GBIT/S", "RATIO, JOB'S NODE", "RATIO, OTHER NODE"]);
    std::iter::once(header).chain(runs.iter().map(row)).collect()
}
