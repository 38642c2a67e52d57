//! Predicts whether a job of this node would fail over, with the checks that its failover makes. Changes nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobDefinition, Recovery};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use daemon_node::timing::TIMING;
use daemon_storage::attach::fallback;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::context::JobContext;
use crate::failover;
use crate::run::{failover_options, launch, prerequisites};

/// How many nodes of one group are asked about a job.
const NODES_MAX: usize = 6;
/// How many jobs are checked at a time.
const CONCURRENT_MAX: usize = 16;
/// How long the check of one job may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps [`LocalJob::is_failover_blocked`] up to date.
#[boxed]
pub async fn run(node: Arc<JobContext>) -> ! {
    loop {
        tokio::time::sleep(TIMING.failover_interval * 3).await;
        blocked(&node).await;
    }
}

/// The running jobs with automatic failover that no node could replace, each with the cause. Their witnesses are not
/// considered.
#[boxed]
pub async fn blocked(node: &Arc<JobContext>) -> Vec<(Arc<LocalJob>, ApiError)> {
    let (mut checks, slots) = (JoinSet::new(), Arc::new(Semaphore::new(CONCURRENT_MAX)));
    for job in node.jobs.all().into_iter().filter(|job| job.status().phase == Phase::Running) {
        let Some(definition) = job.definition().filter(|it| !it.failover.is_manual()) else { continue };
        let (node, slots) = (Arc::clone(node), Arc::clone(&slots));
        checks.spawn(async move {
            let _slot = slots.acquire().await;
            let checked = tokio::time::timeout(TIMEOUT, check(&node, &job, definition)).await.unwrap_or_else(|_| {
                let message = format!("the other nodes or the store did not respond within {} s", TIMEOUT.as_secs());
                Err(ApiError::new(ErrorKind::Unavailable, message).hint("`migd nodes` shows which are down"))
            });
            job.is_failover_blocked.store(checked.is_err(), Ordering::Relaxed);
            checked.err().map(|error| (job, error))
        });
    }
    let mut found = Vec::from_iter(checks.join_all().await.into_iter().flatten());
    found.sort_by(|(one, _), (other, _)| one.file.spec.name.cmp(&other.file.spec.name));
    found
}

/// The other side of [`find_target`].
///
/// # Errors
/// Why this node would not start the job.
#[boxed]
pub async fn check_here(node: &Arc<JobContext>, mut definition: JobDefinition) -> Result<(), ApiError> {
    let request = &definition.request;
    node.refuse_to_run(request.name.as_deref().unwrap_or_default(), &request.isolation.limits)?;
    if !definition.storage.has_images() {
        launch::find_user(node, &mut definition.request).await?;
    }
    prerequisites::check(&node.name, &definition).await
}

/// Another node that would start a job on copies of at most the age that `definition` allows.
///
/// # Errors
/// Why the most likely node wouldn't.
#[boxed]
pub(crate) async fn find_target(
    node: &Arc<JobContext>,
    job: &LocalJob,
    mut definition: JobDefinition,
) -> Result<String, ApiError> {
    definition.request.name = Some(job.file.spec.name.clone());
    let (standby, mut causes) = (job.standby().as_ref().and_then(|it| it.node.clone()), Vec::new());
    // This usually saves the search for all copies, which reads the stale ones.
    if let Some(standby) = &standby {
        if let Some(found) = first_ready(node, &definition, |name| name == standby, &mut causes).await {
            return Ok(found);
        }
        let silent = ApiError::new(ErrorKind::Unavailable, format!("its standby, node {standby}, doesn't respond"));
        causes.push(silent.hint(format!("bring node {standby} back")));
    }
    let best = fallback::best_nodes(&node.storage, &definition, Recovery::default()).await?;
    for rank in 0..=best.len() {
        let is_allowed = |name: &str| {
            name != node.name && Some(name) != standby.as_deref() && failover::rank_of(&best, name) == rank
        };
        if let Some(found) = first_ready(node, &definition, is_allowed, &mut causes).await {
            return Ok(found);
        }
    }
    let alone = || ApiError::new(ErrorKind::Unavailable, "no other node responds").hint("`migd nodes` lists them");
    Err(causes.into_iter().next().unwrap_or_else(alone))
}

async fn check(node: &Arc<JobContext>, job: &LocalJob, mut definition: JobDefinition) -> Result<(), ApiError> {
    let problem = failover_options::problem(&job.file.spec.name, &node.name, &definition, &job.storage());
    problem.or_else(|| failover_options::home_sockets(node, job)).map_or(Ok(()), Err)?;
    // The copies get older during the outage.
    let allowed_ms = &mut definition.storage.allow_stale_ms;
    *allowed_ms = allowed_ms.map(|allowed_ms| allowed_ms.saturating_sub(failover_options::outage_ms()));
    find_target(node, job, definition).await.map(drop)
}

async fn first_ready(
    node: &Arc<JobContext>,
    definition: &JobDefinition,
    is_allowed: impl Fn(&str) -> bool,
    causes: &mut Vec<ApiError>,
) -> Option<String> {
    let mut search = launch::search(node, definition, &is_allowed).await;
    for _ in 0..NODES_MAX {
        let Some(name) = search.plan_next(&Vec::new()).await else { break };
        match check_on(node, definition, &name).await {
            Ok(()) => return Some(name),
            Err(error) => causes.push(error),
        }
    }
    causes.extend(failover::drains(node, is_allowed));
    let obstacles = search.into_obstacles().into_iter();
    causes.extend(obstacles.map(|it| ApiError { hint: it.remedy, ..ApiError::new(ErrorKind::Conflict, it.message) }));
    None
}

async fn check_on(node: &Arc<JobContext>, definition: &JobDefinition, name: &str) -> Result<(), ApiError> {
    let target = node.members.find(name).await?;
    node.peers.request(target.peer, request::CheckFailover(Box::new(definition.clone()))).await?;
    fallback::check_copies(&node.storage, definition, &target).await
}
