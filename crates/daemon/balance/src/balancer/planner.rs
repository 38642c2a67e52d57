//! Chooses the jobs that leave a node, and their targets. Guests of a reclaimed node come first, then the jobs that
//! relieve a shortage of memory, and then those that the policy wants to move.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use super::cost::{self, Estimate};
use super::messages::{Move, Peer, Plan, Rejection, RoomRequest, Rules, Stay, Surroundings};
use super::trail::RESIDENCE;
use super::{AGE_MAX, Balancer, DEPARTURES_MAX, Job, memory};
use crate::load::{Cpus, PERIOD};
use crate::policy::{Demand, Host, Motive, PolicyName, Proposal};

/// The number of nodes that a policy considers in one period. It bounds the work, and makes the nodes of a large
/// cluster choose different targets.
const WINDOW: usize = 64;
/// How long the present load is assumed to last in a pass that an operator asked for.
const ASKED_HORIZON: Duration = Duration::from_secs(60);
/// The worth of moving a job off a node that is to be emptied, in CPUs.
const CONSOLIDATION_GAIN: f64 = 0.1;
/// The link is measured before a migration that seems to take longer than this.
const SURVEY_MIN_DURATION: Duration = Duration::from_secs(1);

pub fn plan(balancer: &Balancer, rules: &Rules, surroundings: &impl Surroundings) -> Plan {
    if balancer.load.is_none() || rules.policy.is_none() && balancer.reclaimed().is_none() {
        return Plan::default();
    }
    let mut planner = Planner {
        balancer,
        rules,
        surroundings,
        own: balancer.as_source(),
        departures: balancer.departures(),
        targets: None,
        slowdown_bound: 1,
        moves: Vec::new(),
        stays: BTreeMap::new(),
    };
    planner.evict();
    if let Some(policy) = rules.policy {
        planner.usher();
        planner.balance(policy);
    }
    let stays = planner.stays.into_iter().map(|(id, stay)| (id.to_owned(), stay)).collect();
    Plan { moves: planner.moves, stays }
}

struct Planner<'a, S> {
    balancer: &'a Balancer,
    rules: &'a Rules,
    surroundings: &'a S,
    /// This node without the jobs that are leaving or planned to.
    own: Host,
    departures: usize,
    targets: Option<Vec<Target<'a>>>,
    slowdown_bound: u32,
    moves: Vec<Move>,
    stays: BTreeMap<&'a str, Stay>,
}

struct Target<'a> {
    name: &'a str,
    /// The node with the jobs that this one has sent since the measurement, or plans to send.
    host: Host,
    is_reclaimed: bool,
}

#[derive(Clone, Copy)]
struct Candidate<'a> {
    id: &'a str,
    job: &'a Job,
    demand: Demand,
}

impl<'a, S: Surroundings> Planner<'a, S> {
    fn evict(&mut self) {
        if self.balancer.reclaimed().is_none() {
            return;
        }
        let mut guests = self.candidates();
        guests.retain(|guest| guest.job.trail.origin() != Some(self.balancer.name.as_str()));
        // The owner feels the busy guests most, and the small ones leave fastest.
        guests.sort_by_key(|guest| (!guest.demand.is_busy(), guest.demand.memory_bytes));
        for guest in guests {
            self.consider(guest, Motive::Eviction, true);
        }
    }

    /// MOSIX's memory ushering: the smallest job that ends the shortage leaves, or else the largest that can.
    fn usher(&mut self) {
        // Sending a job back is better than the OOM killer, but it is the last resort.
        for may_return in [false, true] {
            let deficit = self.balancer.memory_deficit(&self.own);
            if deficit == 0 {
                return;
            }
            let wanted = deficit.saturating_add(memory::reserve(self.own.memory_total_bytes));
            let all = &self.balancer.jobs;
            let total = all.values().fold(0_u64, |sum, job| sum.saturating_add(job.load.memory_bytes));
            let mut jobs = self.candidates();
            // Jobs far below the mean size would all leave, and free nothing.
            jobs.retain(|job| job.demand.memory_bytes >= total / all.len() as u64 / 4);
            jobs.sort_by_key(|job| (job.demand.memory_bytes < wanted, job.demand.memory_bytes.abs_diff(wanted)));
            for job in jobs {
                if self.balancer.memory_deficit(&self.own) > 0 {
                    self.consider(job, Motive::Memory, may_return);
                }
            }
        }
    }

