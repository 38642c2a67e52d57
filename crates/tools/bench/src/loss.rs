//! `migd bench loss`: the goodput of a bulk stream over lossy links, with kernel TCP (CUBIC) and with migd.
//!
//! The receiver uses kernel TCP behind an emulated link. The sender is the same program, run both as a plain process
//! and as a job on one node. Without a bottleneck, streams don't compete, so those of both stacks run concurrently and
//! see the same background load. With a bottleneck they run in turn.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context;
use lab::demo::Interrupt;
use lab::{Bursts, DuplexFaults, EmulatedLink, Faults, Lab, Rate, Spec, remove_abandoned, unique_name};
use serde::Serialize;
use sys::namespaces::netns::NetNamespace;

use crate::statistics::{Spread, rounded};
use crate::stream::{Bulk, Direction};
use crate::testbed::KillOnDrop;

const NAME: &str = "bench";
const PORT: u16 = 5301;
const CLIENT: &str = "client1";

/// Arguments of `migd bench loss`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print as JSON
    #[arg(long)]
    json: bool,
    /// Number of measurements per link
    #[arg(long, value_name = "N", default_value_t = 5)]
    rounds: u32,
    /// Duration of each measurement in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 8000)]
    interval_ms: u64,
    /// Warm-up before each measurement in milliseconds, to get past slow start
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    warm_up_ms: u64,
    /// One-way delay of the link in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 20)]
    delay_ms: u64,
    /// Number of concurrent streams per stack, on links without a bottleneck
    #[arg(long, value_name = "N", default_value_t = 6)]
    pairs: usize,
    /// Measure only links whose name contains this text
    #[arg(long, value_name = "TEXT")]
    link: Option<String>,
    /// Random seed for loss and reordering
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Stack {
    Kernel,
    Migd,
}

/// A link to be measured.
#[derive(Debug, Clone)]
struct Link {
    name: &'static str,
    faults: Faults,
}

impl Link {
    fn has_bottleneck(&self) -> bool {
        self.faults.rate.is_some()
    }
}

/// The links that are measured.
fn links(delay: Duration) -> Vec<Link> {
    let base = Faults { delay, ..Faults::default() };
    // The queue before the bottleneck holds one bandwidth-delay product.
    let bits_per_second = 50_000_000;
    let product = bits_per_second as f64 / 8.0 * 2.0 * delay.as_secs_f64();
    let rate = Rate { bits_per_second, queue: (product as usize).max(30_000) };
    let link = |name, faults| Link { name, faults };
    vec![
        link("no loss, 50 Mbit/s", Faults { rate: Some(rate), ..base }),
        link("loss 1%", Faults { loss: 0.01, ..base }),
        link("loss 3%", Faults { loss: 0.03, ..base }),
        // 0.25% of the packets start a burst, which is four packets long on average.
        link("bursts 1%", Faults { bursts: Some(Bursts { begin: 0.0025, end: 0.25 }), ..base }),
        link("loss 1%, reordering 2%", Faults { loss: 0.01, reorder: 0.02, reorder_by: delay / 4, ..base }),
    ]
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct Report {
    delay_ms: u64,
    rounds: u32,
    runs: Vec<Run>,
    ratios: Vec<Ratio>,
}

/// One stack on one link.
#[derive(Debug, Serialize)]
struct Run {
    stack: Stack,
    link: &'static str,
    streams: usize,
    mbit_s: Goodput,
}

/// The mean of migd's goodput divided by the kernel's.
#[derive(Debug, Serialize)]
struct Ratio {
    link: &'static str,
    migd_over_kernel: f64,
}

/// Statistics of single streams.
#[derive(Debug, Clone, Copy, Serialize)]
struct Goodput {
    mean: f64,
    #[serde(flatten)]
    spread: Spread,
}

impl Goodput {
    /// Panics if `figures` is empty.
    fn of(figures: &[f64]) -> Goodput {
        // Counts are small enough to be exact.
        let mean = figures.iter().sum::<f64>() / figures.len() as f64;
        Goodput { mean: rounded(mean), spread: Spread::of(figures.to_vec()) }
    }
}

pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(args.rounds > 0 && args.pairs > 0, "at least one round and one pair are needed");
    let wanted = |link: &Link| args.link.as_deref().is_none_or(|text| link.name.contains(text));
    let links: Vec<Link> = links(Duration::from_millis(args.delay_ms)).into_iter().filter(wanted).collect();
    anyhow::ensure!(!links.is_empty(), "no link name contains {:?}", args.link.as_deref().unwrap_or_default());
    let interrupt = Interrupt::watch()?;
    remove_abandoned(NAME);
    let bench = Bench::new(args, interrupt)?;
    let mut figures: Vec<[Vec<f64>; 2]> = vec![Default::default(); links.len()];
    for round in 0..args.rounds {
        for (link, figures) in links.iter().zip(&mut figures) {
            let [kernel, migd] = bench.round(link, round)?;
            if !args.json {
                let mean = |figures: &[f64]| figures.iter().sum::<f64>() / figures.len() as f64;
                let (name, kernel, migd) = (link.name, mean(&kernel), mean(&migd));
                eprintln!("round {}, {name}: kernel {kernel:.2}, migd {migd:.2} Mbit/s", round + 1);
            }
            figures[0].extend(kernel);
            figures[1].extend(migd);
        }
    }
    let report = Report::of(args, &links, &figures);
    if args.json {
        host::stdout::print_json(&report)?;
    } else {
        report.print();
    }
    Ok(ExitCode::SUCCESS)
}

