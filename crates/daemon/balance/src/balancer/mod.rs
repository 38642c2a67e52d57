//! One node's balancer. As in MOSIX, each node decides only for its own jobs, from its own load and from gossip.
//!
//! ```text
//! source                                    target
//! observe, plan, begin    -- RoomRequest -> admit: judges by its present load, and reserves room
//! migrates the job        ----------->
//! finish                  ----------->      release
//! ```
//!
//! Call [`Balancer::observe`] once per [`PERIOD`], even while balancing is off. Times are durations since any fixed
//! instant.
//!
//! | module | purpose |
//! | --- | --- |
//! | `planner` | chooses jobs and targets |
//! | `messages` | inputs and outputs |
//! | [`cost`] | predicts a migration |
//! | `memory` | the reserve of memory, and the growth of its use |
//! | `lending` | notices the owner of a lent node |
//! | [`trail`] | keeps a job from moving back and forth |

pub mod cost;
mod lending;
mod memory;
mod messages;
mod planner;
#[cfg(test)]
mod tests;
pub mod trail;

use std::collections::BTreeMap;
use std::time::Duration;

pub use lending::Loan;
pub use messages::{Move, Observed, Outcome, Peer, Plan, Rejection, RoomRequest, Rules, Surroundings};

use self::cost::{ASSUMED_BYTES_PER_SECOND, Limits};
use self::lending::{OwnLoad, Presence};
use self::memory::Growth;
use self::trail::Trail;
use crate::load::{Cpus, JobLoad, NodeLoad, PERIOD};
use crate::policy::{Demand, Host, Proposal};

/// The most migrations that leave a node at a time. One more may leave a node that is short of memory.
pub const DEPARTURES_MAX: usize = 2;
/// The most migrations for which a node reserves room at a time.
pub const ARRIVALS_MAX: usize = 2;
/// Load counts once it has lasted for this many periods.
const LASTING_PERIODS: usize = 3;
/// Older load information is ignored.
const AGE_MAX: Duration = Duration::from_secs(30);
/// How long a target is left alone after it has rejected a request for room.
const REJECTION_DELAY: Duration = Duration::from_secs(2);
/// The delays after a job's first failed migration, if the obstacle is transient and if it isn't. They double.
const TRANSIENT_DELAY: Duration = Duration::from_secs(1);
const FAILURE_DELAY: Duration = Duration::from_secs(30);
const DELAY_MAX: Duration = Duration::from_secs(900);
/// How long the measurement of a link or of a job's files is used.
const SURVEY_VALIDITY: Duration = Duration::from_secs(600);
/// The time that it takes to notice a shortage of memory and to begin a migration.
const REACTION_TIME: Duration = Duration::from_secs(3);
/// The longest time for which the growth of memory is extrapolated.
const FORESIGHT_MAX: Duration = Duration::from_secs(60);
/// How long a reservation lasts beyond three times the predicted duration, in case its source dies.
const RESERVATION_GRACE: Duration = Duration::from_secs(15);
const RESERVATION_MAX: Duration = Duration::from_secs(3600);

/// The state of one node's balancer.
#[derive(Debug, Clone)]
pub struct Balancer {
    name: String,
    /// The time of the latest observation.
    now: Duration,
    load: Option<NodeLoad>,
    /// The runnable tasks in the last periods, the newest first, corrected for the jobs that have migrated since.
    runnable: [Cpus; LASTING_PERIODS],
    overloaded_since: Option<Duration>,
    memory_growth: Growth,
    /// How far ahead a shortage of memory must be seen to migrate the largest job in time.
    foresight: Duration,
    jobs: BTreeMap<String, Job>,
    /// This balancer's migrations, until gossip shows their effect.
    transfers: Vec<Transfer>,
    reservations: Vec<Reservation>,
    rejections: BTreeMap<String, Delay>,
    /// The throughput to other nodes, with the time of its measurement.
    links: BTreeMap<String, (Duration, u64)>,
    /// The throughput that is assumed for the other links: the lowest in `links`.
    usual_link: u64,
    loan: Option<Loan>,
    presence: Presence,
}

