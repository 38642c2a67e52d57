//! The `PodMigration` resource. The chart's `crds` directory has its schema.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use kube::{CustomResource, ResourceExt};
use serde::{Deserialize, Serialize};

/// Keeps a `PodMigration` until no pod takes part in it.
pub const FINALIZER: &str = "migd.internal/migration";

/// The request to migrate a pod.
#[derive(Debug, Clone, Default, CustomResource, Serialize, Deserialize)]
#[kube(group = "migd.internal", version = "v1alpha1", kind = "PodMigration", namespaced)]
#[kube(status = "Status", schema = "disabled")]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// The pod, in the same namespace.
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
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub phase: Phase,
    /// When the phase began.
    pub since: Option<Time>,
    /// What the migration waits for, or why it failed.
    pub message: Option<String>,
    pub reason: Option<Reason>,
    pub obstacles: Vec<Obstacle>,
    pub job: Option<String>,
    pub source_uid: Option<String>,
    pub source_node: Option<String>,
    pub target_node: Option<String>,
    /// The source's controller. A bare pod has none.
    pub workload: Option<OwnerReference>,
    pub clone_name: Option<String>,
    pub successor_uid: Option<String>,
    /// When the holder changed in this phase.
    pub switched: Option<Time>,
    /// As Kubernetes writes durations, such as `12.3ms`.
    pub downtime: Option<String>,
    /// The pod that stands for the job after a success.
    pub result_pod_name: Option<String>,
}

/// The phases of a migration, in their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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

/// An [`api::Obstacle`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
