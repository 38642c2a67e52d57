//! Turns the eviction of a pod into a migration.
//!
//! The webhook responds with 429, as for an exhausted disruption budget, until the pod has left. Clients retry that.
//! Then it responds with 404, although the old object may stay for its token.
//!
//! An eviction doesn't show its pod, so the webhook gets those of all pods, and must be ignored when it is down. It
//! therefore annotates the evictions that it allows. An admission policy, which the API server itself evaluates, rejects
//! any other eviction of a pod of the RuntimeClass.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::{Eviction, PodDisruptionBudget};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{EvictParams, ListParams, PostParams};
use kube::core::admission::AdmissionResponse;
use kube::core::{Selector, SelectorExt, Status};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::controller::guards::Guards;
use crate::controller::metadata::POLICY_ANNOTATION;
use crate::controller::pods::{self, MIGRATION_LABEL};
use crate::controller::resource::{Phase, PodMigration, Reason, Spec};
use crate::controller::{nodes, objects};

const REVIEWED_ANNOTATION: &str = "migd.internal/reviewed";
/// How long a failure counts, before an eviction tries to migrate the pod again.
const FAILURE_VALIDITY: SignedDuration = SignedDuration::from_secs(30);
/// How long after a migration an eviction of the successor is taken for a retry of its predecessor's.
const RETRY_WINDOW: SignedDuration = SignedDuration::from_secs(60);

/// What the eviction of a pod that can't migrate does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Policy {
    /// It is refused, and the pod keeps running
    Block,
    /// It deletes the pod, as for any other
    Evict,
}

impl Policy {
    /// The pod's own policy, or the invalid value.
    pub fn of(pod: &Pod) -> Result<Option<Policy>, &String> {
        let parse = |text| clap::ValueEnum::from_str(String::as_str(text), false).map_err(|_| text);
        pod.annotations().get(POLICY_ANNOTATION).map(parse).transpose()
    }
}

/// The options about evictions.
#[derive(Debug, Clone, clap::Args)]
pub struct Rules {
    /// What the eviction of a pod that can't migrate does, unless the pod has its own policy
    #[arg(long, value_enum, default_value = "Block")]
    on_obstacle: Policy,
    /// The evictions of a user whose name contains this replace a pod instead of migrating it
    #[arg(long, value_name = "TEXT")]
    replacing_user: Vec<String>,
}

