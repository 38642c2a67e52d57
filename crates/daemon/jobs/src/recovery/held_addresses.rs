//! The reservation that keeps a stopped job's addresses until the job is started again or removed.

use api::{ApiError, ErrorKind};
use cluster_addr::records::{AddressRecord, address_key};
use cluster_addr::{AddressChoice, ClusterError, JobId, JobRecord};
use daemon_node::store::handle::Store;
use daemon_node::store::manifests::Read;

const PREFIX: &str = "stopped-";

/// The name of a job's reservation.
fn name(job: &JobId) -> String {
    format!("{PREFIX}{}", job.short())
}

/// Reserves the addresses of a claim that is about to be released. Returns the claim if that has changed it.
///
/// # Errors
/// If the store is unreachable.
pub async fn reserve(store: &Store, claim: &JobRecord) -> Result<Option<JobRecord>, ApiError> {
    match store.cluster()?.reserve_for_job(&claim.id, &name(&claim.id)).await {
        Ok(reserved) => Ok(reserved.filter(|reserved| reserved != claim && reserved.owner == claim.owner)),
        Err(ClusterError::ReservationTaken(_)) => Ok(None),
        Err(error) => Err(store.report_error(error)),
    }
}

/// Reserves the addresses of a job that was stopped after the store's backup was made, if they are free.
pub async fn reserve_again(store: &Store, job: &JobRecord) {
    if let Ok(cluster) = store.cluster()
        && let Err(error) = cluster.reserve(&name(&job.id), &Vec::from_iter(job.addresses())).await
    {
        tracing::debug!(%error, "the stopped job's addresses are not reserved again");
    }
}

/// The reservation from which a job takes the addresses of the claim `former`, if any.
///
/// # Errors
/// If another job has the address that the job asks for, or the store is unreachable.
pub async fn reservation_of(
    store: &Store,
    former: &JobRecord,
    wanted: &AddressChoice,
) -> Result<Option<String>, ApiError> {
    let address = match wanted {
        AddressChoice::Address(address) => *address,
        _ => former.address.into(),
    };
    let record = Read::<AddressRecord>::get(&*store.client(), &address_key(address)).await;
    let is_requested = *wanted != AddressChoice::Any;
    // A job that was restored from a checkpoint may have its addresses from a stopped namesake.
    let is_own = |found: &String| *found == name(&former.id) || former.reservation.as_ref() == Some(found);
    match (record.map_err(|error| store.report_error(error.into()))?.map(|record| record.value), wanted) {
        (Some(AddressRecord::Reserved { name: found }), _) if is_requested || is_own(&found) => Ok(Some(found)),
        (Some(AddressRecord::Held { job }), _) if is_requested && job != former.id => {
            let (name, other) = (&former.name, job.short());
            Err(ApiError::new(
                ErrorKind::Conflict,
                format!("can't start job {name}: job {other} has its address {address}"),
            )
            .hint(format!("remove that job first: migd rm -f {other}")))
        }
        (_, AddressChoice::Reservation(name)) => Ok(Some(name.clone())),
        _ => Ok(None),
    }
}

/// Releases a job's reservation, if it has one. A job that uses the addresses keeps them.
///
/// # Errors
/// If the store is unreachable.
pub async fn release(store: &Store, job: &JobId) -> Result<(), ApiError> {
    match store.cluster()?.release_reservation(&name(job)).await {
        Ok(_) | Err(ClusterError::NoReservation(_)) => Ok(()),
        Err(error) => Err(store.report_error(error)),
    }
}

/// Releases a job's reservation once the job has claimed its addresses.
///
/// # Errors
/// If the store is unreachable.
pub async fn release_used(store: &Store, claim: &JobRecord) -> Result<(), ApiError> {
    if claim.reservation == Some(name(&claim.id)) { release(store, &claim.id).await } else { Ok(()) }
}
