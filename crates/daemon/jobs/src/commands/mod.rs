//! `migd stop`, `start`, `update` and `rm`. Any node takes the request, and the job's driver carries it out.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`selectors`] | the commands that take `JOB/NAME`, on the node that gets them |
//! | [`query`] | a job's details, and queries to its shim |
//! | [`upgrade`] | `migd upgrade` and `migd restart` |
//! | [`convert`] | `migd volume convert` |
//! | [`mod@revert`] | `migd volume revert` |

pub(crate) mod convert;
pub mod query;
pub(crate) mod revert;
pub mod selectors;
pub mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, ConstraintUpdate, ErrorKind, JobDefinition, JobUpdate, LifecycleReport, LifecycleRequest, Recovery,
    StandbyUpdate, StopOptions,
};
use cluster_addr::JobId;
use cluster_addr::records::IN_FILE;
use daemon_cluster::placement::{admission, search};
use daemon_node::node::Node;
use daemon_node::node::containers::Part;
use daemon_node::node::description::StartOptions;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::obstacles;
use daemon_node::peer::request;
use daemon_node::store::handle::Store;
use daemon_node::store::manifests::Records;
use daemon_node::store::restart_record;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::task::{self, boxed};
use daemon_storage::containers::own_volumes;
use daemon_storage::disks::failed_disks;
use lifecycle::{Durability, Intent, Operation, Request, Termination};

use crate::context::JobContext;
use crate::failover::lost_owner::{self, Response};
use crate::failover::{self, handover, silent_owner};
use crate::recovery::{receipts, tombstones};
use crate::run::containers::added;
use crate::run::live_settings::{self, Setting};
use crate::run::{failover_options, launch, refresh, relocate};

/// How long a killed job may take to be gone. Its shim delivers the job's last data for up to 20 seconds.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks whether another node has started a lost job.
const REPLACEMENT_INTERVAL: Duration = Duration::from_millis(200);

/// Carries out a request about a job on any node.
///
/// # Errors
/// If there is no such job, its state doesn't allow the operation, or its node doesn't respond.
pub(crate) async fn handle(
    node: &Arc<JobContext>,
    selector: &str,
    request: LifecycleRequest,
) -> Result<LifecycleReport, ApiError> {
    if request == LifecycleRequest::Report
        && let Some(report) = report_running(node, selector).await
    {
        return Ok(report);
    }
    let found = locate::find(node, selector).await?;
    match locate::without_node(&node.store, &found).await {
        Some(records) => match Box::pin(handle_without_node(node, &records, request.clone())).await {
            // The job's witness or another command may have begun to replace it first, or its node may still have it.
            Err(error) if starts_job(&request) => {
                let job = Box::pin(await_owner(node, &records)).await.ok_or(error)?;
                handle_on_owner(node, job, request).await
            }
            result => result,
        },
        None if found.node == node.name => handle_here(node, found.id, request).await,
        None => match forward(node, found.clone(), request.clone()).await {
            Err(error) if error.kind == ErrorKind::Unavailable => {
                Box::pin(handle_without_response(node, &found, request, error)).await
            }
            result => result,
        },
    }
}

fn starts_job(request: &LifecycleRequest) -> bool {
    matches!(request, LifecycleRequest::Start { .. } | LifecycleRequest::Recover { .. } | LifecycleRequest::Restart(_))
}

/// A lost job once its node has taken it back, or else its replacement once that has started.
async fn await_owner(node: &Arc<JobContext>, records: &Records) -> Option<Located> {
    let lost = &records.lost()?.job;
    // A job also counts as lost during a handover, which may fail.
    let is_resolved = node.members.member(&lost.owner.node).is_some_and(|it| it.is_responsive())
        && lost_owner::ask(node, lost).await.ok()? == Response::Resolved;
    loop {
        let found = locate::find(node, &lost.name).await.ok()?;
        if found.id == lost.id {
            return is_resolved.then_some(found);
        } else if found.ended {
            return None;
        }
        match handle_on_owner(node, found.clone(), LifecycleRequest::Describe).await {
            // It has its claim, and is still getting its volumes.
            Err(error) if error.kind == ErrorKind::Conflict => tokio::time::sleep(REPLACEMENT_INTERVAL).await,
            // An unrelated job may have taken the name.
            report => return (report.ok()?.definition?.replaces? == lost.id).then_some(found),
        }
    }
}

