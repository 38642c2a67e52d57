//! Carries out one decision of the balancer: claims room on the target, migrates the job, and records the outcome.

use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, BalanceDecision, DecisionState, ErrorKind, Initiator, MigrationEvent, MigrationOptions, NodeAddress,
    Obstacle, unix_ms,
};
use balance::balancer::cost::ASSUMED_BYTES_PER_SECOND;
use balance::balancer::{Move, Outcome};
use balance::policy::Motive;
use daemon_node::node::Node;
use daemon_node::peer::request;

use super::context::BalancerContext;
use crate::migration::preflight::{self, Checked};
use crate::migration::source::{self, Destination};

/// How long a target may take to respond to a claim.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// The record of a decision that has not been carried out.
pub fn describe(node: &Node, planned: &Move) -> BalanceDecision {
    let mut decision =
        BalanceDecision { time_ms: unix_ms(), id: planned.request.job.clone(), ..BalanceDecision::default() };
    decision.job = super::local_job(node, &decision.id).map(|job| job.file.spec.name.clone()).unwrap_or_default();
    (decision.from, decision.to) = (node.name.clone(), planned.target.clone());
    (decision.motive, decision.reason) = (Some(planned.request.motive), planned.reason.clone());
    (decision.predicted_duration, decision.predicted_downtime) = (planned.estimate.duration, planned.estimate.downtime);
    decision
}

/// Carries out a decision that the balancer has begun, and tells the balancer the outcome.
pub async fn carry_out(node: Arc<BalancerContext>, planned: Move, mut options: MigrationOptions) {
    let reason = planned.reason.clone();
    options.initiator = match planned.request.motive {
        Motive::Eviction => Initiator::Eviction { reason },
        _ => Initiator::Balancer { policy: planned.request.policy.to_string(), reason },
    };
    let mut decision = describe(&node, &planned);
    let outcome = match planned.needs_survey {
        true => survey(&node, &planned, &options).await.unwrap_or_else(|error| failure_of(&error)),
        false => claim_and_migrate(&node, &planned, options, &decision).await,
    };
    let (now, mut shared) = (node.balancer.now(), node.balancer.lock());
    match &outcome {
        Outcome::Moved => decision.state = DecisionState::Moved,
        Outcome::Failed { reason, .. } => {
            tracing::warn!(job = decision.job, to = decision.to, reason, "the balancer could not move a job");
            (decision.state, decision.error) = (DecisionState::Failed, Some(reason.clone()));
        }
        _ => tracing::debug!(job = decision.job, to = decision.to, ?outcome, "the balancer decides again"),
    }
    if decision.state != DecisionState::Planned {
        shared.record(decision);
    }
    if let Some(pass) = shared.pass.as_mut().filter(|_| !matches!(outcome, Outcome::Rejected(_))) {
        pass.last_active = now;
    }
    shared.balancer.finish(now, &planned.request.job, outcome);
    shared.in_progress -= 1;
}

/// Why a migration would be refused, if it would.
pub async fn find_obstacle(node: &Arc<BalancerContext>, planned: &Move, options: &MigrationOptions) -> Option<String> {
    match check(node, planned, options).await {
        Ok((_, checked)) => checked.report.obstacles.first().map(ToString::to_string),
        Err(error) => Some(error.message),
    }
}

async fn check(
    node: &Arc<BalancerContext>,
    planned: &Move,
    options: &MigrationOptions,
) -> Result<(NodeAddress, Checked), ApiError> {
    let job = super::local_job(node, &planned.request.job)?;
    let target = preflight::find_target(&node.migrations, &planned.target).await?;
    let checked = preflight::check(&node.migrations, &job, &target, options).await?;
    Ok((target, checked))
}

/// Measures the link to the target, and the files that the migration would copy.
async fn survey(node: &Arc<BalancerContext>, planned: &Move, options: &MigrationOptions) -> Result<Outcome, ApiError> {
    let (target, Checked { report, departure, .. }) = check(node, planned, options).await?;
    if !report.obstacles.is_empty() {
        return Ok(failure(&report.obstacles));
    }
    let file_bytes = match departure {
        Some(departure) => departure.with(|planner| planner.estimated_bytes()).await?,
        None => 0,
    };
    let link = node.migrations.link_probes().measure(&node.peers, &target).await;
    let link_bytes_per_second = link.map_or(ASSUMED_BYTES_PER_SECOND, |link| link.bytes_per_second);
    Ok(Outcome::Surveyed { link_bytes_per_second, file_bytes })
}

async fn claim_and_migrate(
    node: &Arc<BalancerContext>,
    planned: &Move,
    options: MigrationOptions,
    decision: &BalanceDecision,
) -> Outcome {
    let to = &planned.target;
    let Some(target) = node.members.get(to) else {
        return Outcome::Rejected(format!("node {to} has left the cluster"));
    };
    let claim = request::ClaimRoom(Box::new(planned.request.clone()));
    match node.peers.request_within(target.peer, claim, CLAIM_TIMEOUT).await {
        Ok(None) => {}
        Ok(Some(rejection)) => return Outcome::Rejected(format!("node {to} {rejection}")),
        Err(error) => return Outcome::Rejected(format!("node {to} does not respond: {error}")),
    }
    tracing::info!(job = decision.job, to, reason = planned.reason, "the balancer moves a job");
    let mut moving = decision.clone();
    moving.state = DecisionState::Moving;
    node.balancer.lock().record(moving);
    let outcome = migrate(node, planned, options).await.unwrap_or_else(|error| failure_of(&error));
    let release = request::ReleaseRoom { id: planned.request.job.clone(), has_arrived: outcome == Outcome::Moved };
    // If this fails, the reservation expires.
    let _ = node.peers.request_within(target.peer, release, CLAIM_TIMEOUT).await;
    outcome
}

async fn migrate(node: &Arc<BalancerContext>, planned: &Move, options: MigrationOptions) -> Result<Outcome, ApiError> {
    let job = super::local_job(node, &planned.request.job)?;
    let target = preflight::find_target(&node.migrations, &planned.target).await?;
    let mut events = source::depart(&node.migrations, &job, Destination::Node(target, options)).await?;
    while let Some(event) = events.recv().await {
        match event {
            MigrationEvent::Done(api::MigrationOutcome::Moved(_)) => return Ok(Outcome::Moved),
            MigrationEvent::Done(outcome) => return Ok(failure(outcome.obstacles())),
            MigrationEvent::Failed(error) => return Err(error),
            _ => {}
        }
    }
    Err(ApiError::new(ErrorKind::Unavailable, "the outcome of the migration is not known yet"))
}

fn failure(obstacles: &[Obstacle]) -> Outcome {
    Outcome::Failed {
        reason: obstacles.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
        is_transient: api::are_transient(obstacles),
        is_target_specific: obstacles.iter().all(|obstacle| obstacle.target.is_some() || obstacle.transient),
    }
}

/// A conflict means that the job is busy. Any other error may be the target's.
fn failure_of(error: &ApiError) -> Outcome {
    let is_busy = error.kind == ErrorKind::Conflict;
    Outcome::Failed { reason: error.message.clone(), is_transient: is_busy, is_target_specific: !is_busy }
}
