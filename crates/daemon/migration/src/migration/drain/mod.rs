//! Drains a node: marks it so that it takes no jobs, and migrates its jobs to the other nodes.
//!
//! Any node can drain any other. The only persistent state is the mark in the store, so an interrupted drain is simply
//! run again. The drain writes the mark before it lists the jobs, and a node that starts or receives a job reads its
//! mark after it has made the job visible. Each job is therefore either listed or refused.
//!
//! A job counts as present while its processes or its sockets are on the node.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`idle`] | moves a node's stopped jobs and unused volumes |

pub mod idle;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, DrainEvent, DrainJob, DrainObstacle, DrainOutcome, DrainReport, DrainRequest, DrainState, ErrorKind,
    Initiator, MigrationEvent, MigrationOptions, MigrationOutcome, Obstacle, StoreHealth, unix_ms,
};
use cluster_addr::{DrainMark, JobId, JobRecord};
use daemon_cluster::network::entry;
use daemon_cluster::placement::returns;
use daemon_cluster::placement::search::{Choice, Planned, Search};
use daemon_jobs::commands::query;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::members::Members;
use daemon_node::node::{Node, ping};
use daemon_node::peer::protocol::Load;
use daemon_node::peer::protocol::placement::Applicant;
use daemon_node::store::client::Backend;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use daemon_node::{machine, obstacles, task};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::context::MigrationContext;
use super::preflight::targets::{self, Targets};
use super::preflight::{self};
use super::source::{self, retry};

/// Maximum number of jobs that are inspected concurrently.
const INSPECT_CONCURRENCY: usize = 8;
/// Delay before a retry after a transient failure.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Maximum number of retries of a job after transient failures.
const RETRIES_MAX: u32 = 20;
/// A job with transient obstacles gets another turn if this much is left of the drain's timeout.
const TURN_TIME: Duration = Duration::from_secs(20);
/// How long to wait for the cleanup of the last migrations.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a drain that must keep going waits for the entry node's role to move before it begins to migrate jobs.
const HANDOVER_WAIT: Duration = Duration::from_secs(3);

/// A job on the list, with its constraints and demand.
#[derive(Debug, Clone)]
struct Listed {
    job: DrainJob,
    applicant: Applicant,
}

/// A drain that is under way.
struct Drain {
    node: Arc<MigrationContext>,
    /// The node that is drained.
    name: String,
    options: MigrationOptions,
    deadline: Option<Instant>,
    events: mpsc::UnboundedSender<DrainEvent>,
}