/// As [`handle`], on the node that has the job.
async fn handle_on_owner(
    node: &Arc<JobContext>,
    job: Located,
    request: LifecycleRequest,
) -> Result<LifecycleReport, ApiError> {
    match job.node == node.name {
        true => handle_here(node, job.id, request).await,
        false => forward(node, job, request).await,
    }
}

/// As [`handle`], after the request to the job's node has failed.
async fn handle_without_response(
    node: &Arc<JobContext>,
    job: &Located,
    request: LifecycleRequest,
    failure: ApiError,
) -> Result<LifecycleReport, ApiError> {
    let entry = match request {
        LifecycleRequest::Stop(_) => silent_owner::stop(node, job, failure).await?,
        LifecycleRequest::Recover { node: only, recovery } if recovery.allow_stale_ms.is_some() => {
            silent_owner::start(node, job, only.as_deref(), recovery, failure).await?
        }
        _ => return Err(failure),
    };
    Ok(LifecycleReport::new(entry))
}

/// Reports the job with this name, if it runs where this node has last seen it.
async fn report_running(node: &Arc<JobContext>, name: &str) -> Option<LifecycleReport> {
    let found = locate::last_seen(node, name)?;
    let report = handle_on_owner(node, found, LifecycleRequest::Report).await;
    report.ok().filter(|report| matches!(report.job.state, api::JobState::Running | api::JobState::Moving))
}

/// As [`handle`], for a job of this node.
///
/// # Errors
/// As [`handle`].
#[boxed]
pub async fn handle_here(
    node: &Arc<JobContext>,
    id: JobId,
    request: LifecycleRequest,
) -> Result<LifecycleReport, ApiError> {
    let job = find_here(node, id).await?;
    let handled = async {
        match request {
            LifecycleRequest::Stop(options) => stop(node, &job, options).await,
            LifecycleRequest::Restart(options) => {
                job.handle.description().require_definition("restarted")?;
                let reply = job.handle.request(Request::Restart(termination(&job, options)), "restarted");
                Ok(started(node, launch::await_start(&node.jobs, id, reply).await?))
            }
            LifecycleRequest::Start { node: target } => start(node, &job, target, Recovery::default()).await,
            LifecycleRequest::Recover { node: target, recovery } => start(node, &job, target, recovery).await,
            LifecycleRequest::Update(changes) => update(node, &job, changes, ConstraintUpdate::default()).await,
            LifecycleRequest::UpdateWithConstraints(changes, constraints) => {
                update(node, &job, changes, constraints).await
            }
            LifecycleRequest::UpdateStandby(changes) => update_standby(node, &job, changes).await,
            LifecycleRequest::Report => report(&job).await,
            LifecycleRequest::Relabel(change) => relabel(node, &job, change).await,
            LifecycleRequest::Redirect(origins) => {
                refresh::redirect(node, &job, origins).await?;
                report(&job).await
            }
            LifecycleRequest::SetNetworkPolicy(policy) => {
                live_settings::replace_policy(node, &job, policy).await?;
                report(&job).await
            }
            LifecycleRequest::Refresh => {
                refresh::refresh(node, &job).await?;
                report(&job).await
            }
            LifecycleRequest::AddContainer(own) => {
                let name = Box::pin(added::add(node, &job, *own)).await?;
                let mut report = report(&job).await?;
                report.job.name = format!("{}/{name}", report.job.name);
                report.job.id.container = Some(name);
                Ok(report)
            }
            LifecycleRequest::Container(name, action) => {
                let warnings = Box::pin(added::act(node, &Part::new(Arc::clone(&job), Some(&name))?, action)).await?;
                let mut report = report(&job).await?;
                report.warnings = warnings;
                Ok(report)
            }
            LifecycleRequest::Convert(wanted) => convert::convert(node, &job, wanted).await,
            LifecycleRequest::Revert { copy } => {
                let (node, job) = (Arc::clone(node), Arc::clone(&job));
                // It goes on if the client disconnects.
                task::spawn(async move { revert(&node, &job, copy).await }).await.map_err(ApiError::internal)?
            }
            LifecycleRequest::Describe => {
                let (description, report) = (job.handle.description(), report(&job).await?);
                let own = if job.handle.state().is_retired { Vec::new() } else { description.own_volumes() };
                describe(&node.store, &description.id, report, job.definition(), &own).await
            }
        }
    };
    // Boxed, because this future would add much to the size of every connection's task.
    Box::pin(handled).await
}

