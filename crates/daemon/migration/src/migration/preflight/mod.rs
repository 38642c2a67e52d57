//! Checks a migration before it begins, by querying the job's shim and the actual target.
//!
//! An obstacle that shows only in the pause costs the job downtime, and one that is never noticed costs it data. For
//! example, a job writes to `/srv/db/wal`, and the target has a file of that name on a disk of its own. The restore would
//! succeed, and the job would continue in the wrong file. Only the two nodes together can tell, so the preflight asks both:
//!
//! 1. The job's shim *surveys* the running job: the state that can't migrate at all, the job's needs, and its files.
//! 2. The target *admits* the job, or names what it lacks: a CPU feature, a program, a label, memory.
//! 3. At the same time, the two daemons *plan* the files. Each is proven shared or equal, or will be copied or created, or
//!    is an obstacle.
//!
//! The plan can remove a finding of the admission, because a program that the target lacks may be among the copies. The
//! checks continue after most obstacles, so that an operator sees them all at once.
//!
//! Migrations, `move --dry-run`, `drain` and `inspect` all use these checks, so they agree. Nothing is changed on either
//! node. The job keeps running and may open more files, so the plan is checked again in the pause.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`libraries`] | the target's files that the job would take for its loaded libraries |
//! | [`tcp_engine`] | the job's TCP engine on the target |
//! | [`prediction`] | the figures of a dry run |
//! | [`link_probe`] | measures the link for them |
//! | [`targets`] | finds the best node to which a running job can migrate |

pub(crate) mod libraries;
pub mod link_probe;
pub mod prediction;
pub(crate) mod targets;
pub(crate) mod tcp_engine;

use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, ErrorKind, FilePlan, HeldFile, JobStorage, MigrationCheck, MigrationOptions, NodeAddress, Obstacle,
    Prevented, Survey, Usage,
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
use daemon_node::peer::{PeerError, request};
use daemon_node::task::boxed;
use daemon_storage::attach;
use daemon_storage::files::job_files::JobFiles;
use daemon_storage::files::job_root::JobRoot;
use daemon_storage::plan::Subject;
use daemon_storage::transfer::send::FileTransfer;
use volumes::Time;
use volumes::transfer::Purpose;

use super::context::MigrationContext;
use super::links::relay;

/// How long a migration waits for a job to finish reading a directory.
const HALF_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval of that wait.
const HALF_READ_STEP: Duration = Duration::from_millis(50);

/// A migration that has been checked.
pub(crate) struct Checked {
    pub report: MigrationCheck,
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
#[boxed]
pub async fn dry_run(
    node: &Arc<MigrationContext>,
    job: &locate::Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<MigrationCheck, ApiError> {
    if job.node == node.name {
        let job = locate::local(&node.jobs, job.id)?;
        let target = find_target(node, to).await?;
        return Ok(check(node, &job, &target, options).await?.report);
    }
    let owner = node.members.find(&job.node).await?;
    let request = request::CheckMigration { id: job.id, node: to.to_owned(), options: options.clone() };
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
    let error = daemon_jobs::run::failover_options::problem(name, target, &definition, storage).filter(|_| has_more)?;
    let message = format!("job {name} could no longer fail over automatically: {}", error.message);
    Some(Obstacle::new("invalid_volume", message).remedy(error.hint))
}

/// Checks the migration of a job of this node. Fails if the target, the store or the shim doesn't respond.
pub(crate) async fn check(
    node: &Arc<MigrationContext>,
    job: &LocalJob,
    target: &NodeAddress,
    options: &MigrationOptions,
) -> Result<Checked, ApiError> {
    let _for_files = node.peers.connect_ahead(target.peer);
    let participants =
        Participants { job: job.file.spec.name.clone(), source: node.name.clone(), target: target.name.clone() };
    Preflight { node, job, target, options, participants }.run().await
}

/// The migration that is being checked.
struct Preflight<'a> {
    node: &'a Arc<MigrationContext>,
    job: &'a LocalJob,
    target: &'a NodeAddress,
    options: &'a MigrationOptions,
    participants: Participants,
}

/// The result of comparing the job's files with the target's.
struct PlannedFiles {
    transfer: FileTransfer,
    plan: FilePlan,
    obstacles: Vec<Obstacle>,
    notes: Vec<String>,
    disk_bytes: u64,
}

impl Preflight<'_> {
    async fn run(&self) -> Result<Checked, ApiError> {
        let Preflight { node, job, options, participants, .. } = self;
        let (storage, invalid) = self.storage().await?;
        if let Some(obstacle) = shim_obstacle(job, participants).await {
            let record = locate::record(&node.store, job.id()).await?;
            let mut checked = self.begin(record, storage, &Survey::default());
            checked.report.obstacles.push(obstacle);
            return Ok(checked);
        }
        let (record, survey) = tokio::join!(locate::record(&node.store, job.id()), survey(job, &storage));
        let (record, survey) = (record?, survey?);
        let invalid = invalid.or_else(|| failover_obstacle(job, &record, &storage, options, participants));
        let mut checked = self.begin(record, storage, &survey);
        checked.report.obstacles.extend(invalid);
        tcp_engine::check_switch(job, options, &survey, &mut checked.report);
        if job.constraints().pin {
            checked.report.obstacles.push(participants.obstacle(Reason::Constraint(Violation::Pinned)));
        } else if !awaits_pages(&checked.report.obstacles) {
            self.check_target(&mut checked, survey).await?;
        }
        Ok(checked)
    }

