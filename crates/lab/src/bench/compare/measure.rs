//! Measures one test on all stacks.

use std::time::Duration;

use sys::net::capture::CaptureFilter;

use super::{Collected, Test};
use crate::bench::cpu;
use crate::bench::latency::Exchange;
use crate::bench::programs::Program;
use crate::bench::stack::Stack;
use crate::bench::stream::{Bulk, Direction};
use crate::bench::testbed::{SOURCE, Server, Testbed};
use crate::bench::tools::{redis_benchmark, wrk_connects};
use crate::demo::wire::Watch;

/// Durations and request counts of the measurements.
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

/// The CPU and network cost of a bulk stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    /// Bytes delivered during the measurement.
    pub(super) bytes: f64,
    /// CPU time of the whole machine, in seconds.
    pub(super) machine_s: f64,
    /// CPU time of the source node's processes, in seconds.
    pub(super) home_s: f64,
    /// Bytes on the source node's uplink in both directions. After a normal migration, only the job's packets count.
    pub(super) home_bytes: u64,
}

/// Measures a test once on each stack.
pub(super) fn measure(
    testbed: &Testbed,
    stacks: &[Stack],
    test: Test,
    streams: u32,
    round: u32,
    effort: &Effort,
    collected: &mut Collected,
) -> anyhow::Result<()> {
    for &stack in stacks {
        if stack == Stack::Smoltcp && test == Test::RedisBenchmark {
            collected.miss(stack, test, "smoltcp has no socket API for unmodified programs".to_owned());
            continue;
        }
        let name = format!("{}-{}-{streams}-{round}", stack.name(), test.name());
        let measured = once(testbed, stack, &name, test, streams, effort);
        testbed.check()?;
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
    testbed: &Testbed,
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
    let mut server = testbed.start(stack, name, program)?;
    let client = testbed.client()?;
    let figure = match test {
        Test::BulkSend | Test::BulkReceive => {
            let direction = if test == Test::BulkSend { Direction::Send } else { Direction::Receive };
            let bulk = Bulk::start(&client, server.address(), direction, streams)?;
            return bulk_figures(testbed, stack, &mut server, &bulk, effort);
        }
        Test::Rr => {
            let mut exchange = Exchange::open(&client, server.address())?;
            if stack.is_moved() {
                exchange.once()?;
                server.migrate()?;
            }
            let latency = exchange.measure(effort.interval)?;
            Figure { value: latency.median_us, p99: Some(latency.p99_us), ..Figure::default() }
        }
        Test::RedisBenchmark => {
            serve_and_move(testbed, stack, &mut server)?;
            let value = redis_benchmark(&client, server.address(), effort.requests)?;
            Figure { value, ..Figure::default() }
        }
        Test::Connect => {
            serve_and_move(testbed, stack, &mut server)?;
            let connects = wrk_connects(&client, server.address(), effort.connect_seconds)?;
            Figure { value: connects.per_s, errors: connects.errors, ..Figure::default() }
        }
    };
    Ok(vec![(stack, figure)])
}

fn serve_and_move(testbed: &Testbed, stack: Stack, server: &mut Server<'_>) -> anyhow::Result<()> {
    testbed.wait_until_listening(server.address())?;
    if stack.is_moved() {
        server.migrate()?;
        testbed.wait_until_listening(server.address())?;
    }
    Ok(())
}

/// Measures bulk throughput, after a migration if the stack includes one. A migd job is measured before and after
/// migrating with the same streams, because the variation between two jobs exceeds any effect of the migration.
fn bulk_figures(
    testbed: &Testbed,
    stack: Stack,
    server: &mut Server<'_>,
    bulk: &Bulk,
    effort: &Effort,
) -> anyhow::Result<Vec<(Stack, Figure)>> {
    let mut figures = Vec::new();
    testbed.sleep(effort.warm_up)?;
    let (unmoved, moved) = match stack {
        Stack::Migd | Stack::MigdMoved => (Some(Stack::Migd), Some(Stack::MigdMoved)),
        Stack::HomeRouted | Stack::Criu => (None, Some(stack)),
        Stack::Kernel | Stack::Smoltcp => (Some(stack), None),
    };
    if let Some(stack) = unmoved {
        figures.push((stack, bulk_figure(testbed, stack, server, bulk, effort.interval)?));
    }
    if let Some(stack) = moved {
        server.migrate()?;
        bulk.wait_for_data()?;
        testbed.sleep(effort.warm_up)?;
        figures.push((stack, bulk_figure(testbed, stack, server, bulk, effort.interval)?));
    }
    Ok(figures)
}

/// Measures throughput and its cost. The counters are read just before and after the measurement, so the bytes
/// delivered are the throughput times the interval between the readings.
fn bulk_figure(
    testbed: &Testbed,
    stack: Stack,
    server: &Server<'_>,
    bulk: &Bulk,
    interval: Duration,
) -> anyhow::Result<Figure> {
    let home = testbed.node(SOURCE)?;
    let id = home.id()?;
    // After a normal migration no packet of the job should reach the source, so a capture there costs nothing. With
    // home-routed sockets it would disturb the measurement, and the interface counters are enough.
    let watch = (stack == Stack::MigdMoved).then(|| match server.address().ip() {
        std::net::IpAddr::V4(address) => Watch::start(&home, CaptureFilter::Host(address)).map(Some),
        std::net::IpAddr::V6(_) => Ok(None),
    });
    let watch = watch.transpose()?.flatten();
    let (uplink, machine, processes) = (uplink_bytes(testbed)?, cpu::machine_s(), cpu::processes_s(id));
    let began = std::time::Instant::now();
    let value = bulk.measure(interval)?;
    let seconds = began.elapsed().as_secs_f64();
    let (machine_s, home_s) = (cpu::machine_s() - machine, cpu::processes_s(id) - processes);
    let home_bytes = match watch {
        Some(watch) => {
            let passed = watch.stop()?;
            passed.bytes + u64::from(passed.lost)
        }
        None => uplink_bytes(testbed)? - uplink,
    };
    let cost = Cost { bytes: value * 1e9 / 8.0 * seconds, machine_s, home_s, home_bytes };
    Ok(Figure { value, cost: Some(cost), ..Figure::default() })
}

/// Bytes that the source node's uplink has carried so far, in both directions.
fn uplink_bytes(testbed: &Testbed) -> std::io::Result<u64> {
    testbed.node(SOURCE)?.run(|| {
        let uplink = sys::net::netlink::Netlink::open()?.link("eth0")?;
        Ok(uplink.counters.received_bytes + uplink.counters.sent_bytes)
    })
}