/// Removes a job that has exited on any node, is checkpointed, or was lost with its node.
///
/// # Errors
/// If there is no such job, or it runs or waits to be restarted.
pub(crate) async fn remove(node: &Arc<Node>, selector: &str) -> Result<(), ApiError> {
    let found = locate::find(node, selector).await?;
    // Such a job's volumes stay: a checkpoint file can still be restored, and a stale copy may be the last.
    if let Some(mut records) = locate::without_node(&node.store, &found).await {
        if records.lost().is_some() {
            // The command can be repeated if this receipt can't be saved, which is not so after the removal.
            receipts::stop_lost(node, &records).await?;
            records = Records::read(&node.store, &records.id).await?;
            if records.lost().is_none() {
                let message =
                    format!("job {} has just returned with node {}, and stays stopped", found.label(), found.node);
                return Err(ApiError::new(ErrorKind::Conflict, message).hint("repeat the command"));
            }
        }
        return tombstones::bury(node, &records).await;
    }
    if found.node == node.name {
        return remove_here(node, found.id).await;
    }
    let removed = async {
        let peer = connect(node, &found).await?;
        Ok::<_, ApiError>(node.peers.request_without_timeout(peer, request::Remove { id: found.id }).await?)
    };
    match removed.await {
        Err(error) if error.kind == ErrorKind::Unavailable && silent_owner::has_lease(node, &found).await => {
            let (job, name, owner) = (found.label(), &found.name, &found.node);
            Err(ApiError::new(
                ErrorKind::Conflict,
                format!("job {job} may still run on node {owner}, which doesn't respond"),
            )
            .hint(format!("stop it first: migd stop {name}; or stop and remove it: migd rm -f {name}")))
        }
        result => result,
    }
}

/// Removes a job that has exited on this node, with its log, its reservation and its own volumes.
///
/// # Errors
/// As [`remove`].
#[boxed]
pub async fn remove_here(node: &Node, id: JobId) -> Result<(), ApiError> {
    let handle = node.jobs.handle(id).ok_or_else(|| absent(node, id))?;
    handle.request(Request::Remove, "removed").await.map(drop)
}

async fn find_here(node: &Node, id: JobId) -> Result<Arc<LocalJob>, ApiError> {
    let job = node.jobs.get(id).ok_or_else(|| absent(node, id))?;
    // The source reports the end of a migration before this node has seen it.
    job.await_arrival().await;
    Ok(job)
}

/// The error for a job that the store lists on this node. It has not ceased to exist just because it isn't here.
fn absent(node: &Node, id: JobId) -> ApiError {
    node.jobs.request_sweep();
    ApiError::new(ErrorKind::Conflict, format!("job {id} is not on node {} at this moment", node.name))
        .hint("repeat the command; `migd ps -a` shows where the job is")
}

/// Connects to a job's node, and returns its address.
async fn connect(node: &Node, job: &Located) -> Result<std::net::SocketAddr, ApiError> {
    let connected = async {
        let peer = node.members.find(&job.node).await?.peer;
        node.peers.features(peer).await?;
        Ok(peer)
    };
    connected.await.map_err(|error: ApiError| {
        let message = format!("job {} is on node {}: {}", job.label(), job.node, error.message);
        ApiError { kind: ErrorKind::Unavailable, message, ..error }
    })
}

async fn forward(node: &Arc<JobContext>, job: Located, request: LifecycleRequest) -> Result<LifecycleReport, ApiError> {
    let peer = connect(node, &job).await?;
    Ok(node.peers.request_without_timeout(peer, request::Lifecycle { id: job.id, request }).await?)
}

