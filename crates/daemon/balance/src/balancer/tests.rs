use std::assert_matches;

use super::messages::Stay;
use super::*;
use crate::policy::{Motive, PolicyName};

const MB: u64 = 1_000_000;
const SECOND: Duration = Duration::from_secs(1);

/// Node a with steady jobs, and the gossip about the other nodes. Every node has one CPU.
struct Rig {
    balancer: Balancer,
    now: Duration,
    rules: Rules,
    host_cpus: f64,
    jobs: Vec<(&'static str, JobLoad, Trail)>,
    has_files: bool,
    peers: Vec<(&'static str, NodeLoad)>,
    pinned: &'static [&'static str],
}

impl Surroundings for Rig {
    fn node_count(&self) -> usize {
        self.peers.len()
    }

    fn peers(&self, _: usize) -> impl Iterator<Item = Peer<'_>> {
        self.peers.iter().map(|(name, load)| Peer { name, age: SECOND, load })
    }

    fn permits(&self, job: &str, _: &str) -> Result<(), String> {
        if self.pinned.contains(&job) { Err("it is pinned".into()) } else { Ok(()) }
    }
}

fn node(runnable: f64, jobs: usize, used_mb: u64) -> NodeLoad {
    let runnable = Cpus::from_f64(runnable);
    NodeLoad {
        cpus: Cpus::ONE,
        runnable,
        runnable_upper: runnable,
        memory_total_bytes: 100_000 * MB,
        memory_available_bytes: (100_000 - used_mb) * MB,
        jobs: u32::try_from(jobs).unwrap(),
        ..NodeLoad::default()
    }
}