impl Rules {
    pub fn policy_of(&self, pod: &Pod) -> Policy {
        Policy::of(pod).map_or(Policy::Block, |own| own.unwrap_or(self.on_obstacle))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Allow {
        warning: Option<String>,
    },
    Retry(String),
    /// The pod that the client means no longer exists.
    Gone(String),
}

impl Verdict {
    pub fn respond(self, mut response: AdmissionResponse, eviction: &Value) -> anyhow::Result<AdmissionResponse> {
        response.result = match self {
            Verdict::Allow { warning } => {
                let mut reviewed = eviction.clone();
                reviewed["metadata"]["annotations"][REVIEWED_ANNOTATION] = json!("true");
                response.warnings = warning.map(|warning| vec![warning]);
                return Ok(response.with_patch(json_patch::diff(eviction, &reviewed))?);
            }
            Verdict::Retry(message) => Status::failure(&message, "TooManyRequests").with_code(429),
            Verdict::Gone(message) => Status::failure(&message, "NotFound").with_code(404),
        };
        response.allowed = false;
        Ok(response)
    }
}

pub async fn review(
    kube: &kube::Client,
    rules: &Rules,
    (namespace, user): (&str, &str),
    eviction: &Eviction,
    is_dry_run: bool,
) -> kube::Result<Verdict> {
    let (name, options) = (eviction.name_any(), eviction.delete_options.clone().unwrap_or_default());
    let is_dry_run = is_dry_run || options.dry_run.is_some_and(|stages| !stages.is_empty());
    let wanted_uid = options.preconditions.and_then(|preconditions| preconditions.uid);
    // If this were allowed, it would delete a successor that is created before the API server looks for the pod.
    let Some(pod) = Api::<Pod>::namespaced(kube.clone(), namespace).get_opt(&name).await? else {
        let verdict = if is_dry_run { None } else { evict_successor(kube, namespace, &name).await? };
        return Ok(verdict.unwrap_or_else(|| Verdict::Gone(format!("pods \"{name}\" not found"))));
    };
    if wanted_uid.is_some() && wanted_uid != pod.uid() {
        return Ok(Verdict::Allow { warning: None });
    }
    let guards = Guards::new(kube);
    if guards.contains(&pod) && !is_dry_run && !pods::is_deleted(&pod) {
        return guards.mark(&pod).await.map(Verdict::Retry);
    }
    if !pods::has_runtime_class(&pod) {
        return within_budget(kube, &pod, None).await;
    }

    let api = Api::<PodMigration>::namespaced(kube.clone(), namespace);
    // Both replicas of the webhook choose the same name.
    let own_name = format!("{}-{:.5}", format!("{name:.240}").trim_end_matches('.'), pod.uid().unwrap_or_default());
    let earlier = api.get_opt(&own_name).await?;
    // Most evictions are retries, which must not list the migrations of a whole drain.
    if let Some(earlier) = earlier.as_ref().filter(|earlier| earlier.is_active() && !is_dry_run) {
        return Ok(progress(earlier, &pod));
    }
    let migrations = api.list(&ListParams::default()).await?;
    let is_involved = |migration: &&PodMigration| pod.labels().get(MIGRATION_LABEL) == migration.metadata.uid.as_ref();
    if wanted_uid.is_none() && is_retry(kube, &pod, &migrations.items).await? {
        return Ok(Verdict::Gone(format!("pod {name} has migrated to node {}", pods::node(&pod).unwrap_or_default())));
    }
    if let Some(migration) = migrations.iter().find(is_involved).filter(|it| it.is_active() && !is_dry_run) {
        return Ok(progress(migration, &pod));
    }
    if !pods::is_running(&pod) || pods::is_deleted(&pod) {
        return Ok(Verdict::Allow { warning: None });
    }
    if rules.replacing_user.iter().any(|part| user.contains(part)) {
        return within_budget(kube, &pod, None).await;
    }
    if is_dry_run {
        return Ok(Verdict::Allow { warning: Some(format!("pod {name} would be migrated instead")) });
    }

    if let Some(earlier) = &earlier {
        let status = earlier.status.clone().unwrap_or_default();
        if status.phase == Phase::Failed && age(status.since.as_ref()) < FAILURE_VALIDITY {
            let cause = format!("pod {name} was not migrated: {}", status.message.unwrap_or_default());
            let is_obstacle = matches!(status.reason, Some(Reason::Obstacle | Reason::NoTarget));
            return match rules.policy_of(&pod) {
                _ if !is_obstacle => Ok(Verdict::Retry(format!("{cause}; this will be retried"))),
                Policy::Evict => within_budget(kube, &pod, Some(cause)).await,
                Policy::Block => Ok(Verdict::Retry(format!(
                    "{cause}; to evict it anyway: kubectl annotate --overwrite -n {namespace} pod {name} \
                     {POLICY_ANNOTATION}=Evict"
                ))),
            };
        }
        objects::delete(&api, earlier).await?;
    }
    let spec = Spec { pod_name: name, pod_uid: pod.uid(), target_node: None, eviction: true };
    let migration = PodMigration::new(&own_name, spec);
    match api.create(&PostParams::default(), &migration).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {}
        // The namespace is being deleted, and the pod with it.
        Err(kube::Error::Api(status)) if is_namespace_terminating(&status) => {
            return Ok(Verdict::Allow { warning: None });
        }
        result => drop(result?),
    }
    Ok(progress(&migration, &pod))
}

fn progress(migration: &PodMigration, pod: &Pod) -> Verdict {
    let (name, status) = (migration.name_any(), migration.status.clone().unwrap_or_default());
    if status.vacated.is_some() && status.source_uid == pod.uid() {
        return Verdict::Gone(format!(
            "pod {} has migrated to node {}",
            pod.name_any(),
            status.target_node.unwrap_or_default()
        ));
    }
    let detail = status.message.map(|message| format!(": {message}")).unwrap_or_default();
    // The descheduler looks for the first three words.
    Verdict::Retry(format!("Eviction triggered evacuation: PodMigration {name} is {:?}{detail}", status.phase))
}

