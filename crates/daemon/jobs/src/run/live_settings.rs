//! Changes the settings that a shim enforces: a job's limits and its network policy.
//!
//! The shim gets a change before it is saved, so a description never shows a setting that has not taken effect. In between,
//! the job's directory has a marker. A daemon that finds one gives the shim the saved setting.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;

use api::{ApiError, ErrorKind, JobDefinition, Limits, NetworkPolicy};
use daemon_node::node::registry::LocalJob;
use daemon_node::node::{Node, locate};
use daemon_node::store::restart_record;
use daemon_node::task;
use lifecycle::{Durability, Operation, Request};

/// A setting with its value.
#[derive(Debug, Clone)]
pub enum Setting {
    Limits(Limits),
    Policy(NetworkPolicy),
}

/// Gives a setting to the job's shim, and then awaits `save`. The caller has reserved the job for an update.
///
/// # Errors
/// If either step fails. The shim then returns to the setting that the job's description shows.
pub async fn change(
    job: &LocalJob,
    setting: Setting,
    save: impl Future<Output = Result<(), ApiError>>,
) -> Result<(), ApiError> {
    if job.ended().is_some() {
        return save.await;
    }
    // It isn't synced, because the shim doesn't survive a power failure either.
    let marker = setting.marker(job);
    File::create(&marker).map_err(|error| ApiError::internal(format!("can't create {}: {error}", marker.display())))?;
    let saved = match setting.apply(job).await {
        Ok(()) => save.await,
        Err(error) => Err(error),
    };
    match saved {
        Ok(()) => drop(fs::remove_file(marker)),
        Err(_) => revert(job).await,
    }
    saved
}

/// Reverts the changes that an earlier daemon has not saved.
pub fn resume(job: &Arc<LocalJob>) {
    if Setting::unsaved(job).next().is_some() {
        let job = Arc::clone(job);
        task::spawn(async move {
            match job.handle.request(Request::Begin(Operation::Update), "updated").await {
                Ok(_reservation) => revert(&job).await,
                Err(error) => tracing::warn!(job = job.label(), %error, "can't revert an interrupted update"),
            }
        });
    }
}

/// Replaces the network policy of a job of this node.
///
/// # Errors
/// If the job is busy, for example with a migration, or can't have this policy.
pub async fn replace_policy(node: &Node, job: &LocalJob, policy: NetworkPolicy) -> Result<(), ApiError> {
    let (_reservation, job) = locate::reserve(&node.jobs, job, "given a network policy").await?;
    let refused = |error: ApiError| ApiError {
        message: format!(
            "can't set the network policy of job {} on node {}: {}",
            job.label(),
            node.name,
            error.message
        ),
        ..error
    };
    let mut definition = job.handle.description().require_definition("given a network policy")?;
    definition.network.policy = policy.clone();
    definition.check().map_err(|problem| refused(ApiError::new(ErrorKind::Invalid, problem)))?;
    restart_record::encode(&definition).map_err(refused)?;
    // A job that may be restarted on another node must find the change there.
    let durability = if definition.request.restart { Durability::Store } else { Durability::Disk };
    let setting = Setting::Policy(policy.clone());
    let edit = move |definition: &mut JobDefinition| definition.network.policy = policy;
    let save = job.handle.redefine(durability, move |description| description.change(edit));
    change(&job, setting, save).await.map_err(refused)
}

async fn revert(job: &LocalJob) {
    for setting in Setting::unsaved(job) {
        match setting.apply(job).await {
            Ok(()) => drop(fs::remove_file(setting.marker(job))),
            Err(error) => {
                tracing::warn!(job = job.label(), %error, ?setting, "can't return to the job's saved setting")
            }
        }
    }
}

impl Setting {
    /// The saved values of the settings that have a marker.
    fn unsaved(job: &LocalJob) -> impl Iterator<Item = Setting> {
        let policy = job.definition().map(|definition| definition.network.policy).unwrap_or_default();
        let saved = [Setting::Limits(job.spec().isolation.limits), Setting::Policy(policy)];
        saved.into_iter().filter(|setting| setting.marker(job).exists())
    }

    fn marker(&self, job: &LocalJob) -> PathBuf {
        job.paths.root().join(match self {
            Setting::Limits(_) => "unsaved-limits",
            Setting::Policy(_) => "unsaved-policy",
        })
    }

    async fn apply(&self, job: &LocalJob) -> Result<(), ApiError> {
        match self {
            _ if job.ended().is_some() => Ok(()),
            Setting::Limits(limits) => job.shim().set_limits(*limits).await,
            Setting::Policy(policy) => job.shim().set_network_policy(policy.clone()).await,
        }
    }
}
