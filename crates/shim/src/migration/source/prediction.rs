//! Predicts the course of a whole migration for a dry run: samples the job, and simulates the rounds of pre-copy.

use std::time::{Duration, Instant};

use api::{DowntimeCause, LinkQuality, MigrationLimits, Prediction};
use netplane::NetPlane;

use super::breakdown::Breakdown;
use super::convergence::{Convergence, Round, Step};
use super::pace::{CpuTimes, timed};
use super::shape::{Path, Shape};
use super::sockets::SocketRound;
use crate::job::Job;

/// The round trips between the daemon's checks and the first round, other than one to the cluster store: the daemons'
/// offer, the shims' hello, and their offer.
const SETUP_ROUND_TRIPS: u32 = 3;
/// TCP's window begins with this size, and doubles in each round trip.
const INITIAL_WINDOW_BYTES: f64 = 14_600.0;
/// The time of a round besides sending, scanning and its round trip.
const ROUND: Duration = Duration::from_millis(1);
/// A round scans the page tables this often. The pages that are dirtied meanwhile are left for the pause.
const ROUND_SCANS: u32 = 3;
/// The job's writes are counted over both intervals.
const SAMPLE_SHORT: Duration = Duration::from_millis(100);
const SAMPLE_LONG: Duration = Duration::from_millis(900);
/// Slow clients open their windows in bursts, so the least of this many short samples counts.
const SOCKET_SAMPLES: u32 = 3;
/// About this much memory is read and compressed.
const EXCERPT_BYTES: u64 = 4 << 20;
const PAGE_BYTES: usize = 4096;

/// Samples the running job for a second, and predicts its migration from the end of the daemon's checks.
///
/// # Errors
/// The job can't be inspected.
pub fn predict(job: &Job, link: LinkQuality, limits: MigrationLimits) -> checkpoint::Result<Prediction> {
    let (begun, cpu) = (Instant::now(), CpuTimes::now());
    let mut tree = job.inspect_processes()?;
    let mut shape = Shape::of(job, &tree.offer()?);
    if !limits.post_copy {
        tree.dump_sleepers()?;
    }
    let short = tree.sample(SAMPLE_SHORT)?;
    // A migration begins with the same work, and the target has as much to create the processes and their mappings.
    let preparation = 2 * begun.elapsed().saturating_sub(SAMPLE_SHORT);
    shape.scan(&mut tree)?;
    let (long, sockets) = SocketSample::take(&job.plane, || tree.sample(SAMPLE_LONG));
    let long = long?;
    shape.scan(&mut tree)?;
    shape.count(job, &tree)?;
    let memory = long.resident_bytes.saturating_sub(tree.duplicate_bytes()?);
    let path =
        Path { rtt: link.rtt, store_latency: limits.store_latency, bytes_per_second: Some(link.bytes_per_second) };
    let content = Content::measure(&mut tree, long.resident_bytes)?;
    shape.pace.slow_down(cpu.slowdown());
    // The pause handles the connections that were used since the first round sent them.
    let active = sockets.connections.within(shape.setup_time(path).max(SAMPLE_SHORT) + 2 * path.rtt);
    shape.connections.active_connections = u32::try_from(active).unwrap_or(u32::MAX);
    shape.connections.queued_bytes = sockets.data.total;
    shape.connections.requeued_bytes = Some(sockets.data.within(SAMPLE_SHORT + path.rtt));
    let workload = Workload {
        memory: Changes::through([short, long].map(|sample| (sample.interval, sample.dirty_bytes)), memory),
        sockets: sockets.data,
        content,
        untracked: shape.untracked.private_bytes,
        setup: preparation + shape.setup_time(path),
        fixed: shape.fixed_downtime(path),
    };
    tracing::info!(?shape, ?workload, "sampled for a dry run");
    Ok(workload.simulate(path, limits))
}

/// The use of the job's connections, and of the data in them.
struct SocketSample {
    connections: Changes,
    data: Changes,
}

impl SocketSample {
    /// Samples the sockets during `long`, and in short intervals after it.
    fn take<T>(plane: &NetPlane, long: impl FnOnce() -> T) -> (T, SocketSample) {
        let first = plane.load();
        let (result, interval) = timed(long);
        let load = plane.load();
        let many = (u64::from(load.active_connections), load.transferred_bytes.saturating_sub(first.transferred_bytes));
        let (mut few, mut latest) = (many, load);
        for _ in (0..SOCKET_SAMPLES).filter(|_| load.active_connections > 0) {
            std::thread::sleep(SAMPLE_SHORT);
            let before = std::mem::replace(&mut latest, plane.load()).transferred_bytes;
            few = (
                few.0.min(latest.active_connections.into()),
                few.1.min(latest.transferred_bytes.saturating_sub(before)),
            );
        }
        let fit = |few, many, total| Changes::through([(SAMPLE_SHORT, few), (interval, many)], total);
        (result, SocketSample { connections: fit(few.0, many.0, many.0), data: fit(few.1, many.1, load.queued_bytes) })
    }
}

