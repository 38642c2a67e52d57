//! Decides the next step of a migration from what can be observed, without I/O.
//!
//! Up to three pods take part. The *source* is the pod to migrate. The *clone* is its copy on the target, owned by the
//! `PodMigration`. A ReplicaSet or a Job gets the clone in the end. The pod of a StatefulSet and a bare pod must keep their
//! names, so the clone only bridges the time until a *successor* with the source's name runs on the target.
//!
//! Each step is one write, which is decided again from fresh state if the controller dies before or after it.
//!
//! - At most one of these pods lacks the observer's annotation, so at most one can create a job.
//! - Before [`Phase::Switching`], the source is the holder, and a failure only deletes the clone.
//! - From then on, the job needs only the newest pod. If that is deleted, all are, and the job is stopped.
//! - A Job tracks at most one of these pods, and admission refuses its new pods while it tracks neither.
//! - Two pods show the job's address only for a moment, in which both are ready.
//! - Until that has happened, [`admit`] refuses a new pod with the source's name.

#[cfg(test)]
mod simulation;
mod terms;

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};

pub(crate) use self::terms::{Change, Job, Member, Membership, Observed, PodState, Step, Timing, Transfer};
use super::metadata::REVISION_LABEL;
use super::resource::{Failure, Phase, Reason, Status};
use crate::binding::{Binding, Role};

/// How often the job is read while a step waits for it. Pods are watched instead.
const JOB_INTERVAL: Duration = Duration::from_secs(1);
/// How often time limits and the workload are checked.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the finished `PodMigration` of an eviction is kept.
const RETENTION: Duration = Duration::from_hours(1);

/// The fate of a new pod with the source's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    Unrelated,
    /// It continues the job, with the clone's specification if its template has changed.
    Successor,
    /// A successor after the first. If its template has changed, the StatefulSet has deleted the first for that reason.
    Replacement,
    /// It would be a second instance.
    Refused,
}

/// Judges a new pod with the source's name and this controller.
pub fn admit(status: &Status, controller_uid: Option<&str>) -> Admission {
    let is_sibling = status.workload.as_ref().is_some_and(|workload| Some(workload.uid.as_str()) == controller_uid);
    match status.phase {
        Phase::Pending | Phase::Succeeded | Phase::Failed => Admission::Unrelated,
        Phase::Replacing if is_sibling && status.successor_uid.is_some() => Admission::Replacement,
        Phase::Replacing if is_sibling => Admission::Successor,
        _ => Admission::Refused,
    }
}

/// `Err` is the step that must come first, so that `?` reads as "once this holds".
type Once<T = ()> = Result<T, Step>;

impl Observed {
    pub fn next_step(&self) -> Step {
        let step = match self.status.phase {
            _ if self.source().is_some_and(|pod| pod.is_retained) && !self.needs_source() => {
                Err(Step::Change(Member::Named, Change::Discard))
            }
            Phase::Succeeded | Phase::Failed => self.clean_up(),
            _ if !self.has_finalizer && self.is_cancelled => Err(Step::Wait(IDLE_INTERVAL)),
            _ if !self.has_finalizer => Err(Step::AddFinalizer),
            Phase::Pending => self.begin(),
            Phase::Preparing => self.prepare(),
            Phase::Migrating => self.migrate(),
            Phase::Replacing if self.status.is_of_job() => self.hand_over_to_job(),
            Phase::Replacing if !self.status.keeps_name() => self.hand_over(),
            Phase::Switching | Phase::Replacing | Phase::Finishing if matches!(self.job, Job::Absent) => {
                Err(self.abort(Reason::PodGone, "the pod's job was removed, or lost with its node"))
            }
            Phase::Switching => self.switch_to_clone(),
            Phase::Replacing => self.await_successor(),
            Phase::Finishing => self.finish(),
            Phase::Aborting if self.status.reason == Some(Reason::PodGone) => self.tear_down(),
            Phase::Aborting => self.roll_back(),
        };
        step.unwrap_or_else(|first| first)
    }

