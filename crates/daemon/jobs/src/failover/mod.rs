//! Jobs that were lost with their nodes, and other records that no node looks after.
//!
//! A lost job is replaced by a new one with its name, addresses and definition. The new ID tells the two apart if the
//! node was only cut off. `migd node forget` or the job's [`witness`] starts the replacement, and one node
//! retries those that fail.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`witness`] | declares a job lost when its lease has expired |
//! | [`lost_owner`] | lets the node of a lost job take it back |
//! | [`silent_owner`] | stops or replaces a job whose node doesn't respond |
//! | [`handover`] | has another node replace a job that this one can't start |
//! | [`readiness`] | predicts whether a failover would succeed |
//! | [`standby`] | keeps second copies of the jobs' volumes |

pub mod handover;
pub(crate) mod lost_owner;
pub mod readiness;
pub(crate) mod silent_owner;
pub mod standby;
pub mod witness;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobDefinition, JobView, Recovery, RestartedJob, WaitingJob, unix_ms};
use cluster_addr::{JobId, JobRecord};
use daemon_cluster::placement::search;
use daemon_node::node::Node;
use daemon_node::node::description::StartOptions;
use daemon_node::peer::request;
use daemon_node::store::census::{self, Census};
use daemon_node::store::handle::Store;
use daemon_node::store::leases;
use daemon_node::store::manifests::Records;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::task::boxed;
use daemon_node::timing::TIMING;
use daemon_storage::attach::fallback::{self, Rank};
use lifecycle::{Custody, Intent};
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::lost_owner::Response;
use crate::context::JobContext;
use crate::recovery::{held_addresses, receipts};
use crate::run::launch;

/// Interval between checks of all records, while no job is lost.
const TIDY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum delay before a job that failed to start is retried.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// How long tombstones and receipts are kept, and lost jobs that have neither volumes nor a restart policy.
const KEPT: Duration = Duration::from_hours(7 * 24);
/// Interval between deletions of expired receipts.
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
/// How many drained nodes are named as a cause.
const DRAINS_MAX: usize = 3;

/// Held while this daemon replaces a lost job, so that no job is tried twice concurrently.
static LOCK: Mutex<()> = Mutex::const_new(());

/// The options of one attempt to replace a job.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Attempt<'a> {
    /// The node for the replacement; otherwise the best that accepts it.
    pub only: Option<&'a str>,
    /// A node that is not tried.
    pub except: Option<&'a str>,
    /// The options of the operator's request, if there is one.
    pub recovery: Option<Recovery>,
}

/// Prepares `migd node forget`: the jobs that are missing since a restore may have been on that node.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn before_forget(store: &Store, node: &str) -> Result<(), ApiError> {
    if Census::read(store).await?.awaits(node) {
        for records in Records::list(store).await?.iter().filter(|it| it.custody() == Some(Custody::Missing)) {
            records.release_with(store, &records.lose(false)).await?;
        }
    }
    Ok(())
}

/// Replaces the jobs of a node that has just been forgotten, as their policies say.
///
/// # Errors
/// If the store is unreachable. The next check for lost jobs makes up for that.
#[boxed]
pub async fn after_forget(
    node: &Arc<JobContext>,
    name: &str,
) -> Result<(Vec<RestartedJob>, Vec<WaitingJob>), ApiError> {
    census::set(&node.store, name, None).await?;
    let (mut restarted, mut waiting, _alone) = (Vec::new(), Vec::new(), LOCK.lock().await);
    // Other nodes' jobs may have waited for this one to register.
    let mut silent = HashSet::new();
    for job in tidy(node).await? {
        match fail_over(node, &job, &mut silent).await {
            Ok(new) => restarted.extend(new.map(|new| RestartedJob { name: job.name, node: new.node })),
            Err(_) if job.owner.node != name => {}
            Err(error) => waiting.push(WaitingJob { name: job.name, reason: error.full_message() }),
        }
    }
    Ok((restarted, waiting))
}

