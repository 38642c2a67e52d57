//! The events of a simulation. Each node's period begins at its own offset. Times are in seconds.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use balance::balancer::cost::{self, Limits};
use balance::balancer::trail::{RETURN_DELAY, Trail};
use balance::balancer::{
    ARRIVALS_MAX, Balancer, DEPARTURES_MAX, Loan, Move, Observed, Outcome, Peer, Rules, Surroundings,
};
use balance::gossip::{EXPIRY, Gossip, NodeId};
use balance::load::{Cpus, NodeLoad};
use balance::placement::{self, Candidate, Demand};
use balance::policy::Motive;
use fastrand::Rng;

use crate::distributions::Distributions;
use crate::machine::{Machine, Process};
use crate::workload::{End, JobSpec, WARM_UP, Workload};
use crate::{Report, Strategy};

const LINK_BYTES_PER_SECOND: u64 = 1_100_000_000;
/// The time after which the other nodes notice a node's death, and after which an operator removes it.
const DETECTION: f64 = 5.0;
const REMOVAL: f64 = 30.0;
/// The reports that are kept of each node. Gossip carries only their index.
const REPORTS: usize = EXPIRY.as_secs() as usize + 4;
/// A search asks this many nodes for their load, and gossip nominates half of them, each from this many entries.
const SEARCH_SIZE: usize = 6;
const NOMINATION_SIZE: usize = 32;
/// The interval between two samples of the cluster. It is no multiple of the period.
const SAMPLE_INTERVAL: f64 = 2.3;
/// The tables whose age is sampled each time.
const SAMPLED_TABLES: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Period(usize),
    Arrival(usize),
    /// The end of the migration with this index.
    Migrated(usize),
    Join(usize),
    End(usize),
    Removal(usize),
    Sample,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Absent,
    Up,
    Draining,
    /// Dead since this time, but still a member.
    Dead(f64),
}

struct Node {
    name: String,
    state: State,
    machine: Machine,
    gossip: Gossip<u32>,
    balancer: Balancer,
}

/// A migration that has begun.
#[derive(Debug, Clone, Copy)]
pub struct Migration {
    pub job: usize,
    pub source: usize,
    pub target: usize,
    pub begun: f64,
    /// `None` for a drain.
    pub motive: Option<Motive>,
    downtime: f64,
    has_succeeded: bool,
}

pub struct World {
    strategy: Strategy,
    random: Rng,
    now: f64,
    /// By time in microseconds.
    events: BinaryHeap<Reverse<(u64, Event)>>,
    nodes: Vec<Node>,
    jobs: Vec<JobSpec>,
    reports: Vec<NodeLoad>,
    pub migrations: Vec<Migration>,
    /// The indexes of each job's migrations.
    journeys: Vec<Vec<usize>>,
    next_turn: usize,
    last_arrival: f64,
    slowdowns: Vec<f64>,
    ages: Mean,
    nodes_in_use: Mean,
    report: Report,
}

#[derive(Debug, Default)]
struct Mean {
    sum: f64,
    count: f64,
}

impl Mean {
    fn add(&mut self, value: f64) {
        (self.sum, self.count) = (self.sum + value, self.count + 1.0);
    }

    fn value(&self) -> Option<f64> {
        (self.count > 0.0).then(|| self.sum / self.count)
    }
}

fn id(node: usize) -> NodeId {
    NodeId(u32::try_from(node).expect("the tables of that many nodes would not fit into memory"))
}

/// The index that a simulated node's name or job's ID consists of.
fn index(name: &str) -> usize {
    name.parse().expect("the simulation has chosen the name")
}