/// Bytes or connections of which a hot part changes quickly, and the rest steadily. Rates are per second.
#[derive(Debug, Clone, Copy, Default)]
struct Changes {
    total: u64,
    hot: f64,
    initial_rate: f64,
    steady_rate: f64,
}

impl Changes {
    /// Fits the amounts that have changed in a short and in a long interval.
    fn through(samples: [(Duration, u64); 2], total: u64) -> Changes {
        let [(short, few), (long, many)] = samples.map(|(time, bytes)| (time.as_secs_f64(), bytes as f64));
        let steady_rate = ((many - few) / (long - short)).max(0.0).min(many / long);
        let hot = many.max(few) - steady_rate * long;
        Changes { total, hot, initial_rate: (few / short).max(many / long), steady_rate }
    }

    fn within(&self, time: Duration) -> u64 {
        let seconds = time.as_secs_f64();
        ((self.initial_rate * seconds).min(self.hot + self.steady_rate * seconds) as u64).min(self.total)
    }
}

/// The properties of the job's memory that determine how fast it is copied.
#[derive(Debug, Clone, Copy)]
struct Content {
    /// The fraction of the pages that aren't zero, and the fraction of their size to which they compress.
    filled: f64,
    compressed: f64,
    /// The CPU's seconds per byte to copy memory into new pages, and to compress it.
    copying: f64,
    compressing: f64,
}

impl Content {
    fn measure(tree: &mut checkpoint::Source, resident_bytes: u64) -> checkpoint::Result<Content> {
        // An odd stride doesn't keep hitting the same page of aligned blocks, such as threads' stacks.
        let stride = usize::try_from(resident_bytes / EXCERPT_BYTES).unwrap_or(usize::MAX) | 1;
        // A pass that reads almost nothing takes the time of finding the pages.
        let (_, scanning) = timed(|| tree.read_spread_pages(usize::MAX));
        let (pages, reading) = timed(|| tree.read_spread_pages(stride));
        let pages = pages?;
        let filled = Vec::from_iter(pages.chunks(PAGE_BYTES).filter(|page| **page != [0; PAGE_BYTES])).concat();
        let (compressed, compressing) = timed(|| lz4_flex::block::compress(&filled).len());
        let [read, filled] = [pages, filled].map(|bytes| bytes.len().max(1) as f64);
        Ok(Content {
            filled: filled / read,
            compressed: (compressed as f64 / filled).min(1.0),
            copying: reading.saturating_sub(scanning).as_secs_f64() / read,
            compressing: compressing.as_secs_f64() / filled,
        })
    }

    /// The seconds and the bytes on the wire that a byte of memory takes, on a link with this rate.
    fn cost(&self, rate: u64) -> (f64, f64) {
        let plain = self.copying.max(1.0 / rate as f64);
        let compressed = (self.copying + self.compressing).max(self.compressed / rate as f64);
        if compressed < plain { (compressed, self.compressed) } else { (plain, 1.0) }
    }
}

/// A model of a job that writes steadily.
#[derive(Debug, Clone)]
struct Workload {
    memory: Changes,
    sockets: Changes,
    content: Content,
    /// The bytes that only the pause can send.
    untracked: u64,
    /// The work before the pause, other than the rounds.
    setup: Duration,
    fixed: Breakdown,
}