/// A drain that has listed a clone doesn't know its successor. So once the clone is gone, its evictions are passed on.
async fn evict_successor(kube: &kube::Client, namespace: &str, clone: &str) -> kube::Result<Option<Verdict>> {
    let migrations = Api::<PodMigration>::namespaced(kube.clone(), namespace).list(&ListParams::default()).await?;
    let mut statuses = migrations.iter().filter_map(|it| Some((&it.spec.pod_name, it.status.as_ref()?)));
    let Some((name, status)) = statuses.find(|(_, status)| status.clone_name.as_deref() == Some(clone)) else {
        return Ok(None);
    };
    let api = Api::<Pod>::namespaced(kube.clone(), namespace);
    let successor = api.get_opt(name).await?.filter(|pod| pod.uid() == status.successor_uid);
    let Some(node) = successor.as_ref().and_then(pods::node) else { return Ok(None) };
    if Api::<Node>::all(kube.clone()).get_opt(node).await?.iter().all(nodes::is_open) {
        return Ok(None);
    }
    let state = match api.evict(name, &EvictParams::default()).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(None),
        Err(kube::Error::Api(status)) => status.message,
        evicted => evicted.map(|_| "it is terminating".to_owned())?,
    };
    Ok(Some(Verdict::Retry(format!("pod {clone} continues as pod {name}: {state}"))))
}

/// `kubectl drain` retries by name alone, so it would go on to evict a successor. A drain of that pod's own node is
/// told apart by its cordon.
async fn is_retry(kube: &kube::Client, pod: &Pod, migrations: &[PodMigration]) -> kube::Result<bool> {
    let is_new_successor = |migration: &PodMigration| {
        let Some(status) = migration.status.as_ref().filter(|_| migration.spec.pod_name == pod.name_any()) else {
            return false;
        };
        let is_member = pod.labels().get(MIGRATION_LABEL) == migration.metadata.uid.as_ref();
        // The pod's own age would depend on the API server's clock.
        let is_recent = migration.is_active() || age(status.since.as_ref()) < RETRY_WINDOW;
        is_recent && (status.successor_uid == pod.uid() || (status.source_uid != pod.uid() && is_member))
    };
    let Some(node) = pods::node(pod).filter(|_| migrations.iter().any(is_new_successor)) else {
        return Ok(false);
    };
    let node = Api::<Node>::all(kube.clone()).get_opt(node).await?;
    Ok(node.iter().all(nodes::is_open))
}

/// Allows an eviction, unless one of the pod's disruption budgets counts a migrating pod twice.
async fn within_budget(kube: &kube::Client, pod: &Pod, warning: Option<String>) -> kube::Result<Verdict> {
    let migrating =
        objects::beside::<Pod>(kube, pod).list_metadata(&ListParams::default().labels(MIGRATION_LABEL)).await?;
    let migrating = Vec::from_iter(migrating.iter().filter(|other| other.metadata.deletion_timestamp.is_none()));
    if !migrating.is_empty() {
        for budget in objects::beside::<PodDisruptionBudget>(kube, pod).list(&ListParams::default()).await? {
            let selector = budget.spec.clone().and_then(|spec| Selector::try_from(spec.selector?).ok());
            let selects = |labels: &BTreeMap<_, _>| selector.as_ref().is_some_and(|it| it.matches(labels));
            if let Some(other) = migrating.iter().find(|other| selects(pod.labels()) && selects(other.labels())) {
                let (budget, other) = (budget.name_any(), other.name_any());
                return Ok(Verdict::Retry(format!("pod {other} of the disruption budget {budget} is being migrated")));
            }
        }
    }
    Ok(Verdict::Allow { warning })
}

fn is_namespace_terminating(status: &Status) -> bool {
    status.details.iter().flat_map(|details| &details.causes).any(|cause| cause.reason == "NamespaceTerminating")
}

fn age(time: Option<&Time>) -> SignedDuration {
    time.map_or(SignedDuration::MAX, |time| Timestamp::now().duration_since(time.0))
}