/// As [`handle`], for a job that is lost or in a checkpoint file.
async fn handle_without_node(
    node: &Arc<JobContext>,
    records: &Records,
    request: LifecycleRequest,
) -> Result<LifecycleReport, ApiError> {
    let missing = || locate::not_found(records.id.as_str());
    let (job, entry) = records.job().zip(locate::entry_of(records)).ok_or_else(missing)?;
    let (name, former) = (&job.name, &job.owner.node);
    let conflict =
        |state: String, hint: String| Err(ApiError::new(ErrorKind::Conflict, format!("job {name} {state}")).hint(hint));
    let (target, recovery) = match request {
        LifecycleRequest::Describe | LifecycleRequest::Report => {
            let definition = StoredDefinition::read(&node.store, &job.id).await?.map(|stored| stored.definition);
            return describe(&node.store, &job.id, LifecycleReport::new(entry), definition, &[]).await;
        }
        _ if former == IN_FILE => {
            return conflict("is in a checkpoint file".into(), "restore it: migd restore FILE".into());
        }
        LifecycleRequest::Stop(_) => {
            return receipts::stop_lost(node, records).await.map(|()| LifecycleReport::new(entry));
        }
        LifecycleRequest::Restart(_) => (None, Recovery::default()),
        LifecycleRequest::Start { node } => (node, Recovery::default()),
        LifecycleRequest::Recover { node, recovery } => (node, recovery),
        _ => return conflict(format!("was lost with node {former}"), format!("start it first: migd start {name}")),
    };
    Ok(LifecycleReport::new(failover::start(node, job, target.as_deref(), recovery).await?))
}

async fn describe(
    store: &Store,
    id: &JobId,
    mut report: LifecycleReport,
    definition: Option<JobDefinition>,
    own_volumes: &[String],
) -> Result<LifecycleReport, ApiError> {
    let deleted = own_volumes::unshared(store, id, own_volumes).await?;
    report.own_volumes = deleted.iter().map(|volume| volume.record.name().to_owned()).collect();
    report.definition = definition.map(Box::new);
    Ok(report)
}

async fn stop(node: &Node, job: &Arc<LocalJob>, options: StopOptions) -> Result<LifecycleReport, ApiError> {
    let termination = termination(job, options);
    let limit = Duration::from_millis(termination.timeout_ms).saturating_add(EXIT_TIMEOUT);
    let stopped = tokio::time::timeout(limit, job.handle.request(Request::Stop(termination), "stopped")).await;
    let stopped = stopped
        .map_err(|_| survives(&job.label(), &node.name).hint(format!("see {}", job.paths.shim_log().display())))?;
    stopped.map_err(|error| match error.kind {
        ErrorKind::Unavailable if job.handle.description().has_failover() => error.hint(format!(
            "until then the job may fail over; to prevent that, on another node: migd stop {}",
            job.file.spec.name
        )),
        _ => error,
    })?;
    // The job may have been restarted before the request was admitted.
    let job = node.jobs.get(job.id()).unwrap_or_else(|| Arc::clone(job));
    job.wait(EXIT_TIMEOUT, |phase| matches!(phase, Phase::Ended(_))).await;
    let report = report(&job).await?;
    if job.handle.description().lifecycle().remove_after_ms.is_some() {
        // The job's exit may have removed it already.
        let _ = job.handle.request(Request::Remove, "removed").await;
    }
    // Alternating `stop` and `run` must not use up addresses.
    for other in node.jobs.all().iter().take_while(|other| other.file.spec.created_ms < job.file.spec.created_ms) {
        if other.file.spec.name == job.file.spec.name
            && other.handle.state().version.intent == Intent::Stop
            && let Err(error) = other.handle.request(Request::Unreserve, "superseded").await
        {
            tracing::warn!(job = other.label(), %error, "can't release the addresses of the earlier job");
        }
    }
    Ok(report)
}

fn termination(job: &LocalJob, options: StopOptions) -> Termination {
    let default = lifecycle::Definition::termination(&job.handle.description());
    Termination {
        signal: options.signal.unwrap_or(default.signal),
        timeout_ms: options.timeout_ms.unwrap_or(default.timeout_ms),
    }
}

fn survives(job: &str, node: &str) -> ApiError {
    let seconds = EXIT_TIMEOUT.as_secs();
    ApiError::new(ErrorKind::Unavailable, format!("job {job} on node {node} has not exited {seconds} s after SIGKILL"))
}