    fn begin(&self) -> Once<Step> {
        let refuse = |reason, problem: &str| {
            let failure = Failure::new(reason, format!("pod {} {problem}", self.spec.pod_name));
            Err(self.fail(Phase::Failed, failure))
        };
        let is_meant = |pod: &&PodState| self.spec.pod_uid.as_ref().is_none_or(|uid| *uid == pod.uid);
        let Some(pod) = live(self.named.as_ref()).filter(is_meant) else {
            return refuse(Reason::PodGone, "doesn't exist, or is terminating");
        };
        match &pod.workload {
            _ if self.is_cancelled => return refuse(Reason::Cancelled, "stays, because the migration was deleted"),
            _ if !pod.has_runtime_class => return refuse(Reason::Obstacle, "lacks `runtimeClassName: migd`"),
            _ if pod.membership == Membership::Other => return Err(self.wait("the pod's other migration")),
            Some(owner) if !is_supported(owner) => {
                let problem = format!("belongs to a {}, which can't be given another pod", owner.kind);
                return refuse(Reason::Obstacle, &problem);
            }
            _ if !pod.is_running => return refuse(Reason::Obstacle, "has not started all its containers"),
            _ if pod.would_fail_startup => {
                return refuse(
                    Reason::Obstacle,
                    "isn't ready, and would repeat a startup probe with HTTPS, gRPC or a host",
                );
            }
            _ if pod.node == self.spec.target_node => return refuse(Reason::NoTarget, "is on that node already"),
            _ => {}
        }
        Ok(self.enter(Phase::Preparing, |status| {
            (status.source_uid, status.source_node) = (Some(pod.uid.clone()), pod.node.clone());
            (status.job, status.workload) = (Some(self.job_name.clone()), pod.workload.clone());
            status.clone_name = Some(self.clone_name.clone());
        }))
    }

    fn prepare(&self) -> Once<Step> {
        let source = self.require_source()?;
        let Timing { scheduling_timeout, preparation_timeout, .. } = self.timing;
        let elapsed = self.time_since(self.status.since.as_ref());
        if elapsed > preparation_timeout {
            let last = self.status.message.as_deref().unwrap_or("no progress");
            let limit = humantime::format_duration(preparation_timeout);
            return Err(self.abort(Reason::NoTarget, format!("timed out after {limit}: {last}")));
        }
        match source.membership {
            Membership::None => return Err(Step::Change(Member::Named, Change::Claim)),
            Membership::Other => return Err(self.abort(Reason::Interrupted, "another migration of the pod was first")),
            Membership::This => {}
        }
        let clone = self.clone.as_ref().ok_or(Step::CreateClone)?;
        let is_outdated = match self.status.target_node {
            Some(_) => clone.is_scout,
            None => self.status.reserves_twice && !clone.is_doubled,
        };
        if is_outdated {
            change_if(!clone.is_deleted, Member::Clone, Change::Delete)?;
            return Err(Step::Wait(IDLE_INTERVAL));
        }
        let clone = self.require_clone(Reason::Interrupted)?;
        if matches!(self.job, Job::Absent | Job::Stopped(_)) {
            return Err(self.abort(Reason::Obstacle, "the pod's job is not running"));
        }
        if !clone.is_scout {
            self.bind(source, clone)?;
        }
        change_if(clone.is_gated, Member::Clone, Change::Ungate)?;
        let Some(node) = &clone.node else {
            return Err(match &clone.unschedulable {
                Some(why) if elapsed > scheduling_timeout && !self.is_node_coming => {
                    let needs = if clone.is_doubled { ", which needs twice its requests to keep its name" } else { "" };
                    self.abort(Reason::NoTarget, format!("no node can take the pod{needs}: {why}"))
                }
                Some(why) => self.wait(&format!("a node: {why}")),
                None => Step::Wait(IDLE_INTERVAL),
            });
        };
        if clone.node == source.node {
            return Err(self.abort(Reason::Interrupted, format!("node {node} was uncordoned, and has got the clone")));
        }
        if self.status.keeps_name() && !self.has_room && !clone.is_doubled {
            if self.status.target_node.is_none() {
                return Err(self.record(|status| status.reserves_twice = true));
            }
            let message = format!("node {node} must have room for twice the pod's requests, so that it keeps its name");
            return Err(self.abort(Reason::NoTarget, message));
        }
        if clone.is_scout {
            return Err(self.record(|status| status.target_node = Some(node.clone())));
        }
        self.await_peer(clone, Some(source))?;
        self.require_finished(clone)?;
        Ok(self.enter(Phase::Migrating, |status| status.target_node = Some(node.clone())))
    }

