//! Which pods stand for a job.
//!
//! A pod can't change its node, so a job outlives its pods. At any time one pod is its *holder*: only that pod's shim
//! starts, signals and removes containers, and supplies ConfigMaps and Secrets. During a migration, further pods are
//! *observers*. They have the job's address and show its containers, wherever it runs, and deleting them doesn't
//! affect it.
//!
//! The binding is kept in the job's labels, which only a client of a daemon can change. A pod's annotations can name a
//! job or restrict the pod, but authorize nothing.

use std::collections::{BTreeMap, BTreeSet};

use api::{ApiError, Client, ClientError, ErrorKind, JobView, LifecycleReport, LifecycleRequest, Relabeling, request};

/// The annotation with the name of the job that a pod continues. Without it, the name is [`job_name`].
pub const JOB_ANNOTATION: &str = "migd.internal/job";
/// The annotation of a pod that must not create a job, because another pod may be the holder.
pub const OBSERVER_ANNOTATION: &str = "migd.internal/observer";
/// The annotation of a new observer with the containers that have finished permanently, such as init containers: a
/// JSON object with their exit codes by name.
pub const FINISHED_ANNOTATION: &str = "migd.internal/finished";
/// The annotation of a clone that a successor with this name will replace.
pub(crate) const SUCCESSOR_ANNOTATION: &str = "migd.internal/successor";

const HOLDER_LABEL: &str = "kubernetes.holder";
const OBSERVERS_LABEL: &str = "kubernetes.observers";
/// The job's label with `NAMESPACE/NAME` of its holder, for operators.
pub const POD_LABEL: &str = "kubernetes.pod";
/// The job's label with the limit of ephemeral storage that it has exceeded, in the kubelet's words.
pub(crate) const EXCESS_LABEL: &str = "kubernetes.excess";

const NAME_PREFIX: &str = "pod-";

/// The name of the job that the pod with this UID creates. Its address reservation and the volume with its emptyDirs
/// have the same name. All three outlast the pod's sandbox, and the controller removes them.
pub fn job_name(pod_uid: &str) -> String {
    format!("{NAME_PREFIX}{pod_uid}")
}

/// The inverse of [`job_name`].
pub fn creator_of(name: &str) -> Option<&str> {
    let is_uuid = |uid: &&str| uid.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    name.strip_prefix(NAME_PREFIX).filter(is_uuid)
}

/// The relation of a pod to a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It controls the job.
    Holder,
    /// It only shows the job.
    Observer,
}

/// The UIDs of a job's pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The holder.
    pub holder: String,
    /// The observers.
    pub observers: BTreeSet<String>,
}

impl Binding {
    /// The binding in a job's labels; `None` if it is no pod's job.
    pub fn of(labels: &BTreeMap<String, String>) -> Option<Binding> {
        let observers = labels.get(OBSERVERS_LABEL).map_or("", String::as_str).split_whitespace();
        Some(Binding { holder: labels.get(HOLDER_LABEL)?.clone(), observers: observers.map(str::to_owned).collect() })
    }

    /// The inverse of [`Binding::of`].
    pub fn labels(&self) -> BTreeMap<String, String> {
        let observers = Vec::from_iter(self.observers.iter().map(String::as_str)).join(" ");
        [(HOLDER_LABEL.to_owned(), self.holder.clone()), (OBSERVERS_LABEL.to_owned(), observers)].into()
    }

    /// The role of the pod with this UID, if it has one.
    pub fn role(&self, pod_uid: &str) -> Option<Role> {
        (self.holder == pod_uid).then_some(Role::Holder).or(self.observers.contains(pod_uid).then_some(Role::Observer))
    }

    /// Durably replaces this binding of a job. `holder_name` is `NAMESPACE/NAME` of the new binding's holder.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if the job has another binding by now, or is migrating.
    pub async fn replace(
        &self,
        daemon: &Client,
        job: &str,
        new: &Binding,
        holder_name: &str,
    ) -> Result<(), ClientError> {
        let mut labels = new.labels();
        labels.insert(POD_LABEL.to_owned(), holder_name.to_owned());
        let request = LifecycleRequest::Relabel(Relabeling { expected: self.labels(), new: labels });
        daemon.call(&request::Lifecycle::new(job.to_owned(), request)).await.map(drop)
    }
}

/// The namespace of a job's pods.
pub(crate) fn namespace_of(job: &JobView) -> Option<&str> {
    Some(job.labels.get(POD_LABEL)?.split_once('/')?.0)
}

/// The job with this name; `None` if there is none.
///
/// # Errors
/// If its node or the store doesn't respond.
pub async fn describe(daemon: &Client, job: &str) -> Result<Option<JobView>, ClientError> {
    match daemon.call(&request::Lifecycle::new(job.to_owned(), LifecycleRequest::Report)).await {
        Err(ClientError::Api(ApiError { kind: ErrorKind::NotFound, .. })) => Ok(None),
        report => {
            let LifecycleReport { mut job, definition, .. } = report?;
            // Of a job whose node is lost, only the definition has the labels.
            job.labels.extend(definition.into_iter().flat_map(|definition| definition.labels));
            Ok(Some(job))
        }
    }
}
