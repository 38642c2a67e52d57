//! The input and the output of a decision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::jiff::Timestamp;

use crate::binding::Binding;
use crate::controller::metadata::Digest;
use crate::controller::resource::{Failure, Spec, Status};

/// The time limits of a migration.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Timing {
    /// How long a pod's clone may be unschedulable
    #[arg(long, value_parser = humantime::parse_duration, default_value = "1m")]
    pub scheduling_timeout: Duration,
    /// How long a pod's clone may take to become ready
    #[arg(long, value_parser = humantime::parse_duration, default_value = "10m")]
    pub preparation_timeout: Duration,
    /// How long a replaced pod is kept, so that programs reload their service-account token
    #[arg(long, value_parser = humantime::parse_duration, default_value = "90s")]
    pub token_grace: Duration,
}

/// Everything that a decision depends on.
#[derive(Debug, Clone)]
pub struct Observed {
    pub now: Timestamp,
    pub timing: Timing,
    pub spec: Spec,
    pub status: Status,
    /// The names of the job and of the clone, until the status has them.
    pub job_name: String,
    pub clone_name: String,
    pub has_finalizer: bool,
    /// Whether the `PodMigration` is being deleted.
    pub is_cancelled: bool,
    /// The pod with the source's name.
    pub named: Option<PodState>,
    pub clone: Option<PodState>,
    /// Read before `job`.
    pub transfer: Transfer,
    pub job: Job,
    /// Whether the clone's node can also take a successor.
    pub has_room: bool,
    /// Whether an autoscaler has announced a node for the clone.
    pub is_node_coming: bool,
    /// Whether the source's ReplicaSet has other pods that are not ready.
    pub has_unready_siblings: bool,
    /// Whether the source's StatefulSet still wants a pod with its name, or its Job is unfinished.
    pub is_wanted: bool,
    /// Whether the source's node is drained, down or gone. It is known only while the source isn't live.
    pub is_source_node_closed: bool,
}

/// What matters about a pod.
#[derive(Debug, Clone, Default)]
pub struct PodState {
    pub uid: String,
    pub node: Option<String>,
    /// Its controller, unless that is a `PodMigration`.
    pub workload: Option<OwnerReference>,
    /// Without the migration's label.
    pub labels: BTreeMap<String, String>,
    pub metadata: Digest,
    /// A clone's record of its model's `metadata`.
    pub copied: Digest,
    /// Whether its status omits the address.
    pub is_hidden: bool,
    /// Whether it is a clone that only finds a node.
    pub is_scout: bool,
    /// Whether it is a scout with twice the source's requests.
    pub is_doubled: bool,
    /// The containers that won't run again.
    pub finished: BTreeSet<String>,
    /// Whether an unready container has a startup probe that a copy of the pod would really repeat.
    pub would_fail_startup: bool,
    pub membership: Membership,
    /// The scheduler's explanation, if it has found no node.
    pub unschedulable: Option<String>,
    pub has_runtime_class: bool,
    pub has_token: bool,
    pub has_lowest_cost: bool,
    pub is_owned_by_migration: bool,
    pub is_gated: bool,
    /// Whether it has the observer's annotation.
    pub is_observer: bool,
    /// Whether all its containers have started.
    pub is_running: bool,
    pub is_ready: bool,
    pub has_ended: bool,
    pub is_deleted: bool,
    /// Whether its deletion doesn't wait for its kubelet.
    pub is_forced: bool,
    /// Whether it has the migration's finalizer. A token is valid for a minute after its pod's deletion, if the object stays.
    pub is_retained: bool,
    /// Whether it has the finalizer by which its Job counts it.
    pub is_tracked: bool,
    /// Whether its node or a preemption terminates it, rather than its workload or a user.
    pub is_disrupted: bool,
}

/// The migration that a pod's label names. The label is a lock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Membership {
    #[default]
    None,
    This,
    Other,
}

/// The state of the job.
#[derive(Debug, Clone)]
pub enum Job {
    /// It can't be read, for this reason.
    Unknown(String),
    /// It doesn't exist, or was lost with its node.
    Absent,
    Stopped(Binding),
    Running {
        binding: Binding,
        node: String,
    },
    Moving {
        to: String,
    },
}

/// This controller's last request to migrate the job.
#[derive(Debug, Clone, Default)]
pub enum Transfer {
    /// There is none, or it has succeeded.
    #[default]
    Idle,
    /// It is queued or running.
    Busy {
        to: String,
    },
    Failed {
        to: String,
        failure: Failure,
    },
}

/// One write, or none.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Until a pod changes, or this long.
    Wait(Duration),
    AddFinalizer,
    RemoveFinalizer,
    DeleteMigration,
    Record(Box<Status>),
    CreateClone,
    CreateSuccessor,
    Change(Member, Change),
    Bind {
        old: Binding,
        new: Binding,
    },
    Migrate {
        to: String,
    },
    CancelTransfer,
    StopJob,
}

/// One of the pods in [`Observed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Member {
    Named,
    Clone,
}

/// A change of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Adds the migration's label.
    Claim,
    /// Removes it.
    Release,
    Ungate,
    /// Adds the migration's finalizer.
    Retain,
    /// Removes it.
    Discard,
    /// Adds the observer's annotation.
    Demote,
    /// Removes it, and gives the pod the objects that the former holder owns.
    Promote,
    /// Shows the address in its status.
    Reveal,
    Conceal,
    /// Gives the clone the changed labels and annotations of the pod with the source's name.
    CopyMetadata,
    LowerCost,
    /// Takes it from its Job, which then doesn't count its end.
    Detach,
    /// Gives it the source's controller.
    HandOver,
    /// Deletes a former holder, after passing on the objects that it has come to own since. It has no processes, so this
    /// doesn't wait for its kubelet, which may be gone.
    Retire,
    Delete,
}
