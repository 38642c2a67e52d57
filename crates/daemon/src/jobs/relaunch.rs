//! Starts a job again that has exited on this node.
//!
//! The job never runs twice: its last run has settled, the caller holds its `transition` lock, and each start first
//! wins a transaction in the store. That transaction fails once `migd node forget` has given the job to another node.

use std::sync::Arc;

use api::{ApiError, ErrorKind, ExitFile, JobDefinition, JobEntry, JobView, LifecycleReport};
use cluster_addr::{JobId, JobRecord, Owner, Transfer};

use super::launch::{self, Again, Plan};
use super::registry::{Fallback, LocalJob};
use super::state::{History, Intent};
use super::{held_addresses, locate, redefine, supervise};
use crate::network::gateway;
use crate::node::Node;
use crate::peer::protocol::{PeerRequest, SERVICES};
use crate::placement::search;

/// Starts the shim of a job that still has its record, also on a drained node. Returns the new run; `None` if this node
/// no longer owns the job.
///
/// # Errors
/// If the store is unreachable, or the machine or a volume prevents the start.
pub async fn in_place(node: &Arc<Node>, job: &LocalJob, history: History) -> Result<Option<Arc<LocalJob>>, ApiError> {
    let (definition, id) = (definition_of(job)?, id_of(job)?);
    let cluster = node.store.cluster()?;
    node.store.last_restore().settle().await;
    let record = cluster.job(&id).await.map_err(|error| node.store.report_error(error))?;
    // A record has another name if it was restored after another job had taken over.
    let Some(record) = record.filter(|record| record.owner.node == node.name && record.name == job.file.spec.name)
    else {
        return Ok(None);
    };
    launch::refuse_if_unable(node, &record.name, &definition.request.isolation.limits)?;
    gateway::ensure_synced(node).await?;
    let plan = Plan::new(node, definition, job.file.spec.user.clone(), Some(&id)).await?;
    // The new epoch fences any migration that the last run was part of, and the sockets return from a home node.
    let fenced = cluster.transfer(&id, &record.owner, &node.name, None, Some(&record)).await;
    let Transfer::Won(owner) = fenced.map_err(|error| node.store.report_error(error))? else {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("the owner of job {} has just changed", job.label()),
        ));
    };
    let again = Again { former: job, history, fallback: Fallback::Failure };
    plan.start(node, &JobRecord { owner, home: None, ..record }, Some(again)).await.map(Some)
}

/// Starts a job whose record was released, and waits until its program has been executed. On another node than this it
/// becomes a new job, so that the old one keeps its log.
///
/// # Errors
/// Why the job did not start. It is then as it was.
pub async fn revive(
    node: &Arc<Node>,
    job: &LocalJob,
    ended: ExitFile,
    target: Option<&str>,
) -> Result<LifecycleReport, ApiError> {
    let definition = definition_of(job)?;
    let former = last_record(node, job)?;
    refuse_if_taken(node, job, &definition, &former).await?;
    let choice = match target {
        Some(name) if search::means_best(node, name) => {
            let search = launch::search(node, &definition, |_| true).await;
            Some(search.since(SERVICES).reserve_best().await?)
        }
        _ => None,
    };
    let target = choice.as_ref().map(|choice| choice.name.as_str()).or(target).filter(|name| *name != node.name);
    let started = match target {
        Some(target) => start_on(node, target, definition, former.clone()).await?,
        None => start_here(node, job, ended, definition, former.clone()).await?,
    };
    if job.state.intent() == Intent::Stop {
        // If this fails, the job's next exit releases the reservation.
        let _ = held_addresses::release(&node.store, job).await;
    }
    if target.is_some() {
        job.state.set_intent(Intent::Exit);
        job.state.sync().await;
    }
    let mut report = LifecycleReport::new(started);
    if report.job.address != former.address {
        let (name, new, old) = (&former.name, report.job.address, former.address);
        report.warnings.push(format!("job {name} has the address {new}, because {old} was given to another job"));
    }
    Ok(report)
}

