//! A pod's job, and what the pod may do with it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::{
    ApiError, Client, ClientError, ErrorKind, JobDefinition, JobState, JobView, LifecycleReport, LifecycleRequest,
    request,
};
use oci_spec::runtime::Spec;
use tokio::sync::Mutex;

use super::cgroups::Cgroups;
use super::identity::Identity;
use super::volumes::Volumes;
use crate::binding::{self, Binding};
use crate::paths::NodeSettings;

/// How often the shim asks for a job that it waits for.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The pod of this shim.
#[derive(Debug)]
pub struct Pod {
    pub identity: Identity,
    pub daemon: Client,
    /// The name of this node.
    pub node: String,
    /// The name of the pod's job.
    pub job: String,
    pub volumes: Volumes,
    pub cgroups: Option<Cgroups>,
    /// Held while the shim adds or removes a container. The daemon would refuse a second change meanwhile.
    pub changes: Mutex<()>,
    was_holder: AtomicBool,
    has_created_job: AtomicBool,
}

/// The pod's job at one moment.
#[derive(Debug)]
pub struct View {
    /// `None` if it doesn't exist.
    pub job: Option<JobView>,
    /// Whether the pod controls it, or may create it.
    pub is_holder: bool,
}

impl Pod {
    pub async fn new(identity: Identity, sandbox: &Spec) -> anyhow::Result<Pod> {
        let settings = NodeSettings::read()?;
        let daemon = Client::new(&settings.socket);
        let (node, job) = (daemon.call(&request::Status::new()).await?.node, identity.find_job(&daemon).await?);
        let volumes = Volumes::find(&settings.kubelet_root, &identity.uid, &job, identity.settings.as_ref())?;
        let (changes, was_holder, has_created_job) = Default::default();
        let cgroups = Cgroups::find(sandbox, &identity, &job, &settings.state);
        Ok(Pod { identity, daemon, node, job, volumes, cgroups, changes, was_holder, has_created_job })
    }

    /// Looks at the job. The pod's role may change at any time, so every action begins with this.
    pub async fn view(&self) -> Result<View, ClientError> {
        let job = binding::describe(&self.daemon, &self.job).await?;
        let is_holder = match &job {
            Some(job) => controls(job, &self.identity.uid, &self.node),
            None => !self.identity.only_observes,
        };
        self.was_holder.store(is_holder, Ordering::Relaxed);
        Ok(View { job, is_holder })
    }

    /// Whether the pod was the holder in the last [`View`].
    pub fn was_holder(&self) -> bool {
        self.was_holder.load(Ordering::Relaxed)
    }

    /// Whether the pod may have become the holder, which needs the job on its node. A [`View`] is costly before that, and a
    /// drain has many observers.
    pub fn may_be_holder(&self) -> bool {
        self.was_holder() || self.cgroups.as_ref().is_none_or(Cgroups::have_job)
    }

    /// Whether this sandbox has created the job. Then all its containers run again, also those that had finished.
    pub fn has_created_job(&self) -> bool {
        self.has_created_job.load(Ordering::Relaxed)
    }

    /// Runs the job. On an overloaded node the daemon stops waiting for it before the kubelet does. The wait goes on
    /// here, because a new sandbox would be just as slow.
    pub async fn create_job(&self, definition: JobDefinition) -> Result<JobView, ClientError> {
        let job = match self.daemon.call(&request::Run::new(Box::new(definition))).await {
            Err(error @ ClientError::Api(ApiError { kind: ErrorKind::Unavailable, .. })) => loop {
                match self.view().await?.job {
                    Some(job) if job.state == JobState::Starting => tokio::time::sleep(POLL_INTERVAL).await,
                    Some(job) if job.state == JobState::Running => break job,
                    _ => return Err(error),
                }
            },
            started => started?,
        };
        self.has_created_job.store(true, Ordering::Relaxed);
        Ok(job)
    }

    /// Sends a request about the job.
    pub async fn request(&self, request: LifecycleRequest) -> Result<LifecycleReport, ClientError> {
        self.daemon.call(&request::Lifecycle::new(self.job.clone(), request)).await
    }

    /// The PID of the job's first container, if that runs on this node.
    pub fn local_pid(&self, job: &JobView) -> Option<i32> {
        job.pid.filter(|_| job.node == self.node && job.state == JobState::Running)
    }
}

/// Whether the pod with this UID on this node controls a job. A holder whose job has migrated is about to be replaced, so
/// its deletion must not stop the job. The controller does that if no pod takes over.
pub fn controls(job: &JobView, pod_uid: &str, node: &str) -> bool {
    let has_left = job.node != node && job.state == JobState::Running;
    Binding::of(&job.labels).is_some_and(|it| it.holder == pod_uid && (!has_left || it.observers.is_empty()))
}

/// Whether a request may succeed later: the job is migrating, or a daemon is restarting.
pub fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Api(ApiError { kind, .. }) => matches!(kind, ErrorKind::Conflict | ErrorKind::Unavailable),
        _ => true,
    }
}

/// An error with its remedy, in one line for the pod's events.
pub fn explain(error: &anyhow::Error) -> String {
    match error.downcast_ref() {
        Some(ClientError::Api(ApiError { hint: Some(hint), .. })) if hint.contains("migd ") => {
            format!("{error:#}; {hint} (to run migd: kubectl -n migd-system exec daemonset/migd-agent -- migd ...)")
        }
        Some(ClientError::Api(ApiError { hint: Some(hint), .. })) => format!("{error:#}; {hint}"),
        _ => format!("{error:#}"),
    }
}
