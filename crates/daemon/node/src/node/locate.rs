//! Finds jobs by name, ID or prefix of an ID, on any node.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::added_containers::split_selector;
use api::{ApiError, ErrorKind, Exit, HomeView, JobListing, JobState, JobView, PartId};
use cluster_addr::records::{IN_FILE, LostJob};
use cluster_addr::{JobId, JobRecord, NodeRecord};
use lifecycle::{Custody, Intent, Operation, Request};
use tokio::task::JoinSet;

use super::Node;
use super::containers::Part;
use super::handle::Reservation;
use super::registry::{LocalJob, Phase, Registry};
use crate::peer::request;
use crate::store::census::Census;
use crate::store::handle::Store;
use crate::store::job_cache::JobCache;
use crate::store::leases;
use crate::store::manifests::Records;
use crate::task::{Backoff, boxed};
use crate::truncate;

/// How long another node may take to list its jobs.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a job's name may take to become free after the job's stop timeout.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Shortest prefix of an ID that selects a job.
const PREFIX_MIN: usize = 2;

/// A job and the node that it is on.
#[derive(Debug, Clone)]
pub struct Located {
    pub id: JobId,
    pub name: String,
    /// The node on which the job runs or exited.
    pub node: String,
    /// Whether the job has exited.
    pub ended: bool,
}

impl Located {
    /// A job of this node.
    pub fn of_local(job: &LocalJob) -> Self {
        let file = &job.file;
        Self {
            id: file.spec.id,
            name: file.spec.name.clone(),
            node: file.node.name.clone(),
            ended: job.ended().is_some() && job.restart_at_ms().is_none(),
        }
    }

    /// The job's name and short ID, for messages.
    pub fn label(&self) -> String {
        format!("{} ({})", self.name, self.id.short())
    }
}

/// The error for a job that doesn't exist.
pub fn not_found(selector: &str) -> ApiError {
    let hint = match split_selector(selector) {
        (job, Some(_)) if !job.is_empty() => format!("this command takes a whole job, such as {job}"),
        _ => "`migd ps -a` lists the jobs".to_owned(),
    };
    ApiError::new(ErrorKind::NotFound, format!("there is no job {selector:?}")).hint(hint)
}

/// A job's record in the store.
///
/// # Errors
/// If it has none, or the store doesn't respond.
#[boxed]
pub async fn record(store: &Store, id: JobId) -> Result<JobRecord, ApiError> {
    store.cluster()?.job(&id).await.map_err(|error| store.report_error(error))?.ok_or_else(|| not_found(id.as_str()))
}

/// A job of this node.
///
/// # Errors
/// [`ErrorKind::NotFound`].
pub fn local(jobs: &Registry, id: JobId) -> Result<Arc<LocalJob>, ApiError> {
    jobs.get(id).ok_or_else(|| not_found(id.as_str()))
}

/// Reserves a job for an update, and returns its present run. The request waits for a start in progress, after which `job`
/// is the former run. `done` completes "can't be" in a refusal.
///
/// # Errors
/// If the job is busy or gone.
#[boxed]
pub async fn reserve(
    jobs: &Registry,
    job: &LocalJob,
    done: &'static str,
) -> Result<(Option<Reservation>, Arc<LocalJob>), ApiError> {
    let reservation = job.handle.request(Request::Begin(Operation::Update), done).await?;
    Ok((reservation, local(jobs, job.id())?))
}

/// A job of this node or one of its containers.
///
/// # Errors
/// [`ErrorKind::NotFound`].
pub fn local_part(jobs: &Registry, id: &PartId) -> Result<Part, ApiError> {
    Part::new(local(jobs, id.job)?, id.container.as_deref())
}

/// As [`find`], for a selector that may name a container.
///
/// # Errors
/// As [`find`].
#[boxed]
pub async fn find_part(node: &Arc<Node>, selector: &str) -> Result<(Located, PartId), ApiError> {
    let (job, container) = split_selector(selector);
    let found = find(node, job).await?;
    let part = PartId { job: found.id, container: container.map(str::to_owned) };
    Ok((found, part))
}

