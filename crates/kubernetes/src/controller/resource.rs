//! The `PodMigration` resource. `make reference` writes its definition into the chart's `crds` directory.

#![allow(clippy::duplicated_attributes, reason = "the columns have equal types")]

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use kube::api::{Patch, PatchParams};
use kube::{Api, CustomResource, CustomResourceExt, ResourceExt};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// Keeps a `PodMigration` until no pod takes part in it.
pub const FINALIZER: &str = "migd.internal/migration";

/// The request to migrate a pod.
#[derive(Debug, Clone, Default, CustomResource, Serialize, Deserialize, JsonSchema)]
#[kube(group = "migd.internal", version = "v1alpha1", kind = "PodMigration", namespaced)]
#[kube(status = "Status", shortname = "pm")]
#[kube(doc = "Live-migrates a pod of the RuntimeClass migd. Deleting it before the phase Switching cancels that.")]
#[kube(printcolumn(name = "Pod", type_ = "string", json_path = ".spec.podName"))]
#[kube(printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"))]
#[kube(printcolumn(name = "From", type_ = "string", json_path = ".status.sourceNode"))]
#[kube(printcolumn(name = "To", type_ = "string", json_path = ".status.targetNode"))]
#[kube(printcolumn(name = "Downtime", type_ = "string", json_path = ".status.downtime"))]
#[kube(printcolumn(name = "Reason", type_ = "string", json_path = ".status.reason"))]
#[kube(printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"))]
#[kube(printcolumn(name = "Result", type_ = "string", json_path = ".status.resultPodName", priority = 1))]
#[kube(printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1))]
#[schemars(extend("x-kubernetes-validations" = [{ "rule": "self == oldSelf", "message": "the spec is immutable" }]))]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// The pod, in the same namespace.
    #[schemars(regex(pattern = "^[a-z0-9][-a-z0-9.]*$"), length(max = 253))]
    pub pod_name: String,
    /// If set, another pod with that name is not migrated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_uid: Option<String>,
    /// By default, the scheduler chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_node: Option<String>,
    /// Whether an eviction created it. Only then is it deleted automatically.
    #[serde(default)]
    pub eviction: bool,
}

/// The progress of a migration. A new controller continues from this, the pods and the job alone.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub phase: Phase,
    /// When the phase began.
    #[schemars(schema_with = "time")]
    pub since: Option<Time>,
    /// What the migration waits for, or why it failed.
    pub message: Option<String>,
    /// Why it failed. Except with PodGone, the pod keeps running.
    pub reason: Option<Reason>,
    /// Why migd refused or aborted the migration.
    pub obstacles: Vec<Obstacle>,
    /// The name of the pod's job in migd.
    pub job: Option<String>,
    /// The UID of the pod that is migrated.
    pub source_uid: Option<String>,
    pub source_node: Option<String>,
    pub target_node: Option<String>,
    /// The source's controller. A bare pod has none.
    #[schemars(schema_with = "owner_reference")]
    pub workload: Option<OwnerReference>,
    /// The name of its copy on the target.
    pub clone_name: Option<String>,
    /// The UID of the new pod with its name.
    pub successor_uid: Option<String>,
    /// When the holder changed in this phase.
    #[schemars(schema_with = "time")]
    pub switched: Option<Time>,
    /// Since when the source only keeps its service-account token valid, so that its node can be removed.
    #[schemars(schema_with = "time")]
    pub vacated: Option<Time>,
    /// Whether the scheduler is asked for room for two pods, because its first choice had room for one.
    pub reserves_twice: bool,
    /// How long the processes were paused, such as `12.3ms`.
    pub downtime: Option<String>,
    /// The pod that stands for the job after a success.
    pub result_pod_name: Option<String>,
    /// Progressing, Succeeded and Failed, which follow from the phase.
    pub conditions: Vec<Condition>,
}

/// An aspect of a migration's state, as Kubernetes' own objects report it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    #[serde(rename = "type")]
    kind: String,
    /// True or False.
    status: String,
    reason: String,
    message: String,
    #[schemars(schema_with = "time")]
    last_transition_time: Time,
}