impl Rig {
    /// Busy jobs of this size that were started on a, and an idle node b.
    fn new(names: &[&'static str], memory_mb: u64) -> Rig {
        let load = JobLoad { runnable: Cpus::ONE, memory_bytes: memory_mb * MB, ..JobLoad::default() };
        Rig {
            balancer: Balancer::new("a"),
            now: Duration::ZERO,
            rules: Rules { policy: Some(PolicyName::Mosix), ..Rules::default() },
            host_cpus: 0.0,
            jobs: names.iter().map(|name| (*name, load, Trail::started_on("a"))).collect(),
            has_files: false,
            peers: vec![("b", node(0.0, 0, 0))],
            pinned: &[],
        }
    }

    fn observe(&mut self) {
        self.now += SECOND;
        let runnable = self.host_cpus + self.jobs.iter().map(|job| job.1.runnable.as_f64()).sum::<f64>();
        let mut load = node(runnable, self.jobs.len(), self.jobs.iter().map(|job| job.1.memory_bytes / MB).sum());
        load.host_cpu_used = Cpus::from_f64(self.host_cpus / runnable.max(1.0));
        let observe = |(id, load, _): &(&'static str, JobLoad, Trail)| Observed {
            id,
            load: *load,
            is_leaving: false,
            has_files: self.has_files,
        };
        let observed: Vec<_> = self.jobs.iter().map(observe).collect();
        let trail_of = |id: &str| self.jobs.iter().find(|job| job.0 == id).unwrap().2.clone();
        self.balancer.observe(self.now, &load, &observed, false, trail_of);
    }

    /// Runs for up to `limit` seconds until there is a decision, and begins it.
    fn next(&mut self, limit: u32) -> Vec<Move> {
        for _ in 0..limit {
            self.observe();
            let moves = self.balancer.plan(&self.rules, self).moves;
            moves.iter().for_each(|planned| self.balancer.begin(planned));
            if !moves.is_empty() {
                return moves;
            }
        }
        Vec::new()
    }

    fn finish(&mut self, planned: &Move, outcome: Outcome) {
        self.jobs.retain(|job| outcome != Outcome::Moved || job.0 != planned.request.job);
        self.balancer.finish(self.now, &planned.request.job, outcome);
    }

    fn stays(&self) -> Vec<Stay> {
        let plan = self.balancer.plan(&Rules { is_preview: true, ..self.rules }, self);
        plan.stays.into_iter().map(|(_, stay)| stay).collect()
    }
}

fn names(moves: &[Move]) -> Vec<(&str, &str)> {
    moves.iter().map(|planned| (planned.request.job.as_str(), planned.target.as_str())).collect()
}

#[test]
fn migrations_in_progress_are_limited_and_counted() {
    let mut rig = Rig::new(&["1", "2", "3", "4", "5", "6"], 1);
    let first = rig.next(5);
    assert_eq!((first.len(), rig.next(20).len()), (DEPARTURES_MAX, 0));
    rig.finish(&first[0], Outcome::Moved);
    rig.peers[0].1 = node(1.0, 1, 1);
    let third = rig.next(5);
    assert_eq!(third.len(), 1);
    rig.finish(&first[1], Outcome::Moved);
    rig.finish(&third[0], Outcome::Moved);
    assert_eq!(rig.next(1), [], "gossip doesn't show these two yet");
}

#[test]
fn a_large_job_moves_only_under_lasting_load_and_after_a_survey() {
    let mut rig = Rig::new(&["1", "2"], 11_000);
    assert_eq!(rig.next(90), []);
    assert_matches!(rig.stays()[..], [Stay::Costly(_), Stay::Costly(_)]);
    let planned = rig.next(20).remove(0);
    assert!(planned.needs_survey);
    rig.finish(&planned, Outcome::Surveyed { link_bytes_per_second: 55 * MB, file_bytes: 0 });
    assert_eq!(rig.next(90), [], "the link is slower than assumed");
    assert!(!rig.next(20)[0].needs_survey);
}

#[test]
fn the_files_of_a_job_count_towards_its_cost() {
    let mut rig = Rig::new(&["1", "2"], 1);
    (rig.has_files, rig.pinned) = (true, &["1"]);
    let planned = rig.next(5).remove(0);
    assert!(planned.needs_survey);
    rig.finish(&planned, Outcome::Surveyed { link_bytes_per_second: 100 * MB, file_bytes: 10_000 * MB });
    assert_eq!(rig.next(60), []);
    assert_matches!(rig.stays()[..], [Stay::Forbidden(_), Stay::Costly(_)]);
}

#[test]
fn a_fast_writer_stays_if_its_downtime_would_exceed_the_limit() {
    let mut rig = Rig::new(&["1", "2"], 200);
    rig.jobs.iter_mut().for_each(|job| job.1.dirty_bytes_per_second = Some(200 * MB));
    rig.rules.limits.max_downtime = Some(SECOND);
    let planned = rig.next(20).remove(0);
    rig.finish(&planned, Outcome::Surveyed { link_bytes_per_second: 100 * MB, file_bytes: 0 });
    assert_eq!(rig.next(60), []);
    assert_matches!(rig.stays()[..], [Stay::Downtime(..), Stay::Downtime(..)]);
    rig.rules.limits.forces_convergence = true;
    assert_eq!(rig.next(1).len(), 1);
}

#[test]
fn a_job_that_cant_migrate_is_tried_ever_less_often() {
    let mut rig = Rig::new(&["1", "2"], 1);
    rig.pinned = &["1"];
    let mut attempts = Vec::new();
    while let [planned] = &rig.next(200)[..] {
        attempts.push(rig.now.as_secs());
        rig.finish(planned, Outcome::Failed { reason: "no".into(), is_transient: false, is_target_specific: false });
    }
    assert_eq!(attempts, [3, 33, 93, 213]);
    rig.balancer.retry_now();
    let planned = rig.next(1).remove(0);
    rig.peers.push(("c", node(0.2, 1, 0)));
    rig.finish(&planned, Outcome::Failed { reason: "not b".into(), is_transient: false, is_target_specific: true });
    assert_eq!(names(&rig.next(2)), [("2", "c")]);
}

#[test]
fn a_job_is_not_sent_back_even_by_a_new_balancer() {
    let mut rig = Rig::new(&["1", "2", "3"], 1);
    rig.jobs.iter_mut().for_each(|job| job.2.leave("b", true));
    rig.peers[0].1 = node(0.0, 1, 0);
    assert_eq!(rig.next(290), []);
    assert_eq!(rig.stays()[0], Stay::WouldReturn("b".into()));
    assert_eq!(rig.next(20).len(), 1);
}

#[test]
fn the_smallest_job_that_ends_a_shortage_of_memory_leaves_first() {
    let mut rig = Rig::new(&["large", "medium", "small", "tiny"], 0);
    rig.jobs.iter_mut().zip([70_000, 20_000, 6000, 1]).for_each(|(job, size)| job.1.memory_bytes = size * MB);
    rig.peers = vec![("b", node(0.0, 1, 90_000)), ("c", node(9.0, 9, 0))];
    let moves = rig.next(3);
    assert_eq!((names(&moves)[0], moves[0].request.motive), (("medium", "c"), Motive::Memory));
    assert!(moves[1..].iter().all(|planned| planned.request.motive != Motive::Memory));
}

#[test]
fn guests_leave_a_lent_node_while_its_owner_uses_it() {
    let mut rig = Rig::new(&["guest", "own", "own too"], 1);
    (rig.jobs[0].2, rig.rules.policy) = (Trail::started_on("c"), None);
    rig.peers.push(("c", node(5.0, 5, 0)));
    rig.balancer.set_loan(Some(Loan { idle_seconds: 60, ..Loan::default() }));
    for host_cpus in [0.1, 1.0, 1.0, 0.1, 0.1] {
        rig.host_cpus = host_cpus;
        assert_eq!(rig.next(1), []);
    }
    rig.host_cpus = 1.0;
    let moves = rig.next(3);
    assert_eq!(names(&moves), [("guest", "c")], "it goes home, although the owner gets only a quarter of the CPU");
    rig.finish(&moves[0], Outcome::Moved);
    rig.host_cpus = 0.0;
    assert_eq!(rig.next(59), []);
    assert_eq!(rig.balancer.admit(rig.now, &moves[0].request), Err(Rejection::Reclaimed));
    rig.observe();
    assert_eq!(rig.balancer.admit(rig.now, &moves[0].request), Ok(()));
}

#[test]
fn a_target_judges_requests_by_its_present_load_and_its_reservations() {
    let request = Rig::new(&["1", "2"], 1).next(5).remove(0).request;
    let other = |job: &str, motive| RoomRequest { job: job.into(), motive, ..request.clone() };
    let mut target = Rig::new(&[], 0);
    assert_eq!(target.balancer.admit(target.now, &request), Err(Rejection::Unmeasured));
    target.observe();
    let now = target.now;
    let admit = |target: &mut Rig, job, motive| target.balancer.admit(now, &other(job, motive));
    assert_eq!(admit(&mut target, "x", Motive::Overload), Ok(()));
    assert_eq!(admit(&mut target, "y", Motive::Overload), Err(Rejection::Load));
    assert_eq!(admit(&mut target, "y", Motive::Memory), Ok(()));
    assert_eq!(admit(&mut target, "z", Motive::Memory), Err(Rejection::Receiving));
    target.balancer.release(now, "y", false);
    let mut huge = other("z", Motive::Memory);
    (huge.proposal.job.memory_bytes, huge.duration_ms) = (u64::MAX, u64::MAX);
    assert_eq!(target.balancer.admit(now, &huge), Err(Rejection::Memory));
    target.next(20);
    assert_eq!(target.balancer.admit(target.now, &request), Ok(()), "the reservation of a dead source has expired");
}