impl Workload {
    fn simulate(&self, path: Path, limits: MigrationLimits) -> Prediction {
        let link_rate = path.bytes_per_second.unwrap_or(u64::MAX).max(1);
        let rate = link_rate.min(limits.bandwidth.unwrap_or(u64::MAX)).max(1);
        let mut prediction = Prediction {
            dirty_bytes_per_second: self.memory.initial_rate as u64,
            link_bytes_per_second: rate,
            ..Prediction::default()
        };
        let mut convergence = Convergence::new(limits);
        let mut memory = self.memory;
        let tracked = memory.total.saturating_sub(self.untracked);
        let (mut sent, mut queued) = ((tracked as f64 * self.content.filled) as u64, self.sockets.total);
        let mut delay = slow_start(self.transfer(sent, queued, rate).1, rate, path.rtt);
        prediction.rtt = path.rtt;
        prediction.duration = self.setup + path.rtt * SETUP_ROUND_TRIPS + path.store_latency.unwrap_or(path.rtt);
        let overhead = ROUND + ROUND_SCANS * self.fixed.part(DowntimeCause::PageTables) + path.rtt;
        let is_post_copy = loop {
            let (sending, bytes) = self.transfer(sent, queued, rate);
            let duration = sending + overhead + std::mem::take(&mut delay);
            prediction.bytes += bytes;
            prediction.duration += duration;
            let sockets = SocketRound { sent_bytes: queued, is_precopied: true, ..SocketRound::default() };
            let round = Round { sent, duration, sending, sockets, path, fixed: self.fixed.total(), ..Round::default() };
            (sent, queued) = (memory.within(duration), self.sockets.within(duration));
            match convergence.after_round(Round { dirty: sent + self.untracked, ..round }) {
                Step::Copy => {}
                Step::Throttle { bytes_per_second } => {
                    memory.initial_rate = self.memory.initial_rate.min(bytes_per_second as f64);
                    prediction.needs_throttling |= memory.initial_rate < self.memory.initial_rate;
                }
                Step::PostCopy => break true,
                Step::Pause | Step::Refuse => break false,
            }
        };
        if !is_post_copy && convergence.needs_last_pass() {
            let (sending, bytes) = self.transfer(sent, queued, rate);
            let duration = sending + overhead - path.rtt;
            prediction.bytes += bytes;
            prediction.duration += duration;
            (sent, queued) = (memory.within(duration), self.sockets.within(duration));
        }
        // The pause uses the whole link.
        let mut downtime = self.fixed.clone();
        if is_post_copy {
            queued = self.sockets.within(overhead);
            prediction.duration += overhead + self.transfer(0, sent + self.untracked, rate).0;
        } else {
            downtime.add(DowntimeCause::DirtyMemory, self.transfer(sent, 0, link_rate).0);
            downtime.add(DowntimeCause::UntrackedMemory, self.transfer(self.untracked, 0, link_rate).0);
        }
        downtime.add(DowntimeCause::SocketData, self.transfer(0, queued, link_rate).0);
        (prediction.downtime, prediction.downtime_cause) =
            (downtime.total(), downtime.largest().map(|(cause, _)| cause));
        prediction.bytes += self.transfer(sent + self.untracked, queued, rate).1;
        prediction.duration += prediction.downtime;
        prediction
    }

    /// The time and the bytes on the wire to send `memory`, and `plain` bytes that are never compressed.
    fn transfer(&self, memory: u64, plain: u64, rate: u64) -> (Duration, u64) {
        let (seconds, size) = self.content.cost(rate);
        let seconds = memory as f64 * seconds + plain as f64 * self.content.copying.max(1.0 / rate as f64);
        (Duration::from_secs_f64(seconds), (memory as f64 * size) as u64 + plain)
    }
}

