//! `migd bench throughput`.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use serde::Serialize;

use crate::programs::Program;
use crate::stack::Stack;
use crate::statistics::Spread;
use crate::stream::{Bulk, Direction};
use crate::testbed::Testbed;

/// How long streams run before each measurement, so that windows and buffers have grown.
const WARM_UP: Duration = Duration::from_millis(300);
const STACKS: [Stack; 4] = [Stack::Kernel, Stack::Migd, Stack::MigdMoved, Stack::Smoltcp];

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct Report {
    runs: Vec<Run>,
}

#[derive(Debug, Serialize)]
struct Run {
    stack: Stack,
    /// Whether the links between nodes are unencrypted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    plain: bool,
    direction: Direction,
    streams: u32,
    gbit_s: Spread,
}

/// The measurements of one combination.
struct Series {
    stack: Stack,
    plain: bool,
    direction: Direction,
    streams: u32,
    gbit_s: Vec<f64>,
}

pub(crate) fn main(
    json: bool,
    rounds: u32,
    streams: &[u32],
    interval: Duration,
    with_unencrypted: bool,
) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(rounds > 0 && !streams.is_empty(), "at least one round of one stream is needed");
    let bench = Bench { testbed: Testbed::create()?, interval };
    let plain = with_unencrypted
        .then(|| Ok::<_, anyhow::Error>(Bench { testbed: Testbed::create_unencrypted()?, interval }))
        .transpose()?;
    let combinations: Vec<_> = streams.iter().flat_map(|&n| [(n, Direction::Send), (n, Direction::Receive)]).collect();
    let mut all: Vec<Series> = Vec::new();
    for &(streams, direction) in &combinations {
        all.extend(STACKS.map(|stack| Series { stack, plain: false, direction, streams, gbit_s: Vec::new() }));
        if with_unencrypted {
            let routed = |plain| Series { stack: Stack::HomeRouted, plain, direction, streams, gbit_s: Vec::new() };
            all.extend([false, true].map(routed));
        }
    }
    for round in 1..=rounds {
        for &(streams, direction) in &combinations {
            let [kernel, before, after, smoltcp] = bench.round(direction, streams, round)?;
            let routed = match &plain {
                Some(plain) => vec![bench.routed(direction, streams, round)?, plain.routed(direction, streams, round)?],
                None => Vec::new(),
            };
            let matching = all.iter_mut().filter(|series| (series.streams, series.direction) == (streams, direction));
            for (series, figure) in matching.zip([kernel, before, after, smoltcp].into_iter().chain(routed.clone())) {
                series.gbit_s.push(figure);
            }
            if !json {
                eprintln!(
                    "round {round}, {direction:?}, {streams} streams: kernel {kernel:.2}, migd {before:.2}, \
                     after the migration {after:.2}, smoltcp {smoltcp:.2} Gbit/s",
                );
                if let [encrypted, clear] = routed[..] {
                    eprintln!("  home-routed: encrypted {encrypted:.2}, unencrypted {clear:.2} Gbit/s");
                }
            }
        }
    }
    let run = |Series { stack, plain, direction, streams, gbit_s }| Run {
        stack,
        plain,
        direction,
        streams,
        gbit_s: Spread::of(gbit_s),
    };
    let report = Report { runs: all.into_iter().map(run).collect() };
    if json {
        host::stdout::print_json(&report)?;
    } else {
        report.print();
    }
    Ok(ExitCode::SUCCESS)
}

struct Bench {
    testbed: Testbed,
    interval: Duration,
}

impl Bench {
    /// Measures each stack once, in the order of [`STACKS`].
    fn round(&self, direction: Direction, streams: u32, round: u32) -> anyhow::Result<[f64; 4]> {
        let kernel = self.stationary(Stack::Kernel, direction, streams).context("kernel TCP")?;
        let (before, after) = self.migrating(direction, streams, round).context("migd")?;
        let smoltcp = self.stationary(Stack::Smoltcp, direction, streams).context("smoltcp")?;
        Ok([kernel, before, after, smoltcp])
    }

    /// Measures the peer on a stack without migration.
    fn stationary(&self, stack: Stack, direction: Direction, streams: u32) -> anyhow::Result<f64> {
        let server = self.testbed.start(stack, "", Program::Peer)?;
        self.measure(&Bulk::start(&self.testbed.client()?, server.address(), direction, streams)?)
    }

    /// Measures the peer as a job, with the same streams before and after a migration.
    fn migrating(&self, direction: Direction, streams: u32, round: u32) -> anyhow::Result<(f64, f64)> {
        let name = format!("peer-{direction:?}-{streams}-{round}").to_lowercase();
        let mut server = self.testbed.start(Stack::Migd, &name, Program::Peer)?;
        let bulk = Bulk::start(&self.testbed.client()?, server.address(), direction, streams)?;
        let before = self.measure(&bulk)?;
        server.migrate()?;
        let after = self.measure(&bulk)?;
        Ok((before, after))
    }

    /// Measures the peer with home-routed sockets, whose data is relayed between the nodes.
    fn routed(&self, direction: Direction, streams: u32, round: u32) -> anyhow::Result<f64> {
        let name = format!("routed-{direction:?}-{streams}-{round}").to_lowercase();
        let mut server = self.testbed.start(Stack::HomeRouted, &name, Program::Peer)?;
        let bulk = Bulk::start(&self.testbed.client()?, server.address(), direction, streams)?;
        server.migrate()?;
        self.measure(&bulk)
    }

    fn measure(&self, bulk: &Bulk) -> anyhow::Result<f64> {
        self.testbed.sleep(WARM_UP)?;
        let figure = bulk.measure(self.interval);
        self.testbed.check()?;
        figure
    }
}

impl Report {
    fn print(&self) {
        let mut out = std::io::stdout().lock();
        // Ignore write errors, such as a closed pipe.
        let _ = writeln!(
            out,
            "\n{:<18} {:<9} {:>7} {:>8} {:>8} {:>8}  Gbit/s",
            "STACK", "DIRECTION", "STREAMS", "MEDIAN", "MIN", "MAX"
        );
        for Run { stack, plain, direction, streams, gbit_s: Spread { median, min, max } } in &self.runs {
            let stack = format!("{}{}", stack.name(), if *plain { ", plain" } else { "" });
            let direction = format!("{direction:?}").to_lowercase();
            let _ = writeln!(out, "{stack:<18} {direction:<9} {streams:>7} {median:>8.2} {min:>8.2} {max:>8.2}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_format_is_stable() {
        let gbit_s = Spread { median: 1.0, min: 1.0, max: 1.0 };
        let run = Run { stack: Stack::MigdMoved, plain: false, direction: Direction::Receive, streams: 1, gbit_s };
        let text = serde_json::to_string(&Report { runs: vec![run] }).expect("plain data");
        let expected = r#"{"runs":[{"stack":"migd-moved","direction":"receive","streams":1,"#.to_owned()
            + r#""gbit_s":{"median":1.0,"min":1.0,"max":1.0}}]}"#;
        assert_eq!(text, expected);
    }
}
