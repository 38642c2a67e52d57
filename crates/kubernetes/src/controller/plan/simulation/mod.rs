//! Runs the plan against a model of Kubernetes and migd, whose actors take turns at random. The controller decides in
//! one turn and writes in a later one, and may be killed in between.

mod jobs;

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use k8s_openapi::jiff::Timestamp;

use super::*;
use crate::controller::metadata::Digest;
use crate::controller::resource::Spec;

const SOURCE: &str = "web-0";
const CLONE: &str = "clone";
const SIBLING: &str = "sibling";
const TIMING: Timing = Timing {
    scheduling_timeout: Duration::from_secs(60),
    preparation_timeout: Duration::from_secs(600),
    token_grace: Duration::from_secs(20),
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    ReplicaSet,
    StatefulSet,
    Bare,
    Job,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    FailTransfer,
    NoTarget,
    Cancel,
    DeleteClone,
    LoseTarget,
    DeletePod,
    ScaleToZero,
    ScaleUp,
    RollOut,
    /// With `updateStrategy: OnDelete`. A restart would then bypass the disruption budget.
    ChangeTemplate,
    Relabel,
    /// The source is removed together with its node.
    LoseSource,
}

const FAULTS: [Fault; 12] = {
    use Fault::*;
    [
        FailTransfer,
        NoTarget,
        Cancel,
        DeleteClone,
        LoseTarget,
        DeletePod,
        ScaleToZero,
        ScaleUp,
        RollOut,
        ChangeTemplate,
        Relabel,
        LoseSource,
    ]
};

#[derive(Debug)]
struct SimJob {
    binding: Binding,
    node: String,
    moving_to: Option<String>,
    is_running: bool,
}

#[derive(Debug)]
struct World {
    rng: Rng,
    kind: Kind,
    now: Timestamp,
    uids: u32,
    replicas: usize,
    revision: u32,
    is_sibling_healthy: bool,
    has_exclusive_claim: bool,
    /// Whether the scheduler's first choice has room for one pod only.
    is_cramped: bool,
    /// The metadata that an operator has last given the job's pod.
    metadata: Digest,
    pods: BTreeMap<String, PodState>,
    /// The job of each pod, by its UID.
    job_of: BTreeMap<String, String>,
    jobs: BTreeMap<String, SimJob>,
    status: Status,
    has_finalizer: bool,
    is_cancelled: bool,
    transfer: Transfer,
    decision: Option<(Observed, Step)>,
    /// Node b is down, and later deleted.
    is_target_down: bool,
    is_target_deleted: bool,
    faults: Vec<Fault>,
    /// Whether a fault entitles the migration to end the first job.
    may_lose_job: bool,
    has_lost_job: bool,
    steps: Vec<Step>,
    batch: jobs::Batch,
}

impl World {
    fn new(seed: u64, kind: Kind) -> World {
        let mut world = World {
            rng: Rng::with_seed(seed),
            kind,
            now: Timestamp::UNIX_EPOCH,
            uids: 0,
            replicas: 1,
            revision: 1,
            is_sibling_healthy: seed.is_multiple_of(2),
            has_exclusive_claim: seed.is_multiple_of(3),
            is_cramped: seed.is_multiple_of(5),
            metadata: Digest::default(),
            pods: BTreeMap::new(),
            job_of: BTreeMap::new(),
            jobs: BTreeMap::new(),
            status: Status::default(),
            has_finalizer: false,
            is_cancelled: false,
            transfer: Transfer::Idle,
            decision: None,
            is_target_down: false,
            is_target_deleted: false,
            faults: Vec::new(),
            may_lose_job: false,
            has_lost_job: false,
            steps: Vec::new(),
            batch: jobs::Batch::default(),
        };
        world.create(SOURCE, world.template());
        if kind == Kind::ReplicaSet {
            world.replicas = 2;
            world.create(SIBLING, world.template());
        }
        (0..4).for_each(|_| [SOURCE, SIBLING].into_iter().for_each(|name| world.kubelet(name)));
        world
    }

    fn workload(&self) -> Option<OwnerReference> {
        let (api_version, kind) =
            (if self.kind == Kind::Job { "batch/v1" } else { "apps/v1" }.to_owned(), format!("{:?}", self.kind));
        (self.kind != Kind::Bare).then(|| OwnerReference { api_version, kind, uid: "set".into(), ..Default::default() })
    }

