//! Measures one test on all stacks.

use std::time::Duration;

use sys::capture::Sieve;

use super::{Collected, Test};
use crate::bench::cpu;
use crate::bench::latency::Exchange;
use crate::bench::programs::Program;
use crate::bench::stack::Stack;
use crate::bench::stream::{Bulk, Direction};
use crate::bench::testbed::{HOME, Server, Site};
use crate::bench::tools::{redis_benchmark, wrk_connects};
use crate::demo::wire::Watch;

/// How long, and how often, things are measured.
#[derive(Debug, Clone, Copy)]
pub(super) struct Effort {
    /// How long a stream runs before it is measured.
    warm_up: Duration,
    interval: Duration,
    /// Requests of each kind in one run of redis-benchmark.
    requests: u32,
    connect_seconds: u64,
}

impl Effort {
    pub(super) const FULL: Effort = Effort {
        warm_up: Duration::from_millis(300),
        interval: Duration::from_millis(1000),
        requests: 40_000,
        connect_seconds: 1,
    };
    pub(super) const QUICK: Effort = Effort {
        warm_up: Duration::from_millis(200),
        interval: Duration::from_millis(400),
        requests: 20_000,
        connect_seconds: 1,
    };
}

/// The result of one measurement.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Figure {
    /// The result, in the test's unit.
    pub(super) value: f64,
    /// For latencies: the 99th percentile.
    pub(super) p99: Option<f64>,
    /// For streams: the cost.
    pub(super) cost: Option<Cost>,
    /// Connections that failed.
    pub(super) errors: u64,
}

/// The cost of carrying the bytes of a stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    /// Bytes delivered during the measurement.
    pub(super) bytes: f64,
    /// Processor time of the whole machine, in seconds.
    pub(super) machine_s: f64,
    /// Processor time of the home node's processes, in seconds.
    pub(super) home_s: f64,
    /// Bytes on the home node's uplink, both ways: all of them, or after a direct move only those of the job's address.
    pub(super) home_bytes: u64,
}

/// Measures a test once on each stack.
pub(super) fn measure(
    site: &Site,
    stacks: &[Stack],
    test: Test,
    streams: u32,
    round: u32,
    effort: &Effort,
    collected: &mut Collected,
) -> anyhow::Result<()> {
    for &stack in stacks {
        if stack == Stack::Smoltcp && test == Test::RedisBenchmark {
            collected.miss(stack, test, "redis can't run on smoltcp, which has no sockets for programs".to_owned());
            continue;
        }
        let name = format!("{}-{}-{streams}-{round}", stack.name(), test.name());
        let measured = once(site, stack, &name, test, streams, effort);
        site.check()?;
        match measured {
            Ok(figures) => figures.into_iter().for_each(|(stack, figure)| collected.add(stack, test, streams, figure)),
            // One failure must not discard the other results. It is shown, and the exit status reports it.
            Err(error) => collected.fail(stack, test, streams, &error),
        }
    }
    Ok(())
}

/// Measures one server.
fn once(
    site: &Site,
    stack: Stack,
    name: &str,
    test: Test,
    streams: u32,
    effort: &Effort,
) -> anyhow::Result<Vec<(Stack, Figure)>> {
    let program = match test {
        Test::BulkSend | Test::BulkReceive | Test::Rr => Program::Peer,
        Test::RedisBenchmark => Program::Redis,
        Test::Connect => Program::Nginx,
    };
    let mut server = site.start(stack, name, program)?;
    let client = site.client()?;
    let figure = match test {
        Test::BulkSend | Test::BulkReceive => {
            let direction = if test == Test::BulkSend { Direction::Send } else { Direction::Receive };
            let bulk = Bulk::start(&client, server.address(), direction, streams)?;
            return bulk_figures(site, stack, &mut server, &bulk, effort);
        }
        Test::Rr => {
            let mut exchange = Exchange::open(&client, server.address())?;
            if stack.is_moved() {
                exchange.once()?;
                server.move_away()?;
            }
            let latency = exchange.measure(effort.interval)?;
            Figure { value: latency.median_us, p99: Some(latency.p99_us), ..Figure::default() }
        }
        Test::RedisBenchmark => {
            serve_and_move(site, stack, &mut server)?;
            let value = redis_benchmark(&client, server.address(), effort.requests)?;
            Figure { value, ..Figure::default() }
        }
        Test::Connect => {
            serve_and_move(site, stack, &mut server)?;
            let connects = wrk_connects(&client, server.address(), effort.connect_seconds)?;
            Figure { value: connects.per_s, errors: connects.errors, ..Figure::default() }
        }
    };
    Ok(vec![(stack, figure)])
}

