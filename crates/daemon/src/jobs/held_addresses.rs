//! The reservation that keeps a stopped job's addresses until the job is started again or removed.

use api::ApiError;
use cluster_addr::{ClusterError, JobRecord};

use super::registry::LocalJob;
use super::state::Intent;
use crate::store::handle::Store;

/// The name of a job's reservation.
fn name(job: &LocalJob) -> String {
    format!("stopped-{}", &job.id()[..job.id().len().min(12)])
}

/// Prepares the release of a job's record: reserves the addresses of a stopped job, and no others. Returns the record
/// as it is then.
///
/// # Errors
/// If the store is unreachable.
pub async fn before_release(store: &Store, job: &LocalJob, record: &JobRecord) -> Result<JobRecord, ApiError> {
    let can_start = job.state.definition().is_some_and(|definition| definition.lifecycle.remove_after_ms.is_none());
    if job.state.intent() == Intent::Stop && can_start {
        match store.cluster()?.reserve_for_job(&record.id, &name(job)).await {
            Ok(Some(record)) => return Ok(record),
            Ok(None) | Err(ClusterError::ReservationTaken(_)) => {}
            Err(error) => return Err(store.report_error(error)),
        }
    } else if record.reservation == Some(name(job)) {
        release(store, job).await?;
    }
    Ok(record.clone())
}

/// Releases a job's reservation, if it has one. A job that uses the addresses keeps them.
///
/// # Errors
/// If the store is unreachable.
pub async fn release(store: &Store, job: &LocalJob) -> Result<(), ApiError> {
    match store.cluster()?.release_reservation(&name(job)).await {
        Ok(_) | Err(ClusterError::NoReservation(_)) => Ok(()),
        Err(error) => Err(store.report_error(error)),
    }
}