    fn template(&self) -> PodState {
        let labels = [("controller-revision-hash".to_owned(), self.revision.to_string())].into();
        PodState {
            workload: self.workload(),
            labels,
            has_runtime_class: true,
            has_token: true,
            is_tracked: self.kind == Kind::Job,
            ..PodState::default()
        }
    }

    fn create(&mut self, name: &str, mut pod: PodState) {
        self.uids += 1;
        pod.uid = self.uids.to_string();
        let continued = self.status.job.clone().filter(|_| pod.is_observer);
        self.job_of.insert(pod.uid.clone(), continued.unwrap_or_else(|| pod.uid.clone()));
        self.pods.entry(name.to_owned()).or_insert(pod);
    }

    fn observer_of(model: &PodState) -> PodState {
        let PodState { labels, metadata, has_token, .. } = model.clone();
        let (copied, membership) = (metadata.clone(), Membership::This);
        PodState {
            labels,
            metadata,
            copied,
            has_token,
            is_observer: true,
            is_hidden: true,
            membership,
            ..PodState::default()
        }
    }

    fn is_down(&self, node: Option<&String>) -> bool {
        self.is_target_down && node.is_some_and(|node| node == "b")
    }

    fn observe(&self) -> Observed {
        let job = match self.status.job.as_ref().and_then(|job| self.jobs.get(job)) {
            None => Job::Absent,
            Some(job) if self.is_down(Some(&job.node)) => Job::Unknown("no response".into()),
            Some(SimJob { moving_to: Some(to), .. }) => Job::Moving { to: to.clone() },
            Some(job) if job.is_running => Job::Running { binding: job.binding.clone(), node: job.node.clone() },
            Some(job) => Job::Stopped(job.binding.clone()),
        };
        let is_unready_sibling = |(name, pod): (&String, &PodState)| {
            name != SOURCE && pod.workload.is_some() && !pod.is_ready && !pod.is_deleted
        };
        Observed {
            now: self.now,
            timing: TIMING,
            spec: Spec { pod_name: SOURCE.into(), pod_uid: Some("1".into()), ..Spec::default() },
            status: self.status.clone(),
            job_name: "1".into(),
            clone_name: CLONE.into(),
            has_finalizer: self.has_finalizer,
            is_cancelled: self.is_cancelled,
            named: self.pods.get(SOURCE).cloned(),
            clone: self.pods.get(CLONE).filter(|pod| pod.membership == Membership::This).cloned(),
            transfer: self.transfer.clone(),
            job,
            has_room: !self.is_cramped || self.status.target_node.is_some(),
            is_node_coming: false,
            has_unready_siblings: self.pods.iter().any(is_unready_sibling),
            is_wanted: self.replicas > 0,
            is_source_node_closed: self.faults.contains(&Fault::LoseSource),
        }
    }

    fn controller(&mut self) {
        let Some((seen, step)) = self.decision.take() else {
            let seen = self.observe();
            let step = seen.next_step();
            self.decision = Some((seen, step));
            return;
        };
        if !matches!(step, Step::Wait(_)) {
            self.steps.push(step.clone());
        }
        let is_reachable = !matches!(self.observe().job, Job::Unknown(_));
        let job = self.status.job.as_ref().and_then(|job| self.jobs.get_mut(job)).filter(|_| is_reachable);
        match step {
            Step::Wait(_) | Step::DeleteMigration => {}
            Step::AddFinalizer => self.has_finalizer = !self.is_cancelled,
            Step::RemoveFinalizer => self.has_finalizer = false,
            // Deleting the PodMigration changes its version.
            Step::Record(_) if seen.is_cancelled != self.is_cancelled => {}
            Step::Record(status) => self.status = *status,
            Step::CreateClone => {
                let clone = World::observer_of(&seen.named.unwrap());
                let needs_scout = self.has_exclusive_claim || seen.status.reserves_twice;
                let (node, is_gated) = (seen.status.target_node, !needs_scout);
                let is_scout = needs_scout && node.is_none();
                let is_doubled = is_scout && seen.status.reserves_twice;
                self.create(
                    CLONE,
                    PodState { node, is_gated, is_scout, is_doubled, is_owned_by_migration: true, ..clone },
                );
            }
            Step::CreateSuccessor => {
                let clone = seen.clone.unwrap();
                self.create(SOURCE, PodState { node: clone.node.clone(), ..World::observer_of(&clone) });
            }
            Step::Change(member, change) => self.change(&seen, member, change),
            Step::Bind { old, new } => {
                job.filter(|job| job.binding == old && job.moving_to.is_none()).into_iter().for_each(|job| {
                    job.binding = new.clone();
                });
            }
            Step::Migrate { to } => self.transfer = Transfer::Busy { to },
            Step::CancelTransfer if self.rng.bool() => self.end_transfer(false),
            Step::CancelTransfer => {}
            Step::StopJob => job.into_iter().for_each(|job| job.is_running = false),
        }
    }

