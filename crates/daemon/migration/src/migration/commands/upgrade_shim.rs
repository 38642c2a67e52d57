//! Upgrades a job's shim to this release by migrating the job to another node and back. Each migration starts a new
//! shim.

use std::sync::Arc;

use api::{ApiError, ErrorKind, JobView, MigrationEvent, MigrationOptions, MigrationOutcome, MigrationSummary};
use daemon_cluster::placement::search::Search;
use daemon_node::node::locate::{self, Located};
use daemon_node::peer::protocol::placement::Applicant;
use daemon_node::task::{self, boxed};
use tokio::sync::mpsc;

use crate::migration::context::MigrationContext;
use crate::migration::links::forward;
use crate::migration::source;

/// As [`source::begin`], but if the job is already on node `to` and has an old
/// shim, upgrades the shim.
///
/// # Errors
/// If the migration can't begin, or no other node can hold the job during the upgrade.
#[boxed]
pub async fn begin(
    node: &Arc<MigrationContext>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    if job.ended || job.node != to {
        source::begin(node, job, to, options).await
    } else if job.node != node.name {
        forward::migration(&node.members, &node.peers, job, to, options).await
    } else {
        renew(node, job, options).await
    }
}

/// Upgrades the shim of a local job, and reports the progress of both migrations.
async fn renew(
    node: &Arc<MigrationContext>,
    job: &Located,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    let local = locate::local(&node.jobs, job.id)?;
    if let Some(engine) = options.tcp.filter(|engine| *engine != local.tcp_engine()) {
        let message = format!("job {} must leave node {} to switch its TCP engine", job.label(), node.name);
        return Err(
            ApiError::new(ErrorKind::Invalid, message).hint(format!("migd move {} best --tcp {engine}", job.name))
        );
    }
    local.shim().require_supported().await?;
    let view = local.view().await;
    let Some(JobView { shim_release: Some(release), .. }) = view else {
        return Err(ApiError::new(ErrorKind::Invalid, format!("job {} is on node {} already", job.label(), node.name)));
    };
    let applicant = Applicant { name: job.name.clone(), constraints: local.constraints(), ..Applicant::default() };
    let mut search = Search::new(&node.placement, applicant, true, |other| other != node.name).await;
    let Some(other) = search.plan_next(&Vec::new()).await else {
        let message =
            format!("job {} has a shim of release {release}, and upgrading it requires a second node", job.label());
        return Err(ApiError::new(ErrorKind::Conflict, message)
            .hint("no other node takes jobs at the moment; the old shim doesn't affect the job's clients"));
    };
    let mut there = source::begin(node, job, &other, options).await?;
    let (events, receiver) = mpsc::unbounded_channel();
    let (node, job, options) = (Arc::clone(node), job.clone(), options.clone());
    task::spawn(async move {
        let first = match forward(&mut there, &events).await {
            MigrationEvent::Done(MigrationOutcome::Moved(first)) => first,
            end => return drop(events.send(end)),
        };
        let away = Located { node: other.clone(), ..job.clone() };
        let back = match forward::migration(&node.members, &node.peers, &away, &node.name, &options).await {
            Ok(mut back) => forward(&mut back, &events).await,
            Err(error) => MigrationEvent::Failed(error),
        };
        let _ = events.send(match back {
            MigrationEvent::Done(MigrationOutcome::Moved(second)) => {
                MigrationEvent::Done(MigrationOutcome::Moved(Box::new(sum(*first, *second))))
            }
            end => MigrationEvent::Failed(stranded(&job, &other, &node.name, &end)),
        });
    });
    Ok(receiver)
}

/// Forwards progress events, and returns the final event.
async fn forward(
    from: &mut mpsc::UnboundedReceiver<MigrationEvent>,
    to: &mpsc::UnboundedSender<MigrationEvent>,
) -> MigrationEvent {
    loop {
        match from.recv().await {
            // The client may have disconnected.
            Some(progress @ MigrationEvent::Progress { .. }) => drop(to.send(progress)),
            Some(end) => return end,
            None => return MigrationEvent::Failed(ApiError::internal("the migration ended without a result")),
        }
    }
}

/// Combines the summaries of both migrations. The downtime is the longer of the two.
fn sum(first: MigrationSummary, second: MigrationSummary) -> MigrationSummary {
    MigrationSummary {
        from: first.from,
        downtime_us: first.downtime_us.max(second.downtime_us),
        total_us: first.total_us + second.total_us,
        precopy_bytes: first.precopy_bytes + second.precopy_bytes,
        freeze_bytes: first.freeze_bytes + second.freeze_bytes,
        phases: first.phases.into_iter().chain(second.phases).collect(),
        ..second
    }
}

fn stranded(job: &Located, at: &str, home: &str, end: &MigrationEvent) -> ApiError {
    let reason = match end {
        MigrationEvent::Done(MigrationOutcome::Refused { reasons, .. }) => reasons.join("; "),
        MigrationEvent::Done(MigrationOutcome::Aborted { reason, .. }) => reason.clone(),
        MigrationEvent::Failed(error) => error.message.clone(),
        _ => String::new(),
    };
    ApiError::new(
        ErrorKind::Conflict,
        format!("job {} has a new shim, but could not move back from node {at}: {reason}", job.label()),
    )
    .hint(format!("to bring it back: migd move {} {home}", job.name))
}
