//! The target's side of placement: reports this node's load, and checks jobs against its labels and its other jobs.

use std::sync::Arc;

use api::{ApiError, ErrorKind, JobDefinition};
use balance::load::Cpus;
use balance::placement::{Candidate, Constraints, Demand, Labels, Violation};
use daemon_node::node::Node;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::obstacles;
use daemon_node::peer::protocol::placement::{Applicant, PlacementQuery, Refusal, Response};
use daemon_node::task::boxed;

use super::context::PlacementContext;
use super::labels;
use super::ledger::{AdmittedJob, Ledger, Stage};

/// A job that is about to start. It is assumed to use all of its CPU limit, or one CPU.
pub fn applicant(definition: &JobDefinition) -> Applicant {
    let all = std::iter::once(definition).chain(definition.added.iter().map(|added| &added.definition));
    let limit: Option<u64> = all.map(|own| own.request.isolation.limits.milli_cpus).sum();
    let limited = |millis| Demand::new(Cpus::from_millis(u32::try_from(millis).unwrap_or(u32::MAX)), 0);
    Applicant {
        name: definition.request.name.clone().unwrap_or_default(),
        constraints: definition.constraints.clone(),
        demand: limit.map_or(Demand::UNKNOWN, limited),
        tcp: definition.tcp_engine(),
        standby: None,
    }
}

/// Accepts a job that is about to start on this node.
///
/// # Errors
/// If a constraint forbids that, the node can't run the job's TCP engine, or the store is unreachable.
#[boxed]
pub async fn claim_new(node: &PlacementContext, definition: &JobDefinition) -> Result<AdmittedJob, ApiError> {
    check_tcp(node, definition).await?;
    claim(node, applicant(definition), true).await?.map_err(|violation| refusal(node, definition, &violation))
}

/// As [`claim_new`], but changes nothing.
///
/// # Errors
/// As [`claim_new`].
#[boxed]
pub async fn check_new(node: &PlacementContext, definition: &JobDefinition) -> Result<(), ApiError> {
    check_tcp(node, definition).await?;
    check(node, &applicant(definition)).await?.map_err(|violation| refusal(node, definition, &violation))
}

async fn check_tcp(node: &Node, definition: &JobDefinition) -> Result<(), ApiError> {
    node.check_tcp(definition.tcp_engine()).await.map_err(|cause| {
        let name = definition.request.name.as_deref().unwrap_or_default();
        obstacles::into_error(&format!("can't start job {name}"), &[obstacles::no_kernel_tcp(&node.name, &cause)])
    })
}

fn refusal(node: &Node, definition: &JobDefinition, violation: &Violation) -> ApiError {
    let name = definition.request.name.as_deref().unwrap_or_default();
    obstacles::into_error(
        &format!("can't start job {name}"),
        &[obstacles::of_violation(name, &node.name, violation, false)],
    )
}

/// Accepts a job that `is_new` or migrating, unless a constraint forbids that.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn claim(
    node: &PlacementContext,
    job: Applicant,
    is_new: bool,
) -> Result<Result<AdmittedJob, Violation>, ApiError> {
    let labels = labels_for(node, &job).await?;
    Ok(node.ledger.claim(job, is_new, |ledger, job| judge(node, ledger, job, &labels, false)))
}

/// As [`claim`], but changes nothing.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn check(node: &PlacementContext, job: &Applicant) -> Result<Result<(), Violation>, ApiError> {
    let labels = labels_for(node, job).await?;
    Ok(judge(node, &node.ledger.lock(), job, &labels, false))
}

