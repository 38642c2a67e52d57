//! Finishes with the copies of binds and the records of files that no job needs.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, JobId};
use daemon_node::store::manifests::Records;
use daemon_node::task::boxed;
use lifecycle::Custody;
use volumes::{Location, Selection};

use super::{copies_in_use, write_back};
use crate::bind_files::copies::{Name, is_owed};
use crate::blocking;
use crate::context::StorageContext;
use crate::files::job_files;

const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// Repeats the write-backs that have failed, and deletes the copies of removed jobs.
#[boxed]
pub async fn run(node: Arc<StorageContext>) -> ! {
    loop {
        for name in node.volumes.scratch_names().iter().filter(|name| Name::parse(name).is_some()) {
            if let Err(error) = sweep_one(&node, name).await {
                tracing::debug!(copy = name, %error, "the copy of a bind stays");
            }
        }
        for job in node.volumes.own_names(file_record::EXTENSION).iter().filter_map(|name| name.parse().ok()) {
            if is_removed(&node, job).await.unwrap_or(false) {
                job_files::delete(&node.volumes, job.as_str());
            }
        }
        let _ = tokio::time::timeout(SWEEP_INTERVAL, node.transfers.job_removed.notified()).await;
    }
}

async fn sweep_one(node: &Arc<StorageContext>, name: &str) -> Result<(), ApiError> {
    if is_owed(&node.volumes, name) {
        return write_back::send(node, name).await;
    }
    let Some(job) = Name::parse(name).and_then(|name| name.job.parse().ok()) else { return Ok(()) };
    // The job that replaces a lost one uses its copy. It has saved its description before the lost one is removed.
    if !is_removed(node, job).await? || copies_in_use(node).contains(name) {
        return Ok(());
    }
    let Some(_lock) = Name::parse(name).and_then(|name| node.volumes.try_lock(name.bind)) else { return Ok(()) };
    let name = name.to_owned();
    blocking(node, move |node| node.volumes.delete(&Location::Scratch(name), &Selection::all())).await
}

async fn is_removed(node: &StorageContext, job: JobId) -> Result<bool, ApiError> {
    if node.jobs.get(job).is_some() {
        return Ok(false);
    }
    let records = Records::read(&node.store, &job).await?;
    let is_removed = records.job().is_none() || records.custody() == Some(Custody::Removed);
    Ok(is_removed && node.jobs.get(job).is_none() && !is_starting(node, job))
}

fn is_starting(node: &StorageContext, job: JobId) -> bool {
    node.jobs.handle(job).is_some_and(|handle| !handle.status().has_exited)
}