    /// The job's storage with the options of the migration, and the obstacle if one of those is invalid.
    async fn storage(&self) -> Result<(JobStorage, Option<Obstacle>), ApiError> {
        let Preflight { node, job, options, .. } = self;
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
        Ok((storage, invalid))
    }

    /// The result so far, with what the shim has found.
    fn begin(&self, record: JobRecord, storage: JobStorage, survey: &Survey) -> Checked {
        let Participants { job, source: from, target: to } = self.participants.clone();
        let report = MigrationCheck {
            job,
            from,
            to,
            obstacles: survey.obstacles.clone(),
            memory_bytes: survey.memory_bytes,
            notes: survey.process_warnings.clone(),
            ..MigrationCheck::default()
        };
        Checked { report, record, storage, departure: None, store_latency: None, after_copy: None }
    }

    async fn check_target(&self, checked: &mut Checked, mut survey: Survey) -> Result<(), ApiError> {
        let Preflight { node, job, target, options, participants } = self;
        node.peers.features(target.peer).await.map_err(|error| self.unreachable(error))?;
        if let Some(obstacle) = tcp_engine::obstacle(job, &checked.record, options, participants) {
            checked.report.obstacles.push(obstacle);
            return Ok(());
        }
        if survey.needs_gateway
            && let Some(failure) = gateway::commands::sync_node(&node.network, target).await?.failure
        {
            let reason = Reason::Fault(gateway::failure_finding(&target.name, &failure));
            checked.report.obstacles.push(participants.obstacle(reason));
        }
        let awaits_libraries =
            !self.ignores_identity(&checked.storage) && libraries::are_copied(&survey.offer, &checked.storage);
        let offer = self.offer(&checked.record, &checked.storage).await?;
        let request = request::Admit(Box::new(offer), take(&mut survey.offer).into());
        checked.after_copy = awaits_libraries.then(|| request.clone());
        let (admission, files) = tokio::join!(
            node.peers.request_within(target.peer, request, LAUNCH_TIMEOUT),
            self.plan_files(&checked.storage, take(&mut survey.files))
        );
        let mut mismatches = self.note_admission(checked, admission.map_err(|error| self.unreachable(error))?, &survey);
        match files? {
            Ok(files) => {
                let is_copied = |program: &str| files.plan.copies(Path::new(program));
                mismatches.retain(|it| !matches!(it, Mismatch::MissingProgram { path, .. } if is_copied(path)));
                self.note_files(checked, files, &survey).await?;
            }
            Err(obstacle) => checked.report.obstacles.push(obstacle),
        }
        checked.report.obstacles.extend(mismatches.into_iter().map(|it| participants.obstacle(Reason::Mismatch(it))));
        Ok(())
    }

