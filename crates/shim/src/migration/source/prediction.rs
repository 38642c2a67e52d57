//! Predicts the downtime of a job from its shape, and the course of a whole migration for a dry run.
//!
//! The costs were measured on the machine of the benchmark page. They serve decisions that tolerate a factor of two.

use std::time::Duration;

use api::{DowntimeCause, LinkQuality, MigrationLimits, Prediction};
use checkpoint::Offer;
use checkpoint::memory::Untracked;

use super::convergence::{Convergence, Round, Step};
use crate::job::Job;

/// The pause of the smallest job, and what each further process, thread and socket adds.
const BASE: Duration = Duration::from_micros(8000);
const PER_PROCESS: Duration = Duration::from_micros(1000);
const PER_THREAD: Duration = Duration::from_micros(120);
const PER_SLEEPER: Duration = Duration::from_micros(35);
const PER_SOCKET: Duration = Duration::from_micros(6);
/// The rates at which the pause scans the page tables of private and of shared memory, and hashes memory whose writes
/// aren't tracked.
const SCAN_BYTES_PER_SECOND: f64 = 400e9;
const SHARED_SCAN_BYTES_PER_SECOND: f64 = 1250e9;
const HASH_BYTES_PER_SECOND: f64 = 3e9;
/// The rate at which one connection copies memory if the link is faster.
const COPY_BYTES_PER_SECOND: u64 = 800_000_000;
/// The time of a migration before its first round, and of each round besides sending, without round trips.
const SETUP: Duration = Duration::from_millis(40);
const ROUND: Duration = Duration::from_millis(1);
const SETUP_ROUND_TRIPS: u32 = 10;
/// The rate at which a round scans the page tables. The pages that are dirtied meanwhile are left for the pause.
const ROUND_SCAN_BYTES_PER_SECOND: f64 = 80e9;
/// A dry run counts the dirty pages after both intervals. The first gives the rate, the second the working set.
const SAMPLE_SHORT: Duration = Duration::from_millis(100);
const SAMPLE_LONG: Duration = Duration::from_millis(900);

/// The properties of a job that determine its pause, other than its dirty pages.
#[derive(Debug, Clone, Copy, Default)]
pub struct Shape {
    processes: u32,
    threads: u32,
    /// How many of the threads the pause only checks and resumes.
    pub sleepers: u32,
    sockets: u32,
    pub memory_bytes: u64,
}

impl Shape {
    pub fn of(offer: &Offer, sockets: usize) -> Shape {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Shape {
            processes: count(offer.processes.len()),
            threads: offer.processes.iter().map(|process| process.threads).sum(),
            sleepers: 0,
            sockets: count(sockets),
            memory_bytes: offer.memory_bytes,
        }
    }

    /// The downtime without dirty pages. It has two round trips: one between the nodes, and one to the cluster store.
    pub fn fixed_downtime(&self, rtt: Duration, untracked: Untracked) -> Duration {
        self.fixed_parts(rtt, untracked).into_iter().map(|(time, _)| time).sum()
    }

    /// The largest part of a pause that spends `copying` on `dirty_bytes` and the untracked private memory.
    pub fn largest_part(&self, rtt: Duration, untracked: Untracked, dirty_bytes: u64, copying: Duration) -> Part {
        let memory = if untracked.private_bytes > dirty_bytes {
            DowntimeCause::UntrackedMemory
        } else {
            DowntimeCause::DirtyMemory
        };
        let interrupted = (hash_time(untracked.interrupted_bytes), DowntimeCause::SharedMemory);
        self.fixed_parts(rtt, untracked).into_iter().fold(larger((copying, memory), interrupted), larger)
    }

    fn fixed_parts(&self, rtt: Duration, untracked: Untracked) -> [Part; 5] {
        let threads = PER_THREAD * self.threads.saturating_sub(self.sleepers) + PER_SLEEPER * self.sleepers;
        let processes = BASE + PER_PROCESS * self.processes.saturating_sub(1) + threads;
        let scans = self.memory_bytes as f64 / SCAN_BYTES_PER_SECOND
            + untracked.scanned_bytes as f64 / SHARED_SCAN_BYTES_PER_SECOND;
        [
            (processes, DowntimeCause::Processes),
            (PER_SOCKET * self.sockets, DowntimeCause::Sockets),
            (Duration::from_secs_f64(scans), DowntimeCause::PageTables),
            (hash_time(untracked.shared_bytes), DowntimeCause::SharedMemory),
            (rtt * 2, DowntimeCause::Latency),
        ]
    }
}

/// A part of the predicted downtime.
pub type Part = (Duration, DowntimeCause);

/// The part that takes longer.
pub fn larger(one: Part, other: Part) -> Part {
    std::cmp::max_by_key(one, other, |(time, _)| *time)
}

