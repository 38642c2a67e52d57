//! Measures the migrations of one server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use lab::demo::clients::Operation;
use lab::demo::longest_operation;

use super::figures::Sample;
use super::services::{self, Service};
use super::workload::{Application, Workload};
use crate::latency::calls;
use crate::pauses::{Watch, within};
use crate::procfs;
use crate::stack::Stack;
use crate::statistics::quantile;
use crate::testbed::{Migration, MoveOptions, PRECOPY, Server, Testbed};

/// How long after a migration round trips still count towards its stall.
const SETTLE: Duration = Duration::from_millis(100);
/// How long the server is observed before a migration. Real servers vary more.
const BASELINE: Duration = Duration::from_millis(300);
const REAL_BASELINE: Duration = Duration::from_secs(1);
/// The first phase of migd's pause.
const FIRST_PAUSED_PHASE: &str = "freeze";
/// Interval between two looks at the shims' memory.
const SHIM_INTERVAL: Duration = Duration::from_millis(50);
const MB: f64 = 1e6;

/// A running server with its load.
pub(super) struct Session<'testbed> {
    testbed: &'testbed Testbed,
    // The clients stop before the server.
    service: Box<dyn Service + 'testbed>,
    server: Server<'testbed>,
    workload: Workload,
}

/// What was observed around a migration, apart from the client's requests.
struct Observed {
    migration: Migration,
    baseline_began: Instant,
    /// The server's work per second before and during the migration.
    work_per_s: Option<[f64; 2]>,
    sent_bytes: u64,
}

impl<'testbed> Session<'testbed> {
    pub(super) fn start(
        testbed: &'testbed Testbed,
        stack: Stack,
        name: &str,
        workload: Workload,
    ) -> anyhow::Result<Self> {
        let (server, service) = services::start(testbed, stack, name, workload.application)?;
        Ok(Session { testbed, service, server, workload })
    }

    /// Migrates the server once, and verifies it afterwards.
    pub(super) fn measure(&mut self, options: &MoveOptions, predict: bool) -> anyhow::Result<Sample> {
        self.service.prepare(self.server.node())?;
        let request = self.service.connect()?;
        let memory_bytes = self.server.memory_bytes();
        let (testbed, rate) = (self.testbed, self.workload.client_rate);
        let daemons = testbed.daemons();
        let stop = AtomicBool::new(false);
        let watch = Watch::start();
        let (prediction, observed, operations, shim_bytes) = std::thread::scope(|scope| {
            let client = scope.spawn(|| calls(request, rate, &stop));
            let shims = scope.spawn(|| shim_memory(&daemons, &stop));
            let prediction = if predict { self.server.predict(options) } else { None };
            let observed = self.observe(options);
            stop.store(true, Ordering::Relaxed);
            (prediction, observed, client.join(), shims.join())
        });
        let pauses = watch.and_then(Watch::stop);
        let Observed { migration, baseline_began, work_per_s, sent_bytes } = observed?;
        let (operations, result) = operations.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        result.context("the client's connection broke")?;
        self.service.verify(self.server.node())?;

        let Migration { began, ended, downtime_ms, mut phases, precopy_bytes, paused_bytes, bulk_mb_s } = migration;
        let stall = longest_operation(&operations, began, Instant::now()).context("the client exchanged nothing")?;
        let stall_ms = milliseconds(stall.duration());
        let precopy_ms = phases.iter().find(|(name, _)| name == PRECOPY).map(|(_, ms)| *ms);
        // Phases before the pause don't contribute to the stall.
        phases.drain(..phases.iter().position(|(name, _)| name == FIRST_PAUSED_PHASE).unwrap_or(0));
        phases.push(("first byte".to_owned(), (stall_ms - downtime_ms).max(0.0)));
        if let Ok(pauses) = pauses {
            phases.push(("machine stopped".to_owned(), milliseconds(within(&pauses, stall.began..stall.ended))));
        }
        let (before, during) = (times_us(&operations, baseline_began, began), times_us(&operations, began, ended));
        let per_s = |times: &[u32], span: Duration| times.len() as f64 / span.as_secs_f64();
        let [before_per_s, during_per_s] =
            work_per_s.unwrap_or([per_s(&before, began - baseline_began), per_s(&during, ended - began)]);
        // CRIU's image is not sent.
        let sent_mb = memory_bytes.map(|_| sent_bytes as f64 / MB);
        let shim_bytes = memory_bytes.and(shim_bytes.ok());
        Ok(Sample {
            stall_ms,
            total_ms: milliseconds(ended - began),
            precopy_ms,
            precopy_mb: precopy_bytes.map(|bytes| bytes as f64 / MB),
            phases,
            downtime_ms,
            predicted_ms: prediction.as_ref().map(|prediction| milliseconds(prediction.downtime)),
            predicted_total_ms: prediction.map(|prediction| milliseconds(prediction.duration)),
            paused_mb: paused_bytes.map(|bytes| bytes as f64 / MB),
            bulk_mb_s,
            memory_mb: memory_bytes.map(|bytes| bytes as f64 / MB),
            sent_mb,
            shim_mb: shim_bytes.as_ref().map(|peaks| peaks.iter().sum::<u64>() as f64 / MB),
            larger_shim_mb: shim_bytes.into_iter().flatten().max().map(|bytes| bytes as f64 / MB),
            before_per_s,
            during_per_s,
            longest_before_ms: f64::from(quantile(&before, 1.0)) / 1e3,
            p99_during_ms: f64::from(quantile(&during, 0.99)) / 1e3,
        })
    }