    /// The part of the job's offer on which its admission depends.
    async fn offer(&self, record: &JobRecord, storage: &JobStorage) -> Result<MoveOffer, ApiError> {
        let definition = tcp_engine::on_target(self.job, self.options);
        Ok(MoveOffer {
            spec: self.job.spec(),
            record: record.clone(),
            source: self.node.address(),
            relay_to: relay::relay_to(self.node, record, self.options.sockets).await?,
            migration: None,
            storage: storage.clone(),
            definition: definition.filter(|it| !it.constraints.is_empty() || it.tcp.is_some()),
            restarts: 0,
            state: None,
            trail: Default::default(),
        })
    }

    /// The inner error means that the target keeps one of its copies as it is.
    async fn plan_files(
        &self,
        storage: &JobStorage,
        files: Vec<HeldFile>,
    ) -> Result<Result<PlannedFiles, Obstacle>, ApiError> {
        let Preflight { node, job, target, participants, .. } = self;
        let is_replaced =
            |file: &HeldFile| matches!(file.usage, Usage::Fifo | Usage::Socket | Usage::Append | Usage::Write);
        let recorded = JobFiles::of_running(locate::local(&node.jobs, job.id())?, Purpose::Move).await?;
        let needs_files_closed = storage.volumes().next().is_some() || files.iter().any(is_replaced);
        let arriving = Arriving { job: Some(job.id()), needs_files_closed, ..Arriving::default() };
        let subject = Subject {
            id: job.id().to_string(),
            started: Time::from_unix_ms(job.file.spec.created_ms),
            participants: participants.clone(),
            root: JobRoot::of(job).await?,
            ignores_identity: self.ignores_identity(storage),
        };
        let transfer = match FileTransfer::connect(&node.storage, target, arriving, subject, storage.clone()).await? {
            Ok(transfer) => transfer,
            Err(obstacle) => return Ok(Err(obstacle)),
        };
        if let Some(recorded) = recorded {
            transfer.follow(recorded).await?;
        }
        let (obstacles, disk_bytes, notes, plan) = transfer
            .with(|planner| (planner.plan(files), planner.disk_bytes(), planner.notes.clone(), planner.file_plan()))
            .await?;
        Ok(Ok(PlannedFiles { transfer, plan, obstacles, notes, disk_bytes }))
    }

    /// Returns the mismatches, which the copy of the files may yet remove.
    fn note_admission(&self, checked: &mut Checked, admission: Admission, survey: &Survey) -> Vec<Mismatch> {
        let Admission { obstacles, mismatches, avoided_by, store_latency, socket_memory_max, notes } = admission;
        checked.report.notes.extend(notes);
        checked.report.obstacles.extend(obstacles);
        checked.store_latency = store_latency;
        if let Some(other) = avoided_by {
            self.node.placement.note_avoided(&self.participants.job, &self.target.name, &other);
        }
        if self.ignores_identity(&checked.storage) {
            libraries::accept_risk(&mut checked.report);
        }
        if let Some(max_bytes) = socket_memory_max.filter(|max| survey.socket_memory_bytes > *max) {
            let reason = Reason::SocketMemory { bytes: survey.socket_memory_bytes, max_bytes };
            checked.report.obstacles.push(self.participants.obstacle(reason));
        }
        mismatches
    }

    async fn note_files(&self, checked: &mut Checked, files: PlannedFiles, survey: &Survey) -> Result<(), ApiError> {
        let PlannedFiles { transfer, plan, mut obstacles, notes, disk_bytes } = files;
        if is_half_read(&obstacles) {
            obstacles = resurvey(self.job, &transfer, &checked.storage).await?;
        }
        // The plan of a refused migration may lack the copies.
        if obstacles.is_empty() {
            let Participants { job, source, target } = &self.participants;
            obstacles.extend(survey.locks.iter().filter_map(|lock| lock.obstacle(&plan, job, source, target)));
        }
        checked.report.obstacles.extend(obstacles);
        checked.report.notes.extend(notes);
        (checked.report.disk_bytes, checked.departure) = (disk_bytes, Some(transfer));
        Ok(())
    }

    fn ignores_identity(&self, storage: &JobStorage) -> bool {
        self.options.ignore_file_identity || storage.ignore_file_identity
    }

    fn unreachable(&self, error: PeerError) -> ApiError {
        let error = ApiError::from(error);
        let message = format!("can't move job {}: node {}: {}", self.job.label(), self.target.name, error.message);
        ApiError { message, ..error }
    }
}

/// Has the target search for [`libraries`], once it has the job's volumes.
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