/// Marks a node, lists its jobs, and begins to migrate them. The event stream ends with [`DrainEvent::Done`]; there is
/// no stream if the report already has an outcome. When the receiver is dropped, migrations in progress continue and no
/// others begin.
///
/// # Errors
/// If there is no such node, the store is unreachable, or the entry node's role can't move. The node's previous mark is
/// then restored.
#[boxed]
pub async fn begin(
    node: &Arc<MigrationContext>,
    request: DrainRequest,
    mut options: MigrationOptions,
) -> Result<(DrainReport, Option<mpsc::UnboundedReceiver<DrainEvent>>), ApiError> {
    options.initiator = Initiator::Drain;
    let deadline = request.timeout_ms.map(|limit| Instant::now() + Duration::from_millis(limit));
    let name = request.node.clone().unwrap_or_else(|| node.name.clone());
    if request.until_boot && name != node.name {
        let message = "only the local node can be drained until its next boot";
        return Err(ApiError::new(ErrorKind::Invalid, message).hint(format!("run this command on node {name}")));
    }
    node.store.cluster()?;
    node.members.find(&name).await?;
    node.members.refresh().await;
    let before = match request.dry_run {
        true => None,
        false => Some(mark(&node.store, &node.members, &name, request.until_boot).await?),
    };
    let listed = list(node, &name, &options).await;
    let refused =
        |listed: &[Listed]| !request.keep_going && listed.iter().any(|listed| listed.job.state == DrainState::Stays);
    let outcome = match &listed {
        Ok(_) if request.dry_run => Some(DrainOutcome::Planned),
        Ok(listed) if refused(listed) => Some(DrainOutcome::Refused),
        _ => None,
    };
    let handover = match outcome {
        None if listed.is_ok() => begin_handover(node, &name, request.keep_going).await,
        Some(DrainOutcome::Planned) => Ok(match entry::plan_handover(&node.network, &name) {
            Ok(able) => {
                able.first().map(|next| format!("the entry node's role would move to node {}", next.record.name))
            }
            Err(warning) => Some(warning),
        }),
        _ => Ok(None),
    };
    let is_continued = matches!(before, Some(Some(_)));
    if let Some(before) = before
        && (listed.is_err() || handover.is_err() || outcome == Some(DrainOutcome::Refused))
    {
        set_mark(&node.store, &node.members, &name, before).await?;
    }
    let listed = listed?;
    let jobs = listed.iter().map(|listed| listed.job.clone()).collect();
    let mut report = DrainReport { node: name.clone(), outcome, jobs, notes: notes(node, &name) };
    report.notes.extend(handover?);
    if outcome.is_some() {
        return Ok((report, None));
    }
    if !is_continued && let Err(error) = returns::forget(&node.store, &name).await {
        tracing::warn!(node = name, %error, "can't delete the records of the node's last drain");
    }
    tracing::info!(node = name, jobs = listed.len(), "draining");
    node.events.emit(api::Event::of_node("drain", &name).with_some("user", options.user.as_ref()));
    let (events, receiver) = mpsc::unbounded_channel();
    let drain = Arc::new(Drain { node: Arc::clone(node), name, options, deadline, events });
    task::spawn(async move {
        let conduct = async {
            let outcome = Arc::clone(&drain).conduct(listed, request.parallel.max(1)).await;
            // The role may still be moving, or may have come to the node meanwhile. The task outlives a timeout.
            let hand_over = || task::spawn(entry::hand_over(Arc::clone(&drain.node.network), drain.name.clone()));
            let keeps_role = outcome == DrainOutcome::Empty && !matches!(hand_over().await, Ok(Ok(_)));
            if keeps_role { DrainOutcome::Remaining } else { outcome }
        };
        let outcome = tokio::select! {
            outcome = conduct => outcome,
            () = sleep_until(deadline) => DrainOutcome::TimedOut,
            // Migrations that have begun run in their own tasks and continue.
            () = drain.events.closed() => return tracing::info!(node = drain.name, "the client has disconnected; the drain stops"),
        };
        tracing::info!(node = drain.name, ?outcome, "the drain ended");
        let _ = drain.events.send(DrainEvent::Done(outcome));
    });
    Ok((report, Some(receiver)))
}

/// Moves the entry node's role away from the drained node, and returns a note for the operator. With `keep_going`, the
/// jobs neither wait long for that nor depend on it.
async fn begin_handover(
    node: &Arc<MigrationContext>,
    name: &str,
    keep_going: bool,
) -> Result<Option<String>, ApiError> {
    let handover = task::spawn(entry::hand_over(Arc::clone(&node.network), name.to_owned()));
    if !keep_going {
        return handover.await.map_err(ApiError::internal)?;
    }
    Ok(match tokio::time::timeout(HANDOVER_WAIT, handover).await {
        Ok(ended) => ended.map_err(ApiError::internal)?.unwrap_or_else(|error| Some(error.message)),
        Err(_) => Some(format!("the entry node's role is moving away from node {name}")),
    })
}