impl World {
    pub fn new(Workload { nodes, jobs }: Workload, strategy: Strategy, seed: u64) -> World {
        let mut random = Rng::with_seed(!seed);
        let node = |(index, spec): (usize, _)| {
            let (name, machine) = (index.to_string(), Machine::new(spec));
            let mut balancer = Balancer::new(&name);
            balancer.set_loan(machine.spec.owner.as_ref().map(|_| Loan { idle_seconds: 30, ..Loan::default() }));
            Node { name, state: State::Absent, machine, gossip: Gossip::new(id(index), random.u64(..)), balancer }
        };
        let nodes: Vec<_> = nodes.into_iter().enumerate().map(node).collect();
        let mut world = World {
            strategy,
            random,
            now: 0.0,
            events: BinaryHeap::new(),
            reports: vec![NodeLoad::default(); nodes.len() * REPORTS],
            migrations: Vec::new(),
            journeys: vec![Vec::new(); jobs.len()],
            next_turn: 0,
            last_arrival: jobs.iter().map(|job| job.arrives).fold(0.0, f64::max),
            slowdowns: Vec::new(),
            ages: Mean::default(),
            nodes_in_use: Mean::default(),
            report: Report { strategy: strategy.name(), ..Report::default() },
            nodes,
            jobs,
        };
        for node in 0..world.nodes.len() {
            let (joins, end) = (world.nodes[node].machine.spec.joins, world.nodes[node].machine.spec.end);
            world.schedule(joins, Event::Join(node));
            end.inspect(|(time, _)| world.schedule(*time, Event::End(node)));
        }
        (0..world.jobs.len()).for_each(|job| world.schedule(world.jobs[job].arrives, Event::Arrival(job)));
        world.schedule(WARM_UP, Event::Sample);
        world
    }

    /// Runs until all jobs have finished.
    pub fn run(&mut self) -> Report {
        while self.slowdowns.len() + self.report.lost_jobs < self.jobs.len()
            && let Some(Reverse((micros, event))) = self.events.pop()
        {
            self.now = micros as f64 / 1e6;
            match event {
                Event::Period(node) => self.period(node),
                Event::Arrival(job) => self.start(job),
                Event::Migrated(migration) => self.finish_migration(migration),
                Event::Join(node) => self.join(node),
                Event::End(node) => self.end(node),
                Event::Removal(node) => self.remove(node),
                Event::Sample => self.sample(),
            }
        }
        self.slowdowns.sort_by(f64::total_cmp);
        let finished_jobs = self.slowdowns.len();
        Report {
            finished_jobs,
            mean_slowdown: self.slowdowns.iter().sum::<f64>() / finished_jobs.max(1) as f64,
            p99_slowdown: self.slowdowns.get(finished_jobs * 99 / 100).copied().unwrap_or(0.0),
            mean_nodes_in_use: self.nodes_in_use.value().unwrap_or(0.0),
            mean_age_periods: self.ages.value(),
            ..self.report.clone()
        }
    }

    /// Whether the jobs of any node have exceeded its memory.
    #[cfg(test)]
    pub fn has_thrashed(&self) -> bool {
        self.nodes.iter().any(|node| node.machine.has_thrashed)
    }

    fn schedule(&mut self, time: f64, event: Event) {
        self.events.push(Reverse(((time * 1e6).round() as u64, event)));
    }

    fn clock(&self) -> Duration {
        Duration::from_secs_f64(self.now)
    }

    fn has_gossip(&self) -> bool {
        matches!(self.strategy, Strategy::Best | Strategy::Balance(_))
    }

    fn is_running(&self, node: usize) -> bool {
        matches!(self.nodes[node].state, State::Up | State::Draining)
    }

    /// Lets a node run until now. Call it before any change of its tasks.
    fn catch_up(&mut self, node: usize) {
        self.nodes[node].machine.run(self.now, |job, time| {
            self.slowdowns.push((time - self.jobs[job].arrives) / self.jobs[job].run_time);
            self.report.seconds = self.report.seconds.max(time);
        });
    }

    fn join(&mut self, node: usize) {
        self.report.joined_nodes += usize::from(self.now > 0.0);
        for other in 0..if self.has_gossip() { self.nodes.len() } else { 0 } {
            if self.nodes[other].state != State::Absent {
                self.nodes[other].gossip.add_node(id(node));
                self.nodes[node].gossip.add_node(id(other));
            }
        }
        self.nodes[node].state = State::Up;
        let offset = self.random.within(0.0..1.0);
        self.schedule(self.now + offset, Event::Period(node));
    }