/// Responds to a node that is choosing a target. A release has no response.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn respond(node: &PlacementContext, query: PlacementQuery) -> Result<Option<Response>, ApiError> {
    let (job, seen) = match query {
        PlacementQuery::Query(job) => (job, None),
        PlacementQuery::Reserve(job, version) => (job, Some(version)),
        PlacementQuery::Release(token) => {
            node.ledger.lock().release(token);
            return Ok(None);
        }
    };
    if let Err(cause) = node.check_tcp(job.tcp).await {
        return Ok(Some(Response::Refused(Refusal::NoKernelTcp(cause))));
    }
    if node.members.is_cached_as_drained() {
        match node.members.refuse_if_drained().await {
            Err(error) if error.kind == ErrorKind::Conflict => return Ok(Some(Response::Refused(Refusal::Drained))),
            other => other?,
        }
    }
    if is_reclaimed(node) {
        return Ok(Some(Response::Refused(Refusal::Reclaimed)));
    }
    let labels = labels_for(node, &job).await?;
    let mut ledger = node.ledger.lock();
    Ok(Some(match judge(node, &ledger, &job, &labels, true) {
        Err(violation) => Response::Refused(Refusal::Constraint(violation)),
        Ok(()) if seen == Some(ledger.version()) => Response::Reserved(ledger.reserve(job)),
        Ok(()) => Response::Open { candidate: candidate(node, &ledger), version: ledger.version() },
    }))
}

fn is_reclaimed(node: &PlacementContext) -> bool {
    node.load.gossip.is_reclaimed()
}

/// This node's labels, if they matter to the job.
async fn labels_for(node: &Node, job: &Applicant) -> Result<Labels, ApiError> {
    if job.constraints.require.is_empty() { Ok(Labels::default()) } else { labels::own(node).await }
}

/// Checks a job against this node's jobs, and against those that it has accepted or, optionally, reserved room for.
fn judge(node: &Node, ledger: &Ledger, job: &Applicant, labels: &Labels, with_reserved: bool) -> Result<(), Violation> {
    let jobs = residents(node);
    let definitions: Vec<_> = jobs.iter().map(|job| job.handle.status().description.definition.clone()).collect();
    let present = jobs.iter().zip(&definitions).map(|(job, definition)| {
        (job.file.spec.name.as_str(), definition.as_ref().map_or(Constraints::NONE, |it| &it.constraints))
    });
    let coming = ledger.entries().iter().filter(|entry| match entry.stage {
        Stage::Reserved(_) => with_reserved,
        Stage::Claimed => true,
        Stage::Settling(_) => false,
    });
    let coming = coming.map(|entry| (entry.job.name.as_str(), &entry.job.constraints));
    job.constraints.check(&job.name, labels, present.chain(coming))
}

/// The jobs that have processes or sockets on this node, or may get them without being admitted again.
fn residents(node: &Node) -> Vec<Arc<LocalJob>> {
    let mut jobs = node.jobs.all();
    jobs.retain(|job| match job.status().phase {
        Phase::Failed(_) | Phase::MovedAway { .. } => false,
        Phase::Moving { .. } => !job.departure_state().borrow().is_committed,
        Phase::Ended(_) => job.restart_at_ms().is_some(),
        _ => true,
    });
    jobs
}

/// This node's load, with the part of the demand of new and expected jobs that it doesn't show yet.
fn candidate(node: &PlacementContext, ledger: &Ledger) -> Candidate {
    let (sample, jobs) = (node.load.sample(), residents(node));
    let mut candidate = match &sample {
        Some(sample) => Candidate::with_load(&node.name, &sample.node),
        None => Candidate::new(&node.name, 0, Some(sys::proc::available_memory())),
    };
    candidate.jobs = jobs.len();
    for entry in ledger.entries() {
        let demand = entry.job.demand;
        match jobs.iter().find(|job| job.file.spec.name == entry.job.name) {
            Some(job) => {
                let measured = sample.as_ref().and_then(|sample| sample.jobs.get(&job.id()));
                let measured = measured.map(|job| job.load).unwrap_or_default();
                let memory_bytes = demand.memory_bytes.saturating_sub(measured.memory_bytes);
                candidate.add_demand(Demand::new(demand.cpu.saturating_sub(measured.runnable), memory_bytes));
            }
            None if matches!(entry.stage, Stage::Settling(_)) => {}
            None => candidate.add(demand),
        }
    }
    candidate
}