    fn migrate(&self) -> Once<Step> {
        let may_arrive = match &self.job {
            Job::Running { node, .. } => self.status.target_node.as_ref() == Some(node),
            Job::Moving { .. } | Job::Unknown(_) => self.is_source_node_closed,
            Job::Absent | Job::Stopped(_) => false,
        };
        if live(self.source()).is_some() || !may_arrive || !self.outlives_source() {
            self.require_source()?;
        }
        let clone = self.require_clone(Reason::Interrupted)?;
        match (&self.transfer, &self.job) {
            (Transfer::Busy { .. }, _) => Err(Step::Wait(IDLE_INTERVAL)),
            (_, Job::Moving { .. } | Job::Unknown(_)) => Err(self.wait_for_job()),
            (_, Job::Absent | Job::Stopped(_)) => Err(self.abort(Reason::Interrupted, "the pod's job has stopped")),
            (_, Job::Running { node, .. }) if clone.node.as_ref() == Some(node) => {
                self.require_finished(clone)?;
                Ok(self.enter(Phase::Switching, |_| {}))
            }
            (Transfer::Failed { failure, .. }, _) => Err(self.fail(Phase::Aborting, failure.clone())),
            (Transfer::Idle, _) => Ok(Step::Migrate { to: clone.node.clone().unwrap_or_default() }),
        }
    }

    fn switch_to_clone(&self) -> Once<Step> {
        let clone = self.require_heir()?;
        if live(self.source()).is_none() && !self.outlives_source() {
            return Err(self.abort(Reason::PodGone, "the pod was deleted"));
        }
        self.follow(self.source())?;
        let is_worth_keeping = |pod: &PodState| (pod.has_token || self.status.is_of_job()) && !pod.is_observer;
        let retains = live(self.source()).is_some_and(|pod| is_worth_keeping(pod) && !pod.is_retained);
        change_if(retains, Member::Named, Change::Retain)?;
        self.switch((Member::Named, self.source()), (Member::Clone, clone))?;
        if !self.status.is_of_job() {
            self.vacate()?;
        }
        // The source may have been orphaned or adopted. The clone's cgroup was chosen for one way to continue.
        let mut adopted = self.status.clone();
        if let Some(source) = self.source().filter(|source| source.workload.as_ref().is_none_or(is_supported)) {
            adopted.workload.clone_from(&source.workload);
        }
        let can_follow = self.status.keeps_name() || !adopted.keeps_name();
        Ok(self.enter(Phase::Replacing, |status| {
            status.workload = if can_follow { adopted.workload } else { status.workload.take() }
        }))
    }

    /// A ReplicaSet with a pod too many deletes the one with the lowest cost, but unready ones before that. So if it has
    /// those, the source is deleted first. The ReplicaSet may then create a pod, which is the first to go again.
    fn hand_over(&self) -> Once<Step> {
        let clone = self.require_clone(Reason::PodGone)?;
        let source = live(self.source());
        self.follow(source)?;
        if let Some(source) = source.filter(|_| clone.is_owned_by_migration) {
            self.await_peer(clone, Some(source))?;
            change_if(self.has_unready_siblings, Member::Named, Change::Retire)?;
            change_if(!source.has_lowest_cost, Member::Named, Change::LowerCost)?;
        }
        change_if(clone.is_owned_by_migration, Member::Clone, Change::HandOver)?;
        change_if(source.is_some(), Member::Named, Change::Retire)?;
        Ok(self.succeed(self.status.clone_name.as_ref()))
    }