#[derive(Debug, Clone)]
struct Job {
    /// When it was first observed.
    since: Duration,
    load: JobLoad,
    cpus: Cpus,
    growth: Growth,
    trail: Trail,
    is_leaving: bool,
    has_files: bool,
    /// The file data that a migration would copy, with the time of its measurement.
    files: Option<(Duration, u64)>,
    failures: u32,
    back_off: Option<Delay>,
    failed_targets: BTreeMap<String, Delay>,
}

#[derive(Debug, Clone)]
struct Delay {
    until: Duration,
    reason: String,
}

#[derive(Debug, Clone)]
struct Transfer {
    job: String,
    target: String,
    demand: Demand,
    finished: Option<Duration>,
}

#[derive(Debug, Clone)]
struct Reservation {
    job: String,
    demand: Demand,
    expires: Duration,
    /// Whether the migration has finished, although the job has not been observed yet.
    has_arrived: bool,
}

impl Balancer {
    /// The balancer of the node with this name.
    pub fn new(name: &str) -> Balancer {
        Balancer {
            name: name.to_owned(),
            now: Duration::ZERO,
            load: None,
            runnable: Default::default(),
            overloaded_since: None,
            memory_growth: Growth::default(),
            foresight: REACTION_TIME,
            jobs: BTreeMap::new(),
            transfers: Vec::new(),
            reservations: Vec::new(),
            rejections: BTreeMap::new(),
            links: BTreeMap::new(),
            usual_link: ASSUMED_BYTES_PER_SECOND,
            loan: None,
            presence: Presence::default(),
        }
    }

    /// Marks the node as lent on these terms, or as not lent.
    pub fn set_loan(&mut self, loan: Option<Loan>) {
        if self.loan != loan {
            (self.loan, self.presence) = (loan, Presence::default());
        }
    }

    /// Why the node takes no guests, if it is lent and its own load has returned.
    pub fn reclaimed(&self) -> Option<&str> {
        self.presence.reason()
    }

