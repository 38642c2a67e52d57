//! Finds jobs by name, ID or prefix of an ID, on any node.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, Exit, HomeView, JobList, JobState, JobView};
use cluster_addr::records::LostJob;
use cluster_addr::{JobRecord, NodeRecord};
use tokio::task::JoinSet;

use super::registry::{LocalJob, Phase, Registry};
use super::truncate;
use crate::node::Node;
use crate::peer::protocol::PeerRequest;
use crate::store::handle::Store;
use crate::store::job_cache::JobCache;

/// How long another node may take to list its jobs.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum delay between retries of a store request.
const RETRY: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(3);
/// Shortest prefix of an ID that selects a job.
const PREFIX_MIN: usize = 2;

/// A job and the node that it is on.
#[derive(Debug, Clone)]
pub struct Located {
    /// Full job ID.
    pub id: String,
    /// The job's name.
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
            id: file.spec.id.clone(),
            name: file.spec.name.clone(),
            node: file.node.name.clone(),
            ended: matches!(job.status().phase, Phase::Ended(_)),
        }
    }

    /// The job's name and short ID, for messages.
    pub fn label(&self) -> String {
        format!("{} ({})", self.name, &self.id[..self.id.len().min(12)])
    }
}

/// The error for a job that doesn't exist.
pub fn not_found(selector: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("there is no job {selector:?}")).hint("`migd ps -a` lists the jobs")
}

/// A job's record in the store.
///
/// # Errors
/// If it has none, or the store doesn't respond.
pub async fn record(store: &Store, id: &str) -> Result<JobRecord, ApiError> {
    let parsed = id.parse().map_err(|error: String| ApiError::new(ErrorKind::Invalid, error))?;
    store.cluster()?.job(&parsed).await.map_err(|error| store.report_error(error))?.ok_or_else(|| not_found(id))
}

/// A job of this node.
///
/// # Errors
/// [`ErrorKind::NotFound`].
pub fn local(jobs: &Registry, id: &str) -> Result<Arc<LocalJob>, ApiError> {
    jobs.get(id).ok_or_else(|| not_found(id))
}

/// Finds a job by name, ID or ID prefix. Running jobs take precedence over exited ones, and names over IDs. Among
/// exited jobs with the same name, the latest wins.
///
/// # Errors
/// [`ErrorKind::NotFound`], [`ErrorKind::Ambiguous`].
pub async fn find(node: &Arc<Node>, selector: &str) -> Result<Located, ApiError> {
    // Local jobs are found even if the store is unreachable.
    let mut running: Vec<Located> = records(&node.store, &node.job_cache).await.0.iter().map(from_record).collect();
    for job in node.jobs.all() {
        let known = running.iter().any(|found| found.id == job.id());
        let phase = job.status().phase;
        if !known
            && !matches!(
                phase,
                Phase::Ended(_)
                    | Phase::Receiving
                    | Phase::Unstarted
                    | Phase::Home { .. }
                    | Phase::MovedAway { .. }
                    | Phase::Failed(_)
            )
        {
            running.push(Located::of_local(&job));
        }
    }
    if let Some(found) = pick(&running, selector)? {
        return Ok(found);
    }
    let ((mut views, warnings), lost) = tokio::join!(query_all_nodes(node), lost_views(&node.store));
    views.extend(lost);
    views.retain(|view| view.state == JobState::Exited);
    views.sort_by_key(|view| std::cmp::Reverse(view.finished_ms));
    let ended: Vec<_> = views
        .iter()
        .map(|view| Located { id: view.id.clone(), name: view.name.clone(), node: view.node.clone(), ended: true })
        .collect();
    if let Some(found) = pick(&ended, selector)? {
        return Ok(found);
    }
    let mut error = not_found(selector);
    if !warnings.is_empty() {
        error = error.hint(format!("some nodes could not be queried: {}", warnings.join("; ")));
    }
    Err(error)
}

fn from_record(record: &JobRecord) -> Located {
    Located { id: record.id.to_string(), name: record.name.clone(), node: record.owner.node.clone(), ended: false }
}