    fn end(&mut self, node: usize) {
        if self.nodes[node].machine.spec.end.is_some_and(|(_, end)| end == End::Drain) {
            self.nodes[node].state = State::Draining;
            self.report.drained_nodes += 1;
            return;
        }
        self.catch_up(node);
        self.nodes[node].state = State::Dead(self.now);
        self.report.dead_nodes += 1;
        self.report.lost_jobs += std::mem::take(&mut self.nodes[node].machine.processes).len();
        self.schedule(self.now + REMOVAL, Event::Removal(node));
    }

    fn remove(&mut self, node: usize) {
        self.nodes[node].state = State::Absent;
        self.nodes.iter_mut().for_each(|other| other.gossip.remove_node(id(node)));
    }

    fn sample(&mut self) {
        let in_use = self.nodes.iter().filter(|node| !node.machine.processes.is_empty()).count();
        self.nodes_in_use.add(in_use as f64);
        for _ in 0..SAMPLED_TABLES {
            let node = self.random.usize(..self.nodes.len());
            for entry in self.nodes[node].gossip.known(self.clock()) {
                if entry.node != id(node) && self.is_running(node) && self.is_running(entry.node.index()) {
                    self.ages.add(entry.age.as_secs_f64());
                }
            }
        }
        if self.now < self.last_arrival {
            self.schedule(self.now + SAMPLE_INTERVAL, Event::Sample);
        }
    }

    fn period(&mut self, node: usize) {
        if !self.is_running(node) {
            return;
        }
        self.schedule(self.now + 1.0, Event::Period(node));
        self.catch_up(node);
        let mut load = self.nodes[node].machine.measure();
        if let Strategy::Balance(policy) = self.strategy {
            self.observe(node, &load);
            load.is_reclaimed = self.nodes[node].balancer.reclaimed().is_some();
            let limits = Limits { max_downtime: Some(Duration::from_secs(1)), ..Limits::default() };
            let rules = Rules { policy: Some(policy), limits, ..Rules::default() };
            for planned in self.nodes[node].balancer.plan(&rules, &View { world: self, node }).moves {
                self.carry_out(node, &planned);
            }
        }
        if self.has_gossip() {
            self.gossip(node, load);
        }
        if self.nodes[node].state == State::Draining {
            self.drain(node);
        }
    }

    fn observe(&mut self, node: usize, load: &NodeLoad) {
        let now = self.clock();
        let Node { machine, balancer, .. } = &mut self.nodes[node];
        let observed = machine.processes.iter().map(|Process { id, load, is_leaving, .. }| Observed {
            id,
            load: *load,
            is_leaving: *is_leaving,
            has_files: false,
        });
        let trail_of = |id: &str| {
            let process = machine.processes.iter().find(|process| process.id == id);
            process.map(|process| process.trail.0.clone()).unwrap_or_default()
        };
        balancer.observe(now, load, &observed.collect::<Vec<_>>(), machine.arrivals > 0, trail_of);
    }

    fn gossip(&mut self, node: usize, load: NodeLoad) {
        let now = self.clock();
        let slot = node * REPORTS + self.now as usize % REPORTS;
        self.reports[slot] = load;
        let own = &mut self.nodes[node].gossip;
        own.publish(now, id(slot).0);
        let Some(partner) = own.poll_partner(now) else { return };
        if !self.is_running(partner.index()) {
            return self.nodes[node].gossip.handle_failure(partner);
        }
        let request = self.nodes[node].gossip.request(now);
        let response = self.nodes[partner.index()].gossip.handle_request(now, request);
        self.nodes[node].gossip.handle_response(now, response, Duration::ZERO);
    }

    fn may_run(&self, job: usize, node: usize) -> bool {
        self.jobs[job].constraints.check("", &self.nodes[node].machine.spec.labels, []).is_ok()
    }

    /// The first node from this one on that takes the job.
    fn first_able(&self, job: usize, from: usize) -> usize {
        let mut nodes = (from..from + self.nodes.len()).map(|node| node % self.nodes.len());
        nodes.find(|node| self.nodes[*node].state == State::Up && self.may_run(job, *node)).unwrap_or(0)
    }