/// Finds a job by name, ID or ID prefix. Any job's name takes precedence over a prefix; otherwise, running jobs take
/// precedence over exited ones. Among exited jobs with the same name, the latest wins.
///
/// # Errors
/// [`ErrorKind::NotFound`], [`ErrorKind::Ambiguous`]; [`ErrorKind::Unavailable`] if the job may exist.
#[boxed]
pub async fn find(node: &Arc<Node>, selector: &str) -> Result<Located, ApiError> {
    // Local jobs are found even if the store is unreachable.
    let (claims, failure) = records(&node.store, &node.job_cache).await;
    let mut running: Vec<Located> = claims.iter().map(from_record).collect();
    for job in node.jobs.all() {
        let known = running.iter().any(|found| found.id == job.id());
        let is_active = match job.status().phase {
            Phase::Running | Phase::Moving { .. } => true,
            Phase::Starting | Phase::Unclear => failure.is_some(),
            _ => false,
        };
        if !known && is_active {
            running.push(Located::of_local(&job));
        }
    }
    if let Some(found) = pick_exact(&running, selector) {
        return Ok(found);
    }
    let idle = match failure {
        // The logs of exited jobs stay readable. Their drivers change nothing without the store.
        Some(failure) => pick(&exited(selectable(query_all_nodes(node).await.0, selector)), selector)
            .and_then(|found| found.ok_or(failure)),
        None => find_idle(node, selector).await,
    };
    match idle {
        Ok(found) if found.name == selector => Ok(found),
        idle => pick(&running, selector)?.map_or(idle, Ok),
    }
}

/// The job with this name in the node's cache of the store, which may be outdated.
pub fn last_seen(node: &Node, name: &str) -> Option<Located> {
    node.job_cache.all().iter().find(|record| record.name == name).map(from_record)
}

/// As [`find`], for a job that has no claim.
async fn find_idle(node: &Arc<Node>, selector: &str) -> Result<Located, ApiError> {
    let census = Census::read(&node.store).await?;
    let all = Records::list(&node.store).await?;
    let mut entries: Vec<_> = all.iter().filter_map(entry_of).collect();
    let located = |entries: &[JobView]| Vec::from_iter(entries.iter().map(from_entry));
    if census.absent.is_empty()
        && let Some(found) = pick(&located(&entries), selector)?
    {
        return Ok(found);
    }
    // A node that has not registered may have jobs without manifests, and one that was lost keeps the jobs that were replaced.
    let (mut views, silent) = query_all_nodes(node).await;
    views.retain(|view| view.state == JobState::Exited && entries.iter().all(|entry| entry.id != view.id));
    entries.extend(selectable(views, selector));
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.created_ms));
    if let Some(found) = pick(&located(&entries), selector)? {
        return Ok(found);
    }
    match silent.iter().find(|silent| census.absent.iter().any(|absent| absent.name == silent.node)) {
        Some(SilentNode { node, warning }) => Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("can't tell whether there is a job {selector:?}: {warning}"),
        )
        .hint(format!("start its daemon; or, if it is permanently down: migd node forget {node}"))),
        None => Err(not_found(selector)),
    }
}

/// The records of a job that is lost or in a checkpoint file.
#[boxed]
pub async fn without_node(store: &Store, job: &Located) -> Option<Records> {
    let id = (job.ended || job.node == IN_FILE).then_some(job.id)?;
    let records = Records::read(store, &id).await.ok()?;
    (records.lost().is_some() || records.claim().is_some_and(JobRecord::is_in_file)).then_some(records)
}

/// A listing entry built from a job's records alone; `None` if no node is known to have had the job last.
pub fn entry_of(records: &Records) -> Option<JobView> {
    let job = records.job().filter(|_| records.custody() != Some(Custody::Missing))?;
    let mut entry = records.lost().map_or_else(|| from_record_only(job), lost_view);
    if let Some(manifest) = records.manifest() {
        entry.restart_policy = manifest.restart_policy;
        if records.claim.is_none() && records.lost().is_none() {
            let ended = manifest.exit.as_ref();
            (entry.state, entry.exit, entry.finished_ms) =
                (JobState::Exited, ended.map(|it| it.exit), ended.map(|it| it.finished_ms));
            entry.stopped = manifest.version.intent == Intent::Stop;
        }
    }
    Some(entry)
}