/// Replaces a lost job now, on node `only` or on the best that accepts it.
///
/// # Errors
/// Why no node has started it.
pub(crate) async fn start(
    node: &Arc<JobContext>,
    job: &JobRecord,
    only: Option<&str>,
    recovery: Recovery,
) -> Result<JobView, ApiError> {
    let _alone = LOCK.lock().await;
    let attempt = Attempt { only, except: None, recovery: Some(recovery) };
    let replaced = async { replace(node, job, read_definition(node, job).await?, attempt).await };
    replaced.await.map_err(|error| {
        let (name, former) = (&job.name, &job.owner.node);
        let message = format!("job {name} was lost with node {former}, and can't be restarted yet: {}", error.message);
        ApiError { message, ..error }
    })
}

/// Replaces a lost job if its policy still says so. Several may be replaced at once; of two attempts for one job, only
/// one gets its name.
///
/// # Errors
/// Why no node has started it.
pub(crate) async fn retry(node: &Arc<JobContext>, job: &JobRecord) -> Result<(), ApiError> {
    fail_over(node, job, &mut HashSet::new()).await.map(drop)
}

/// Retries the lost jobs that failed to start. Only the first live node by name does this; each expires its receipts.
#[boxed]
pub async fn run(node: Arc<JobContext>) -> ! {
    let (mut attempts, mut tidied) = (HashMap::<JobId, (Instant, Duration)>::new(), Instant::now());
    let mut expired = Instant::now();
    loop {
        tokio::time::sleep(TIMING.failover_interval).await;
        if expired.elapsed() >= EXPIRY_INTERVAL {
            receipts::expire(&node, KEPT).await;
            expired = Instant::now();
        }
        let is_first = !node.members.any(|member| member.is_alive() && member.record.name < node.name);
        let Some(cluster) = node.store.cluster().ok().filter(|_| is_first) else { continue };
        if tidied.elapsed() < TIDY_INTERVAL && cluster.lost_jobs().await.is_ok_and(|lost| lost.is_empty()) {
            continue;
        }
        let _alone = LOCK.lock().await;
        let Ok(due) = tidy(&node).await else { continue };
        tidied = Instant::now();
        attempts.retain(|id, _| due.iter().any(|job| job.id == *id));
        let mut silent = HashSet::new();
        for job in due {
            let last = attempts.get(&job.id).copied();
            if last.is_none_or(|(at, delay)| at.elapsed() >= delay)
                && let Err(error) = fail_over(&node, &job, &mut silent).await
            {
                let reason = error.full_message();
                tracing::warn!(job = %job.id, name = job.name, reason, "can't restart the lost job yet");
                // Only attempts that have reached a node are worth spacing out.
                let last = last.filter(|_| error.kind != ErrorKind::Unavailable);
                attempts.insert(
                    job.id,
                    (Instant::now(), last.map_or(TIMING.failover_interval, |(_, delay)| RETRY_MAX.min(delay * 2))),
                );
            }
        }
    }
}