fn serve_and_move(site: &Site, stack: Stack, server: &mut Server<'_>) -> anyhow::Result<()> {
    site.wait_until_it_serves(server.address())?;
    if stack.is_moved() {
        server.move_away()?;
        site.wait_until_it_serves(server.address())?;
    }
    Ok(())
}

/// The rates of streams that survive the move, where a move defines the stack. For a job that moves directly they are
/// measured before and after the move: the rate differs more between two jobs than a move could cost, so only the same
/// streams show the cost of the move.
fn bulk_figures(
    site: &Site,
    stack: Stack,
    server: &mut Server<'_>,
    bulk: &Bulk,
    effort: &Effort,
) -> anyhow::Result<Vec<(Stack, Figure)>> {
    let mut figures = Vec::new();
    site.sleep(effort.warm_up)?;
    let (still, moved) = match stack {
        Stack::Migd | Stack::MigdMoved => (Some(Stack::Migd), Some(Stack::MigdMoved)),
        Stack::HomeRouted | Stack::Criu => (None, Some(stack)),
        Stack::Kernel | Stack::Smoltcp => (Some(stack), None),
    };
    if let Some(stack) = still {
        figures.push((stack, bulk_figure(site, stack, server, bulk, effort.interval)?));
    }
    if let Some(stack) = moved {
        server.move_away()?;
        bulk.wait_until_it_flows()?;
        site.sleep(effort.warm_up)?;
        figures.push((stack, bulk_figure(site, stack, server, bulk, effort.interval)?));
    }
    Ok(figures)
}

/// The rate and its cost. The counters are read just before and after the measurement, so the bytes delivered are the
/// rate times the time between the two readings.
fn bulk_figure(
    site: &Site,
    stack: Stack,
    server: &Server<'_>,
    bulk: &Bulk,
    interval: Duration,
) -> anyhow::Result<Figure> {
    let home = site.node(HOME)?;
    let id = home.id()?;
    // After a direct move nothing of the job should pass its old node, so capturing packets there costs nothing. Where
    // all packets pass it, capturing would disturb the measurement, and the device's own counters are enough.
    let watch = (stack == Stack::MigdMoved).then(|| match server.address().ip() {
        std::net::IpAddr::V4(address) => Watch::start(&home, Sieve::Host(address)).map(Some),
        std::net::IpAddr::V6(_) => Ok(None),
    });
    let watch = watch.transpose()?.flatten();
    let (uplink, machine, processes) = (uplink_bytes(site)?, cpu::machine_s(), cpu::processes_s(id));
    let began = std::time::Instant::now();
    let value = bulk.measure(interval)?;
    let seconds = began.elapsed().as_secs_f64();
    let (machine_s, home_s) = (cpu::machine_s() - machine, cpu::processes_s(id) - processes);
    let home_bytes = match watch {
        Some(watch) => {
            let passed = watch.stop()?;
            passed.bytes + u64::from(passed.lost)
        }
        None => uplink_bytes(site)? - uplink,
    };
    let cost = Cost { bytes: value * 1e9 / 8.0 * seconds, machine_s, home_s, home_bytes };
    Ok(Figure { value, cost: Some(cost), ..Figure::default() })
}

/// Bytes that the home node's uplink has carried so far, both ways.
fn uplink_bytes(site: &Site) -> std::io::Result<u64> {
    site.node(HOME)?.run(|| {
        let uplink = sys::netlink::Netlink::open()?.link("eth0")?;
        Ok(uplink.counters.received_bytes + uplink.counters.sent_bytes)
    })
}