/// The time that a new connection loses until its window holds these bytes or fills the link.
fn slow_start(bytes: u64, rate: u64, rtt: Duration) -> Duration {
    let window = (rate as f64 * rtt.as_secs_f64()).min(bytes as f64);
    rtt.mul_f64((window / INITIAL_WINDOW_BYTES).max(1.0).log2())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const GIGABIT: u64 = 118 * MB;
    const FIXED: Duration = Duration::from_millis(8);

    fn simulate(memory: u64, dirty_rate: u64, link: u64, change: impl Fn(&mut MigrationLimits)) -> Prediction {
        let mut limits = MigrationLimits::default();
        change(&mut limits);
        workload(memory, dirty_rate).simulate(path(link, Duration::from_micros(200)), limits)
    }

    fn steady(total: u64, rate: u64) -> Changes {
        Changes::through([1, 2].map(|seconds| (Duration::from_secs(seconds), seconds * rate)), total)
    }

    fn path(rate: u64, rtt: Duration) -> Path {
        Path { rtt, store_latency: None, bytes_per_second: Some(rate) }
    }

    fn workload(memory: u64, dirty_rate: u64) -> Workload {
        let (mut fixed, scan) = (Breakdown::default(), Duration::from_micros(4 * memory / MB).min(FIXED));
        fixed.add(DowntimeCause::PageTables, scan);
        fixed.add(DowntimeCause::Processes, FIXED - scan);
        let content = Content { filled: 1.0, compressed: 1.0, copying: 1e-10, compressing: 1e-9 };
        let (memory, sockets) = (steady(memory, dirty_rate), Changes::default());
        Workload { memory, sockets, content, untracked: 0, setup: Duration::ZERO, fixed }
    }

    #[test]
    fn a_light_writer_is_not_throttled_to_make_up_for_round_trips() {
        let (mut job, path) = (workload(40 * MB, 6 * MB), path(24 * MB, Duration::from_millis(80)));
        job.fixed.add(DowntimeCause::Latency, path.latency());
        let found = job.simulate(path, MigrationLimits::default());
        assert!(!found.needs_throttling && found.duration < Duration::from_secs(5), "{found:?}");
        assert!(found.downtime < path.latency() + Duration::from_millis(50), "{found:?}");
    }

    #[test]
    fn queued_data_lengthens_the_pause_only_if_the_clients_are_fast() {
        let [slow, fast] = [5 * MB, 500 * MB].map(|rate| {
            let job = Workload { sockets: steady(100 * MB, rate), ..workload(10 * MB, 0) };
            job.simulate(path(GIGABIT, Duration::from_millis(1)), MigrationLimits::default())
        });
        assert!(slow.bytes > 110 * MB && slow.downtime < 2 * FIXED, "{slow:?}");
        assert!(fast.downtime > Duration::from_millis(800) && !fast.needs_throttling, "{fast:?}");
        assert_eq!(fast.downtime_cause, Some(DowntimeCause::SocketData));
    }

    #[test]
    fn memory_is_compressed_only_for_a_slow_link() {
        let mut job = workload(100 * MB, 0);
        job.content.compressed = 0.25;
        let bytes = |rate| job.simulate(path(rate, Duration::ZERO), MigrationLimits::default()).bytes;
        assert_eq!([GIGABIT, 100 * GIGABIT].map(bytes), [25 * MB, 100 * MB]);
    }

    #[test]
    fn a_hot_set_is_not_taken_for_a_steady_rate() {
        let changes = Changes::through([(SAMPLE_SHORT, 10 * MB), (SAMPLE_LONG, 10 * MB)], 1000 * MB);
        assert_eq!(changes.within(Duration::from_secs(60)), 10 * MB);
    }

    #[test]
    fn any_steady_writer_meets_the_goal_with_three_times_its_memory() {
        for memory in [100 * MB, 1000 * MB, 50_000 * MB] {
            for link in [10 * MB, GIGABIT, 10 * GIGABIT] {
                for dirty_rate in [0, 1, 5, 50, 70, 100, 200, 500, 5000].map(|rate| rate * MB) {
                    let found = simulate(memory, dirty_rate, link, |_| {});
                    let case = format!("{memory} bytes, {dirty_rate} dirtied and {link} sent per second: {found:?}");
                    assert!(found.downtime <= Duration::from_millis(50), "{case}");
                    // A small job gets more rounds to converge without throttling.
                    assert!(found.bytes <= 3 * memory.max(200 * MB), "{case}");
                    // In a huge job, even a slow writer dirties too much while a round scans the page tables.
                    let is_heavy = 2 * dirty_rate > found.link_bytes_per_second || memory > 1000 * MB;
                    assert!(!found.needs_throttling || is_heavy && dirty_rate > 0, "{case}");
                }
            }
        }
    }

    #[test]
    fn the_pause_of_a_throttled_job_includes_what_it_writes_during_the_last_scan() {
        let found = simulate(1000 * MB, 500 * MB, GIGABIT, |_| {});
        assert!(found.needs_throttling && found.downtime > FIXED + Duration::from_millis(5), "{found:?}");
    }

    #[test]
    fn an_idle_job_is_paused_after_one_round() {
        let found = simulate(1000 * MB, 0, GIGABIT, |_| {});
        assert_eq!((found.bytes, found.downtime), (1000 * MB, FIXED));
    }

    #[test]
    fn without_throttling_pre_copy_ends_in_a_time_that_scales_with_the_job() {
        for memory in [1000 * MB, 50_000 * MB] {
            let found = simulate(memory, 500 * MB, GIGABIT, |limits| limits.throttle = false);
            assert!(!found.needs_throttling && found.bytes <= 8 * memory, "{found:?}");
            assert!(found.downtime > Duration::from_secs(8), "{found:?}");
        }
    }

    #[test]
    fn post_copy_is_used_only_if_pre_copy_does_not_converge_quickly() {
        let found = simulate(1000 * MB, 5000 * MB, GIGABIT, |limits| limits.post_copy = true);
        assert_eq!((found.bytes, found.downtime, found.needs_throttling), (2000 * MB, FIXED, false));
        let light = simulate(1000 * MB, 5 * MB, GIGABIT, |limits| limits.post_copy = true);
        assert_eq!(light, simulate(1000 * MB, 5 * MB, GIGABIT, |_| {}));
    }

    #[test]
    fn a_job_is_not_paused_if_that_would_exceed_the_limit() {
        let limits = MigrationLimits {
            max_downtime: Some(Duration::from_millis(100)),
            throttle: false,
            ..MigrationLimits::default()
        };
        let second = Duration::from_secs(1);
        let round = Round { sent: GIGABIT, duration: second, sending: second, dirty: GIGABIT, ..Round::default() };
        let mut convergence = Convergence::new(limits);
        let last = std::iter::repeat_with(|| convergence.after_round(round)).find(|step| *step != Step::Copy);
        assert_eq!(last, Some(Step::Refuse));
        assert_eq!(Convergence::new(limits).after_round(Round { dirty: 0, fixed: second, ..round }), Step::Refuse);
    }
}