    /// A Job would delete one of two pods, so it loses the source first. The clone's end counts even if it came in between.
    fn hand_over_to_job(&self) -> Once<Step> {
        let clone = self.require_heir()?;
        if clone.is_owned_by_migration {
            return match self.source() {
                Some(source) if source.is_owned_by_migration && self.is_wanted => {
                    Ok(Step::Change(Member::Clone, Change::HandOver))
                }
                Some(source) if source.is_live() && source.is_tracked => {
                    self.follow(Some(source))?;
                    Ok(Step::Change(Member::Named, Change::Detach))
                }
                _ => Err(self.abort(Reason::PodGone, "the pod has ended, or its Job no longer wants it")),
            };
        }
        self.vacate()?;
        change_if(self.source().is_some_and(|source| !source.is_deleted), Member::Named, Change::Retire)?;
        Ok(self.succeed(self.status.clone_name.as_ref()))
    }

    fn await_successor(&self) -> Once<Step> {
        let clone = self.require_clone(Reason::PodGone)?;
        if let Some(source) = self.source() {
            self.follow(Some(source))?;
            self.await_peer(clone, live(Some(source)))?;
            change_if(!source.is_forced, Member::Named, Change::Retire)?;
            return Err(self.wait("the source pod to terminate"));
        }
        let is_bare = self.status.workload.is_none();
        let gone = |message| Err(self.abort(Reason::PodGone, message));
        let successor = match &self.named {
            _ if !self.is_wanted => return gone("the StatefulSet no longer has this pod"),
            Some(pod) if pod.membership != Membership::This => return gone("another pod has taken the name"),
            Some(pod) if pod.revision() != clone.revision() => return gone("the StatefulSet has updated the pod"),
            Some(pod) if is_bare && pod.has_ended => {
                // The kubelet has rejected it. The job is worth more than the name.
                change_if(clone.is_owned_by_migration, Member::Clone, Change::HandOver)?;
                return Ok(self.succeed(self.status.clone_name.as_ref()));
            }
            Some(pod) if self.status.successor_uid.as_ref() != Some(&pod.uid) => {
                return Err(self.record(|status| status.successor_uid = Some(pod.uid.clone())));
            }
            Some(pod) if pod.is_live() => pod,
            None if is_bare && self.status.successor_uid.is_none() => return Err(Step::CreateSuccessor),
            _ if is_bare => return gone("the pod was deleted"),
            _ => return Err(self.wait("the StatefulSet to recreate the pod")),
        };
        self.bind(clone, successor)?;
        self.follow(Some(successor))?;
        self.await_peer(successor, Some(clone))?;
        Ok(self.enter(Phase::Finishing, |_| {}))
    }

    fn finish(&self) -> Once<Step> {
        let successor = live(self.named.as_ref()).filter(|pod| self.status.successor_uid.as_ref() == Some(&pod.uid));
        let successor = successor.ok_or_else(|| self.abort(Reason::PodGone, "the pod was deleted"))?;
        self.follow(Some(successor))?;
        self.switch((Member::Clone, self.clone.as_ref()), (Member::Named, successor))?;
        self.await_token(self.clone.as_ref(), self.status.switched.as_ref())?;
        if let Some(clone) = live(self.clone.as_ref()) {
            self.await_peer(successor, Some(clone))?;
            return Err(Step::Change(Member::Clone, Change::Retire));
        }
        Ok(self.succeed(Some(&self.spec.pod_name)))
    }