    fn change(&mut self, seen: &Observed, member: Member, change: Change) {
        let (name, seen_pod) = if member == Member::Named { (SOURCE, &seen.named) } else { (CLONE, &seen.clone) };
        let uid = &seen_pod.as_ref().expect("steps name only observed pods").uid;
        let Some(pod) = self.pods.get_mut(name).filter(|pod| pod.uid == *uid) else { return };
        // The part of its version that matters to these changes.
        let version = |pod: &PodState| (pod.is_deleted, pod.has_ended, pod.is_tracked);
        let is_conditional = matches!(change, Change::Retain | Change::Detach | Change::HandOver);
        match change {
            _ if is_conditional && seen_pod.as_ref().map(version) != Some(version(pod)) => {}
            Change::Retain | Change::Discard => pod.is_retained = change == Change::Retain,
            Change::Detach => (pod.workload, pod.is_owned_by_migration, pod.is_tracked) = (None, true, false),
            Change::Claim => pod.membership = Membership::This,
            Change::Release => pod.membership = Membership::None,
            Change::Ungate => pod.is_gated = false,
            Change::Demote => pod.is_observer = true,
            Change::Promote => pod.is_observer = false,
            Change::Reveal | Change::Conceal => pod.is_hidden = change == Change::Conceal,
            Change::CopyMetadata => [pod.metadata, pod.copied] = [(); 2].map(|()| seen.named.clone().unwrap().metadata),
            Change::LowerCost => pod.has_lowest_cost = true,
            Change::HandOver => {
                (pod.workload, pod.is_owned_by_migration) = (self.status.workload.clone(), false);
                pod.is_tracked = self.status.is_of_job();
            }
            Change::Delete | Change::Retire => (pod.is_deleted, pod.is_forced) = (true, change == Change::Retire),
        }
    }

    /// The daemons begin a queued transfer, or end a running one.
    fn daemons(&mut self) {
        let is_failing = self.faults.contains(&Fault::FailTransfer);
        let job = self.status.job.as_ref().and_then(|job| self.jobs.get_mut(job)).filter(|job| job.is_running);
        match (job, &self.transfer) {
            (Some(SimJob { moving_to: Some(_), .. }), _) => self.end_transfer(!is_failing && !self.is_target_down),
            (Some(job), Transfer::Busy { to }) if job.node != *to => job.moving_to = Some(to.clone()),
            _ => self.end_transfer(false),
        }
    }

    fn end_transfer(&mut self, is_moved: bool) {
        if let Some(job) = self.status.job.as_ref().and_then(|job| self.jobs.get_mut(job))
            && let Some(to) = job.moving_to.take().filter(|_| is_moved)
        {
            job.node = to;
        }
        if let Transfer::Busy { to } = self.transfer.clone() {
            let failure = Failure::new(Reason::Obstacle, "it failed");
            self.transfer = if is_moved { Transfer::Idle } else { Transfer::Failed { to, failure } };
        }
    }