/// Removes a node's drain mark. Returns whether it was drained.
///
/// # Errors
/// If there is no such node or the store is unreachable.
#[boxed]
pub async fn undo(node: &Arc<Node>, name: Option<String>) -> Result<bool, ApiError> {
    let name = name.unwrap_or_else(|| node.name.clone());
    node.store.cluster()?;
    node.members.find(&name).await?;
    let before = set_mark(&node.store, &node.members, &name, None).await?;
    tracing::info!(node = name, drained = before.is_some(), "takes jobs again");
    if before.is_some() {
        node.events.emit(api::Event::of_node("undrain", &name));
    }
    Ok(before.is_some())
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

async fn set_mark(
    store: &Store,
    members: &Members,
    name: &str,
    mark: Option<DrainMark>,
) -> Result<Option<DrainMark>, ApiError> {
    let drained = mark.is_some();
    let before = store.cluster()?.set_drain_mark(name, mark).await.map_err(|error| store.report_error(error))?;
    members.set_drained(name, drained);
    Ok(before)
}

/// Marks a node as drained, and returns its previous mark. An existing mark that lasts at least as long is kept.
async fn mark(store: &Store, members: &Members, name: &str, until_boot: bool) -> Result<Option<DrainMark>, ApiError> {
    let before = store.cluster()?.drain_mark(name).await.map_err(|error| store.report_error(error))?;
    if before.as_ref().is_none_or(|before| before.until_boot.is_some() && !until_boot) {
        let until_boot = if until_boot { machine::boot_id() } else { None };
        set_mark(store, members, name, Some(DrainMark { since_ms: unix_ms(), until_boot })).await?;
    }
    Ok(before)
}

/// Warnings for the operator who drains this node.
fn notes(node: &Node, name: &str) -> Vec<String> {
    let serves = match node.store.health() {
        StoreHealth::Local => name == node.name,
        _ => node.members.get(name).is_some_and(|member| node.store.server_address() == Some(member.peer)),
    };
    let warning = format!(
        "node {name} serves the cluster store: while its daemon is stopped, no job can be started or moved \
         on any node. With etcd-server installed on three nodes, the store tolerates the loss of any one of \
         them"
    );
    serves.then_some(warning).into_iter().chain(quorum_note(node, name)).collect()
}

/// Warns if the replicated store can't do without this node.
fn quorum_note(node: &Node, name: &str) -> Option<String> {
    let Some(Backend::Etcd(etcd)) = node.store.backend() else { return None };
    let voters = etcd.location().nodes().filter(|voters| voters.len() < 3)?;
    voters.contains(&node.members.get(name)?.peer).then(|| {
        format!(
            "node {name} is a voter of the cluster store, which has only {}: while its daemon is stopped, no job can \
             be started or moved on any node. `migd doctor` says how to get more voters",
            voters.len()
        )
    })
}

/// Records of the jobs whose processes or sockets are on a node.
async fn records(store: &Store, name: &str) -> Result<Vec<JobRecord>, ApiError> {
    let (mut records, _) = store.cluster()?.jobs().await.map_err(|error| store.report_error(error))?;
    records.retain(|record| is_at(record, name));
    Ok(records)
}

fn is_at(record: &JobRecord, name: &str) -> bool {
    record.owner.node == name || record.home.as_deref() == Some(name)
}

/// The jobs to migrate, each with a planned target or its obstacles. The smallest come first, so that a timeout leaves
/// few behind.
async fn list(node: &Arc<MigrationContext>, name: &str, options: &MigrationOptions) -> Result<Vec<Listed>, ApiError> {
    let gate = Arc::new(Semaphore::new(INSPECT_CONCURRENCY));
    let mut asked = JoinSet::new();
    for record in records(&node.store, name).await? {
        let (node, gate) = (Arc::clone(node), Arc::clone(&gate));
        asked.spawn(async move {
            let _turn = gate.acquire().await;
            examine(&node, &record).await
        });
    }
    let mut listed = asked.join_all().await;
    listed.sort_by_cached_key(|listed| (listed.applicant.demand.memory_bytes, listed.job.name.clone()));
    let mut planned = Planned::new();
    for Listed { job, applicant } in listed.iter_mut().filter(|listed| listed.job.state != DrainState::Stays) {
        let found = located(job, &job.from);
        let plan =
            async { Targets::new(node, &found, applicant.clone(), options, Some(name)).await?.plan(&planned).await };
        match plan.await {
            Ok(target) => {
                planned.push((target.clone(), applicant.clone()));
                job.to = Some(target);
            }
            // Only the job's sockets are on the drained node, and they can join its processes.
            Err(found) if job.from != name && found.iter().all(obstacles::is_placement) && is_open(node, &job.from) => {
                job.to = Some(job.from.clone());
            }
            Err(found) => block(job, found),
        }
    }
    Ok(listed)
}

fn is_open(node: &Node, name: &str) -> bool {
    node.members.all().iter().any(|member| member.record.name == name && !member.drained)
}

fn located(job: &DrainJob, node: &str) -> Located {
    Located { id: job.id, name: job.name.clone(), node: node.to_owned(), ended: false }
}

/// Marks a job as staying. Without obstacles, the reason is that there is no other node.
fn block(job: &mut DrainJob, obstacles: Vec<Obstacle>) {
    let obstacles = if obstacles.is_empty() { vec![obstacles::no_target()] } else { obstacles };
    let describe = |Obstacle { code, message, remedy, transient, .. }| {
        let remedy = match (remedy, transient || code == Obstacle::CANCELLED) {
            (_, true) => "repeat the command".to_owned(),
            (Some(remedy), _) => remedy,
            (None, _) => format!("kill the job and start it on another node: migd kill {}", job.name),
        };
        DrainObstacle { what: message, remedy }
    };
    job.obstacles = obstacles.into_iter().map(describe).collect();
    job.state = DrainState::Stays;
    job.phase = None;
}

/// Queries a job's constraints and demand. Its obstacles are determined later, together with its target.
async fn examine(node: &Arc<MigrationContext>, record: &JobRecord) -> Listed {
    let owner = &record.owner.node;
    let mut job = DrainJob {
        id: record.id,
        name: record.name.clone(),
        from: owner.clone(),
        to: None,
        state: DrainState::Waiting,
        phase: None,
        downtime_us: None,
        obstacles: Vec::new(),
    };
    let unknown = Applicant { name: record.name.clone(), ..Applicant::default() };
    let applicant = match query::inspect_located(&node.lifecycle, &located(&job, owner)).await {
        Ok(inspection) => targets::applicant(&inspection),
        Err(error) if error.kind == ErrorKind::Unavailable => {
            let obstacle =
                Obstacle::new("node_unavailable", format!("node {owner} does not respond: {}", error.message));
            block(&mut job, vec![obstacle.remedy("start `migd daemon` on that node".to_owned())]);
            unknown
        }
        // The job is migrating or exiting. The attempt to migrate it will find out which.
        Err(_) => unknown,
    };
    Listed { job, applicant }
}

/// The result of one attempt to migrate a job.
enum Attempt {
    Moved {
        downtime_us: u64,
    },
    /// The job is already migrating, starting or exiting.
    Busy(String),
    /// The migration was refused or aborted.
    Failed(Vec<Obstacle>),
}

impl Drain {
    /// Moves all jobs and waits until nothing of them is left on the node.
    async fn conduct(self: Arc<Self>, listed: Vec<Listed>, parallel: usize) -> DrainOutcome {
        let mut known: HashSet<JobId> = listed.iter().map(|listed| listed.job.id).collect();
        let (staying, waiting): (Vec<_>, Vec<_>) =
            listed.into_iter().partition(|listed| listed.job.state == DrainState::Stays);
        let mut staying = staying.len();
        let mut waiting = VecDeque::from(waiting);
        let mut moving = JoinSet::new();
        let mut clearing = None;
        loop {
            while moving.len() < parallel && !waiting.is_empty() {
                if self.is_undone().await {
                    waiting.clear();
                    while moving.join_next().await.is_some() {}
                    return DrainOutcome::Undrained;
                }
                if let Some(next) = waiting.pop_front() {
                    moving.spawn(Arc::clone(&self).move_away(next));
                }
            }
            if let Some(ended) = moving.join_next().await {
                match ended {
                    Ok(listed) if listed.job.state == DrainState::Waiting => waiting.push_back(listed),
                    Ok(listed) => staying += usize::from(listed.job.state == DrainState::Stays),
                    Err(_) => staying += 1,
                }
                continue;
            }
            // Jobs that were just starting or arriving when the node was marked.
            let found = match list(&self.node, &self.name, &self.options).await {
                Ok(found) => found,
                Err(_) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            for listed in found {
                if known.insert(listed.job.id) {
                    self.report(&listed.job);
                    match listed.job.state {
                        DrainState::Stays => staying += 1,
                        _ => waiting.push_back(listed),
                    }
                }
            }
            if !waiting.is_empty() {
                continue;
            }
            let load = ping::load(&self.node, &self.name).await;
            if self.is_needed_for_migrations(load).await {
                clearing = None;
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            let since = *clearing.get_or_insert_with(Instant::now);
            let present = load.map_or(0, |load| load.jobs_present);
            if present > staying && since.elapsed() > CLEANUP_TIMEOUT {
                tracing::warn!(node = self.name, present, "the state of migrated jobs has not been cleaned up");
            }
            if present <= staying || since.elapsed() > CLEANUP_TIMEOUT {
                return if staying == 0 { DrainOutcome::Empty } else { DrainOutcome::Remaining };
            }
            tokio::time::sleep(RETRY_DELAY / 3).await;
        }
    }

    /// Whether migrations from the drained node are still in progress. A post-copy job needs its source although its
    /// record names the target, so if the source's daemon reports no `load`, the targets are asked.
    async fn is_needed_for_migrations(&self, load: Option<Load>) -> bool {
        if let Some(load) = load {
            return load.jobs_leaving > 0;
        }
        for view in locate::query_all_nodes(&self.node).await.0.into_iter().filter(api::JobView::is_in_post_copy) {
            let job = Located { id: view.id.job, name: view.name, node: view.node, ended: false };
            let detail =
                query::inspect_located(&self.node.lifecycle, &job).await.ok().and_then(|inspection| inspection.detail);
            if detail.is_none_or(|detail| detail["pages_at"] == *self.name) {
                return true;
            }
        }
        false
    }

    fn report(&self, job: &DrainJob) {
        // This fails if the client has disconnected, which ends the drain.
        let _ = self.events.send(DrainEvent::Job { job: job.clone(), notes: Vec::new() });
    }

    /// Whether the drain mark was removed in the meantime.
    async fn is_undone(&self) -> bool {
        match self.node.store.cluster() {
            Ok(cluster) => matches!(cluster.drain_mark(&self.name).await, Ok(None)),
            Err(_) => false,
        }
    }

    /// Migrates one job, trying the next best node whenever one refuses it. Returns it in its final state, or as
    /// waiting if it should get another turn after the other jobs.
    async fn move_away(self: Arc<Self>, Listed { mut job, applicant }: Listed) -> Listed {
        // A job that has only its sockets on the drained node doesn't return to it.
        let mut needs_record = job.from == self.name;
        let mut failed: Vec<(String, Vec<Obstacle>)> = Vec::new();
        let (mut again, mut since) = (0, Instant::now());
        loop {
            let record = match self.record(job.id).await {
                Ok(Some(record)) if is_at(&record, &self.name) => record,
                Ok(Some(record)) => {
                    job.to = Some(record.owner.node);
                    job.state = DrainState::Moved;
                    break;
                }
                Ok(None) => {
                    job.state = DrainState::Ended;
                    break;
                }
                Err(error) => {
                    self.wait(&mut job, &error.message).await;
                    continue;
                }
            };
            if needs_record && record.owner.node == self.name {
                if let Err(error) = returns::record(&self.node.store, &record).await {
                    tracing::warn!(job = job.name, %error, "can't record that the job is to return");
                }
                needs_record = false;
            }
            let choice = self.choose(&record, &failed, &applicant).await;
            let target = match &choice {
                Ok(choice) => choice.name.clone(),
                // No third node takes the job. Its processes return to their sockets, and then both leave together.
                Err(_) if record.owner.node != self.name && failed.iter().all(|(node, _)| *node != self.name) => {
                    self.name.clone()
                }
                Err(_)
                    if self.deadline.is_some_and(|deadline| Instant::now() + TURN_TIME < deadline)
                        && failed.iter().any(|(_, obstacles)| retry::applies_to(obstacles)) =>
                {
                    job.state = DrainState::Waiting;
                    break;
                }
                Err(others) => {
                    let tried = failed.into_iter().flat_map(|(_, obstacles)| obstacles);
                    block(&mut job, tried.chain(others.iter().cloned()).collect());
                    break;
                }
            };
            job.from = record.owner.node.clone();
            job.to = Some(target.clone());
            job.state = DrainState::Moving;
            job.phase = None;
            self.report(&job);
            let attempt = self.attempt(&mut job, &record, &target).await;
            if matches!(attempt, Attempt::Moved { .. }) {
                self.node.job_cache.update(job.id, self.record(job.id).await.ok().flatten());
            }
            // Only after the cache is updated, so that placement always counts the job either as migrating or by its
            // record.
            drop(choice);
            match attempt {
                Attempt::Moved { downtime_us } => {
                    job.downtime_us = Some(job.downtime_us.unwrap_or(0) + downtime_us);
                }
                Attempt::Busy(reason) => self.wait(&mut job, &reason).await,
                Attempt::Failed(obstacles) if preflight::awaits_pages(&obstacles) => {
                    self.wait(&mut job, &obstacles[0].message).await;
                }
                // A source of this release has spent the time for retries already.
                Attempt::Failed(obstacles)
                    if api::are_transient(&obstacles)
                        && again < RETRIES_MAX
                        && (!retry::applies_to(&obstacles) || since.elapsed() < retry::RETRY_TIME / 2) =>
                {
                    again += 1;
                    self.wait(&mut job, &obstacles[0].message).await;
                }
                // The obstacle applies to every target.
                Attempt::Failed(obstacles)
                    if obstacles.iter().any(|obstacle| obstacle.target.is_none() && !obstacle.transient) =>
                {
                    block(&mut job, obstacles);
                    break;
                }
                Attempt::Failed(obstacles) => {
                    tracing::warn!(job = job.name, target, ?obstacles, "the job did not move; trying another node");
                    failed.push((target, obstacles));
                    (again, since) = (0, Instant::now());
                }
            }
        }
        job.phase = None;
        self.report(&job);
        Listed { job, applicant }
    }

    /// Reports why a job can't migrate at the moment, and sleeps before the next attempt.
    async fn wait(&self, job: &mut DrainJob, reason: &str) {
        job.phase = Some(format!("waiting: {reason}"));
        self.report(job);
        tokio::time::sleep(RETRY_DELAY).await;
    }

    async fn record(&self, id: JobId) -> Result<Option<JobRecord>, ApiError> {
        self.node.store.cluster()?.job(&id).await.map_err(|error| self.node.store.report_error(error))
    }

    /// Chooses the best node that hasn't failed yet. The error has the obstacles of the others.
    async fn choose(
        &self,
        record: &JobRecord,
        failed: &[(String, Vec<Obstacle>)],
        job: &Applicant,
    ) -> Result<Choice, Vec<Obstacle>> {
        let is_allowed =
            |name: &str| name != self.name && name != record.owner.node && failed.iter().all(|(node, _)| node != name);
        let mut search = Search::new(&self.node.placement, job.clone(), true, is_allowed).await;
        search.reserve_next().await.ok_or_else(|| search.into_obstacles())
    }

    async fn attempt(&self, job: &mut DrainJob, record: &JobRecord, target: &str) -> Attempt {
        let unavailable = |error: &ApiError| Attempt::Failed(vec![obstacles::of_error(error).at(target)]);
        let mut events = match source::begin(&self.node, &located(job, &record.owner.node), target, &self.options).await
        {
            Ok(events) => events,
            // The job is already migrating, or has just migrated or exited. The next iteration reads its record.
            Err(error) if matches!(error.kind, ErrorKind::Conflict | ErrorKind::NotFound) => {
                return Attempt::Busy(error.message);
            }
            Err(error) => return unavailable(&error),
        };
        while let Some(event) = events.recv().await {
            match event {
                MigrationEvent::Progress { phase, bytes, total_bytes, rates, notes, .. } => {
                    let mut phase = match total_bytes {
                        Some(total @ 1..) => format!("{phase} {}%", (bytes.saturating_mul(100) / total).min(100)),
                        _ => phase,
                    };
                    if rates.throttle_percent.is_some_and(|percent| percent > 0) {
                        phase += ", throttled";
                    }
                    if let Some(left) = rates.time_left.filter(|left| left.as_secs() > 0) {
                        phase += &format!(", {} s left", left.as_secs());
                    }
                    if job.phase.as_ref() != Some(&phase) || !notes.is_empty() {
                        job.phase = Some(phase);
                        // The client may have disconnected.
                        let _ = self.events.send(DrainEvent::Job { job: job.clone(), notes });
                    }
                }
                MigrationEvent::Done(MigrationOutcome::Moved(summary)) => {
                    return Attempt::Moved { downtime_us: summary.downtime_us };
                }
                MigrationEvent::Done(outcome) => {
                    return Attempt::Failed(outcome.obstacles().to_vec());
                }
                MigrationEvent::Failed(error) => return unavailable(&error),
            }
        }
        Attempt::Failed(vec![
            Obstacle::new("unknown_outcome", "the outcome of the migration is not known yet").transient(true),
        ])
    }
}