fn pick(jobs: &[Located], selector: &str) -> Result<Option<Located>, ApiError> {
    if let Some(found) =
        jobs.iter().find(|job| job.name == selector).or_else(|| jobs.iter().find(|job| job.id == selector))
    {
        return Ok(Some(found.clone()));
    }
    if selector.len() < PREFIX_MIN {
        return Ok(None);
    }
    let matching: Vec<_> = jobs.iter().filter(|job| job.id.starts_with(selector)).collect();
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

/// All job records. If the store is unreachable, returns the cached records and a warning.
async fn records(store: &Store, job_cache: &JobCache) -> (Vec<JobRecord>, Option<String>) {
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
    let mut warning = format!("the list may be outdated: {failure}");
    if let Some(hint) = failure.hint {
        warning = format!("{warning} ({hint})");
    }
    (job_cache.all(), Some(warning))
}

/// The node that currently has the job with this full ID; `None` if that can't be determined.
pub async fn current_node(node: &Arc<Node>, id: &str) -> Option<String> {
    let record = match node.store.cluster() {
        Ok(cluster) => cluster.job(&id.parse().ok()?).await,
        Err(_) => return None,
    };
    match record {
        Ok(Some(record)) => Some(record.owner.node),
        // The job has exited; its last node has its log.
        Ok(None) => query_all_nodes(node).await.0.into_iter().find(|view| view.id == id).map(|view| view.node),
        Err(_) => None,
    }
}

/// Queries all nodes for their running and exited jobs. Also returns a warning for each node that did not respond.
pub async fn query_all_nodes(node: &Arc<Node>) -> (Vec<JobView>, Vec<String>) {
    let mut asked = JoinSet::new();
    let mut warnings = Vec::new();
    for member in node.members.all() {
        let NodeRecord { name, peer, .. } = &member.record;
        if *name == node.name {
            continue;
        }
        // Don't wait for a node that is down; the heartbeat notices when it returns.
        if let Some(heard) = member.last_seen.filter(|_| !member.is_alive()) {
            warnings.push(format!("node {name} has not responded for {} s", heard.elapsed().as_secs()));
            continue;
        }
        let (name, peer) = (name.clone(), *peer);
        let node = Arc::clone(node);
        asked.spawn(async move {
            let response = node.peers.request_within::<Vec<JobView>>(peer, &PeerRequest::LocalJobs, LIST_TIMEOUT).await;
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
            Err(error) => warnings.push(format!("node {name} does not respond: {error}")),
        }
    }
    warnings.sort();
    (views, warnings)
}

/// The jobs of this node.
pub async fn local_views(jobs: &Registry) -> Vec<JobView> {
    let mut asked = JoinSet::new();
    for job in jobs.all() {
        asked.spawn(async move { job.view().await });
    }
    truncate::listing(asked.join_all().await.into_iter().flatten().collect())
}

/// The listing of the cluster's jobs.
pub async fn list(node: &Arc<Node>, all: bool) -> JobList {
    let ((records, stale), (views, mut warnings)) =
        tokio::join!(records(&node.store, &node.job_cache), query_all_nodes(node));
    warnings.extend(stale);
    let mut jobs: Vec<JobView> = Vec::new();
    for record in &records {
        let id = record.id.as_str();
        let view = views.iter().find(|view| view.id == id && view.node == record.owner.node);
        jobs.push(view.cloned().unwrap_or_else(|| from_record_only(record)));
    }
    let lost = if all { lost_views(&node.store).await } else { Vec::new() };
    for view in views.into_iter().chain(lost) {
        if !jobs.iter().any(|job| job.id == view.id) {
            jobs.push(view);
        }
    }
    jobs.retain(|job| all || job.state != JobState::Exited);
    jobs.sort_by(|a, b| (a.created_ms, &a.id).cmp(&(b.created_ms, &b.id)));
    JobList { jobs: truncate::listing(jobs), warnings }
}

/// A listing entry built from a job's record alone, for when its node doesn't respond.
pub fn from_record_only(record: &JobRecord) -> JobView {
    JobView {
        id: record.id.to_string(),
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
    }
}

/// The jobs that were lost with their nodes; empty if the store is unreachable.
async fn lost_views(store: &Store) -> Vec<JobView> {
    let lost = match store.cluster() {
        Ok(cluster) => cluster.lost_jobs().await.unwrap_or_default(),
        Err(_) => Vec::new(),
    };
    let view = |lost: &LostJob| JobView {
        state: JobState::Exited,
        exit: Some(Exit::Lost),
        finished_ms: Some(lost.since_ms),
        home: None,
        ..from_record_only(&lost.job)
    };
    lost.iter().map(view).collect()
}

/// The job's record. Retries until the store responds.
pub async fn record_with_retry(store: &Store, id: &str) -> Option<JobRecord> {
    let id = id.parse().ok()?;
    let mut pause = RETRY;
    loop {
        if let Ok(cluster) = store.cluster() {
            match cluster.job(&id).await {
                Ok(record) => return record,
                Err(error) => drop(store.report_error(error)),
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: &str, name: &str) -> Located {
        Located { id: id.into(), name: name.into(), node: "A".into(), ended: false }
    }

    #[test]
    fn a_name_comes_before_an_id_and_an_id_before_a_prefix() {
        let jobs = [job("aa11", "web"), job("aa22", "aa11"), job("bb33", "cache")];
        assert_eq!(pick(&jobs, "aa11").unwrap().unwrap().id, "aa22", "the name wins");
        assert_eq!(pick(&jobs, "bb").unwrap().unwrap().name, "cache");
        assert_eq!(pick(&jobs, "aa22").unwrap().unwrap().id, "aa22");
        assert!(pick(&jobs, "b").unwrap().is_none(), "one digit is no prefix");
        assert!(pick(&jobs, "cc").unwrap().is_none());
        assert_eq!(pick(&jobs, "aa").unwrap_err().kind, ErrorKind::Ambiguous);
    }
}