    /// Returns the job to the source's node, and only then deletes the clone, which lends the target its images.
    fn roll_back(&self) -> Once<Step> {
        let source =
            live(self.source()).ok_or_else(|| self.abort(Reason::PodGone, "the pod was deleted, or has ended"))?;
        let mut stranded = None;
        if let (Some(home), Some(_)) = (&self.status.source_node, &self.status.target_node) {
            match (&self.transfer, &self.job) {
                (Transfer::Busy { to }, _) | (_, Job::Moving { to }) if to != home => return Err(Step::CancelTransfer),
                (Transfer::Busy { .. }, _) | (_, Job::Moving { .. } | Job::Unknown(_)) => {
                    return Err(Step::Wait(JOB_INTERVAL));
                }
                (Transfer::Failed { to, failure }, Job::Running { node, .. }) if to == home && node != home => {
                    // Only without observers does a holder control a job on another node.
                    self.rebind(Binding { holder: source.uid.clone(), observers: [].into() })?;
                    stranded = Some(format!("; the job stays on node {node}: {}", failure.message));
                }
                (_, Job::Running { node, .. }) if node != home => return Err(Step::Migrate { to: home.clone() }),
                _ => {}
            }
        }
        change_if(self.clone.as_ref().is_some_and(|clone| !clone.is_deleted), Member::Clone, Change::Delete)?;
        Ok(self.enter(Phase::Failed, |status| {
            status.message = Some(self.status.message.iter().chain(&stranded).map(String::as_str).collect());
        }))
    }

    /// Deletes all pods. The holder's kubelet stops the job gracefully, unless the holder has gone already.
    fn tear_down(&self) -> Once<Step> {
        if matches!(self.transfer, Transfer::Busy { .. }) || matches!(self.job, Job::Moving { .. }) {
            return Err(Step::CancelTransfer);
        }
        let named = self.source().or(self.named.as_ref().filter(|pod| pod.membership == Membership::This));
        change_if(self.clone.as_ref().is_some_and(|clone| !clone.is_deleted), Member::Clone, Change::Delete)?;
        change_if(live(named).is_some(), Member::Named, Change::Delete)?;
        let pods = || named.into_iter().chain(&self.clone);
        let is_held = |binding: &Binding| pods().any(|pod| pod.uid == binding.holder && !pod.has_ended);
        // Such a pod may have created a job with another name.
        let may_have_job = pods().any(|pod| pod.is_deleted && !pod.is_observer);
        match &self.job {
            Job::Running { binding, .. } if !is_held(binding) => Err(Step::StopJob),
            Job::Absent | Job::Stopped(_) if !may_have_job => {
                Ok(self.enter(Phase::Failed, |status| status.message.clone_from(&self.status.message)))
            }
            _ => Err(Step::Wait(IDLE_INTERVAL)),
        }
    }

    /// Also finds pods whose creation was still in flight when the migration ended.
    fn clean_up(&self) -> Once<Step> {
        for (member, pod) in [(Member::Named, &self.named), (Member::Clone, &self.clone)] {
            if let Some(pod) = pod.as_ref().filter(|pod| pod.membership == Membership::This && !pod.is_deleted) {
                // A workload keeps the pod that has its result and its log.
                change_if(pod.is_observer && !(pod.has_ended && pod.workload.is_some()), member, Change::Delete)?;
                return Err(Step::Change(member, Change::Release));
            }
        }
        match RETENTION.checked_sub(self.time_since(self.status.since.as_ref())) {
            _ if self.source().is_some_and(|pod| pod.is_retained) => Ok(Step::Wait(IDLE_INTERVAL)),
            _ if self.has_finalizer => Ok(Step::RemoveFinalizer),
            None if self.spec.eviction && !self.is_cancelled => Ok(Step::DeleteMigration),
            left => Ok(Step::Wait(left.unwrap_or(RETENTION))),
        }
    }