/// The lab, with both senders running.
struct Bench<'a> {
    args: &'a Args,
    // Fields are dropped in this order, so the lab goes last.
    _kernel_peer: KillOnDrop,
    link: EmulatedLink,
    client: NetNamespace,
    senders: [SocketAddr; 2],
    _lab: Lab,
    interrupt: Interrupt,
}

impl<'a> Bench<'a> {
    fn new(args: &'a Args, interrupt: Interrupt) -> anyhow::Result<Bench<'a>> {
        let lab = Lab::up(&Spec { nodes: 1, ..Spec::new(unique_name(NAME))? })?;
        let link = lab.degrade(CLIENT, DuplexFaults::default(), args.seed)?;
        let node = lab.layout().member("A").context("the lab has no node A")?.address;
        let program = std::env::current_exe()?;
        let port = PORT.to_string();
        let mut command = Command::new(&program);
        let arguments = ["bench", "peer", "--port", &port, "--congestion", "cubic"];
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null());
        let namespace = lab.namespace("A")?;
        namespace.run(disable_metrics_cache).context("can't set up the kernel's TCP")?;
        let peer = KillOnDrop(namespace.run(|| command.spawn())?);
        let program = program.display().to_string();
        let job = lab.run("A", "peer", &[&[program.as_str()], arguments.as_slice()].concat())?;
        let senders = [IpAddr::V4(node), IpAddr::V4(job.address)].map(|address| SocketAddr::new(address, PORT));
        Ok(Bench { args, _kernel_peer: peer, link, client: lab.namespace(CLIENT)?, senders, _lab: lab, interrupt })
    }

    /// Measures the kernel's streams and migd's.
    fn round(&self, link: &Link, round: u32) -> anyhow::Result<[Vec<f64>; 2]> {
        self.link.set(DuplexFaults::symmetric(link.faults));
        if link.has_bottleneck() {
            // The two stacks alternate in going first.
            let first = (round % 2) as usize;
            let mut figures: [Vec<f64>; 2] = Default::default();
            for stack in [first, 1 - first] {
                figures[stack] = self.measure(&[self.senders[stack]])?;
            }
            return Ok(figures);
        }
        let both: Vec<SocketAddr> = self.senders.iter().flat_map(|&sender| vec![sender; self.args.pairs]).collect();
        let kernel = self.measure(&both)?;
        let (kernel, migd) = kernel.split_at(self.args.pairs);
        Ok([kernel.to_vec(), migd.to_vec()])
    }

    /// Runs streams from all of these senders at the same time, and returns their rates in Mbit/s.
    fn measure(&self, senders: &[SocketAddr]) -> anyhow::Result<Vec<f64>> {
        let start = |&sender: &SocketAddr| {
            Bulk::start(&self.client, sender, Direction::Send, 1).with_context(|| format!("no stream from {sender}"))
        };
        let streams: Vec<Bulk> = senders.iter().map(start).collect::<Result<_, _>>()?;
        self.interrupt.sleep(Duration::from_millis(self.args.warm_up_ms))?;
        let interval = Duration::from_millis(self.args.interval_ms);
        let measured = std::thread::scope(|scope| {
            let threads: Vec<_> = streams.iter().map(|stream| scope.spawn(|| stream.measure(interval))).collect();
            let join = |thread: std::thread::ScopedJoinHandle<'_, anyhow::Result<f64>>| {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            threads.into_iter().map(join).collect::<anyhow::Result<Vec<f64>>>()
        })?;
        self.interrupt.check()?;
        Ok(measured.into_iter().map(|gbit_s| gbit_s * 1000.0).collect())
    }
}

/// Disables the kernel's TCP metrics cache, so that connections don't influence later ones.
fn disable_metrics_cache() -> std::io::Result<()> {
    std::fs::write("/proc/sys/net/ipv4/tcp_no_metrics_save", "1")
}

impl Report {
    fn of(args: &Args, links: &[Link], figures: &[[Vec<f64>; 2]]) -> Report {
        let mut report = Report { delay_ms: args.delay_ms, rounds: args.rounds, runs: Vec::new(), ratios: Vec::new() };
        for (link, figures) in links.iter().zip(figures) {
            let stacks = [Goodput::of(&figures[0]), Goodput::of(&figures[1])];
            for (stack, mbit_s) in [Stack::Kernel, Stack::Migd].into_iter().zip(stacks) {
                report.runs.push(Run { stack, link: link.name, streams: figures[0].len(), mbit_s });
            }
            report.ratios.push(Ratio { link: link.name, migd_over_kernel: rounded(stacks[1].mean / stacks[0].mean) });
        }
        report
    }

    fn print(&self) {
        let mut out = std::io::stdout().lock();
        // Ignore write errors, such as a closed pipe.
        let _ = writeln!(
            out,
            "\n{:<26} {:<8} {:>8} {:>8} {:>8} {:>8}  Mbit/s",
            "LINK", "STACK", "MEAN", "MEDIAN", "MIN", "MAX"
        );
        for Run { stack, link, mbit_s: Goodput { mean, spread: Spread { median, min, max } }, .. } in &self.runs {
            let stack = format!("{stack:?}").to_lowercase();
            let _ = writeln!(out, "{link:<26} {stack:<8} {mean:>8.2} {median:>8.2} {min:>8.2} {max:>8.2}");
        }
        for Ratio { link, migd_over_kernel } in &self.ratios {
            let _ = writeln!(out, "{link:<26} migd / kernel {migd_over_kernel:>11.2}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_include_one_and_three_percent_loss() {
        let links = links(Duration::from_millis(20));
        for loss in [0.01, 0.03] {
            let plain = Faults { delay: Duration::from_millis(20), loss, ..Faults::default() };
            assert!(links.iter().any(|link| link.faults == plain));
        }
    }
}
