//! Measures one test on one stack.

use std::time::{Duration, Instant};

use lab::demo::wire::Watch;
use sys::net::capture::CaptureFilter;

use super::samples::{Case, Figure, HomeCost, Samples};
use super::test::Test;
use crate::latency::Exchange;
use crate::stack::Stack;
use crate::stream::{Bulk, Direction};
use crate::testbed::{SOURCE, Server, Testbed};
use crate::tools::{self, KeepAlive};
use crate::{cpu, iperf3};

/// Durations and request counts of the measurements.
#[derive(Debug, Clone, Copy)]
pub(super) struct Effort {
    /// How long a stream runs before it is measured.
    warm_up: Duration,
    interval: Duration,
    /// Requests of each kind in one run of redis-benchmark, with and without keep-alive.
    requests: u32,
    connections: u32,
    /// The duration of wrk and iperf3.
    seconds: u64,
}

impl Effort {
    pub(super) const FULL: Effort = Effort {
        warm_up: Duration::from_millis(300),
        interval: Duration::from_millis(1000),
        requests: 40_000,
        connections: 5_000,
        seconds: 1,
    };
    pub(super) const QUICK: Effort = Effort {
        warm_up: Duration::from_millis(200),
        interval: Duration::from_millis(400),
        requests: 20_000,
        connections: 2_000,
        seconds: 1,
    };
}

/// One test on one stack in one round.
pub(super) struct Measurement<'a> {
    pub(super) testbed: &'a Testbed,
    pub(super) stack: Stack,
    pub(super) case: Case,
    pub(super) round: u32,
    pub(super) effort: Effort,
}