    /// Makes `next` the holder, and gives it the address.
    fn switch(&self, former: (Member, Option<&PodState>), next: (Member, &PodState)) -> Once {
        change_if(former.1.is_some_and(|pod| !pod.is_observer), former.0, Change::Demote)?;
        if self.status.switched.is_none() {
            let observers = former.1.map(|pod| pod.uid.clone()).into_iter().collect();
            self.rebind(Binding { holder: next.1.uid.clone(), observers })?;
            change_if(next.1.is_observer, next.0, Change::Promote)?;
            return Err(self.record(|status| status.switched = Some(Time(self.now))));
        }
        let shown = former.1.filter(|pod| !pod.is_hidden);
        self.await_peer(next.1, live(shown).filter(|_| !next.1.has_ended))?;
        change_if(next.1.is_hidden && shown.is_none_or(|pod| pod.is_live() && pod.is_ready), next.0, Change::Reveal)?;
        change_if(shown.is_some(), former.0, Change::Conceal)
    }

    /// Lets the drain of the source's node end, and then waits for the token.
    fn vacate(&self) -> Once {
        if self.status.vacated.is_none() {
            return Err(self.record(|status| status.vacated = Some(Time(self.now))));
        }
        self.await_token(self.source(), self.status.vacated.as_ref())
    }

    /// Whether the source's object must outlast its deletion: for its token, or to show whether its Job has counted it.
    fn needs_source(&self) -> bool {
        let is_fresh = |since| self.time_since(Some(since)) < self.timing.token_grace;
        let has_token = self.source().is_some_and(|pod| pod.has_token);
        self.status.reason.is_none() && self.status.vacated.as_ref().is_none_or(|since| has_token && is_fresh(since))
    }

    /// Waits until programs have reloaded the token, which dies with the `former` holder.
    fn await_token(&self, former: Option<&PodState>, since: Option<&Time>) -> Once {
        let left = self.timing.token_grace.saturating_sub(self.time_since(since));
        if live(former).is_some_and(|pod| pod.has_token) && !left.is_zero() {
            self.announce("the pod's programs to reload their service-account token")?;
            return Err(Step::Wait(left));
        }
        Ok(())
    }

    /// Keeps the clone's labels and annotations up to date.
    fn follow(&self, model: Option<&PodState>) -> Once {
        let is_behind =
            live(self.clone.as_ref()).zip(model).is_some_and(|(clone, model)| clone.copied != model.metadata);
        change_if(is_behind, Member::Clone, Change::CopyMetadata)
    }

    /// Whether a job that has migrated continues if its source is deleted. A workload that no longer wants it deletes the
    /// next pod too, but the deletion of a bare pod may be its user's only request. A Job counts it as a failure.
    fn outlives_source(&self) -> bool {
        if self.status.is_of_job() {
            return false;
        }
        self.status.workload.is_some()
            || self.is_source_node_closed
            || self.source().is_some_and(|pod| pod.is_disrupted)
    }

    fn bind(&self, holder: &PodState, observer: &PodState) -> Once {
        match &self.job {
            Job::Running { binding, .. } if binding.role(&observer.uid) == Some(Role::Observer) => Ok(()),
            _ => self.rebind(Binding { holder: holder.uid.clone(), observers: [observer.uid.clone()].into() }),
        }
    }

    fn rebind(&self, new: Binding) -> Once {
        match &self.job {
            Job::Running { binding, .. } | Job::Stopped(binding) if *binding == new => Ok(()),
            Job::Running { binding, .. } | Job::Stopped(binding) => Err(Step::Bind { old: binding.clone(), new }),
            _ => Err(self.wait_for_job()),
        }
    }

    /// Waits until `pod` can stand in for `peer`.
    fn await_peer(&self, pod: &PodState, peer: Option<&PodState>) -> Once {
        let node = pod.node.as_deref().unwrap_or_default();
        match peer {
            Some(_) if !pod.is_running => Err(self.wait(&format!("the new pod on node {node} to start"))),
            Some(peer) if peer.is_ready && !pod.is_ready => {
                Err(self.wait(&format!("the new pod on node {node} to become ready")))
            }
            _ => Ok(()),
        }
    }

    fn source(&self) -> Option<&PodState> {
        self.named.as_ref().filter(|pod| self.status.source_uid.as_ref() == Some(&pod.uid))
    }