/// Leaves out the runs that a failover has replaced, unless `selector` is their ID: the name has passed to the new run.
fn selectable(mut entries: Vec<JobView>, selector: &str) -> Vec<JobView> {
    entries.retain(|entry| !entry.replaced || entry.id.job.as_str().starts_with(selector));
    entries
}

/// The exited jobs, the latest first.
fn exited(mut entries: Vec<JobView>) -> Vec<Located> {
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.created_ms));
    entries.iter().map(from_entry).filter(|job| job.ended).collect()
}

fn from_entry(job: &JobView) -> Located {
    Located { id: job.id.job, name: job.name.clone(), node: job.node.clone(), ended: job.state == JobState::Exited }
}

fn from_record(record: &JobRecord) -> Located {
    Located { id: record.id, name: record.name.clone(), node: record.owner.node.clone(), ended: false }
}

/// The first job with this name, or else with this full ID.
fn pick_exact(jobs: &[Located], selector: &str) -> Option<Located> {
    jobs.iter()
        .find(|job| job.name == selector)
        .or_else(|| jobs.iter().find(|job| job.id.as_str() == selector))
        .cloned()
}

fn pick(jobs: &[Located], selector: &str) -> Result<Option<Located>, ApiError> {
    if let Some(found) = pick_exact(jobs, selector) {
        return Ok(Some(found));
    }
    if selector.len() < PREFIX_MIN {
        return Ok(None);
    }
    let matching: Vec<_> = jobs.iter().filter(|job| job.id.as_str().starts_with(selector)).collect();
    match matching[..] {
        [] => Ok(None),
        [found] => Ok(Some(found.clone())),
        _ => {
            let labels: Vec<_> = matching.iter().map(|job| job.label()).collect();
            let message = format!("{selector} matches several jobs: {}", labels.join(", "));
            Err(ApiError::new(ErrorKind::Ambiguous, message).hint("use more digits of the id, or the job's name"))
        }
    }
}

/// All job records. If the store is unreachable, returns the cached records and the error.
async fn records(store: &Store, job_cache: &JobCache) -> (Vec<JobRecord>, Option<ApiError>) {
    let failure = match store.cluster() {
        Ok(cluster) => match cluster.jobs().await {
            Ok((records, _)) => {
                store.set_failure(None);
                return (records, None);
            }
            Err(error) => store.report_error(error),
        },
        Err(error) => error,
    };
    (job_cache.all(), Some(failure))
}

/// The node that currently has the job with this ID; `None` if that can't be determined.
#[boxed]
pub async fn current_node(node: &Arc<Node>, id: JobId) -> Option<String> {
    let record = match node.store.cluster() {
        Ok(cluster) => cluster.job(&id).await,
        Err(_) => return None,
    };
    match record {
        Ok(Some(record)) => Some(record.owner.node),
        // The job has exited; its last node has its log.
        Ok(None) => query_all_nodes(node).await.0.into_iter().find(|view| view.id.job == id).map(|view| view.node),
        Err(_) => None,
    }
}

/// Waits for a name to become free, if a job other than `own` has it and was told to exit.
#[boxed]
pub async fn await_name(node: &Node, name: &str, own: &JobId) {
    let Some(holder) = node.job_cache.all().into_iter().find(|record| record.name == name && record.id != *own) else {
        return;
    };
    if holder.owner.node == node.name {
        return await_release(&node.jobs, holder.id).await;
    }
    let owner =
        node.members.all().into_iter().find(|member| member.record.name == holder.owner.node && member.is_alive());
    if let Some(peer) = owner.map(|member| member.record.peer) {
        // After an error the name may be taken, which the store then reports.
        let _ = node.peers.request_without_timeout(peer, request::AwaitRelease { id: holder.id }).await;
    }
}