impl Measurement<'_> {
    /// Measures, and records the figures or the failure.
    ///
    /// # Errors
    /// Only if a signal has interrupted the benchmark. One failure must not discard the other results.
    pub(super) fn add_to(&self, samples: &mut Samples) -> anyhow::Result<()> {
        let Measurement { stack, case, round, .. } = *self;
        if stack == Stack::Smoltcp && !case.0.has_smoltcp_server() {
            samples.miss(stack, Some(case.0), "smoltcp has no socket API for unmodified programs".to_owned());
            return Ok(());
        }
        let measured = self.figures();
        self.testbed.check()?;
        match measured {
            Ok(figures) => figures.into_iter().for_each(|(stack, figure)| samples.add(case, stack, round, figure)),
            Err(error) => samples.fail(case, stack, &error),
        }
        Ok(())
    }

    fn figures(&self) -> anyhow::Result<Vec<(Stack, Figure)>> {
        let Measurement { testbed, stack, case: (test, streams), round, effort } = *self;
        let name = format!("{}-{}-{streams}-{round}", stack.name(), test.name());
        let mut server = testbed.start(stack, &name, test.program())?;
        let (client, address) = (testbed.client()?, server.address());
        let direction =
            if matches!(test, Test::BulkSend | Test::Iperf3Send) { Direction::Send } else { Direction::Receive };
        let keep_alive =
            if matches!(test, Test::Connect | Test::RedisConnect) { KeepAlive::No } else { KeepAlive::Yes };
        let figure = match test {
            Test::BulkSend | Test::BulkReceive => {
                return self.bulk_figures(&mut server, &Bulk::start(&client, address, direction, streams)?);
            }
            Test::Rr => {
                let mut exchange = Exchange::open(&client, address)?;
                if stack.is_moved() {
                    exchange.once()?;
                    server.migrate()?;
                }
                let (latency, cpus) = busy_cpus(|| Ok(exchange.measure(effort.interval)?))?;
                let (value, p99) = (latency.median_us, Some(latency.p99_us));
                Figure { value, p99, cpu_s: cpus / latency.per_s, ..Figure::default() }
            }
            Test::RedisBenchmark | Test::RedisConnect => {
                self.prepare(&mut server, || testbed.wait_until_listening(address))?;
                let requests = if test == Test::RedisConnect { effort.connections } else { effort.requests };
                let before = cpu::machine_s();
                let value = tools::redis_benchmark(&client, address, requests, keep_alive)?;
                Figure { value, cpu_s: (cpu::machine_s() - before) / f64::from(2 * requests), ..Figure::default() }
            }
            Test::Connect | Test::Wrk => {
                self.prepare(&mut server, || testbed.wait_until_listening(address))?;
                let (requests, cpus) = busy_cpus(|| tools::wrk(&client, address, effort.seconds, keep_alive))?;
                let (value, errors) = (requests.per_s, requests.errors);
                Figure { value, errors, cpu_s: cpus / value, ..Figure::default() }
            }
            Test::Iperf3Send | Test::Iperf3Receive => {
                self.prepare(&mut server, || iperf3::wait_until_ready(&client, address))?;
                let before = cpu::machine_s();
                let received = iperf3::run(&client, address, direction, streams, effort.seconds)?;
                let cpu_s = (cpu::machine_s() - before) / received.bytes;
                Figure { value: received.bits_per_second / 1e9, cpu_s, ..Figure::default() }
            }
        };
        Ok(vec![(stack, figure)])
    }

    /// Waits for a server whose clients connect during the measurement, and migrates it if the stack includes that.
    fn prepare(&self, server: &mut Server<'_>, wait: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        wait()?;
        if self.stack.is_moved() {
            server.migrate()?;
            wait()?;
        }
        Ok(())
    }

    /// Measures bulk throughput, after a migration if the stack includes one. A job of [`Stack::MigdMoved`] is measured
    /// before it too, with the same streams, because the variation between two jobs exceeds any effect of the migration.
    fn bulk_figures(&self, server: &mut Server<'_>, bulk: &Bulk) -> anyhow::Result<Vec<(Stack, Figure)>> {
        let mut figures = Vec::new();
        self.testbed.sleep(self.effort.warm_up)?;
        if self.stack == Stack::MigdMoved {
            figures.push((Stack::Migd, self.bulk_figure(Stack::Migd, server, bulk)?));
        }
        if self.stack.is_moved() {
            server.migrate()?;
            bulk.wait_for_data()?;
            self.testbed.sleep(self.effort.warm_up)?;
        }
        figures.push((self.stack, self.bulk_figure(self.stack, server, bulk)?));
        Ok(figures)
    }

    /// Measures throughput and its cost. The counters are read just before and after the measurement, so the bytes
    /// delivered are the throughput times the interval between the readings.
    fn bulk_figure(&self, stack: Stack, server: &Server<'_>, bulk: &Bulk) -> anyhow::Result<Figure> {
        let home = self.testbed.node(SOURCE)?;
        let id = home.id()?;
        // After a normal migration no packet of the job should reach the source, so a capture there costs nothing. With
        // home-routed sockets it would disturb the measurement, and the interface counters are enough.
        let watch = match server.address().ip() {
            std::net::IpAddr::V4(address) if stack == Stack::MigdMoved => {
                Some(Watch::start(&home, CaptureFilter::Host(address))?)
            }
            _ => None,
        };
        let (uplink, processes, began) = (uplink_bytes(self.testbed)?, cpu::processes_s(id), Instant::now());
        let (value, cpus) = busy_cpus(|| bulk.measure(self.effort.interval))?;
        let bytes_per_s = value * 1e9 / 8.0;
        let (delivered, cpu_s) = (bytes_per_s * began.elapsed().as_secs_f64(), cpu::processes_s(id) - processes);
        let link_bytes = match watch {
            Some(watch) => {
                let passed = watch.stop()?;
                passed.bytes + u64::from(passed.lost)
            }
            None => uplink_bytes(self.testbed)? - uplink,
        };
        let home = Some(HomeCost { delivered, cpu_s, link_bytes });
        Ok(Figure { value, cpu_s: cpus / bytes_per_s, home, ..Figure::default() })
    }
}

/// Runs a steady load. Returns its result, and how many of the machine's CPUs were busy meanwhile.
fn busy_cpus<T>(load: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<(T, f64)> {
    let (before, began) = (cpu::machine_s(), Instant::now());
    let result = load()?;
    Ok((result, (cpu::machine_s() - before) / began.elapsed().as_secs_f64()))
}

/// Bytes that the source node's uplink has carried so far, in both directions.
fn uplink_bytes(testbed: &Testbed) -> std::io::Result<u64> {
    testbed.node(SOURCE)?.run(|| {
        let uplink = sys::net::netlink::Netlink::open()?.link("eth0")?;
        Ok(uplink.counters.received_bytes + uplink.counters.sent_bytes)
    })
}