async fn start_here(
    node: &Arc<Node>,
    job: &LocalJob,
    ended: ExitFile,
    definition: JobDefinition,
    former: JobRecord,
) -> Result<JobEntry, ApiError> {
    node.members.refuse_if_drained().await.map_err(|error| match error.kind {
        ErrorKind::Conflict => error.hint(format!(
            "start the job on another node: migd start {} --on NODE; or undo the drain: migd undrain {}",
            former.name, node.name
        )),
        _ => error,
    })?;
    launch::refuse_if_unable(node, &former.name, &definition.request.isolation.limits)?;
    let plan = Plan::new(node, definition, job.file.spec.user.clone(), None).await?;
    let record = plan.create_record(node, former.id.clone(), Some(former)).await?;
    let history = History { last_exit: Some(ended.exit), ..History::default() };
    let again = Again { former: job, history, fallback: Fallback::Former(ended, Box::new(job.state.history())) };
    match plan.start(node, &record, Some(again)).await {
        Ok(next) => await_run(&next).await,
        Err(error) => {
            supervise::release(&node.store, &node.job_cache, &record).await;
            Err(error)
        }
    }
}

async fn start_on(
    node: &Node,
    target: &str,
    definition: JobDefinition,
    former: JobRecord,
) -> Result<JobEntry, ApiError> {
    let peer = node.members.find(target).await?.peer;
    let revision = node.peers.revision(peer).await?;
    if revision < SERVICES {
        return Err(launch::too_old(target, "can't start stopped jobs"));
    }
    launch::refuse_if_older(target, revision, &definition)?;
    let mut service = api::ServiceStatus::default();
    (service.restart_policy, service.constraints) = (definition.restart_policy(), definition.constraints.clone());
    let request = PeerRequest::RunDefined(Box::new(definition), Some(former));
    Ok(JobEntry::new(node.peers.request_without_timeout::<JobView>(peer, &request).await?, service))
}

/// Waits until the program of a job's new run has been executed.
///
/// # Errors
/// Why it was not.
pub async fn await_run(job: &LocalJob) -> Result<JobEntry, ApiError> {
    if let Err(error) = launch::await_start(job).await {
        job.wait_released(supervise::RELEASE_TIMEOUT).await;
        let message = format!("can't start job {} on node {}: {}", job.label(), job.file.node.name, error.message);
        return Err(ApiError { message, ..error });
    }
    job.entry().await.ok_or_else(|| locate::not_found(job.id()))
}

/// Refuses to start a job whose name, or the address that it asks for, another job has taken.
async fn refuse_if_taken(
    node: &Node,
    job: &LocalJob,
    definition: &JobDefinition,
    former: &JobRecord,
) -> Result<(), ApiError> {
    locate::await_name(node, &former.name).await;
    let (others, _) = node.store.cluster()?.jobs().await.map_err(|error| node.store.report_error(error))?;
    let is_requested = definition.request.address.is_some();
    for other in others.iter().filter(|other| other.id != former.id) {
        let taken = match other.addresses().find(|address| former.addresses().any(|own| own == *address)) {
            _ if other.name == former.name => "name".to_owned(),
            Some(address) if is_requested => format!("address {address}"),
            _ => continue,
        };
        let id = other.id.short();
        let message = format!("can't start job {}: job {id} on node {} has its {taken}", job.label(), other.owner.node);
        return Err(ApiError::new(ErrorKind::Conflict, message).hint(format!("remove that job first: migd rm -f {id}")));
    }
    Ok(())
}

/// The record that the job had last.
fn last_record(node: &Node, job: &LocalJob) -> Result<JobRecord, ApiError> {
    let released = job.state.history().released;
    let epoch = released.as_ref().map_or(0, |record| record.owner.epoch).max(job.status().epoch);
    Ok(JobRecord {
        id: id_of(job)?,
        name: job.file.spec.name.clone(),
        address: job.file.address,
        address6: job.file.address6,
        reservation: released.and_then(|record| record.reservation),
        owner: Owner { node: node.name.clone(), epoch },
        home: None,
        command: Vec::new(),
        started_ms: job.file.spec.created_ms,
    })
}

fn definition_of(job: &LocalJob) -> Result<JobDefinition, ApiError> {
    job.definition().ok_or_else(|| redefine::undefined(job, "started"))
}

fn id_of(job: &LocalJob) -> Result<JobId, ApiError> {
    job.id().parse().map_err(ApiError::internal)
}