    fn balance(&mut self, name: PolicyName) {
        let policy = name.policy();
        let mut jobs = self.candidates();
        jobs.retain(|job| self.rules.asked_at.is_none_or(|asked| job.job.since <= asked + PERIOD * 2));
        let heaviest = jobs.iter().map(|job| job.demand.cpus).max().unwrap_or_default();
        jobs.sort_by_key(|job| (policy.rank(&job.demand, heaviest), job.demand.memory_bytes));
        for job in jobs {
            if let Some(motive) = policy.motive(&self.own, &job.demand) {
                self.consider(job, motive, false);
            }
        }
    }

    /// The jobs that are neither leaving nor planned to.
    fn candidates(&self) -> Vec<Candidate<'a>> {
        let balancer = self.balancer;
        let is_planned = |id: &str| self.moves.iter().any(|planned| planned.request.job == id);
        let staying = balancer.jobs.iter().filter(|(id, job)| !job.is_leaving && !balancer.is_transferring(id));
        let staying = staying.filter(|(id, _)| !is_planned(id));
        staying.map(|(id, job)| Candidate { id, job, demand: balancer.demand(job) }).collect()
    }

    /// Plans the job's migration to the best target, if there is one.
    fn consider(&mut self, candidate: Candidate<'a>, motive: Motive, may_return: bool) {
        let limit = DEPARTURES_MAX + usize::from(motive == Motive::Memory);
        if self.departures >= limit && !self.rules.is_preview {
            return;
        }
        let chosen = self.check_job(candidate.job, motive).and_then(|()| {
            let mut targets = self.targets.take().unwrap_or_else(|| self.find_targets(motive));
            let chosen = self.choose(&targets, &candidate, motive, may_return).map(|(index, planned)| {
                targets[index].host = targets[index].host.with(&candidate.demand);
                planned
            });
            self.targets = Some(targets);
            chosen
        });
        match chosen {
            Ok(planned) => {
                self.own = self.own.without(&candidate.demand);
                self.departures += 1;
                self.stays.remove(candidate.id);
                self.moves.push(planned);
            }
            // The most urgent motive comes first.
            Err(stay) if self.rules.is_preview => {
                self.stays.entry(candidate.id).or_insert(stay);
            }
            Err(_) => {}
        }
    }

    /// Checks the rules that don't depend on the target.
    fn check_job(&self, job: &Job, motive: Motive) -> Result<(), Stay> {
        let now = self.balancer.now;
        if let Some(delay) = job.back_off.as_ref().filter(|delay| delay.until > now) {
            return Err(Stay::BackOff(delay.until - now, delay.reason.clone()));
        }
        let residence = match motive {
            Motive::Eviction => PERIOD,
            Motive::Memory => job.trail.residence().min(RESIDENCE),
            Motive::Overload | Motive::Consolidation => job.trail.residence(),
        };
        // Half a period absorbs the jitter of the observations.
        match (job.since + residence).saturating_sub(now) {
            left if left < PERIOD / 2 => Ok(()),
            left => Err(Stay::Residence(left)),
        }
    }

    /// The nodes to consider, beginning at a different one on each node and in each period.
    fn find_targets(&mut self, motive: Motive) -> Vec<Target<'a>> {
        let (balancer, surroundings) = (self.balancer, self.surroundings);
        let count = surroundings.node_count();
        let window = if motive.is_urgent() || self.rules.is_preview { count } else { count.min(WINDOW) };
        let mut hasher = DefaultHasher::new();
        balancer.name.hash(&mut hasher);
        let advance = if count > WINDOW { balancer.now.as_secs().wrapping_mul(WINDOW as u64) } else { 0 };
        let first = usize::try_from(hasher.finish().wrapping_add(advance) % count.max(1) as u64).unwrap_or(0);
        let peers = surroundings.peers(first).take(window);
        let usable =
            peers.filter(|peer| peer.name != balancer.name && peer.age <= AGE_MAX && peer.load.cpus > Cpus::ZERO);
        let targets: Vec<_> = usable.map(|peer| self.target(peer)).collect();
        let highest = targets.iter().map(|target| target.host.slowdown()).fold(self.own.slowdown(), f64::max);
        self.slowdown_bound = (highest.ceil() as u32).checked_next_power_of_two().unwrap_or(u32::MAX);
        targets
    }

    fn target(&self, Peer { name, age, load }: Peer<'a>) -> Target<'a> {
        // The upper estimate of a node without jobs only remembers those that have exited.
        let runnable = if load.jobs == 0 { load.runnable.max(load.cpu_used) } else { load.runnable_upper };
        let host = Host {
            cpus: load.cpus,
            runnable,
            memory_total_bytes: load.memory_total_bytes,
            memory_available_bytes: load.memory_available_bytes,
            jobs: load.jobs,
        };
        let measured = self.balancer.now.saturating_sub(age + PERIOD);
        let sent = self.balancer.transfers.iter().filter(|transfer| transfer.target == name);
        let unseen = sent.filter(|transfer| transfer.finished.is_none_or(|finished| finished > measured));
        let host = unseen.fold(host, |host, transfer| host.with(&transfer.demand));
        Target { name, host, is_reclaimed: load.is_reclaimed }
    }

    /// The migration to the cheapest target that passes all checks, and that target's index.
    fn choose(
        &self,
        targets: &[Target<'a>],
        candidate: &Candidate<'a>,
        motive: Motive,
        may_return: bool,
    ) -> Result<(usize, Move), Stay> {
        let name = self.rules.policy.unwrap_or_default();
        let policy = name.policy();
        let (mut offers, standby) = (Vec::new(), self.surroundings.standby(candidate.id));
        for (index, target) in targets.iter().enumerate() {
            let proposal = Proposal {
                job: candidate.demand,
                source: self.own,
                target: target.host,
                is_target_first: target.name < self.balancer.name.as_str(),
                nodes: u32::try_from(self.surroundings.node_count()).unwrap_or(u32::MAX),
                slowdown_bound: self.slowdown_bound,
            };
            if motive.is_urgent() || policy.improves(&proposal, motive) {
                // As in Sprite, an evicted job goes home if it can.
                let is_home = motive == Motive::Eviction && candidate.job.trail.origin() == Some(target.name);
                let is_first = standby.as_deref().map_or(is_home, |standby| standby == target.name);
                offers.push((if is_first { f64::NEG_INFINITY } else { policy.price(&proposal) }, index, proposal));
            }
        }
        offers.sort_by(|one, other| one.0.total_cmp(&other.0));
        let mut stay = if targets.is_empty() { Stay::Alone } else { Stay::NoGain };
        for (_, index, proposal) in offers {
            let target = &targets[index];
            let checked = self.check_target(target, candidate, motive, may_return);
            match checked.and_then(|()| self.check_cost(target.name, candidate.job, &proposal, motive)) {
                Ok((estimate, needs_survey)) => {
                    let duration_ms = u64::try_from(estimate.duration.as_millis()).unwrap_or(u64::MAX);
                    let request =
                        RoomRequest { job: candidate.id.to_owned(), policy: name, motive, proposal, duration_ms };
                    let reason = self.reason(target.name, &proposal, motive);
                    return Ok((
                        index,
                        Move { target: target.name.to_owned(), request, reason, estimate, needs_survey },
                    ));
                }
                Err(reason) => stay = stay.max(reason),
            }
        }
        Err(stay)
    }

    fn check_target(
        &self,
        target: &Target<'_>,
        Candidate { id, job, demand }: &Candidate<'_>,
        motive: Motive,
        may_return: bool,
    ) -> Result<(), Stay> {
        let name = target.name;
        if target.is_reclaimed || !memory::has_room(&target.host, demand, motive) {
            let cause = if target.is_reclaimed { Rejection::Reclaimed } else { Rejection::Memory };
            return Err(Stay::Unfit(format!("node {name} {cause}")));
        }
        self.surroundings.permits(id, name).map_err(Stay::Forbidden)?;
        if !may_return && job.trail.would_return(&self.balancer.name, name, target.host.jobs) {
            return Err(Stay::WouldReturn(name.to_owned()));
        }
        match job.failed_targets.get(name).or_else(|| self.balancer.rejections.get(name)) {
            Some(delay) => Err(Stay::Rejected(delay.reason.clone())),
            None => Ok(()),
        }
    }

    /// Weighs the migration's cost against its gain. Returns its estimate, and whether that needs a survey.
    ///
    /// Load that has lasted for some time is likely to last as long again. So a job moves once a migration would have
    /// paid off if it had begun with the load.
    fn check_cost(
        &self,
        target: &str,
        job: &Job,
        proposal: &Proposal,
        motive: Motive,
    ) -> Result<(Estimate, bool), Stay> {
        let limits = if motive.is_urgent() { &self.rules.urgent_limits } else { &self.rules.limits };
        let link = self.balancer.links.get(target).map(|(_, rate)| *rate);
        let file_bytes = job.files.map_or(0, |(_, bytes)| bytes);
        let estimate = cost::estimate(&job.load, file_bytes, link.unwrap_or(self.balancer.usual_link), limits);
        let too_long = limits.max_downtime.filter(|limit| estimate.downtime > *limit);
        if let Some(limit) = too_long.filter(|_| link.is_some()) {
            return Err(Stay::Downtime(estimate.downtime, limit));
        }
        if motive.is_urgent() {
            return Ok((estimate, false));
        }
        let Proposal { job: demand, source, target, .. } = proposal;
        let now = self.balancer.now;
        let (since, gain) = match motive {
            Motive::Overload => {
                let relief = demand.cpus.min(source.runnable.saturating_sub(source.cpus)).as_f64();
                let harm =
                    if target.has_cpus_for(demand) { 0.0 } else { target.slowdown_with(demand) / source.slowdown() };
                (self.balancer.overloaded_since.unwrap_or(now).max(job.since), relief * (1.0 - harm))
            }
            _ => (job.since, CONSOLIDATION_GAIN),
        };
        let horizon = now.saturating_sub(since).max(self.rules.asked_at.map_or(Duration::ZERO, |_| ASKED_HORIZON));
        // Copying keeps about one CPU busy.
        let cpu_seconds = estimate.duration.as_secs_f64() + estimate.downtime.as_secs_f64() * demand.cpus.as_f64();
        if gain * horizon.as_secs_f64() < cpu_seconds {
            return Err(Stay::Costly(estimate.duration));
        }
        let depends_on_link = estimate.duration > SURVEY_MIN_DURATION || too_long.is_some();
        Ok((estimate, depends_on_link && link.is_none() || job.has_files && job.files.is_none()))
    }

    fn reason(&self, to: &str, Proposal { source, target, .. }: &Proposal, motive: Motive) -> String {
        let from = &self.balancer.name;
        match motive {
            Motive::Eviction => format!("node {from} is lent, and {}", self.balancer.reclaimed().unwrap_or_default()),
            Motive::Memory => {
                let available = self.balancer.load.unwrap_or_default().memory_available_bytes / 1_000_000;
                let trend = match self.balancer.memory_growth.rate() / 1_000_000 {
                    0 => String::new(),
                    rate => format!(", falling by {rate} MB/s"),
                };
                format!("node {from} is short of memory: {available} MB available{trend}")
            }
            Motive::Overload => format!(
                "node {from} is overloaded: load {} on {} CPUs, against {} on {} of node {to}",
                source.runnable,
                source.cpus.as_f64(),
                target.runnable,
                target.cpus.as_f64()
            ),
            Motive::Consolidation => {
                format!("emptying node {from}: its job count is {}, against {} of node {to}", source.jobs, target.jobs)
            }
        }
    }
}
