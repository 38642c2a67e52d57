//! Checks a migration before it begins, by querying the job's shim and the actual target.
//!
//! Migrations, `move --dry-run`, `drain` and `inspect` all use these checks, so they agree. Nothing is changed on
//! either node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, ErrorKind, FilePlan, JobStorage, MigrationCheck, MigrationOptions, NodeAddress, Obstacle, Prevented,
    Survey, Usage,
};
use balance::placement::Violation;
use checkpoint::Mismatch;
use cluster_addr::JobRecord;
use daemon_cluster::network::{self, gateway};
use daemon_node::machine::checks;
use daemon_node::node::locate;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::obstacles::{self, Participants, Reason};
use daemon_node::peer::client::LAUNCH_TIMEOUT;
use daemon_node::peer::protocol::{Admission, Arriving, MoveOffer};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use daemon_storage::attach;
use daemon_storage::job_root::JobRoot;
use daemon_storage::plan::Subject;
use daemon_storage::send::FileTransfer;
use volumes::Time;

use super::context::MigrationContext;
use super::{libraries, relay, tcp_engine};

/// How long a migration waits for a job to finish reading a directory.
const HALF_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval of that wait.
const HALF_READ_STEP: Duration = Duration::from_millis(50);

/// A migration that has been checked.
pub(crate) struct Checked {
    /// The result.
    pub report: MigrationCheck,
    /// The job's record.
    pub record: JobRecord,
    /// The job's storage with the options of the migration.
    pub storage: JobStorage,
    /// The file transfer and its plan, unless an obstacle has ended the checks before.
    pub departure: Option<FileTransfer>,
    /// How long the cluster store takes to respond to the target.
    pub store_latency: Option<Duration>,
    /// See [`check_copy`].
    pub after_copy: Option<request::Admit>,
}

/// Looks up the target of a migration from this node.
///
/// # Errors
/// If there is no such node, or a problem on this node or in the tunnel prevents migrations.
pub(crate) async fn find_target(node: &Arc<MigrationContext>, to: &str) -> Result<NodeAddress, ApiError> {
    node.refuse_if_faulty(Prevented::Move)?;
    let target = node.members.find(to).await?;
    if let Some(finding) = network::paths::prove(&node.network, to).await {
        return Err(checks::refusal(&finding));
    }
    Ok(NodeAddress { name: target.name, peer: target.peer, hops: target.hops })
}