    fn observe(&mut self, options: &MoveOptions) -> anyhow::Result<Observed> {
        let is_synthetic = matches!(self.workload.application, Application::Synthetic(_));
        let first = (self.service.work_done()?, Instant::now());
        self.testbed.sleep(if is_synthetic { BASELINE } else { REAL_BASELINE })?;
        let source = self.server.node();
        let sent_before = self.testbed.sent_bytes(source)?;
        let second = (self.service.work_done()?, Instant::now());
        let migration = self.server.migrate_with(options);
        let sent_mb = self.testbed.sent_bytes(source)?.saturating_sub(sent_before) as f64 / MB;
        let migration = migration.with_context(|| format!("after sending {sent_mb:.0} MB"))?;
        let third = (self.service.work_done()?, Instant::now());
        self.testbed.sleep(SETTLE)?;
        self.testbed.wait_until_vacated(source)?;
        let per_s = |(from, began): (Option<u64>, Instant), (to, ended): (Option<u64>, Instant)| {
            Some(to?.saturating_sub(from?) as f64 / (ended - began).as_secs_f64())
        };
        Ok(Observed {
            migration,
            baseline_began: first.1,
            work_per_s: per_s(first, second).zip(per_s(second, third)).map(Into::into),
            sent_bytes: self.testbed.sent_bytes(source)?.saturating_sub(sent_before),
        })
    }
}

/// The sorted durations of the requests within an interval, in microseconds.
fn times_us(operations: &[Operation], from: Instant, to: Instant) -> Vec<u32> {
    let inside = operations.iter().filter(|operation| operation.began >= from && operation.ended <= to);
    let mut times: Vec<u32> = inside.map(|one| one.duration().as_micros().try_into().unwrap_or(u32::MAX)).collect();
    times.sort_unstable();
    times
}

/// The peak resident memory of each of the daemons' shims, in bytes. Mapped files, such as their program, and shared
/// memory, which belongs to the job, are not counted.
fn shim_memory(daemons: &[u32], stop: &AtomicBool) -> Vec<u64> {
    let mut peaks_kb: BTreeMap<u32, [u64; 2]> = BTreeMap::new();
    while !stop.load(Ordering::Relaxed) {
        for shim in daemons.iter().flat_map(|&daemon| procfs::shims(daemon)) {
            let [resident, files, shared] = procfs::values(shim, "status", ["VmHWM", "RssFile", "RssShmem"]);
            let peak = peaks_kb.entry(shim).or_default();
            *peak = [peak[0].max(resident), peak[1].max(files + shared)];
        }
        std::thread::sleep(SHIM_INTERVAL);
    }
    peaks_kb.values().map(|[resident, mapped]| resident.saturating_sub(*mapped) << 10).collect()
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