/// The phases of a migration, in their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub enum Phase {
    /// The controller has not begun.
    #[default]
    Pending,
    /// The clone is scheduled and started.
    Preparing,
    /// The job migrates.
    Migrating,
    /// The clone becomes the holder. From here on, the migration can't be cancelled.
    Switching,
    /// The source is deleted, and the clone or a successor takes its place in the workload.
    Replacing,
    /// The successor becomes the holder, and the clone is deleted.
    Finishing,
    Succeeded,
    /// The migration is undone.
    Aborting,
    Failed,
}

/// Why a migration failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Reason {
    /// The pod can't migrate.
    Obstacle,
    /// No node took the clone.
    NoTarget,
    /// The next attempt may succeed.
    Interrupted,
    /// The `PodMigration` was deleted.
    Cancelled,
    /// The pod was deleted or has ended. For every other reason, it keeps running.
    PodGone,
}

/// A reason why a job can't migrate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Obstacle {
    pub code: String,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// The cause of a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub reason: Reason,
    pub message: String,
    pub obstacles: Vec<Obstacle>,
}

impl Failure {
    pub fn new(reason: Reason, message: impl Into<String>) -> Failure {
        Failure { reason, message: message.into(), obstacles: Vec::new() }
    }
}

impl Phase {
    pub fn is_final(self) -> bool {
        matches!(self, Phase::Succeeded | Phase::Failed)
    }
}

impl Status {
    /// The reason of a failure, or else the phase.
    pub fn cause(&self) -> String {
        self.reason.map_or_else(|| format!("{:?}", self.phase), |reason| format!("{reason:?}"))
    }

    /// Derives the conditions from the other fields.
    pub fn update_conditions(&mut self) {
        let condition = |(kind, holds): (&str, bool)| {
            let (kind, status) = (kind.to_owned(), if holds { "True" } else { "False" }.to_owned());
            let earlier = self.conditions.iter().find(|it| it.kind == kind && it.status == status);
            let last_transition_time = earlier.map(|it| &it.last_transition_time).or(self.since.as_ref())?.clone();
            let message = self.message.clone().unwrap_or_default();
            Some(Condition { kind, status, reason: self.cause(), message, last_transition_time })
        };
        let holds = [!self.phase.is_final(), self.phase == Phase::Succeeded, self.phase == Phase::Failed];
        self.conditions = ["Progressing", "Succeeded", "Failed"].into_iter().zip(holds).filter_map(condition).collect();
    }

    /// Whether the pod belongs to a Job, which counts how its pods end.
    pub fn is_of_job(&self) -> bool {
        self.workload.as_ref().is_some_and(|owner| owner.kind == "Job")
    }

    /// Whether the pod keeps its name, so that it needs a successor.
    pub fn keeps_name(&self) -> bool {
        self.workload.as_ref().is_none_or(|owner| owner.kind == "StatefulSet")
    }
}

impl PodMigration {
    pub fn phase(&self) -> Phase {
        self.status.as_ref().map_or(Phase::Pending, |status| status.phase)
    }

    pub fn has_finalizer(&self) -> bool {
        self.finalizers().iter().any(|finalizer| finalizer == FINALIZER)
    }

    /// Whether it has yet to end, or to release its pods.
    pub fn is_active(&self) -> bool {
        !self.phase().is_final() || self.has_finalizer()
    }
}

/// Helm installs a CRD, but doesn't upgrade it. The API server would drop the fields that an earlier one lacks.
pub async fn upgrade_definition(kube: &kube::Client) -> kube::Result<()> {
    let patch = Patch::Merge(serde_json::json!({ "spec": { "versions": PodMigration::crd().spec.versions } }));
    let api = Api::<CustomResourceDefinition>::all(kube.clone());
    api.patch_metadata(PodMigration::crd_name(), &PatchParams::default(), &patch).await.map(drop)
}

// k8s-openapi's feature for schemas would compile those of all its types.
fn time(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "format": "date-time" })
}

fn owner_reference(_: &mut SchemaGenerator) -> Schema {
    let (text, flag) = (json_schema!({ "type": "string" }), json_schema!({ "type": "boolean" }));
    json_schema!({
        "type": "object",
        "required": ["apiVersion", "kind", "name", "uid"],
        "properties": {
            "apiVersion": text, "kind": text, "name": text, "uid": text, "controller": flag, "blockOwnerDeletion": flag,
        },
    })
}