    /// The scheduler, the kubelet and the runtime advance one pod.
    fn kubelet(&mut self, name: &str) {
        let Some(mut pod) = self.pods.get(name).cloned().filter(|pod| !self.is_down(pod.node.as_ref())) else { return };
        let is_unreachable = self.jobs.get(&self.job_of[&pod.uid]).is_some_and(|job| self.is_down(Some(&job.node)));
        let job = self.jobs.get_mut(&self.job_of[&pod.uid]).filter(|job| job.is_running);
        let role = job.as_ref().and_then(|job| job.binding.role(&pod.uid));
        match (&pod.node, job) {
            (_, Some(job)) if role == Some(Role::Holder) && (is_unreachable || job.moving_to.is_some()) => {}
            // The job is in its cgroup.
            (Some(node), Some(job))
                if pod.is_deleted && !self.status.keeps_name() && job.node == *node && role != Some(Role::Holder) => {}
            (_, job) if pod.is_deleted => {
                let is_near = |job: &SimJob| pod.node.as_ref() == Some(&job.node) || job.binding.observers.is_empty();
                job.filter(|job| role == Some(Role::Holder) && is_near(job))
                    .into_iter()
                    .for_each(|job| job.is_running = false);
                if !pod.is_retained && !pod.is_tracked {
                    self.pods.remove(name);
                    return;
                }
                pod.has_ended = true;
            }
            _ if pod.has_ended => {}
            (Some(node), job) if pod.is_running && self.batch.has_exited && self.job_of[&pod.uid] == "1" => {
                let here = job.filter(|job| job.node == *node);
                pod.has_ended = here.is_none() || role == Some(Role::Holder);
                here.into_iter().for_each(|job| job.is_running = !pod.has_ended);
                (pod.is_ready, pod.finished) = (false, ["main".to_owned()].into());
            }
            _ if pod.is_gated => {}
            (None, _) if name != CLONE => pod.node = Some("a".into()),
            (None, _) if self.is_target_down || self.faults.contains(&Fault::NoTarget) => {
                pod.unschedulable = Some("no node".into());
            }
            (None, _) => pod.node = Some("b".into()),
            (Some(_), Some(_)) if role.is_some() => {
                pod.is_ready = pod.is_running && (name != SIBLING || self.is_sibling_healthy);
                pod.is_running = true;
            }
            (Some(_), Some(_)) if self.has_exclusive_claim || self.is_cramped => {}
            (Some(_), Some(_)) => assert!(name != CLONE || pod.is_running, "the clone starts before it is bound"),
            (Some(_), None) if pod.is_observer => pod.is_ready = false,
            (Some(node), None) => {
                if !self.jobs.contains_key(&self.job_of[&pod.uid]) {
                    self.job_of.insert(pod.uid.clone(), pod.uid.clone());
                }
                let binding = Binding { holder: pod.uid.clone(), observers: [].into() };
                self.jobs.insert(
                    self.job_of[&pod.uid].clone(),
                    SimJob { binding, node: node.clone(), moving_to: None, is_running: true },
                );
            }
        }
        self.pods.insert(name.to_owned(), pod);
    }

    fn workload_controller(&mut self) {
        let template = self.template();
        match (self.kind, self.pods.get_mut(SOURCE)) {
            (Kind::Job, _) => self.job_controller(),
            (Kind::ReplicaSet, _) => {
                let mut active =
                    Vec::from_iter(self.pods.values_mut().filter(|it| it.workload.is_some() && it.is_live()));
                let age = |pod: &PodState| std::cmp::Reverse(pod.uid.parse::<u32>().unwrap());
                active.sort_by_key(|it| (it.node.is_some(), it.is_running, it.is_ready, !it.has_lowest_cost, age(it)));
                if active.len() > self.replicas {
                    active[0].is_deleted = true;
                } else if active.len() < self.replicas {
                    self.create(&format!("web-{}", self.uids), template);
                }
            }
            (Kind::StatefulSet, Some(pod)) => {
                pod.is_deleted |= self.replicas == 0
                    || self.faults.contains(&Fault::RollOut) && pod.revision() != template.revision();
            }
            // A user who has deleted a bare pod applies its manifest again.
            (Kind::Bare, Some(_)) => {}
            (Kind::Bare, None) if !self.faults.contains(&Fault::RollOut) => {}
            (_, None) if self.replicas == 0 => {}
            (_, None) => match (admit(&self.status, template.workload.as_ref().map(|_| "set")), self.pods.get(CLONE)) {
                (Admission::Unrelated, _) => self.create(SOURCE, template),
                (admission @ (Admission::Successor | Admission::Replacement), Some(clone)) => {
                    let (PodState { workload, labels, .. }, node) = (template, clone.node.clone());
                    let labels = if admission == Admission::Successor { clone.labels.clone() } else { labels };
                    self.create(SOURCE, PodState { workload, labels, node, ..World::observer_of(clone) });
                }
                _ => {}
            },
        }
    }

    fn collect_garbage(&mut self) {
        self.jobs.retain(|name, _| self.pods.values().any(|pod| self.job_of[&pod.uid] == *name));
        self.is_target_deleted |= self.is_target_down && self.rng.u8(..8) == 0;
        if self.is_target_deleted {
            self.pods.retain(|_, pod| pod.node.as_deref() != Some("b"));
            self.jobs.retain(|_, job| job.node != "b");
        }
    }