/// Corrects the records that no node looks after. Returns the lost jobs that their policies restart.
async fn tidy(node: &Node) -> Result<Vec<JobRecord>, ApiError> {
    let (store, cluster) = (&*node.store, node.store.cluster()?);
    let explain = |error| store.report_error(error);
    // In this order, each listing is at least as recent as the conclusions drawn from it need.
    let is_complete = Census::read(store).await?.require_complete().is_ok();
    let restarts = cluster.restarts().await.map_err(explain)?;
    let mut all = Records::list(store).await?;
    let nodes = cluster.nodes().await.map_err(explain)?;
    let unlisted = restarts.iter().filter(|(id, _)| all.iter().all(|records| records.id != *id));
    all.extend(Vec::from_iter(unlisted.map(|(id, _)| Records::empty(*id))));
    let is_old = |since_ms: u64| Duration::from_millis(unix_ms().saturating_sub(since_ms)) > KEPT;
    let are_all_up = !node.members.any(|member| !member.is_alive());
    let mut due = Vec::new();
    for (index, records) in all.iter().enumerate().filter(|(_, records)| records.claim.is_none()) {
        let manifest = records.manifest();
        let is_plain = manifest.is_none_or(|it| it.volumes.is_empty() && it.restart_policy == api::RestartPolicy::No);
        let transaction = match (records.custody(), records.job()) {
            (Some(Custody::Lost), Some(job)) if restarts.iter().any(|(id, _)| *id == job.id) => {
                // The later job ends these attempts once it has started.
                if !all[..index].iter().filter_map(Records::job).any(|later| later.name == job.name) {
                    due.push(job.clone());
                }
                continue;
            }
            (Some(Custody::Lost), _) if is_plain && records.lost().is_some_and(|it| is_old(it.since_ms)) => {
                records.erase()
            }
            (Some(Custody::Held), Some(job)) if nodes.iter().all(|node| node.name != job.owner.node) => {
                let has_only_a_log = is_plain && manifest.is_some_and(|it| it.version.intent != Intent::Stop);
                if has_only_a_log { records.erase() } else { records.lose(false) }
            }
            (Some(Custody::Removed), _) if are_all_up && manifest.is_some_and(|it| is_old(it.updated_ms)) => {
                records.erase()
            }
            (Some(Custody::Missing), _) if is_complete => records.erase(),
            // An earlier release has left the records of a job that has exited.
            (None, _) => records.erase(),
            _ => continue,
        };
        match records.release_with(store, &transaction).await {
            Ok(()) if matches!(records.custody(), Some(Custody::Lost | Custody::Missing)) => {
                held_addresses::release(store, &records.id).await?;
            }
            Err(error) if error.kind != ErrorKind::Conflict => return Err(error),
            _ => {}
        }
    }
    Ok(due)
}

/// Replaces a lost job, unless it was stopped or its node takes it back. The `silent` nodes are not asked again.
async fn fail_over(
    node: &Arc<JobContext>,
    job: &JobRecord,
    silent: &mut HashSet<String>,
) -> Result<Option<JobView>, ApiError> {
    let owner = &job.owner.node;
    let is_asked = !silent.contains(owner) || node.members.member(owner).is_some_and(|it| it.is_responsive());
    if is_asked && Records::read(&node.store, &job.id).await?.has_failover() {
        match lost_owner::ask(node, job).await? {
            Response::Resolved => return Ok(None),
            Response::Silent => drop(silent.replace(owner.clone())),
            Response::Declined => {}
        }
    }
    let restart = node.store.cluster()?.restart_of(&job.id).await.map_err(|error| node.store.report_error(error))?;
    if restart.is_none() || Records::read(&node.store, &job.id).await?.lost().is_none() {
        return Ok(None);
    }
    replace(node, job, read_definition(node, job).await?, Attempt::default()).await.map(Some)
}

/// The definition for a job's replacement.
///
/// # Errors
/// If the store doesn't have all of it.
pub(crate) async fn read_definition(node: &Node, job: &JobRecord) -> Result<JobDefinition, ApiError> {
    // The job may have left its node since the store's backup.
    Census::read(&node.store).await?.require_complete()?;
    let stored = StoredDefinition::read(&node.store, &job.id).await?;
    stored.filter(|stored| stored.is_whole).map(|stored| stored.definition).ok_or_else(|| {
        let message = "that node had its only complete definition, because the job has no restart policy";
        ApiError::new(ErrorKind::Conflict, message)
            .hint(format!("run it again; this prints the command: migd inspect --run-command {}", job.name))
    })
}