    /// Searches as a daemon does: gossip nominates some nodes, chance adds others, and their present load decides.
    fn best_node(&mut self, job: usize, from: usize, demand: Demand) -> usize {
        let mut asked = Vec::new();
        for turn in 0..SEARCH_SIZE {
            let first = self.random.usize(..self.nodes.len());
            let is_nominated = turn < SEARCH_SIZE / 2 && self.has_gossip();
            let view = View { world: self, node: from };
            let known = view.peers(first).take(if is_nominated { NOMINATION_SIZE } else { 0 });
            let known: Vec<_> = known.map(|peer| Candidate::with_load(peer.name, peer.load)).collect();
            let node = self.first_able(job, placement::choose(&known, demand).map_or(first, |best| index(&best.name)));
            self.catch_up(node);
            let Node { name, machine, .. } = &self.nodes[node];
            let free_bytes = machine.spec.memory_bytes.saturating_sub(machine.memory_used());
            asked.push(Candidate {
                cpus: Cpus::from_millis(machine.spec.cpus * 1000),
                runnable: Cpus::from_f64(machine.threads()),
                ..Candidate::new(name, machine.processes.len(), Some(free_bytes))
            });
        }
        index(&placement::choose(&asked, demand).unwrap_or(&asked[0]).name)
    }

    fn start(&mut self, job: usize) {
        let submitted = self.first_able(job, self.jobs[job].node);
        let node = match self.strategy {
            Strategy::RoundRobin => {
                self.next_turn += 1;
                self.first_able(job, self.next_turn)
            }
            Strategy::Best => self.best_node(job, submitted, Demand::UNKNOWN),
            Strategy::None | Strategy::Balance(_) => submitted,
        };
        self.catch_up(node);
        let process = Process::new(job, &self.jobs[job], Trail::started_on(&self.nodes[node].name), self.now);
        self.nodes[node].machine.processes.push(process);
    }

    /// Migrates one job at a time, and waits for the pinned ones to finish.
    fn drain(&mut self, node: usize) {
        let machine = &self.nodes[node].machine;
        let next = machine.processes.iter().find(|process| !self.jobs[process.index].constraints.pin);
        match next.filter(|_| machine.departures == 0).map(|process| (process.index, process.load)) {
            Some((job, load)) => {
                let target = self.best_node(job, node, Demand::new(load.runnable, load.memory_bytes));
                self.begin_migration(job, node, target, None);
            }
            None if machine.processes.is_empty() && machine.arrivals == 0 => self.remove(node),
            None => {}
        }
    }

    fn carry_out(&mut self, source: usize, planned: &Move) {
        let (now, job, target) = (self.clock(), index(&planned.request.job), index(&planned.target));
        self.nodes[source].balancer.begin(planned);
        let outcome = if !self.is_running(target) {
            Outcome::Rejected(String::new())
        } else if planned.needs_survey {
            Outcome::Surveyed { link_bytes_per_second: LINK_BYTES_PER_SECOND, file_bytes: 0 }
        } else if self.nodes[target].balancer.admit(now, &planned.request).is_err() {
            self.report.rejected_claims += 1;
            Outcome::Rejected(String::new())
        } else {
            self.check(job, source, target, planned.request.motive);
            return self.begin_migration(job, source, target, Some(planned.request.motive));
        };
        self.nodes[source].balancer.finish(now, &planned.request.job, outcome);
    }

    /// Checks the balancer's promises against the simulation's own records.
    fn check(&mut self, job: usize, source: usize, target: usize, motive: Motive) {
        let past = self.journeys[job].iter().map(|migration| &self.migrations[*migration]);
        let recent = past.filter(|past| past.has_succeeded && past.begun + RETURN_DELAY.as_secs_f64() > self.now);
        let has_left = |node: usize| recent.clone().any(|past| past.source == node);
        // The target's jobs may be newer than the gossip about it.
        let is_old = |process: &Process| process.trail.1 < self.now - 30.0;
        let is_occupied = self.nodes[target].machine.processes.iter().any(is_old);
        let drained = self.nodes.iter().filter(|node| node.state == State::Draining).count();
        let broken = [
            (!motive.is_urgent() && has_left(target) && (is_occupied || has_left(source)), "it moves back"),
            (self.jobs[job].constraints.pin || !self.may_run(job, target), "its constraints forbid that"),
            (self.nodes[target].balancer.reclaimed().is_some(), "the target is reclaimed"),
            (
                self.nodes[source].machine.departures >= DEPARTURES_MAX + usize::from(motive == Motive::Memory),
                "too many jobs leave the source",
            ),
            (self.nodes[target].machine.arrivals >= ARRIVALS_MAX + drained, "too many jobs arrive at the target"),
        ];
        for (_, promise) in broken.into_iter().filter(|(is_broken, _)| *is_broken) {
            let violation = format!("at {:.1} s, job {job} goes from node {source} to {target}: {promise}", self.now);
            self.report.violations.push(violation);
        }
    }