    fn inject(&mut self, fault: Fault) {
        self.faults.push(fault);
        // The controller may have decided to switch already.
        let is_moved = self.jobs.get("1").is_none_or(|job| job.node == "b");
        let mut delete = |name| self.pods.get_mut(name).into_iter().for_each(|pod| pod.is_deleted = true);
        match fault {
            Fault::FailTransfer | Fault::NoTarget => {}
            Fault::Cancel => self.is_cancelled = true,
            Fault::DeleteClone => delete(CLONE),
            Fault::LoseTarget => self.is_target_down = true,
            Fault::DeletePod => delete(SOURCE),
            Fault::ScaleToZero if self.kind == Kind::Bare => delete(SOURCE),
            Fault::ScaleToZero => self.replicas = 0,
            Fault::ScaleUp => self.replicas += usize::from(self.kind == Kind::ReplicaSet),
            Fault::RollOut if self.kind == Kind::StatefulSet => self.revision += 1,
            Fault::RollOut => delete(SOURCE),
            Fault::ChangeTemplate => self.revision += 1,
            Fault::Relabel => self.relabel(),
            Fault::LoseSource => {
                self.pods.retain(|_, pod| pod.uid != "1" || pod.is_retained || pod.is_tracked);
                self.pods.values_mut().filter(|pod| pod.uid == "1").for_each(|pod| pod.is_deleted = true);
                self.jobs.retain(|name, job| name != "1" || job.node == "b");
            }
        }
        self.may_lose_job |= match fault {
            Fault::DeleteClone | Fault::LoseTarget => is_moved,
            Fault::DeletePod | Fault::ScaleToZero | Fault::RollOut => true,
            Fault::LoseSource => !is_moved || self.is_cancelled,
            Fault::FailTransfer | Fault::NoTarget | Fault::Cancel | Fault::ScaleUp => false,
            Fault::ChangeTemplate | Fault::Relabel => false,
        };
    }

    /// A write to a pod that is about to be deleted is lost, as it is without a migration.
    fn relabel(&mut self) {
        let is_due = |pod: &PodState| pod.is_deleted || pod.uid == "1" && self.status.phase == Phase::Replacing;
        if let Some(pod) = self.pods.get_mut(SOURCE).filter(|pod| !is_due(pod)) {
            pod.metadata.labels.insert("role".into(), self.now.to_string());
            self.metadata = pod.metadata.clone();
        }
    }

    fn turn(&mut self) {
        self.now += Duration::from_millis(250);
        match self.rng.u8(..24) {
            0 => (self.decision, self.transfer) = (None, Transfer::Idle),
            1 => self.collect_garbage(),
            2 | 3 => self.daemons(),
            4..7 => self.workload_controller(),
            7..14 => self.rng.choice(self.pods.keys().cloned()).into_iter().for_each(|name| self.kubelet(&name)),
            _ => self.controller(),
        }
        self.has_lost_job |= self.jobs.get("1").is_none_or(|job| !job.is_running);
    }