/// Starts the replacement of a lost job.
///
/// # Errors
/// Why no node has started it.
#[boxed]
pub(crate) async fn replace<'a>(
    node: &'a Arc<JobContext>,
    job: &JobRecord,
    mut definition: JobDefinition,
    attempt: Attempt<'a>,
) -> Result<JobView, ApiError> {
    (definition.replaces, definition.request.name) = (Some(job.id), Some(job.name.clone()));
    let only = attempt.only.filter(|only| !search::means_best(&node.placement, only));
    let best = fallback::best_nodes(&node.storage, &definition, attempt.recovery.unwrap_or_default()).await?;
    let (mut failures, is_automatic) = (Vec::new(), !definition.failover.is_manual());
    for rank in 0..=best.len() {
        let is_allowed = |name: &str| {
            only.is_none_or(|only| name == only) && Some(name) != attempt.except && rank_of(&best, name) == rank
        };
        let mut search = launch::search(node, &definition, is_allowed).await;
        while let Some(choice) = search.reserve_next().await {
            let target = &choice.name;
            match Box::pin(start_on(node, target, definition.clone(), attempt.recovery)).await {
                Ok(new) => {
                    tracing::warn!(job = %new.id, name = new.name, on = target, "restarted a lost job");
                    if is_automatic {
                        node.events.emit(failover_event(job, &new, best.get(rank).and_then(|it| it.since_ms)));
                    }
                    return Ok(new);
                }
                Err(error) => failures.push(format!("node {target}: {}", error.full_message())),
            }
        }
        if is_automatic || rank < best.len() {
            failures.extend(drains(node, is_allowed).iter().map(ApiError::full_message));
        }
        failures.extend(search.into_obstacles().iter().map(ToString::to_string));
    }
    let message = match only {
        _ if !failures.is_empty() => failures.join("; "),
        Some(only) => format!("node {only} is unknown, drained or down"),
        None => "no node takes jobs".to_owned(),
    };
    let error = ApiError::new(ErrorKind::Conflict, message);
    if is_automatic && let Err(error) = leases::set_reason(&node.store, &job.id, &error).await {
        tracing::debug!(job = %job.id, %error, "can't record why the job waits");
    }
    Err(error)
}

/// The position of a node's rank. The nodes without one come last.
pub(crate) fn rank_of(best: &[Rank], name: &str) -> usize {
    best.iter().take_while(|rank| rank.nodes.iter().all(|other| other != name)).count()
}

/// The refusals of the allowed nodes that are drained, which a search leaves out.
pub(crate) fn drains(node: &Node, is_allowed: impl Fn(&str) -> bool) -> Vec<ApiError> {
    let drained = node.members.filter_map(|it| (it.drained && it.is_alive()).then(|| it.record.name.clone()));
    let refusal = |name: &String| {
        ApiError::new(ErrorKind::Conflict, format!("node {name} is drained"))
            .hint(format!("let it take jobs again: migd undrain {name}"))
    };
    drained.iter().filter(|name| is_allowed(name)).take(DRAINS_MAX).map(refusal).collect()
}

async fn start_on(
    node: &Arc<JobContext>,
    target: &str,
    definition: JobDefinition,
    requested: Option<Recovery>,
) -> Result<JobView, ApiError> {
    let (recovery, is_failover) = (requested.unwrap_or_default(), requested.is_none());
    if target == node.name {
        return launch::run_here(node, definition, StartOptions { recovery, is_failover, ..StartOptions::default() })
            .await;
    }
    let (peer, definition) = (node.members.find(target).await?.peer, Box::new(definition));
    Ok(match is_failover {
        true => node.peers.request_without_timeout(peer, request::FailOver(definition)).await?,
        false => node.peers.request_without_timeout(peer, request::Replace(definition, recovery)).await?,
    })
}

/// `since_ms` is the time of the stale copies on which the job has started.
fn failover_event(lost: &JobRecord, new: &JobView, since_ms: Option<u64>) -> api::Event {
    let event = api::Event::of_job("failover", &new.node, &new.name, new.id.job.as_str());
    let age_ms = since_ms.map(|since_ms| event.time_ms.saturating_sub(since_ms));
    event.with("source", &lost.owner.node).with("replaces", lost.id.short()).with_some("data_age_ms", age_ms)
}