/// The time that the pause takes to compare this much shared memory with what was sent.
pub fn hash_time(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / HASH_BYTES_PER_SECOND)
}

/// Samples the running job for a second, and predicts its migration.
///
/// # Errors
/// The job can't be inspected.
pub fn predict(job: &Job, link: LinkQuality, limits: MigrationLimits) -> checkpoint::Result<Prediction> {
    let mut tree = job.inspect_processes()?;
    let mut shape = Shape::of(&tree.offer()?, job.externals().socket_count());
    if !limits.post_copy {
        tree.dump_sleepers()?;
    }
    let (short, long) = (tree.sample(SAMPLE_SHORT)?, tree.sample(SAMPLE_LONG)?);
    shape.sleepers = u32::try_from(tree.sleeper_count()).unwrap_or(0);
    let [first, later] = [short, long].map(|sample| sample.dirty_bytes as f64 / sample.interval.as_secs_f64());
    // The dirty set of a job that keeps rewriting the same pages stops growing.
    let is_bounded = long.dirty_bytes < short.dirty_bytes * 2;
    let workload = Workload {
        memory: long.resident_bytes,
        working_set: if is_bounded { long.dirty_bytes.max(short.dirty_bytes) } else { long.resident_bytes },
        dirty_rate: first.max(later) as u64,
        untracked: long.untracked.private_bytes,
        fixed: shape.fixed_downtime(link.rtt, long.untracked),
    };
    let mut prediction = workload.simulate(link, limits);
    let copying = prediction.downtime.saturating_sub(workload.fixed);
    prediction.downtime_cause = Some(shape.largest_part(link.rtt, long.untracked, long.dirty_bytes, copying).1);
    Ok(prediction)
}

/// A model of a job that writes steadily.
#[derive(Debug, Clone, Copy)]
struct Workload {
    memory: u64,
    /// The most bytes that can be dirty at once.
    working_set: u64,
    dirty_rate: u64,
    /// The bytes that only the pause can send.
    untracked: u64,
    fixed: Duration,
}

impl Workload {
    fn simulate(&self, link: LinkQuality, limits: MigrationLimits) -> Prediction {
        let rate = link.bytes_per_second.min(limits.bandwidth.unwrap_or(u64::MAX)).clamp(1, COPY_BYTES_PER_SECOND);
        let time = |bytes: u64| Duration::from_secs_f64(bytes as f64 / rate as f64);
        let mut prediction = Prediction::default();
        (prediction.dirty_bytes_per_second, prediction.link_bytes_per_second) = (self.dirty_rate, rate);
        (prediction.rtt, prediction.duration) = (link.rtt, SETUP + link.rtt * SETUP_ROUND_TRIPS);
        let mut convergence = Convergence::new(limits);
        let fixed = self.fixed + time(self.untracked);
        let (mut sent, mut dirty_rate) = (self.memory.saturating_sub(self.untracked), self.dirty_rate);
        let scan = Duration::from_secs_f64(self.memory as f64 / ROUND_SCAN_BYTES_PER_SECOND);
        loop {
            let duration = time(sent) + scan + ROUND + link.rtt;
            let dirty = ((dirty_rate as f64 * duration.as_secs_f64()) as u64).min(self.working_set);
            prediction.bytes += sent;
            prediction.duration += duration;
            let round = Round { sent, duration, sending: time(sent), dirty, fixed, avoidable: Duration::ZERO };
            match convergence.after_round(round) {
                Step::Copy => {}
                Step::Throttle { bytes_per_second } => {
                    dirty_rate = self.dirty_rate.min(bytes_per_second);
                    prediction.needs_throttling = true;
                }
                step @ (Step::PostCopy | Step::Pause | Step::Refuse) => {
                    prediction.downtime = if step == Step::PostCopy { fixed } else { convergence.downtime() };
                    prediction.bytes += dirty + self.untracked;
                    prediction.duration += fixed + time(dirty);
                    return prediction;
                }
            }
            sent = dirty;
        }
    }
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
        let workload = Workload { memory, working_set: memory, dirty_rate, untracked: 0, fixed: FIXED };
        workload.simulate(LinkQuality::new(link, Duration::from_micros(200)), limits)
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
        let mut limits = MigrationLimits::default();
        (limits.max_downtime, limits.throttle) = (Some(Duration::from_millis(100)), false);
        let second = Duration::from_secs(1);
        let round = Round { sent: GIGABIT, duration: second, sending: second, dirty: GIGABIT, ..Round::default() };
        let mut convergence = Convergence::new(limits);
        let last = std::iter::repeat_with(|| convergence.after_round(round)).find(|step| *step != Step::Copy);
        assert_eq!(last, Some(Step::Refuse));
        assert_eq!(Convergence::new(limits).after_round(Round { dirty: 0, fixed: second, ..round }), Step::Refuse);
    }
}