    fn begin_migration(&mut self, job: usize, source: usize, target: usize, motive: Option<Motive>) {
        self.catch_up(target);
        let processes = &mut self.nodes[source].machine.processes;
        let Some(process) = processes.iter_mut().find(|process| process.index == job) else { return };
        process.is_leaving = true;
        let estimate = cost::estimate(&process.load, 0, LINK_BYTES_PER_SECOND, &Limits::default());
        let error = self.random.within(0.7..2.0);
        self.nodes[source].machine.departures += 1;
        self.nodes[target].machine.arrivals += 1;
        self.schedule(self.now + estimate.duration.as_secs_f64() * error, Event::Migrated(self.migrations.len()));
        self.journeys[job].push(self.migrations.len());
        let downtime = estimate.downtime.as_secs_f64() * error;
        self.migrations.push(Migration {
            job,
            source,
            target,
            begun: self.now,
            motive,
            downtime,
            has_succeeded: false,
        });
    }

    fn finish_migration(&mut self, migration: usize) {
        let Migration { job, source, target, begun, motive, downtime, .. } = self.migrations[migration];
        self.catch_up(source);
        self.catch_up(target);
        self.nodes[source].machine.departures -= 1;
        self.nodes[target].machine.arrivals -= 1;
        let is_received = self.is_running(target);
        let processes = &mut self.nodes[source].machine.processes;
        let position = processes.iter().position(|process| process.index == job);
        position.inspect(|position| processes[*position].is_leaving = false);
        let mut outcome = Outcome::Failed { reason: String::new(), is_transient: false, is_target_specific: true };
        if let Some(position) = position.filter(|_| is_received) {
            let process = processes.remove(position);
            let (left_jobs, (mut trail, since)) =
                (processes.iter().any(|other| !other.is_leaving), process.trail.clone());
            trail.advance(Duration::from_secs_f64((begun - since).max(0.0)));
            trail.leave(&self.nodes[source].name, left_jobs);
            self.nodes[target].machine.processes.push(process.migrated(trail, self.now, downtime));
            self.migrations[migration].has_succeeded = true;
            self.report.migrations += usize::from(motive.is_some());
            outcome = Outcome::Moved;
        }
        let (now, job) = (self.clock(), job.to_string());
        if self.is_running(source) {
            self.nodes[target].balancer.release(now, &job, outcome == Outcome::Moved);
        }
        self.nodes[source].balancer.finish(now, &job, outcome);
    }
}

/// One node's knowledge of the cluster.
struct View<'a> {
    world: &'a World,
    node: usize,
}

impl Surroundings for View<'_> {
    fn node_count(&self) -> usize {
        self.world.nodes.len()
    }

    fn peers(&self, first: usize) -> impl Iterator<Item = Peer<'_>> {
        let (World { nodes, reports, .. }, now) = (self.world, self.world.clock());
        (first..nodes.len()).chain(0..first).filter_map(move |other| {
            let entry = nodes[self.node].gossip.get(now, id(other))?;
            Some(Peer { name: &nodes[other].name, age: entry.age, load: &reports[*entry.report as usize] })
        })
    }

    fn permits(&self, job: &str, node: &str) -> Result<(), String> {
        let (world, job, node) = (self.world, index(job), index(node));
        let seems_up = match world.nodes[node].state {
            State::Up => true,
            State::Dead(since) => world.now < since + DETECTION,
            State::Absent | State::Draining => false,
        };
        if seems_up && !world.jobs[job].constraints.pin && world.may_run(job, node) {
            Ok(())
        } else {
            Err(String::new())
        }
    }
}