    /// Takes one period's measurement. `is_receiving` says whether a job is arriving, and `trail_of` is called for
    /// each new job.
    pub fn observe(
        &mut self,
        now: Duration,
        load: &NodeLoad,
        jobs: &[Observed<'_>],
        is_receiving: bool,
        trail_of: impl FnMut(&str) -> Trail,
    ) {
        let is_receiving = is_receiving || !self.reservations.is_empty();
        let job_growth = self.observe_jobs(now, jobs, trail_of);
        self.now = now;
        let before = self.load.replace(*load).unwrap_or(*load);
        self.runnable.rotate_right(1);
        self.runnable[0] = latest_sample(before.runnable, load.runnable).min(load.runnable_upper.max(load.runnable));
        let is_overloaded = self.host(self.runnable[0]).is_overloaded();
        self.overloaded_since = is_overloaded.then(|| self.overloaded_since.unwrap_or(now.saturating_sub(PERIOD)));
        // The memory of an arriving job is no trend.
        let growth = change(load.memory_available_bytes, before.memory_available_bytes);
        self.memory_growth.push(if is_receiving { growth.min(job_growth) } else { growth });
        let largest = self.jobs.values().map(|job| &job.load).max_by_key(|load| load.memory_bytes);
        self.usual_link = self.links.values().map(|(_, rate)| *rate).min().unwrap_or(ASSUMED_BYTES_PER_SECOND);
        let longest = largest.map(|job| cost::estimate(job, 0, self.usual_link, &Limits::default()).duration);
        self.foresight = (REACTION_TIME + longest.unwrap_or_default() * 2).min(FORESIGHT_MAX);

        self.reservations.retain(|reservation| reservation.expires > now);
        self.transfers.retain(|transfer| transfer.finished.is_none_or(|finished| finished + AGE_MAX > now));
        self.rejections.retain(|_, delay| delay.until > now);
        self.links.retain(|_, (measured, _)| *measured + SURVEY_VALIDITY > now);
        if let Some(loan) = self.loan {
            let own = self.own_load(load);
            self.presence.update(now, &loan, own);
        }
    }

    /// Updates the jobs, and returns the growth of their memory.
    fn observe_jobs(&mut self, now: Duration, jobs: &[Observed<'_>], mut trail_of: impl FnMut(&str) -> Trail) -> i64 {
        let mut known = std::mem::take(&mut self.jobs);
        let mut growth = 0_i64;
        for Observed { id, load, is_leaving, has_files } in jobs.iter().copied() {
            let (id, mut job) = match known.remove_entry(id) {
                Some((id, mut job)) => {
                    job.trail.advance(now.saturating_sub(self.now));
                    (id, job)
                }
                None => {
                    self.note_arrival(id);
                    (id.to_owned(), Job::new(now, load, trail_of(id)))
                }
            };
            let grown = change(job.load.memory_bytes, load.memory_bytes);
            growth = growth.saturating_add(grown);
            job.growth.push(grown);
            job.cpus = latest_sample(job.load.runnable, load.runnable);
            (job.load, job.is_leaving, job.has_files) = (load, is_leaving, has_files);
            job.files.take_if(|(measured, _)| *measured + SURVEY_VALIDITY <= now);
            job.failed_targets.retain(|_, delay| delay.until > now);
            if job.back_off.take_if(|delay| delay.until + DELAY_MAX <= now).is_some() {
                job.failures = 0;
            }
            self.jobs.insert(id, job);
        }
        known.values().for_each(|gone| self.note_departure(gone.cpus));
        growth
    }

    fn note_arrival(&mut self, id: &str) {
        if let Some(index) = self.reservations.iter().position(|reservation| reservation.job == id) {
            let cpus = self.reservations.swap_remove(index).demand.cpus;
            self.runnable = self.runnable.map(|runnable| runnable + cpus);
        }
    }

    fn note_departure(&mut self, cpus: Cpus) {
        self.runnable = self.runnable.map(|runnable| runnable.saturating_sub(cpus));
    }

    fn own_load(&self, load: &NodeLoad) -> OwnLoad {
        // Busy guests leave the owner only a share of the CPU that it needs.
        let unhindered = Cpus::from_f64(load.host_cpu_used.as_f64() * self.host(self.runnable[0]).slowdown());
        let runnable = self.runnable[0].saturating_sub(self.jobs.values().map(|job| job.cpus).sum());
        let used = load.memory_total_bytes.saturating_sub(load.memory_available_bytes);
        OwnLoad {
            cpus: unhindered.min(runnable).max(load.host_cpu_used),
            memory_bytes: self.jobs.values().fold(used, |rest, job| rest.saturating_sub(job.load.memory_bytes)),
            is_short_of_memory: self.memory_deficit(&self.as_source()) > 0,
        }
    }

    /// Decides which jobs are to leave. Pass each move that is carried out to [`Balancer::begin`].
    pub fn plan(&self, rules: &Rules, surroundings: &impl Surroundings) -> Plan {
        planner::plan(self, rules, surroundings)
    }

    /// Counts a migration as in progress, until [`Balancer::finish`].
    pub fn begin(&mut self, planned: &Move) {
        let (job, target) = (planned.request.job.clone(), planned.target.clone());
        self.transfers.push(Transfer { job, target, demand: planned.request.proposal.job, finished: None });
    }

    /// Takes the outcome of a job's migration.
    pub fn finish(&mut self, now: Duration, job: &str, outcome: Outcome) {
        let is_it = |transfer: &Transfer| transfer.job == job && transfer.finished.is_none();
        let Some(index) = self.transfers.iter().position(is_it) else { return };
        let transfer = self.transfers.swap_remove(index);
        match outcome {
            Outcome::Moved => {
                if let Some(gone) = self.jobs.remove(job) {
                    self.note_departure(gone.cpus);
                }
                self.transfers.push(Transfer { finished: Some(now), ..transfer });
            }
            Outcome::Rejected(reason) => {
                self.rejections.insert(transfer.target, Delay { until: now + REJECTION_DELAY, reason });
            }
            Outcome::Surveyed { link_bytes_per_second, file_bytes } => {
                self.links.insert(transfer.target, (now, link_bytes_per_second));
                if let Some(job) = self.jobs.get_mut(job) {
                    job.files = Some((now, file_bytes));
                }
            }
            Outcome::Failed { reason, is_transient, is_target_specific } => {
                let Some(job) = self.jobs.get_mut(job) else { return };
                let factor = 1 << job.failures.min(16);
                let delay =
                    |first: Duration| Delay { until: now + (first * factor).min(DELAY_MAX), reason: reason.clone() };
                job.failures = job.failures.saturating_add(1);
                job.back_off =
                    Some(delay(if is_transient || is_target_specific { TRANSIENT_DELAY } else { FAILURE_DELAY }));
                if is_target_specific && !is_transient {
                    job.failed_targets.insert(transfer.target, delay(FAILURE_DELAY));
                }
            }
        }
    }

    /// Forgets all failures, because an operator may have removed their causes.
    pub fn retry_now(&mut self) {
        for job in self.jobs.values_mut() {
            (job.failures, job.back_off, job.failed_targets) = (0, None, BTreeMap::new());
        }
    }

    /// Judges another node's request by this node's present load, and reserves room for the job.
    ///
    /// # Errors
    /// Why the job is not to come.
    pub fn admit(&mut self, now: Duration, request: &RoomRequest) -> Result<(), Rejection> {
        self.reservations.retain(|reservation| reservation.job != request.job && reservation.expires > now);
        if self.load.is_none() || now > self.now + AGE_MAX {
            return Err(Rejection::Unmeasured);
        }
        if self.presence.is_suspected() {
            return Err(Rejection::Reclaimed);
        }
        if self.reservations.iter().filter(|reservation| !reservation.has_arrived).count() >= ARRIVALS_MAX {
            return Err(Rejection::Receiving);
        }
        let proposal = Proposal { target: self.as_target(), ..request.proposal };
        if !memory::has_room(&proposal.target, &proposal.job, request.motive) {
            return Err(Rejection::Memory);
        }
        if !request.motive.is_urgent() && !request.policy.policy().improves(&proposal, request.motive) {
            return Err(Rejection::Load);
        }
        let expires = now + (Duration::from_millis(request.duration_ms) * 3).min(RESERVATION_MAX) + RESERVATION_GRACE;
        self.reservations.push(Reservation {
            job: request.job.clone(),
            demand: proposal.job,
            expires,
            has_arrived: false,
        });
        Ok(())
    }

    /// Ends a reservation. A job that has arrived still counts until it is observed.
    pub fn release(&mut self, now: Duration, job: &str, has_arrived: bool) {
        self.reservations.retain(|reservation| has_arrived || reservation.job != job);
        for reservation in self.reservations.iter_mut().filter(|reservation| reservation.job == job) {
            (reservation.has_arrived, reservation.expires) = (true, now + PERIOD * 3);
        }
    }

    /// The number of jobs that are migrating away.
    pub fn departures(&self) -> usize {
        let is_begun = |transfer: &&Transfer| transfer.finished.is_none();
        let others = self.jobs.iter().filter(|(id, job)| job.is_leaving && !self.is_transferring(id));
        self.transfers.iter().filter(is_begun).count() + others.count()
    }

    /// For how long a job has been observed.
    pub fn residence(&self, job: &str) -> Option<Duration> {
        self.jobs.get(job).map(|job| self.now.saturating_sub(job.since))
    }

    /// Whether the node has had more runnable tasks than CPUs for some periods.
    pub fn is_overloaded(&self) -> bool {
        self.as_source().is_overloaded()
    }

    /// Whether the node is about to run out of memory.
    pub fn is_short_of_memory(&self) -> bool {
        self.memory_deficit(&self.as_source()) > 0
    }

    fn is_transferring(&self, id: &str) -> bool {
        self.transfers.iter().any(|transfer| transfer.finished.is_none() && transfer.job == id)
    }

    fn demand(&self, job: &Job) -> Demand {
        Demand { cpus: job.cpus, memory_bytes: job.load.memory_bytes.saturating_add(self.foreseen(&job.growth)) }
    }

    /// The bytes by which memory will have grown before a migration can finish.
    fn foreseen(&self, growth: &Growth) -> u64 {
        (growth.rate() as f64 * self.foresight.div_duration_f64(PERIOD)) as u64
    }

    fn host(&self, runnable: Cpus) -> Host {
        let NodeLoad { cpus, memory_total_bytes, memory_available_bytes, .. } = self.load.unwrap_or_default();
        let jobs = u32::try_from(self.jobs.len()).unwrap_or(u32::MAX);
        Host { cpus, runnable, memory_total_bytes, memory_available_bytes, jobs }
    }

    fn leaving(&self) -> impl Iterator<Item = &Job> {
        self.jobs.iter().filter(|(id, job)| job.is_leaving || self.is_transferring(id)).map(|(_, job)| job)
    }

    /// The node with its lowest recent load, and without the jobs that are leaving.
    fn as_source(&self) -> Host {
        let host = self.host(self.runnable.into_iter().min().unwrap_or_default());
        let mut host = self.leaving().fold(host, |host, job| host.without(&self.demand(job)));
        // The source's processes exit a moment after a migration.
        for transfer in
            self.transfers.iter().filter(|transfer| transfer.finished.is_some_and(|at| at + PERIOD > self.now))
        {
            host.memory_available_bytes = host.memory_available_bytes.saturating_add(transfer.demand.memory_bytes);
        }
        let arriving = u32::try_from(self.reservations.len()).unwrap_or(u32::MAX);
        Host { jobs: host.jobs.saturating_add(arriving), ..host }
    }

    /// The node with its highest recent load, and with the jobs that are arriving.
    fn as_target(&self) -> Host {
        let mut host = self.host(self.runnable.into_iter().max().unwrap_or_default());
        host.memory_available_bytes = host.memory_available_bytes.saturating_sub(self.foreseen(&self.memory_growth));
        host.jobs = self.leaving().fold(host.jobs, |jobs, _| jobs.saturating_sub(1));
        self.reservations.iter().fold(host, |host, reservation| host.with(&reservation.demand))
    }

    /// The bytes by which this node, in the state `own`, will have fallen below its reserve before a migration can
    /// finish. A node that has half of its memory available has none, however fast a program is loading its data.
    fn memory_deficit(&self, own: &Host) -> u64 {
        if self.load.is_none_or(|load| load.memory_available_bytes >= load.memory_total_bytes / 2) {
            return 0;
        }
        let needed = memory::reserve(own.memory_total_bytes).saturating_add(self.foreseen(&self.memory_growth));
        needed.saturating_sub(own.memory_available_bytes)
    }
}

impl Job {
    fn new(now: Duration, load: JobLoad, trail: Trail) -> Job {
        Job {
            since: now,
            load,
            cpus: load.runnable,
            growth: Growth::default(),
            trail,
            is_leaving: false,
            has_files: false,
            files: None,
            failures: 0,
            back_off: None,
            failed_targets: BTreeMap::new(),
        }
    }
}

/// The sample that has raised an average from `before` to `after` by [`crate::load::smooth`], or `after` if it has
/// fallen. The average alone would take ten periods to show one task too many on 64 CPUs.
fn latest_sample(before: Cpus, after: Cpus) -> Cpus {
    after + Cpus::from_f64(after.saturating_sub(before).as_f64() * 5.0 / 3.0)
}

fn change(before: u64, after: u64) -> i64 {
    let size = i64::try_from(after.abs_diff(before)).unwrap_or(i64::MAX);
    if after < before { -size } else { size }
}
