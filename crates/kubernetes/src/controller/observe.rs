//! Reads the state of a migration from the API server and the daemons. No cache is used, because a step that is decided
//! from a stale pod could delete the wrong one.

use api::JobState;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Api, ResourceExt};

use super::nodes;
use super::objects::{self, Error};
use super::plan::{Job, Member, Membership, Observed, Timing, Transfer};
use super::pods::{self, CLASS_LABEL, MIGRATION_LABEL, ORDINAL_LABEL};
use super::resource::{Phase, PodMigration};
use super::transfers::Transfers;
use crate::binding::{self, Binding};
use crate::quantity;

/// Selects the pods that occupy resources.
pub const UNFINISHED: &str = "status.phase!=Succeeded,status.phase!=Failed";

/// The sources of a migration's state.
pub struct Observer {
    pub kube: kube::Client,
    pub daemon: api::Client,
    pub timing: Timing,
    /// Only tells whether another migration has ended, which can't be undone.
    pub migrations: Store<PodMigration>,
}

/// The input of a decision, with the objects that it was read from.
pub struct Snapshot {
    pub migration: PodMigration,
    pub observed: Observed,
    named: Option<Pod>,
    clone: Option<Pod>,
}

impl Snapshot {
    /// A pod that a step names.
    pub fn pod(&self, member: Member) -> &Pod {
        self.find(member).expect("steps name only observed pods")
    }

    /// The pod other than `member`.
    pub fn other(&self, member: Member) -> Option<&Pod> {
        self.find(if member == Member::Named { Member::Clone } else { Member::Named })
    }

    fn find(&self, member: Member) -> Option<&Pod> {
        if member == Member::Named { self.named.as_ref() } else { self.clone.as_ref() }
    }
}

impl Observer {
    pub async fn observe(&self, migration: PodMigration, transfers: &Transfers) -> Result<Snapshot, Error> {
        let namespace = migration.namespace().unwrap_or_default();
        let api = Api::<Pod>::namespaced(self.kube.clone(), &namespace);
        let status = migration.status.clone().unwrap_or_default();
        let transfer = transfers.state(&ObjectRef::from_obj(&migration));
        let job = match &status.job {
            // Most of a drain's migrations are queued, and must not keep the daemons busy.
            Some(_) if status.phase == Phase::Migrating && matches!(transfer, Transfer::Busy { .. }) => {
                Job::Unknown("it is about to migrate".to_owned())
            }
            Some(job) if !status.phase.is_final() => self.job(job, &namespace).await,
            _ => Job::Absent,
        };
        let named = api.get_opt(&migration.spec.pod_name).await?;
        let clone = match &status.clone_name {
            Some(name) => api.get_opt(name).await?.filter(|pod| self.membership(pod, &migration) == Membership::This),
            None => None,
        };

        let (mut has_room, mut has_unready_siblings, mut is_wanted) = (true, false, true);
        match (status.phase, &clone, &status.workload) {
            (Phase::Preparing, Some(clone), _) if status.keeps_name() => has_room = self.has_room(clone).await?,
            (Phase::Replacing, Some(clone), Some(set)) if status.keeps_name() => {
                is_wanted = self.is_wanted(clone, set).await?;
            }
            (Phase::Replacing, Some(clone), Some(job)) if status.is_of_job() => {
                is_wanted = !self.has_finished(clone, job).await?;
            }
            (Phase::Replacing, Some(_), Some(set)) => {
                let is_unready_sibling = |pod: &Pod| {
                    pods::controller(pod).is_some_and(|owner| owner.uid == set.uid)
                        && pod.uid() != status.source_uid
                        && !(pods::is_ready(pod) || pods::is_deleted(pod))
                };
                let all = api.list(&ListParams::default().labels(CLASS_LABEL).fields(UNFINISHED)).await?;
                has_unready_siblings = all.iter().any(is_unready_sibling);
            }
            _ => {}
        }

        let has_source = named.iter().any(|pod| !pods::is_deleted(pod) && !pods::has_ended(pod));
        let is_source_node_closed = match (status.phase, &status.source_node) {
            (Phase::Migrating | Phase::Switching, Some(node)) if !has_source => {
                !Api::<Node>::all(self.kube.clone()).get_opt(node).await?.iter().any(nodes::is_open)
            }
            _ => false,
        };

        let mut job_name = String::new();
        if let (Phase::Pending, Some(source)) = (status.phase, &named) {
            job_name = match pods::jobs(&source.metadata) {
                (own, Some(continued)) if binding::describe(&self.daemon, &own).await?.is_none() => continued.clone(),
                (own, _) => own,
            };
        }

        let state = |pod: &Pod| pods::state(pod, self.membership(pod, &migration));
        let clone_state = clone.as_ref().map(state);
        let is_node_coming = match clone_state.as_ref().filter(|clone| clone.unschedulable.is_some()) {
            Some(clone) => self.has_nomination(&namespace, &clone.uid).await?,
            None => false,
        };
        let observed = Observed {
            is_node_coming,
            now: Timestamp::now(),
            timing: self.timing,
            spec: migration.spec.clone(),
            status,
            job_name,
            clone_name: named.as_ref().map(|source| pods::clone_name(source, &migration)).unwrap_or_default(),
            has_finalizer: migration.has_finalizer(),
            is_cancelled: migration.metadata.deletion_timestamp.is_some(),
            named: named.as_ref().map(state),
            clone: clone_state,
            transfer,
            job,
            has_room,
            has_unready_siblings,
            is_wanted,
            is_source_node_closed,
        };
        Ok(Snapshot { migration, observed, named, clone })
    }