/// Starts a job of this node, here or on node `target`. A job that runs is left as it is.
async fn start(
    node: &Arc<JobContext>,
    job: &LocalJob,
    target: Option<String>,
    recovery: Recovery,
) -> Result<LifecycleReport, ApiError> {
    let (id, name) = (job.id(), &job.file.spec.name);
    locate::await_release(&node.jobs, id).await;
    if let Some(target) = target.filter(|target| *target != node.name) {
        let conflict = |state: &str| {
            ApiError::new(ErrorKind::Conflict, format!("job {} on node {} {state}", job.label(), node.name))
        };
        if job.ended().is_none() {
            return Err(conflict("is running").hint(format!("to migrate it: migd move {name} {target}")));
        }
        if job.restart_at_ms().is_some() {
            return Err(conflict("waits to be restarted")
                .hint(format!("stop it first: migd stop {name} && migd start {name} --on {target}")));
        }
        let definition = job.handle.description().require_definition("started")?;
        let choice = match search::means_best(&node.placement, &target) {
            true => Some(launch::search(node, &definition, |_| true).await.reserve_best().await?),
            false => None,
        };
        let target = choice.as_ref().map_or(&target, |choice| &choice.name);
        if *target != node.name {
            return start_on(node, job, target, recovery).await;
        }
    }
    let reply = job.handle.request(Request::Start(StartOptions { recovery, ..StartOptions::default() }), "started");
    let mut report = started(node, launch::await_start(&node.jobs, id, reply).await?);
    if let (new, old) = (report.job.address, job.file.address)
        && new != old
    {
        report.warnings.push(format!("job {name} has the address {new}, because {old} was given to another job"));
    }
    Ok(report)
}

async fn revert(
    node: &Arc<JobContext>,
    job: &Arc<LocalJob>,
    copy: Option<String>,
) -> Result<LifecycleReport, ApiError> {
    let failed =
        |context: String| move |error: ApiError| ApiError { message: format!("{context}: {}", error.message), ..error };
    let label = job.label();
    let reverted = revert::switch(node, job, copy).await.map_err(failed(format!("can't revert job {label}")))?;
    let context = format!("the volumes of job {label} were reverted, but it doesn't start on node {}", reverted.node);
    let job = node.jobs.get(job.id()).unwrap_or_else(|| Arc::clone(job));
    let mut report = start(node, &job, Some(reverted.node), Recovery::default()).await.map_err(failed(context))?;
    report.warnings.extend(reverted.notes);
    Ok(report)
}

/// The report about a run that has just started on this node.
fn started(node: &Node, entry: api::JobView) -> LifecycleReport {
    let mut report = LifecycleReport::new(entry);
    report.warnings.extend(node.jobs.get(report.job.id.job).iter().flat_map(|job| refresh::outdated(&job.storage())));
    report
}

/// Hands a job to another node and starts it there. If that fails, the job returns.
async fn start_on(
    node: &Arc<JobContext>,
    job: &LocalJob,
    target: &str,
    recovery: Recovery,
) -> Result<LifecycleReport, ApiError> {
    if failed_disks::of_state(&node.storage).await {
        return Ok(LifecycleReport::new(Box::pin(handover::start(node, job.id(), target, recovery)).await?));
    }
    relocate::between(&node.storage, job.id(), &node.name, target).await?;
    let moved = Located { node: target.to_owned(), ..Located::of_local(job) };
    let started = forward(node, moved, LifecycleRequest::Recover { node: None, recovery }).await;
    if started.is_err()
        && let Err(error) = relocate::between(&node.storage, job.id(), target, &node.name).await
    {
        tracing::warn!(job = job.label(), node = target, %error, "the job stays on the node where it did not start");
    }
    started
}