    /// The source, in a phase that can be cancelled.
    fn require_source(&self) -> Once<&PodState> {
        match live(self.source()) {
            None => Err(self.abort(Reason::PodGone, "the pod was deleted, or has ended")),
            Some(_) if self.is_cancelled => Err(self.abort(Reason::Cancelled, "the migration was deleted")),
            Some(source) => Ok(source),
        }
    }

    fn require_clone(&self, reason: Reason) -> Once<&PodState> {
        let name = self.status.clone_name.as_deref().unwrap_or_default();
        live(self.clone.as_ref()).ok_or_else(|| self.abort(reason, format!("pod {name} was deleted, or has ended")))
    }

    /// The clone, once it has the job. That of a Job may have ended.
    fn require_heir(&self) -> Once<&PodState> {
        let ended = self.clone.as_ref().filter(|clone| self.status.is_of_job() && !clone.is_deleted);
        ended.map_or_else(|| self.require_clone(Reason::PodGone), Ok)
    }

    /// A clone would run a container again that finished between its creation and its start.
    fn require_finished(&self, clone: &PodState) -> Once {
        let missed = live(self.source()).and_then(|source| source.finished.difference(&clone.finished).next());
        missed
            .map_or(Ok(()), |name| Err(self.abort(Reason::Interrupted, format!("container {name} has just finished"))))
    }

    fn wait(&self, what: &str) -> Step {
        self.announce(what).err().unwrap_or(Step::Wait(IDLE_INTERVAL))
    }

    fn wait_for_job(&self) -> Step {
        let announced = if let Job::Unknown(why) = &self.job { self.announce(&format!("migd: {why}")) } else { Ok(()) };
        announced.err().unwrap_or(Step::Wait(JOB_INTERVAL))
    }

    fn announce(&self, what: &str) -> Once {
        let message = Some(format!("waiting for {what}"));
        if self.status.message == message { Ok(()) } else { Err(self.record(|status| status.message = message)) }
    }

    fn succeed(&self, pod_name: Option<&String>) -> Step {
        self.enter(Phase::Succeeded, |status| status.result_pod_name = pod_name.cloned())
    }

    fn abort(&self, reason: Reason, message: impl Into<String>) -> Step {
        self.fail(Phase::Aborting, Failure::new(reason, message))
    }

    /// Records a failure.
    pub fn fail(&self, phase: Phase, Failure { reason, message, obstacles }: Failure) -> Step {
        self.enter(phase, |status| {
            (status.reason, status.message, status.obstacles) = (Some(reason), Some(message), obstacles);
        })
    }

    fn enter(&self, phase: Phase, edit: impl FnOnce(&mut Status)) -> Step {
        self.record(|status| {
            (status.phase, status.since, status.message, status.switched) = (phase, Some(Time(self.now)), None, None);
            edit(status);
        })
    }

    fn record(&self, edit: impl FnOnce(&mut Status)) -> Step {
        let mut status = Box::new(self.status.clone());
        edit(&mut status);
        Step::Record(status)
    }

    fn time_since(&self, time: Option<&Time>) -> Duration {
        time.and_then(|time| self.now.duration_since(time.0).try_into().ok()).unwrap_or_default()
    }
}

impl PodState {
    fn is_live(&self) -> bool {
        !self.is_deleted && !self.has_ended
    }

    /// The version of its StatefulSet's template.
    fn revision(&self) -> Option<&String> {
        self.labels.get(REVISION_LABEL)
    }
}

fn live(pod: Option<&PodState>) -> Option<&PodState> {
    pod.filter(|pod| pod.is_live())
}

fn change_if(is_needed: bool, member: Member, change: Change) -> Once {
    if is_needed { Err(Step::Change(member, change)) } else { Ok(()) }
}

/// Whether this kind of controller can be given another pod.
pub fn is_supported(workload: &OwnerReference) -> bool {
    matches!((&*workload.api_version, &*workload.kind), ("apps/v1", "ReplicaSet" | "StatefulSet") | ("batch/v1", "Job"))
}