/// Waits for the release of a local job's name, if the job was told to exit, or has and is not restarted.
#[boxed]
pub async fn await_release(jobs: &Registry, id: JobId) {
    let Some(handle) = jobs.handle(id) else { return };
    let status = handle.status().clone();
    let limit = match status.has_exited {
        true if status.restart_at_ms.is_none() && !status.is_delivering => RELEASE_TIMEOUT,
        false if status.state.version.intent != Intent::Run => {
            let exit_by = Duration::from_millis(status.state.exit_by_ms) + RELEASE_TIMEOUT;
            exit_by.saturating_sub(Duration::from_millis(api::unix_ms()))
        }
        _ => return,
    };
    handle.wait(limit, |status| status.is_released).await;
}

/// A node that did not list its jobs.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SilentNode {
    pub node: String,
    pub warning: String,
}

/// Queries all nodes for their running and exited jobs.
#[boxed]
pub async fn query_all_nodes(node: &Arc<Node>) -> (Vec<JobView>, Vec<SilentNode>) {
    let mut asked = JoinSet::new();
    let mut warnings = Vec::new();
    for member in node.members.all() {
        let NodeRecord { name, peer, .. } = &member.record;
        if *name == node.name {
            continue;
        }
        // Don't wait for a node that is down; the heartbeat notices when it returns.
        if let Some(heard) = member.last_seen.filter(|_| !member.is_alive()) {
            let warning = format!("node {name} has not responded for {} s", heard.elapsed().as_secs());
            warnings.push(SilentNode { node: name.clone(), warning });
            continue;
        }
        let (name, peer) = (name.clone(), *peer);
        let node = Arc::clone(node);
        asked.spawn(async move {
            let response = node.peers.request_within(peer, request::LocalJobs, LIST_TIMEOUT).await;
            (name, response)
        });
    }
    let mut views = local_views(&node.jobs).await;
    while let Some(joined) = asked.join_next().await {
        let Ok((name, response)) = joined else { continue };
        match response {
            Ok(more) => {
                node.members.mark_seen(&name);
                views.extend(more);
            }
            Err(error) => {
                warnings.push(SilentNode { warning: format!("node {name} does not respond: {error}"), node: name })
            }
        }
    }
    warnings.sort();
    (views, warnings)
}

/// The jobs of this node.
#[boxed]
pub async fn local_views(jobs: &Registry) -> Vec<JobView> {
    let mut asked = JoinSet::new();
    for job in jobs.all() {
        asked.spawn(async move { job.view().await });
    }
    truncate::listing(asked.join_all().await.into_iter().flatten().collect())
}

/// The listing of the cluster's jobs.
#[boxed]
pub async fn list(node: &Arc<Node>, all: bool) -> JobListing {
    let ((records, failure), (mut views, silent), lost) =
        tokio::join!(records(&node.store, &node.job_cache), query_all_nodes(node), lost_views(&node.store));
    if all && failure.is_none() && !silent.is_empty() {
        let stored = Records::list(&node.store).await.unwrap_or_default();
        let idle = stored.iter().filter(|records| records.claim.is_none()).filter_map(entry_of);
        views.extend(idle.filter(|entry| silent.iter().any(|silent| silent.node == entry.node)));
    }
    let mut warnings: Vec<_> = silent.into_iter().map(|silent| silent.warning).collect();
    warnings.extend(failure.map(|failure| match &failure.hint {
        Some(hint) => format!("the list may be outdated: {failure} ({hint})"),
        None => format!("the list may be outdated: {failure}"),
    }));
    let owners: HashMap<_, _> = records.iter().map(|record| (record.id, &record.owner.node)).collect();
    views.retain(|view| owners.get(&view.id.job).is_none_or(|owner| **owner == view.node));
    // Of the runs of one job on several nodes, the latest counts.
    views.sort_by_key(|view| std::cmp::Reverse(view.epoch));
    let mut listed = HashSet::new();
    views.retain(|view| listed.insert(view.id.job));
    let mut jobs = views;
    let silent = records.iter().filter(|record| listed.insert(record.id));
    jobs.extend(silent.map(from_record_only));
    for job in lost.iter().filter(|job| !listed.contains(&job.id.job)) {
        if let Some(reason) = &job.start_error {
            warnings.push(format!("job {} was lost with node {}, and can't fail over: {reason}", job.name, job.node));
        }
    }
    jobs.extend(lost.into_iter().filter(|view| listed.insert(view.id.job)));
    jobs.sort_by_key(|job| (job.created_ms, job.id.job));
    let latest: HashMap<_, _> = jobs.iter().map(|job| (&job.name, &job.id)).collect();
    let mut listing = JobListing::default();
    let lost = jobs.iter().filter(|job| job.exit == Some(Exit::Lost) && latest.get(&job.name) == Some(&&job.id));
    listing.lost = lost.map(|job| job.name.clone()).collect();
    jobs.retain(|job| all || job.state != JobState::Exited);
    (listing.jobs, listing.warnings) = (truncate::listing(jobs), warnings);
    listing
}