async fn update(
    node: &Arc<JobContext>,
    job: &LocalJob,
    changes: JobUpdate,
    constraints: ConstraintUpdate,
) -> Result<LifecycleReport, ApiError> {
    let (reservation, job) = locate::reserve(&node.jobs, job, "updated").await?;
    let refused = |error: ApiError| ApiError {
        message: format!("can't update job {} on node {}: {}", job.label(), node.name, error.message),
        ..error
    };
    let (description, before) = (job.handle.description(), job.spec().isolation.limits);
    let (limits, wanted) = (changes.apply_to(before), constraints.clone());
    let edit = move |definition: &mut JobDefinition| {
        definition.request.isolation.limits = limits;
        wanted.apply_to(&mut definition.constraints);
        changes.restart.into_iter().for_each(|policy| definition.set_restart_policy(policy));
    };
    let mut definition = match changes.restart {
        Some(_) => Some(description.require_definition("given a restart policy")?),
        None if !constraints.is_empty() => Some(description.require_definition("given constraints")?),
        None => job.definition(),
    };
    if let Some(definition) = &mut definition {
        edit(definition);
        definition.check().map_err(|problem| refused(ApiError::new(ErrorKind::Invalid, problem)))?;
        restart_record::encode(definition).map_err(refused)?;
    }
    if limits != before {
        Part::of_container(Arc::clone(&job), None).map_err(refused)?;
        node.machine.refuse_limits(&limits).map_err(refused)?;
    }
    // A job that may be restarted on another node must find the change there.
    let is_local = changes.restart.is_none() && description.policy() == api::RestartPolicy::No;
    let save = job.handle.redefine(if is_local { Durability::Disk } else { Durability::Store }, move |description| {
        description.change(edit);
        description.change_spec(|spec| spec.isolation.limits = limits);
    });
    let saved =
        if limits == before { save.await } else { live_settings::change(&job, Setting::Limits(limits), save).await };
    saved.map_err(refused)?;
    drop(reservation);
    let mut report = report(&job).await?;
    if let Some(definition) = definition.filter(|_| !constraints.is_empty() && job.ended().is_none())
        && let Ok(Err(violation)) = admission::check(&node.placement, &admission::applicant(&definition)).await
    {
        let name = &job.file.spec.name;
        let cause = obstacles::of_violation(name, &node.name, &violation, true).message;
        report
            .warnings
            .push(format!("job {name} stays where it is, although {cause}; to move it: migd move {name} best"));
    }
    Ok(report)
}

async fn update_standby(node: &Node, job: &LocalJob, changes: StandbyUpdate) -> Result<LifecycleReport, ApiError> {
    let _reservation = job.handle.request(Request::Begin(Operation::Update), "updated").await?;
    let mut definition = job.handle.description().require_definition("given a standby copy")?;
    definition.update_standby(&changes).and_then(|()| definition.check()).map_err(|problem| {
        ApiError::new(ErrorKind::Invalid, format!("can't update job {} on node {}: {problem}", job.label(), node.name))
    })?;
    launch::check_standby(node, &definition).await?;
    failover_options::check(&job.file.spec.name, &node.name, &definition, &job.storage())?;
    if let Some(cause) =
        failover_options::home_sockets(node, job).filter(|_| changes.failover == Some(api::Failover::Auto))
    {
        let message =
            format!("job {} on node {} can't fail over automatically: {}", job.label(), node.name, cause.message);
        return Err(ApiError { message, ..cause });
    }
    restart_record::encode(&definition)?;
    // The changes have just been checked.
    let edit = move |definition: &mut JobDefinition| drop(definition.update_standby(&changes));
    job.handle.redefine(Durability::Store, move |description| description.change(edit)).await?;
    report(job).await
}

async fn relabel(node: &Node, job: &LocalJob, change: api::Relabeling) -> Result<LifecycleReport, ApiError> {
    let _reservation = job.handle.request(Request::Begin(Operation::Update), "relabeled").await?;
    let mut definition = job.handle.description().require_definition("relabeled")?;
    let refused = |kind, problem| {
        ApiError::new(kind, format!("can't relabel job {} on node {}: {problem}", job.label(), node.name))
    };
    if let Some((key, value)) = change.expected.iter().find(|(key, value)| definition.labels.get(*key) != Some(value)) {
        return Err(refused(ErrorKind::Conflict, format!("it doesn't have the label {key}={value}")));
    }
    definition.labels.extend(change.new.clone());
    definition.check().map_err(|problem| refused(ErrorKind::Invalid, problem))?;
    restart_record::encode(&definition)?;
    let edit = move |definition: &mut JobDefinition| definition.labels.extend(change.new);
    job.handle.redefine(Durability::Store, move |description| description.change(edit)).await?;
    report(job).await
}

async fn report(job: &LocalJob) -> Result<LifecycleReport, ApiError> {
    let moved = || {
        let message = format!("job {} has just left node {}", job.label(), job.file.node.name);
        ApiError::new(ErrorKind::Conflict, message).hint("repeat the command")
    };
    job.view().await.map(LifecycleReport::new).ok_or_else(moved)
}