    fn membership(&self, pod: &Pod, migration: &PodMigration) -> Membership {
        let Some(label) = pod.labels().get(MIGRATION_LABEL) else { return Membership::None };
        let is_named = |migration: &PodMigration| migration.metadata.uid.as_ref() == Some(label);
        if is_named(migration) {
            return Membership::This;
        }
        self.migrations
            .find(|other| is_named(other) && other.is_active())
            .map_or(Membership::None, |_| Membership::Other)
    }

    async fn job(&self, name: &str, namespace: &str) -> Job {
        let job = match binding::describe(&self.daemon, name).await {
            Ok(Some(job)) if binding::namespace_of(&job) == Some(namespace) => job,
            Ok(_) => return Job::Absent,
            Err(error) => return Job::Unknown(error.to_string()),
        };
        match (job.state, Binding::of(&job.labels), job.moving_to) {
            (_, _, Some(to)) => Job::Moving { to },
            (JobState::Running, Some(binding), _) => Job::Running { binding, node: job.node },
            (JobState::Exited, binding, _) => binding.map_or(Job::Absent, Job::Stopped),
            (state, ..) => Job::Unknown(format!("job {name} on node {} is in the state {state:?}", job.node)),
        }
    }

    /// Whether the kubelet would admit a second pod like the clone.
    async fn has_room(&self, clone: &Pod) -> kube::Result<bool> {
        let Some(name) = pods::node(clone) else { return Ok(true) };
        let node = Api::<Node>::all(self.kube.clone()).get_opt(name).await?;
        let allocatable = node.and_then(|node| node.status?.allocatable).unwrap_or_default();
        let on_node = ListParams::default().fields(&format!("spec.nodeName={name},{UNFINISHED}"));
        let present = Api::<Pod>::all(self.kube.clone()).list(&on_node).await?;
        Ok(["pods", "cpu", "memory", "ephemeral-storage"].into_iter().all(|resource| {
            let request = |pod| if resource == "pods" { 1.0 } else { pods::request(pod, resource) };
            let needed: f64 = present.iter().chain([clone]).map(request).sum();
            request(clone) == 0.0 || allocatable.get(resource).and_then(quantity::parse).is_some_and(|it| needed <= it)
        }))
    }

    /// Whether cluster-autoscaler or Karpenter has announced a node for a pod.
    async fn has_nomination(&self, namespace: &str, uid: &str) -> kube::Result<bool> {
        let own = ListParams::default().fields(&format!("involvedObject.uid={uid}"));
        let events = Api::<Event>::namespaced(self.kube.clone(), namespace).list(&own).await?;
        Ok(events.iter().any(|event| matches!(event.reason.as_deref(), Some("TriggeredScaleUp" | "Nominated"))))
    }

    /// Such a Job would never stop a pod that it gets.
    async fn has_finished(&self, clone: &Pod, owner: &OwnerReference) -> kube::Result<bool> {
        let job = objects::beside::<batch::v1::Job>(&self.kube, clone).get_opt(&owner.name).await?;
        let Some(job) = job.filter(|job| job.metadata.uid.as_ref() == Some(&owner.uid)) else { return Ok(true) };
        let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
        Ok(conditions.any(|it| matches!(&*it.type_, "Complete" | "Failed") && it.status == "True"))
    }

    async fn is_wanted(&self, clone: &Pod, owner: &OwnerReference) -> kube::Result<bool> {
        let api = Api::<StatefulSet>::namespaced(self.kube.clone(), &clone.namespace().unwrap_or_default());
        let is_owner = |set: &StatefulSet| set.metadata.uid.as_ref() == Some(&owner.uid);
        let set = api.get_opt(&owner.name).await?.filter(is_owner);
        let Some(spec) = set.filter(|set| set.metadata.deletion_timestamp.is_none()).and_then(|set| set.spec) else {
            return Ok(false);
        };
        let start = spec.ordinals.and_then(|ordinals| ordinals.start).unwrap_or(0);
        let ordinal = clone.labels().get(ORDINAL_LABEL).and_then(|ordinal| ordinal.parse().ok());
        Ok(ordinal.is_none_or(|ordinal| (start..start.saturating_add(spec.replicas.unwrap_or(1))).contains(&ordinal)))
    }
}