/// A listing entry built from a job's record alone, for when its node doesn't respond.
pub fn from_record_only(record: &JobRecord) -> JobView {
    JobView {
        id: record.id.into(),
        name: record.name.clone(),
        argv: record.command.clone(),
        created_ms: record.started_ms,
        address: record.address,
        address6: record.address6,
        node: record.owner.node.clone(),
        epoch: record.owner.epoch,
        state: if record.is_in_file() { JobState::InFile } else { JobState::Unreachable },
        home: record.home.clone().map(|node| HomeView { node, sent_bytes: 0, received_bytes: 0, lost: None }),
        moving_to: None,
        exit: None,
        finished_ms: None,
        out_of_memory: false,
        pid: None,
        shim_release: None,
        cut_off: false,
        restart_policy: Default::default(),
        restarts: 0,
        last_exit: None,
        restart_at_ms: None,
        start_error: None,
        stopped: false,
        replaced: false,
        health: None,
        constraints: Default::default(),
        storage_health: Default::default(),
        tcp: None,
        standby: None,
        failover: Default::default(),
        witness: None,
        labels: Default::default(),
        containers: Vec::new(),
    }
}

/// The jobs that were lost with their nodes; empty if the store is unreachable.
async fn lost_views(store: &Store) -> Vec<JobView> {
    let lost = match store.cluster() {
        Ok(cluster) => cluster.lost_jobs().await.unwrap_or_default(),
        Err(_) => Vec::new(),
    };
    let reasons = if lost.is_empty() { Vec::new() } else { leases::reasons(store).await };
    let entry = |lost: &LostJob| JobView {
        start_error: reasons.iter().find(|(id, _)| *id == lost.job.id).map(|(_, it)| it.message.clone()),
        ..lost_view(lost)
    };
    lost.iter().map(entry).collect()
}

/// The listing entry of a job that was lost with its node.
fn lost_view(lost: &LostJob) -> JobView {
    JobView {
        state: JobState::Exited,
        exit: Some(Exit::Lost),
        finished_ms: Some(lost.since_ms),
        home: None,
        ..from_record_only(&lost.job)
    }
}

/// The job's record. Retries until the store responds.
#[boxed]
pub async fn record_with_retry(store: &Store, id: JobId) -> Option<JobRecord> {
    let mut backoff = Backoff::default();
    loop {
        if let Ok(cluster) = store.cluster() {
            match cluster.job(&id).await {
                Ok(record) => return record,
                Err(error) => drop(store.report_error(error)),
            }
        }
        backoff.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: &str, name: &str) -> Located {
        Located { id: format!("{id:0<24}").parse().unwrap(), name: name.into(), node: "A".into(), ended: false }
    }

    #[test]
    fn a_name_comes_before_an_id_and_an_id_before_a_prefix() {
        let jobs = [job("aa11", "web"), job("aa22", "aa11"), job("bb33", "cache")];
        assert_eq!(pick(&jobs, "aa11").unwrap().unwrap().id, jobs[1].id, "the name wins");
        assert_eq!(pick(&jobs, "bb").unwrap().unwrap().name, "cache");
        assert_eq!(pick(&jobs, jobs[1].id.as_str()).unwrap().unwrap().id, jobs[1].id);
        assert!(pick(&jobs, "b").unwrap().is_none(), "one digit is no prefix");
        assert!(pick(&jobs, "cc").unwrap().is_none());
        assert_eq!(pick(&jobs, "aa").unwrap_err().kind, ErrorKind::Ambiguous);
    }
}
