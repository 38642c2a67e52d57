//! Carries out the steps of migrations.
//!
//! Every write to an object names the version that the step was decided from, and fails if that has changed.

use std::sync::Arc;
use std::time::Duration;

use api::{LifecycleRequest, StopOptions, request};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use kube::api::{ApiResource, DynamicObject, PartialObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::{Api, Resource, ResourceExt};
use serde_json::{Value, json};

use super::metadata::{self, COST_ANNOTATION, IN_PROGRESS_ANNOTATION};
use super::metrics::METRICS;
use super::objects::{self, Backoff, delete, set_finalizer};
use super::observe::{Observer, Snapshot};
use super::plan::{Change, Job, Member, Step, Timing, Transfer};
use super::pods::{self, GATE, HIDDEN_ANNOTATION, LOWEST_COST, MIGRATION_LABEL, Placement, TRACKING_FINALIZER};
use super::resource::{FINALIZER, Failure, Phase, PodMigration, Reason, Status};
use super::transfers::Transfers;
use super::{dependents, nodes};
use crate::binding::OBSERVER_ANNOTATION;

/// The pause between two requests to cancel a transfer.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A step is decided again at once after this many conflicts in a row. Further ones count as failures.
const CONFLICTS_MAX: u32 = 3;

struct Context {
    observer: Observer,
    transfers: Arc<Transfers>,
    recorder: Recorder,
    owned_resources: Vec<ApiResource>,
    backoff: Backoff,
    /// Held during a hand-over, so that a ReplicaSet never has two pods with the lowest cost.
    hand_over: tokio::sync::Mutex<()>,
}

/// Reconciles all `PodMigration`s, until it is dropped.
pub async fn run(
    kube: kube::Client,
    daemon: api::Client,
    timing: Timing,
    transfers_per_node: usize,
    owned: &[ApiResource],
) {
    let controller = Controller::new(Api::<PodMigration>::all(kube.clone()), watcher::Config::default());
    let migrations = controller.store();
    let transfers = Arc::new(Transfers::new(daemon.clone(), transfers_per_node));
    let observer = Observer { kube: kube.clone(), daemon, timing, migrations: migrations.clone() };
    let context = Context {
        observer,
        transfers,
        recorder: objects::recorder(&kube),
        owned_resources: owned.to_vec(),
        backoff: Backoff::default(),
        hand_over: Default::default(),
    };
    let migration_of = move |pod: PartialObjectMeta<Pod>| {
        let migration = migrations.find(|it| it.metadata.uid.as_ref() == pod.labels().get(MIGRATION_LABEL))?;
        Some(ObjectRef::from_obj(&*migration))
    };
    controller
        .watches(Api::all(kube), watcher::Config::default().labels(MIGRATION_LABEL), migration_of)
        .run(reconcile, |migration, _, context| context.backoff.retry(&*migration), Arc::new(context))
        .for_each(objects::log_failure)
        .await;
}

async fn reconcile(migration: Arc<PodMigration>, context: Arc<Context>) -> Result<Action, objects::Error> {
    let api: Api<PodMigration> = objects::beside(&context.observer.kube, &*migration);
    let (mut turn, mut conflicts) = (None, 0);
    while let Some(migration) = api.get_opt(&migration.name_any()).await? {
        let is_handing_over = migration
            .status
            .as_ref()
            .is_some_and(|it| it.phase == Phase::Replacing && !it.keeps_name() && !it.is_of_job());
        if is_handing_over && turn.is_none() {
            turn = Some(context.hand_over.lock().await);
        }
        let snapshot = context.observer.observe(migration, &context.transfers).await?;
        match context.perform(&snapshot, snapshot.observed.next_step()).await {
            Ok(Some(pause)) => return Ok(Action::requeue(pause)),
            Err(objects::Error::Kubernetes(kube::Error::Api(status)))
                if status.is_conflict() && conflicts < CONFLICTS_MAX =>
            {
                conflicts += 1;
            }
            Ok(None) => conflicts = 0,
            Err(error) => return Err(error),
        }
    }
    context.transfers.forget(&ObjectRef::from_obj(&*migration));
    Ok(Action::await_change())
}

impl Context {
    /// Returns the pause before the next step, if there is one.
    async fn perform(&self, snapshot: &Snapshot, step: Step) -> Result<Option<Duration>, objects::Error> {
        let Snapshot { migration, observed, .. } = snapshot;
        let Observer { kube, daemon, .. } = &self.observer;
        let (api, key) = (objects::beside::<PodMigration>(kube, migration), ObjectRef::from_obj(migration));
        let job = observed.status.job.clone().unwrap_or_default();
        match step {
            Step::Wait(pause) if matches!(observed.transfer, Transfer::Busy { .. }) => {
                let _ = tokio::time::timeout(pause, self.transfers.ended(&key)).await;
            }
            Step::Wait(pause) => return Ok(Some(pause)),
            Step::AddFinalizer => set_finalizer(&api, migration, FINALIZER, true).await?,
            Step::RemoveFinalizer => {
                self.transfers.forget(&key);
                set_finalizer(&api, migration, FINALIZER, false).await?;
            }
            Step::DeleteMigration => delete(&api, migration).await?,
            Step::Record(status) if status.vacated != observed.status.vacated => {
                if let Some(source) = snapshot.other(Member::Clone).filter(|pod| pod.uid() == status.source_uid) {
                    self.excuse(source).await?;
                }
                self.record(migration, *status).await?;
            }
            Step::Record(status) => self.record(migration, *status).await?,
            Step::CreateClone => {
                let name = observed.status.clone_name.as_deref().unwrap_or_default();
                let source = snapshot.pod(Member::Named);
                let exclusive = self.exclusive_claims(source).await?;
                let placement = match &observed.status.target_node {
                    Some(node) => Placement::Pinned(node),
                    None if exclusive.is_empty() && !observed.status.reserves_twice => Placement::Scheduled,
                    None => Placement::Scout(&exclusive),
                };
                let home = Api::<Node>::all(kube.clone()).get_opt(pods::node(source).unwrap_or_default()).await?;
                let is_free = migration.spec.target_node.is_none() && home.iter().any(|it| nodes::repels(it, source));
                let manifest = |spec| {
                    let clone = pods::clone_of(source, spec, migration, name, placement);
                    if is_free { clone } else { pods::steer(clone, source, migration) }
                };
                match self.create_copy(source, manifest).await {
                    // A quota, a policy or a namesake.
                    Err(kube::Error::Api(status)) if matches!(status.code, 400 | 403 | 409 | 422) => {
                        let message = format!("can't create the pod's clone {name}: {}", status.message);
                        let abort = observed.fail(Phase::Aborting, Failure::new(Reason::NoTarget, message));
                        return Box::pin(self.perform(snapshot, abort)).await;
                    }
                    result => result?,
                }
            }
            Step::CreateSuccessor => {
                let clone = snapshot.pod(Member::Clone);
                self.create_copy(clone, |spec| pods::successor_of(clone, spec, migration)).await?;
            }
            Step::Change(member, change) => self.change(snapshot, member, change).await?,
            Step::Bind { old, new } => {
                let is_clone = observed.clone.as_ref().is_some_and(|clone| clone.uid == new.holder);
                let holder = snapshot.pod(if is_clone { Member::Clone } else { Member::Named });
                let name = format!("{}/{}", holder.namespace().unwrap_or_default(), holder.name_any());
                old.replace(daemon, &job, &new, &name).await?;
            }
            Step::Migrate { to } => {
                let from = if let Job::Running { node, .. } = &observed.job { node } else { &to };
                self.transfers.start(key, job, from, to.clone());
            }
            Step::CancelTransfer => {
                self.transfers.cancel(&key, &job).await;
                return Ok(Some(RETRY_INTERVAL));
            }
            Step::StopJob => {
                daemon.call(&request::Lifecycle::new(job, LifecycleRequest::Stop(StopOptions::default()))).await?;
            }
        }
        Ok(None)
    }

    async fn record(&self, migration: &PodMigration, mut status: Status) -> kube::Result<()> {
        let is_new_phase = status.phase != migration.phase();
        if is_new_phase && let (Phase::Switching, Some(job)) = (status.phase, &status.job) {
            let downtime_us = self.transfers.downtime_us(&ObjectRef::from_obj(migration), job).await;
            status.downtime = downtime_us.map(|us| format!("{:.1?}", Duration::from_micros(us)));
            downtime_us.into_iter().for_each(|us| METRICS.downtime.observe(Duration::from_micros(us).as_secs_f64()));
        }
        status.update_conditions();
        let patch = json!({ "metadata": { "resourceVersion": migration.resource_version() }, "status": status });
        let api = objects::beside::<PodMigration>(&self.observer.kube, migration);
        api.patch_status(&migration.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await?;
        if is_new_phase {
            self.announce(migration, &status).await;
        }
        Ok(())
    }

    /// Reports a new phase as an event of the `PodMigration`, and a failure also as one of the pod.
    async fn announce(&self, migration: &PodMigration, status: &Status) {
        let pod = &migration.spec.pod_name;
        let [from, to, clone, result] =
            [&status.source_node, &status.target_node, &status.clone_name, &status.result_pod_name]
                .map(|name| name.as_deref().unwrap_or_default());
        let note = match status.phase {
            Phase::Pending | Phase::Aborting => return,
            Phase::Preparing => format!("starting pod {clone} as the clone of pod {pod}"),
            Phase::Migrating => format!("migrating pod {pod} from node {from} to node {to}"),
            Phase::Switching => match &status.downtime {
                Some(downtime) => format!("the processes run on node {to}, after a downtime of {downtime}"),
                None => format!("the processes run on node {to}"),
            },
            Phase::Replacing => format!("deleting pod {pod} on node {from}"),
            Phase::Finishing => format!("pod {pod} on node {to} takes over from pod {clone}"),
            Phase::Succeeded => format!("pod {pod} of node {from} continues as pod {result} on node {to}"),
            Phase::Failed => format!("pod {pod} was not migrated: {}", status.message.as_deref().unwrap_or_default()),
        };
        if status.phase.is_final() {
            METRICS.migrations.with_label_values(&[status.cause()]).inc();
        }
        tracing::info!("{note}");
        let type_ = if status.phase == Phase::Failed { EventType::Warning } else { EventType::Normal };
        let reason = format!("{:?}", status.phase);
        let mut event = Event { type_, reason, note: Some(note), action: "Migrate".to_owned(), secondary: None };
        objects::publish(&self.recorder, &event, &migration.object_ref(&())).await;
        if status.phase == Phase::Failed {
            let mut source = Pod::default();
            (source.metadata.name, source.metadata.namespace) = (Some(pod.clone()), migration.namespace());
            source.metadata.uid = status.source_uid.clone().or_else(|| migration.spec.pod_uid.clone());
            event.reason = "MigrationFailed".to_owned();
            objects::publish(&self.recorder, &event, &source.object_ref(&())).await;
        }
    }

    /// Creates a pod from `model`'s untyped specification, so that it keeps the fields of later Kubernetes releases.
    async fn create_copy(&self, model: &Pod, manifest: impl FnOnce(Value) -> Value) -> kube::Result<()> {
        let (kube, namespace) = (self.observer.kube.clone(), model.namespace().unwrap_or_default());
        let api = Api::<DynamicObject>::namespaced_with(kube, &namespace, &ApiResource::erase::<Pod>(&()));
        let mut current = api.get(&model.name_any()).await?;
        // The next decision notices that another pod has taken the name.
        if current.uid() != model.uid() {
            return Ok(());
        }
        let spec = current.data["spec"].take();
        let copy = serde_json::from_value(manifest(spec)).map_err(kube::Error::SerdeError)?;
        api.create(&PostParams::default(), &copy).await.map(drop)
    }

    /// Karpenter removes a node once all its remaining pods tolerate that. Other tools are content with the webhook's 404.
    async fn excuse(&self, source: &Pod) -> kube::Result<()> {
        let own = source.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).map(|it| json!(it));
        let all = Vec::from_iter(own.chain([json!({ "key": nodes::KARPENTER_TAINT, "operator": "Exists" })]));
        objects::patch(&objects::beside(&self.observer.kube, source), source, json!({ "spec": { "tolerations": all } }))
            .await
    }

    /// The names of a pod's ReadWriteOncePod claims.
    async fn exclusive_claims(&self, pod: &Pod) -> kube::Result<Vec<String>> {
        let (api, mut names) = (objects::beside::<PersistentVolumeClaim>(&self.observer.kube, pod), Vec::new());
        for name in Vec::from_iter(pods::claims(pod.spec.as_ref())) {
            let modes = api.get_opt(name).await?.and_then(|claim| claim.spec?.access_modes).unwrap_or_default();
            names.extend((modes == ["ReadWriteOncePod"]).then(|| name.clone()));
        }
        Ok(names)
    }

    async fn change(&self, snapshot: &Snapshot, member: Member, change: Change) -> kube::Result<()> {
        let (kube, pod, other) = (&self.observer.kube, snapshot.pod(member), snapshot.other(member));
        let api = objects::beside::<Pod>(kube, pod);
        // A ReplicaSet may delete the source as soon as it has the clone.
        let succession = match change {
            Change::Promote | Change::HandOver => other.and_then(Pod::uid).zip(Some(pod)),
            Change::Retire => pod.uid().zip(other),
            _ => None,
        };
        if let Some((former, heir)) = succession {
            dependents::pass_on(kube, &self.owned_resources, &former, heir).await?;
        }
        let metadata = |field: &str, key: &str, value: Option<&str>| json!({ "metadata": { field: { key: value } } });
        let patch = match change {
            Change::Delete => return delete(&api, pod).await,
            Change::Retire => return objects::force_delete(&api, pod).await,
            Change::Retain | Change::Discard => {
                return set_finalizer(&api, pod, FINALIZER, change == Change::Retain).await;
            }
            Change::Reveal | Change::Conceal => {
                // If the other pod has no address, the kubelet supplies it.
                let shown =
                    other.filter(|_| change == Change::Reveal).and_then(|it| it.status.clone()).unwrap_or_default();
                let mut patch =
                    metadata("annotations", HIDDEN_ANNOTATION, (change == Change::Conceal).then_some("true"));
                patch["metadata"]["resourceVersion"] = json!(pod.resource_version());
                patch["status"] = json!({ "podIP": shown.pod_ip, "podIPs": shown.pod_ips });
                return api
                    .patch_status(&pod.name_any(), &PatchParams::default(), &Patch::Merge(patch))
                    .await
                    .map(drop);
            }
            Change::Claim | Change::Release => {
                let uid = snapshot.migration.metadata.uid.as_deref().filter(|_| change == Change::Claim);
                json!({ "metadata": { "labels": { MIGRATION_LABEL: uid }, "annotations": { IN_PROGRESS_ANNOTATION: uid } } })
            }
            Change::Demote => metadata("annotations", OBSERVER_ANNOTATION, Some("true")),
            Change::Promote => metadata("annotations", OBSERVER_ANNOTATION, None),
            Change::LowerCost => metadata("annotations", COST_ANNOTATION, Some(LOWEST_COST)),
            Change::Ungate => {
                let gates = pod.spec.iter().flat_map(|spec| spec.scheduling_gates.iter().flatten());
                json!({ "spec": { "schedulingGates": Vec::from_iter(gates.filter(|gate| gate.name != GATE)) } })
            }
            Change::CopyMetadata => metadata::patch(snapshot.pod(Member::Named), pod),
            Change::Detach | Change::HandOver => {
                let (status, is_heir) = (&snapshot.observed.status, change == Change::HandOver);
                let controller =
                    if is_heir { status.workload.clone() } else { snapshot.migration.controller_owner_ref(&()) };
                let owners = Vec::from_iter(pods::other_owners(pod).into_iter().chain(controller));
                let others = pod.finalizers().iter().map(String::as_str).filter(|it| *it != TRACKING_FINALIZER);
                let finalizers =
                    Vec::from_iter(others.chain((is_heir && status.is_of_job()).then_some(TRACKING_FINALIZER)));
                json!({ "metadata": { "ownerReferences": owners, "finalizers": finalizers } })
            }
        };
        objects::patch(&api, pod, patch).await
    }
}