    fn check_safety(&self) -> Result<(), &'static str> {
        let creators = self.pods.values().filter(|pod| self.job_of[&pod.uid] == "1" && !pod.is_observer);
        let instances = self.jobs.values().filter(|job| job.is_running);
        let endpoints = self.pods.values().filter(|pod| self.job_of[&pod.uid] == "1" && !pod.is_hidden);
        let readiness = Vec::from_iter(endpoints.map(|pod| pod.is_ready && !pod.is_deleted));
        let is_serving = readiness.contains(&true) || self.faults.contains(&Fault::LoseSource);
        let is_undisturbed = !self.may_lose_job;
        // A ReplicaSet that has created an interim pod may prefer that to an unready sibling.
        let is_sibling_deleted = self.faults.is_empty()
            && (self.is_sibling_healthy || self.uids <= 3)
            && self.pods.get(SIBLING).is_some_and(|sibling| sibling.is_deleted);
        // A budget counts ready pods. The webhook holds evictions back while one of its pods has the migration's label.
        let counted = Vec::from_iter(self.pods.values().filter(|pod| pod.is_ready && !pod.is_deleted));
        let serving = BTreeSet::from_iter(counted.iter().map(|pod| &self.job_of[&pod.uid]));
        let is_held = self.pods.values().any(|pod| pod.membership == Membership::This && !pod.is_deleted);
        first_violation([
            (creators.count() > 1, "two pods can create a job"),
            (self.kind != Kind::ReplicaSet && instances.count() > 1, "two instances run"),
            (is_undisturbed && self.has_lost_job, "the job was interrupted"),
            (is_undisturbed && !is_serving, "no pod serves"),
            (
                is_undisturbed
                    && readiness.contains(&false)
                    && readiness.len() > usize::from(self.faults.contains(&Fault::LoseSource)),
                "the address is listed as unready",
            ),
            (counted.len() > serving.len() && !is_held, "a budget allows an eviction for a pod that it counts twice"),
            (is_sibling_deleted, "a sibling was deleted"),
        ])
    }

    fn check_end(&self) -> Result<(), &'static str> {
        let has_ended = self.status.phase.is_final() || (self.is_cancelled && self.status.phase == Phase::Pending);
        let is_marked = |pod: &PodState| {
            pod.membership == Membership::This
                || pod.is_observer
                || pod.is_hidden
                || pod.is_owned_by_migration
                || pod.is_deleted
        };
        let may_strand = self.status.message.as_ref().is_some_and(|message| message.contains("the job stays on"));
        // A clone can't terminate while it has a stranded job.
        let pods = || self.pods.values().filter(|pod| !(may_strand && pod.is_deleted && pod.is_owned_by_migration));
        let holds_its_job = |pod: &PodState| {
            let is_near = |job: &SimJob| may_strand || pod.node.as_ref() == Some(&job.node);
            self.jobs
                .get(&self.job_of[&pod.uid])
                .is_some_and(|job| job.is_running && job.binding.holder == pod.uid && is_near(job))
        };
        let keeps_labels = self.may_lose_job
            || self.faults.contains(&Fault::LoseSource)
            || pods().all(|pod| self.job_of[&pod.uid] != "1" || pod.metadata == self.metadata);
        let is_counted = self.kind != Kind::Bare || !self.may_lose_job;
        first_violation([
            (!has_ended || self.has_finalizer, "the migration doesn't end"),
            (pods().any(is_marked), "a pod is left over"),
            (!pods().all(holds_its_job), "a pod lacks its job"),
            (!keeps_labels, "a label was reset"),
            (self.jobs.len() != pods().count(), "a job is left over"),
            (is_counted && pods().count() != self.replicas, "the number of pods is wrong"),
            (self.faults.is_empty() && self.status.phase != Phase::Succeeded, "it failed without a fault"),
        ])
    }
}

fn first_violation<const N: usize>(rules: [(bool, &'static str); N]) -> Result<(), &'static str> {
    rules.into_iter().find(|(is_violated, _)| *is_violated).map_or(Ok(()), |(_, rule)| Err(rule))
}

fn run(world: &mut World) -> Result<(), &'static str> {
    // The first phases are short, so early faults are more likely.
    let (rng, count) = (&mut world.rng.fork(), world.rng.u8(..3));
    let faults =
        Vec::from_iter((0..count).map(|_| (rng.u32(..400) >> rng.u32(..4), FAULTS[rng.usize(..FAULTS.len())])));
    for turn in 0..10_000 {
        faults.iter().filter(|(at, _)| *at == turn).for_each(|(_, fault)| world.inject(*fault));
        world.turn();
        world.check_safety()?;
        if turn > 400 && world.check_end().is_ok() {
            break;
        }
    }
    world.check_end()
}

/// `SEEDS` sets the number of runs for each kind of workload.
#[test]
fn no_fault_leaves_two_instances_or_garbage() {
    let seeds = std::env::var("SEEDS").map_or(300, |seeds| seeds.parse().unwrap());
    for kind in [Kind::ReplicaSet, Kind::StatefulSet, Kind::Bare] {
        let mut reasons = Vec::new();
        for seed in 0..seeds {
            let mut world = World::new(seed, kind);
            if let Err(violation) = run(&mut world) {
                panic!("{world:#?}\n{kind:?}, seed {seed}: {violation}");
            }
            reasons.push(world.status.reason);
        }
        for reason in [Reason::Obstacle, Reason::NoTarget, Reason::Interrupted, Reason::Cancelled, Reason::PodGone] {
            assert!(reasons.contains(&Some(reason)), "{kind:?}: no run failed with {reason:?}");
        }
    }
}