/// Checks the migration of a job on any node to node `to`, without performing it.
///
/// # Errors
/// If a node or the store doesn't respond.
#[boxed]
pub async fn dry_run(
    node: &Arc<MigrationContext>,
    job: &locate::Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<MigrationCheck, ApiError> {
    if job.node == node.name {
        let job = locate::local(&node.jobs, &job.id)?;
        let target = find_target(node, to).await?;
        return Ok(check(node, &job, &target, options).await?.report);
    }
    let owner = node.members.find(&job.node).await?;
    let request = request::CheckMigration { id: job.id.clone(), node: to.to_owned(), options: options.clone() };
    Ok(node.peers.request_without_timeout(owner.peer, request).await?)
}

/// The obstacle of a job that has no shim that could migrate it.
async fn shim_obstacle(job: &LocalJob, Participants { job: name, target, .. }: &Participants) -> Option<Obstacle> {
    if job.ended().is_some() && job.restart_at_ms().is_some() {
        let remedy = format!(
            "wait until it runs, or start it on the target: migd stop {name} && migd start {name} --on {target}"
        );
        return Some(Obstacle::new("restarting", "the job has exited and waits to be restarted").remedy(remedy));
    }
    job.shim().require_supported().await.err().map(Obstacle::from)
}

/// The obstacle of a migration after which a job with automatic failover could no longer fail over.
fn failover_obstacle(
    job: &LocalJob,
    record: &JobRecord,
    storage: &JobStorage,
    options: &MigrationOptions,
    Participants { job: name, target, .. }: &Participants,
) -> Option<Obstacle> {
    let definition = job.definition().filter(|definition| !definition.failover.is_manual())?;
    if options.sockets == api::SocketPlacement::Home && record.home.is_none() {
        let message = format!("job {name} has --failover auto, whose lease wouldn't cover the node with its sockets");
        let remedy =
            format!("migrate them too: migd move {name} {target}; or first: migd update --failover manual {name}");
        return Some(Obstacle::new("home_sockets", message).remedy(remedy));
    }
    let has_more = storage.volumes().count() > job.storage().volumes().count();
    let error = daemon_jobs::failover_options::problem(name, target, &definition, storage).filter(|_| has_more)?;
    let message = format!("job {name} could no longer fail over automatically: {}", error.message);
    Some(Obstacle::new("invalid_volume", message).remedy(error.hint))
}

/// Checks the migration of a job of this node.
///
/// # Errors
/// If the target, the store or the shim doesn't respond.
pub(crate) async fn check(
    node: &Arc<MigrationContext>,
    job: &LocalJob,
    target: &NodeAddress,
    options: &MigrationOptions,
) -> Result<Checked, ApiError> {
    let _for_files = node.peers.connect_ahead(target.peer);
    let participants =
        Participants { job: job.file.spec.name.clone(), source: node.name.clone(), target: target.name.clone() };
    let (mut storage, invalid) = match attach::with_directories(&node.storage, job, &options.volumes).await {
        Ok(storage) => (storage, None),
        Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
        Err(error) => (job.storage(), Some(Obstacle::new("invalid_volume", error.message).remedy(error.hint))),
    };
    storage.ship |= options.ship;
    storage.allow_lock_gap |= options.allow_lock_gap;
    storage.close_sockets.extend(options.close_sockets.iter().cloned());
    storage.close_sockets.sort();
    storage.close_sockets.dedup();
    if let Some(obstacle) = shim_obstacle(job, &participants).await {
        let mut report = report(&participants.job, &participants.source, &participants.target, &Survey::default());
        report.obstacles.push(obstacle);
        let record = locate::record(&node.store, job.id()).await?;
        return Ok(Checked { report, record, storage, departure: None, store_latency: None, after_copy: None });
    }
    let (record, survey) = tokio::join!(locate::record(&node.store, job.id()), survey(job, &storage));
    let (record, survey) = (record?, survey?);
    let mut report = report(&participants.job, &participants.source, &participants.target, &survey);
    report.obstacles.extend(invalid.or_else(|| failover_obstacle(job, &record, &storage, options, &participants)));
    tcp_engine::check_switch(job, options, &survey, &mut report);
    let constraints = job.constraints();
    if constraints.pin {
        report.obstacles.push(participants.obstacle(Reason::Constraint(Violation::Pinned)));
    }
    let mut checked = Checked { report, record, storage, departure: None, store_latency: None, after_copy: None };
    if constraints.pin || awaits_pages(&checked.report.obstacles) {
        return Ok(checked);
    }
    let unreachable = |error| {
        let error = ApiError::from(error);
        ApiError {
            message: format!("can't move job {}: node {}: {}", job.label(), target.name, error.message),
            ..error
        }
    };
    node.peers.features(target.peer).await.map_err(unreachable)?;
    if let Some(obstacle) = tcp_engine::obstacle(job, &checked.record, options, &participants) {
        checked.report.obstacles.push(obstacle);
        return Ok(checked);
    }
    let definition = tcp_engine::on_target(job, options);
    if survey.needs_gateway
        && let Some(failure) =
            gateway::commands::sync_node(&node.network, target).await?.and_then(|health| health.failure)
    {
        let reason = Reason::Fault(gateway::failure_finding(&target.name, &failure));
        checked.report.obstacles.push(participants.obstacle(reason));
    }
    let relay_to = relay::relay_to(node, &checked.record, options.sockets).await?;
    let offer = MoveOffer {
        spec: job.spec(),
        record: checked.record.clone(),
        source: node.address(),
        relay_to,
        migration: None,
        storage: checked.storage.clone(),
        definition: definition.filter(|definition| !constraints.is_empty() || definition.tcp.is_some()),
        restarts: 0,
        state: None,
        trail: Default::default(),
    };
    let ignores_identity = options.ignore_file_identity || checked.storage.ignore_file_identity;
    checked.after_copy = (!ignores_identity && libraries::are_copied(&survey.offer, &checked.storage))
        .then(|| request::Admit(Box::new(offer.clone()), survey.offer.clone().into()));
    let request = request::Admit(Box::new(offer), survey.offer.into());
    let admission =
        async { node.peers.request_within(target.peer, request, LAUNCH_TIMEOUT).await.map_err(unreachable) };
    let plan = async {
        let needs_files_closed = checked.storage.volumes().next().is_some()
            || survey
                .files
                .iter()
                .any(|file| matches!(file.usage, Usage::Fifo | Usage::Socket | Usage::Append | Usage::Write));
        let arriving = Arriving { job: Some(job.id().to_owned()), needs_files_closed, ..Arriving::default() };
        let subject = Subject {
            id: job.id().to_owned(),
            started: Time::from_unix_ms(job.file.spec.created_ms),
            participants: participants.clone(),
            root: JobRoot::of(job).await?,
            ignores_identity,
        };
        let departure =
            match FileTransfer::connect(&node.storage, target, arriving, subject, checked.storage.clone()).await? {
                Ok(departure) => departure,
                Err(obstacle) => return Ok(Err(obstacle)),
            };
        let files = survey.files;
        let planned = departure
            .with(|planner| (planner.plan(files), planner.disk_bytes(), planner.notes.clone(), planner.file_plan()));
        let planned = planned.await?;
        Ok::<_, ApiError>(Ok((departure, planned)))
    };
    let (admission, plan) = tokio::join!(admission, plan);
    let Admission { obstacles, mut mismatches, avoided_by, store_latency, socket_memory_max, notes } = admission?;
    checked.report.notes.extend(notes);
    checked.store_latency = store_latency;
    if let Some(other) = avoided_by {
        node.placement.note_avoided(&participants.job, &target.name, &other);
    }
    checked.report.obstacles.extend(obstacles);
    if ignores_identity {
        libraries::accept_risk(&mut checked.report);
    }
    if let Some(max_bytes) = socket_memory_max.filter(|max| survey.socket_memory_bytes > *max) {
        let reason = Reason::SocketMemory { bytes: survey.socket_memory_bytes, max_bytes };
        checked.report.obstacles.push(participants.obstacle(reason));
    }
    let plan = plan?.map_err(|obstacle| checked.report.obstacles.push(obstacle)).ok();
    if let Some((departure, (mut obstacles, disk_bytes, notes, plan))) = plan {
        if is_half_read(&obstacles) {
            obstacles = resurvey(job, &departure, &checked.storage).await?;
        }
        let is_copied = |program: &str| plan.copies(std::path::Path::new(program));
        mismatches.retain(|mismatch| !matches!(mismatch, Mismatch::MissingProgram { path, .. } if is_copied(path)));
        // The plan of a refused migration may lack the copies.
        if obstacles.is_empty() {
            let Participants { job, source, target } = &participants;
            obstacles.extend(survey.locks.iter().filter_map(|lock| lock.obstacle(&plan, job, source, target)));
        }
        checked.report.obstacles.extend(obstacles);
        checked.report.notes.extend(notes);
        (checked.report.disk_bytes, checked.departure) = (disk_bytes, Some(departure));
    }
    checked
        .report
        .obstacles
        .extend(mismatches.into_iter().map(|mismatch| participants.obstacle(Reason::Mismatch(mismatch))));
    Ok(checked)
}

/// Has the target search for [`libraries`], once it has the job's volumes.
///
/// # Errors
/// If the target doesn't respond.
pub(crate) async fn check_copy(
    node: &MigrationContext,
    target: &NodeAddress,
    request: request::Admit,
) -> Result<Vec<Obstacle>, ApiError> {
    let mut obstacles = node.peers.request_within(target.peer, request, LAUNCH_TIMEOUT).await?.obstacles;
    obstacles.retain(|obstacle| obstacle.code == libraries::CODE);
    Ok(obstacles)
}

/// Adds the files that the job has opened since its plan was made. Waits for it to finish reading a directory.
///
/// # Errors
/// If the shim doesn't respond.
pub(crate) async fn resurvey(
    job: &LocalJob,
    departure: &FileTransfer,
    storage: &JobStorage,
) -> Result<Vec<Obstacle>, ApiError> {
    let deadline = tokio::time::Instant::now() + HALF_READ_TIMEOUT;
    loop {
        let files = survey(job, storage).await?.files;
        let obstacles = departure.with(|planner| planner.add(files)).await?;
        if !is_half_read(&obstacles) || tokio::time::Instant::now() > deadline {
            return Ok(obstacles);
        }
        tokio::time::sleep(HALF_READ_STEP).await;
    }
}

/// Whether the only obstacles are directories that the job is reading.
pub(crate) fn is_half_read(obstacles: &[Obstacle]) -> bool {
    !obstacles.is_empty() && obstacles.iter().all(|obstacle| obstacle.code == obstacles::HALF_READ)
}

/// Whether the job can't migrate yet because pages are still on the source of its last migration.
pub(crate) fn awaits_pages(obstacles: &[Obstacle]) -> bool {
    obstacles.iter().any(|obstacle| obstacle.code == Obstacle::POST_COPY_PENDING)
}

/// Whether an obstacle is a transient state of the job's processes, which may be over by the pause.
pub(crate) fn is_momentary(obstacle: &Obstacle) -> bool {
    obstacle.transient && obstacle.target.is_none()
}

/// Asks a job's shim for the job's obstacles and the files that it uses.
///
/// # Errors
/// If the shim doesn't respond.
pub(crate) async fn survey(job: &LocalJob, storage: &JobStorage) -> Result<Survey, ApiError> {
    job.shim().survey(covering(storage)).await.map_err(|error| match job.status().phase {
        Phase::Running => error,
        _ => ApiError::new(ErrorKind::Conflict, format!("job {} is starting, is migrating or has exited", job.label())),
    })
}

/// A plan that covers only the job's mounts.
pub(crate) fn covering(storage: &JobStorage) -> FilePlan {
    let mut plan = FilePlan::default();
    let on_disk = storage.mounts.iter().filter(|mount| mount.source != api::Source::Tmpfs);
    plan.covered = on_disk.map(|mount| PathBuf::from(&mount.target).into()).collect();
    (plan.close_sockets, plan.allows_lock_gap) = (storage.close_sockets.clone(), storage.allow_lock_gap);
    plan
}

fn report(job: &str, from: &str, to: &str, survey: &Survey) -> MigrationCheck {
    let mut report = MigrationCheck::default();
    (report.job, report.from, report.to) = (job.to_owned(), from.to_owned(), to.to_owned());
    (report.obstacles, report.memory_bytes) = (survey.obstacles.clone(), survey.memory_bytes);
    report.notes.clone_from(&survey.process_warnings);
    report
}
