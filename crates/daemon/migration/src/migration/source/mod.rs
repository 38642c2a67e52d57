//! The source's side of a migration.
//!
//! The daemon [checks](preflight) the migration and copies the job's files. Then it only connects the two shims: the
//! target's daemon starts a shim that waits, and both daemons hand the connection between them to their shims, which
//! migrate the job. The shims ask their daemons for two more things: the last round of the files, and the transfer of
//! ownership (`ownership`), which only the store can decide.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`limits`] | applies the bandwidth and the time limit to the copy of the files |
//! | [`retry`] | further attempts after a transient obstacle |
//! | [`cancel`] | cancels a migration |

pub mod cancel;
pub(crate) mod limits;
pub(crate) mod retry;

use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, Checker, ErrorKind, FilePlan, ImageRef, MigrationEvent, MigrationLimits, MigrationOptions,
    MigrationOutcome, MigrationRecord, MigrationSummary, MovePhase, NodeAddress, Obstacle, Rates, ShimRequest,
    SocketPlacement,
};
use cluster_addr::records::IN_FILE;
use daemon_cluster::placement::returns;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::node::shim_link::{self, Link};
use daemon_node::peer::protocol::{MoveOffer, OfferResponse};
use daemon_node::peer::{Peers, request};
use daemon_node::task::{self, boxed};
use daemon_storage::containers::distribution;
use daemon_storage::plan::Planner;
use daemon_storage::transfer::send::FileTransfer;
use daemon_storage::upkeep::leaving::Leaving;
use daemon_storage::{attach, snapshot};
use lifecycle::{Operation, Request};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::limits::Allowance;
use self::retry::Retries;
use super::checkpoints::checkpoint_link;
use super::context::MigrationContext;
use super::links::{forward, relay};
use super::preflight::{self, Checked, tcp_engine};
use super::target::CLEANUP_TIMEOUT;
use super::trail;
use crate::monitor::recorder::Recording;

/// How long the target may take to prepare a shim.
const OFFER_TIMEOUT: Duration = Duration::from_secs(15);
/// After a copy of the files that took longer than this, the job is asked again which files it holds.
const LONG_COPY: Duration = Duration::from_millis(200);
/// Interval between reports of an image's transfer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long the file copy may take to stop after a cancellation, before its connection is closed.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Begins to migrate a job, and returns its progress events. The migration continues even if the receiver is dropped.
///
/// # Errors
/// If the migration can't begin. The job is then unaffected.
pub(crate) async fn begin(
    node: &Arc<MigrationContext>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    refuse_pointless(job, to)?;
    if job.node != node.name {
        return forward::migration(&node.members, &node.peers, job, to, options).await;
    }
    let target = preflight::find_target(node, to).await;
    if let Err(error) = &target
        && let (Some(local), Some(_)) = (node.jobs.get(job.id), node.members.get(to))
    {
        Recording::start(&node.monitor, &local, to, options)
            .finish(&node.monitor, &MigrationEvent::Failed(error.clone()))
            .await;
    }
    let to = Destination::Node(target?, options.clone());
    depart(node, &locate::local(&node.jobs, job.id)?, to).await
}

/// Refuses to migrate a job that has exited or is already on node `to`.
///
/// # Errors
/// Says which of the two applies.
pub(crate) fn refuse_pointless(job: &Located, to: &str) -> Result<(), ApiError> {
    if job.ended {
        return Err(has_ended(&job.label()));
    }
    if job.node == to {
        return Err(ApiError::new(ErrorKind::Invalid, format!("job {} is on node {to} already", job.label())));
    }
    Ok(())
}

/// The destination of a migration.
#[derive(Debug, Clone)]
pub enum Destination {
    /// Another node.
    Node(NodeAddress, MigrationOptions),
    /// A checkpoint file, which a client of some node writes.
    File {
        at: NodeAddress,
        /// Identifies the client.
        ticket: u64,
        ignore_file_identity: bool,
    },
}

impl Destination {
    /// The job's next owner, with the address to connect to.
    fn address(&self) -> NodeAddress {
        match self {
            Destination::Node(target, _) => target.clone(),
            Destination::File { at, .. } => NodeAddress { name: IN_FILE.to_owned(), ..at.clone() },
        }
    }
}

/// As [`begin`], for a job on this node and any destination.
///
/// # Errors
/// As [`begin`].
#[boxed]
pub async fn depart(
    node: &Arc<MigrationContext>,
    local: &Arc<LocalJob>,
    to: Destination,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    let moving = |to: &str| {
        let message = match to {
            IN_FILE => format!("job {} is already being checkpointed", local.label()),
            _ => format!("job {} is already moving to node {to}", local.label()),
        };
        ApiError::new(ErrorKind::Conflict, message).hint("wait for that migration to finish")
    };
    if let Some(to) = local.destination().filter(|_| local.is_departing()) {
        return Err(moving(&to));
    }
    // The job may have just arrived, or its last migration may have just failed, and the shim's event may still be in
    // flight.
    let runs = |phase: &Phase| {
        !matches!(phase, Phase::Starting | Phase::Receiving | Phase::Home { .. } | Phase::Moving { .. })
    };
    let status = local.wait(CLEANUP_TIMEOUT, runs).await.unwrap_or_else(|| local.status());
    let reservation = match status.phase {
        Phase::Running => local.handle.request(Request::Begin(Operation::Migration), "migrated").await?,
        Phase::Moving { to } => return Err(moving(&to)),
        // The check reports this as an obstacle.
        Phase::Ended(_) if local.restart_at_ms().is_some() && matches!(to, Destination::Node(..)) => None,
        Phase::Ended(_) => return Err(has_ended(&local.label())),
        _ => return Err(ApiError::new(ErrorKind::Conflict, format!("job {} is not running yet", local.label()))),
    };
    if reservation.is_some() && local.handle.description().volumes().len() > local.storage().volumes().count() {
        let message = format!("job {} can't migrate: node {} can't read its list of mounts", local.label(), node.name);
        let name = &local.file.spec.name;
        return Err(ApiError::new(ErrorKind::Conflict, message).hint(format!("migd stop {name} && migd start {name}")));
    }
    let departure = local.depart(reservation, &to.address().name);
    let (events, receiver) = mpsc::unbounded_channel();
    let (node, local) = (Arc::clone(node), Arc::clone(local));
    task::spawn(async move {
        let limits = match &to {
            Destination::Node(_, options) => node.limits(options),
            Destination::File { .. } => MigrationLimits::default(),
        };
        let mut migration = Migration {
            node: &node,
            job: &local,
            target: to.address(),
            allowance: Allowance::new(&local, limits),
            events: &events,
        };
        let last_event = |outcome: Result<_, _>| outcome.map_or_else(MigrationEvent::Failed, MigrationEvent::Done);
        let mut switched_to = None;
        let end = match to {
            Destination::Node(target, options) => {
                let switch = options.tcp.filter(|engine| *engine != local.tcp_engine());
                let recording = Recording::start(&node.monitor, &local, &target.name, &options);
                let end = last_event(migration.move_to_node(&options, recording.record()).await);
                recording.finish(&node.monitor, &end).await;
                if matches!(end, MigrationEvent::Done(MigrationOutcome::Moved(_))) {
                    returns::note_migration(&node.store, local.id(), &target.name, &options.initiator).await;
                    switched_to = switch;
                }
                end
            }
            Destination::File { at, ticket, ignore_file_identity } => {
                let outcome = migration.move_to_file(&at, ticket, ignore_file_identity).await;
                let cause = match &outcome {
                    Ok(outcome) => outcome.obstacles().first().map(|obstacle| obstacle.message.as_str()),
                    Err(error) => Some(error.message.as_str()),
                };
                tracing::info!(job = local.label(), cause, "checkpoint finished");
                last_event(outcome)
            }
        };
        drop(departure);
        let id = local.handle.description().id;
        if let Some(engine) = switched_to
            && let Some(warning) = tcp_engine::await_record(&node.store, &id, &migration.target.name, engine).await
        {
            migration.report(MigrationEvent::progress("commit", None, 0, None).with_notes(vec![warning]));
        }
        // The client may have disconnected.
        let _ = events.send(end);
    });
    Ok(receiver)
}

/// The error for a job that has exited.
pub(crate) fn has_ended(job: &str) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("job {job} has exited"))
}

/// A migration that has begun.
struct Migration<'a> {
    node: &'a Arc<MigrationContext>,
    job: &'a LocalJob,
    target: NodeAddress,
    allowance: Allowance,
    events: &'a mpsc::UnboundedSender<MigrationEvent>,
}

impl Migration<'_> {
    async fn move_to_node(
        &mut self,
        options: &MigrationOptions,
        started: &MigrationRecord,
    ) -> Result<MigrationOutcome, ApiError> {
        let (begun, mut retries) = (Instant::now(), Retries::default());
        loop {
            let outcome = self.attempt(options, started, begun, &mut retries).await?;
            if self.prepare_retry(outcome.obstacles(), &mut retries).await {
                continue;
            }
            return Ok(match outcome {
                // Also name the obstacles on which the time was spent.
                MigrationOutcome::Aborted { phase, obstacles, .. }
                    if obstacles.iter().any(|obstacle| obstacle.code == Obstacle::TIME_LIMIT) =>
                {
                    MigrationOutcome::aborted(&phase, [obstacles, retries.obstacles].concat())
                }
                outcome => outcome,
            });
        }
    }

    /// Waits until the job is ready for another attempt. Returns false if these obstacles end the migration.
    async fn prepare_retry(&self, obstacles: &[Obstacle], retries: &mut Retries) -> bool {
        let is_committed = self.job.departure_state().borrow().is_committed;
        if is_committed || !retries.wait(obstacles, &self.allowance).await {
            return false;
        }
        tracing::info!(job = self.job.label(), ?obstacles, "retrying the migration");
        self.report(MigrationEvent::progress("retry", None, 0, None));
        self.job.departure_state().send_modify(|state| state.is_paused = false);
        let status = self.job.wait(CLEANUP_TIMEOUT, |phase| !matches!(phase, Phase::Moving { .. })).await;
        status.is_some_and(|status| status.phase == Phase::Running)
    }

    async fn attempt(
        &mut self,
        options: &MigrationOptions,
        started: &MigrationRecord,
        begun: Instant,
        retries: &mut Retries,
    ) -> Result<MigrationOutcome, ApiError> {
        let _for_shim = self.node.peers.connect_ahead(self.target.peer);
        let Checked { report, record, storage, departure, store_latency, after_copy } = tokio::select! {
            checked = preflight::check(self.node, self.job, &self.target, options) => checked?,
            obstacle = self.allowance.exhausted() => return Ok(MigrationOutcome::aborted("check", vec![obstacle])),
        };
        let may_begin =
            report.obstacles.iter().all(preflight::is_momentary) && !preflight::awaits_pages(&report.obstacles);
        let Some(mut departure) = departure.filter(|_| may_begin) else {
            return Ok(MigrationOutcome::refused(report.obstacles));
        };
        self.end_writers().await?;
        self.allowance.reserve_for_store(store_latency);
        attach::record(&self.node.storage, self.job, &storage).await?;
        if !report.notes.is_empty() {
            // The balancer has no client to show them to.
            tracing::info!(job = self.job.label(), notes = ?report.notes, "the migration has notes");
            self.report(MigrationEvent::progress("check", None, 0, None).with_notes(report.notes));
        }
        let relay_to = relay::relay_to(self.node, &record, options.sockets).await?;
        let definition = tcp_engine::on_target(self.job, options);
        let (spec, state) = (self.job.spec(), self.job.handle.state());
        let (restarts, state) = (state.restarts, Some(state));
        let (source, migration) = (self.node.address(), Some(started.clone()));
        let trail = trail::for_departure(&self.node.jobs, self.job, &self.node.name);
        let offer =
            MoveOffer { spec, record, source, relay_to, migration, storage, definition, restarts, state, trail };
        departure.register(self.job.id());
        let begun_copying = Instant::now();
        let is_stuck = async {
            let obstacle = self.allowance.exhausted().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
            obstacle
        };
        let mut obstacles = tokio::select! {
            obstacles = self.copy_files(&mut departure, &offer.storage) => obstacles?,
            // Dropping the transfer closes its connection, after which the target rolls back.
            obstacle = is_stuck => return Ok(MigrationOutcome::aborted("files", vec![obstacle])),
        };
        if let Some(request) = after_copy.filter(|_| obstacles.is_empty()) {
            obstacles = preflight::check_copy(self.node, &self.target, request).await?;
        }
        if !obstacles.is_empty() {
            departure.abort().await;
            return Ok(self.refused_files(obstacles));
        }
        let is_outdated = begun_copying.elapsed() > LONG_COPY;
        let leaving = Leaving::begin(&self.node.storage, &offer.storage).await;
        let mut outcome = self.with_files(&departure, offer, options.sockets, is_outdated, retries).await;
        let is_committed = self.job.departure_state().borrow().is_committed;
        match &mut outcome {
            Ok(MigrationOutcome::Moved(summary)) => {
                let sent = departure.with(|planner| planner.copies_anything().then_some(planner.sent)).await;
                add_files(summary, begun.elapsed(), sent.ok().flatten());
                departure.commit().await;
            }
            Ok(_) if !is_committed => departure.abort().await,
            // The job may have run on the target, so each node settles its copies by the store.
            _ => return outcome,
        }
        leaving.end().await;
        outcome
    }

    /// Lets each `migd cp` into the job finish or undo its changes. No other begins while the job departs.
    async fn end_writers(&self) -> Result<(), ApiError> {
        let id = self.job.id();
        attach::blocking(&self.node.storage, move |node| node.volumes.end_writers(id.as_str())).await
    }

    /// Sends the layers of a container's image that the target lacks.
    async fn copy_image(&self, image: &ImageRef) -> Result<u64, ApiError> {
        let (events, mut pacer, begun) = (self.events.clone(), self.allowance.pacer(), Instant::now());
        let (mut paced, mut reported) = (0, begun);
        let progress = move |progress: &images::Progress| {
            if reported.elapsed() > PROGRESS_INTERVAL {
                reported = Instant::now();
                // The client may have disconnected.
                drop(events.send(file_progress(1, progress.sent_bytes, progress.missing_bytes, begun.elapsed())));
            }
            pacer(progress.sent_bytes.saturating_sub(std::mem::replace(&mut paced, progress.sent_bytes)))
        };
        distribution::send(&self.node.storage, image, &self.target, progress).await
    }

    /// Copies the containers' images and the files while the job runs.
    async fn copy_files(
        &self,
        departure: &mut FileTransfer,
        storage: &api::JobStorage,
    ) -> Result<Vec<Obstacle>, ApiError> {
        for image in storage.images() {
            match self.copy_image(image).await {
                Ok(bytes) => departure.with(move |planner| planner.sent[0] += bytes).await?,
                Err(error) => return Ok(vec![Obstacle::new("image_not_copied", error.message).remedy(error.hint)]),
            }
        }
        if let Err(error) = departure.take_standby(self.job).await {
            // The next attempt compares the copies itself.
            return Ok(vec![Obstacle::new("files_not_copied", error.message).transient(true)]);
        }
        let (events, pacer) = (self.events.clone(), self.allowance.pacer());
        let copied = departure.with(|planner| {
            let obstacles = planner.lock();
            if !obstacles.is_empty() {
                return obstacles;
            }
            let (begun, total) = (Instant::now(), planner.estimated_bytes());
            planner.set_pacer(pacer);
            // The client may have disconnected.
            planner.copy(move |round, bytes| drop(events.send(file_progress(round, bytes, total, begun.elapsed()))))
        });
        copied.await
    }

    /// The outcome after the file copy has failed, which may be the result of a cancellation or a timeout.
    fn refused_files(&self, obstacles: Vec<Obstacle>) -> MigrationOutcome {
        match self.allowance.obstacle() {
            Some(obstacle) => MigrationOutcome::aborted("files", vec![obstacle]),
            None => MigrationOutcome::refused(obstacles),
        }
    }

    /// Lets the shims migrate the job, after its files have been copied. If they find the job in a transient state,
    /// they try again with the same copies.
    async fn with_files(
        &self,
        departure: &FileTransfer,
        offer: MoveOffer,
        sockets: SocketPlacement,
        mut is_outdated: bool,
        retries: &mut Retries,
    ) -> Result<MigrationOutcome, ApiError> {
        let epoch = self.job.status().epoch;
        loop {
            let mut obstacles = match is_outdated {
                true => preflight::resurvey(self.job, departure, &offer.storage).await?,
                false => Vec::new(),
            };
            if obstacles.is_empty() {
                obstacles = departure.with(Planner::copy_added).await?;
            }
            if !obstacles.is_empty() {
                return Ok(self.refused_files(obstacles));
            }
            let (storage, plan) = departure.with(|planner| (planner.storage.clone(), planner.file_plan())).await?;
            let outcome = self.hand_over(MoveOffer { storage, ..offer.clone() }, sockets, plan).await?;
            let found = outcome.obstacles();
            let is_of_job =
                |obstacle: &Obstacle| preflight::is_momentary(obstacle) && obstacle.code != "files_not_copied";
            let keeps_copies = preflight::is_half_read(found) || found.iter().all(is_of_job);
            // After a fence, the offer has an outdated record.
            if !keeps_copies || !self.prepare_retry(found, retries).await || self.job.status().epoch != epoch {
                return Ok(outcome);
            }
            is_outdated = true;
        }
    }

    async fn hand_over(
        &self,
        offer: MoveOffer,
        sockets: SocketPlacement,
        plan: FilePlan,
    ) -> Result<MigrationOutcome, ApiError> {
        if let Some(obstacle) = self.allowance.obstacle() {
            return Ok(MigrationOutcome::aborted("check", vec![obstacle]));
        }
        match self::offer(&self.node.peers, &self.target, offer).await? {
            Ok(link) => self.run_shim(link, sockets, plan).await,
            Err(obstacles) => Ok(MigrationOutcome::refused(obstacles)),
        }
    }

    async fn move_to_file(
        &self,
        at: &NodeAddress,
        ticket: u64,
        ignores_identity: bool,
    ) -> Result<MigrationOutcome, ApiError> {
        if let Err(outdated) = self.job.shim().require_supported().await {
            return Ok(MigrationOutcome::refused(vec![outdated.into()]));
        }
        let record = locate::record(&self.node.store, self.job.id()).await?;
        if let Some(obstacle) = checkpoint_link::obstacle(self.job, &record) {
            return Ok(MigrationOutcome::refused(vec![obstacle]));
        }
        if !ignores_identity && let Some(obstacle) = checkpoint_link::identity_obstacle(self.node, self.job).await? {
            return Ok(MigrationOutcome::refused(vec![obstacle]));
        }
        self.end_writers().await?;
        let storage = self.job.storage();
        let mut plan = preflight::covering(&storage);
        (plan.checker, plan.copied) = (Checker::Restore, plan.covered.clone());
        plan.checks_identity = true;
        *self.job.snapshot() = None;
        attach::blocking(&self.node.storage, move |node| snapshot::sync(&node.volumes, &storage)).await?;
        self.run_shim(checkpoint_link::connect(&self.node.peers, at, ticket).await?, SocketPlacement::Along, plan).await
    }

    /// Tells the job's shim to migrate the job over `link`, and forwards its progress.
    async fn run_shim(
        &self,
        link: Link,
        sockets: SocketPlacement,
        plan: FilePlan,
    ) -> Result<MigrationOutcome, ApiError> {
        let lost = |what: &str| {
            ApiError::new(
                ErrorKind::Unavailable,
                format!("the shim of job {} {what} during the migration", self.job.label()),
            )
            .hint("`migd ps` shows where the job runs")
        };
        let (target, epoch, socket) = (self.target.clone(), self.job.status().epoch, self.job.paths.socket());
        let (plan, limits) = (Box::new(plan), Box::new(self.allowance.remaining()));
        let request = |link| ShimRequest::Depart { target, epoch, sockets, plan, link, limits };
        let connection = shim_link::depart(&socket, link, request).await;
        let mut connection = connection.map_err(|error| lost(&format!("did not respond ({error})")))?;
        loop {
            match connection.receive::<MigrationEvent>().await {
                Ok(Some(MigrationEvent::Done(outcome))) => return Ok(self.conclude(outcome)),
                Ok(Some(MigrationEvent::Failed(error))) => return Err(error),
                Ok(Some(progress)) => {
                    if matches!(&progress, MigrationEvent::Progress { phase, .. } if phase == MigrationEvent::POST_COPY)
                    {
                        self.note_commit();
                    }
                    self.report(progress);
                }
                Ok(None) => return Err(lost("closed the connection")),
                Err(error) => return Err(lost(&format!("closed the connection ({error})"))),
            }
        }
    }

    /// Records a shim's outcome, and completes it with what only the daemon knows.
    fn conclude(&self, outcome: MigrationOutcome) -> MigrationOutcome {
        match (outcome, self.allowance.timeout()) {
            (outcome @ MigrationOutcome::Moved(_), _) => {
                self.note_commit();
                outcome
            }
            // The shim knows only the time that was left for it.
            (MigrationOutcome::Aborted { phase, obstacles, .. }, Some(timeout))
                if obstacles.iter().any(|obstacle| obstacle.code == Obstacle::TIME_LIMIT) =>
            {
                MigrationOutcome::aborted(&phase, vec![Obstacle::time_limit(timeout)])
            }
            (outcome, _) => outcome,
        }
    }

    fn note_commit(&self) {
        self.job.departure_state().send_modify(|state| state.is_committed = true);
    }

    fn report(&self, event: MigrationEvent) {
        // The client may have disconnected.
        let _ = self.events.send(event);
    }
}

/// The progress of a file copy that has sent `bytes` of about `total` in the time `elapsed`.
fn file_progress(round: u32, bytes: u64, total: u64, elapsed: Duration) -> MigrationEvent {
    let mut rates = Rates::default();
    rates.bytes_per_second = (bytes > 0).then_some((bytes as f64 / elapsed.as_secs_f64()) as u64);
    rates.time_left =
        rates.bytes_per_second.filter(|_| total > bytes).map(|rate| limits::transfer_time(total - bytes, rate));
    MigrationEvent::progress("files", Some(round), bytes, Some(total.max(bytes))).with_rates(rates)
}

/// Adds the daemon's part to a shim's summary. `total` is the duration of the whole migration, and `sent` the file
/// bytes sent before and during the pause.
fn add_files(summary: &mut MigrationSummary, total: Duration, sent: Option<[u64; 2]>) {
    let total_us = u64::try_from(total.as_micros()).unwrap_or(u64::MAX).max(summary.total_us);
    let (name, [before, paused]) = sent.map_or(("check", [0; 2]), |sent| ("copy files", sent));
    summary
        .phases
        .insert(0, MovePhase { name: name.to_owned(), duration_us: total_us - summary.total_us, bytes: before });
    if let Some(phase) = summary.phases.iter_mut().find(|phase| phase.name == "files") {
        phase.bytes += paused;
    }
    summary.total_us = total_us;
    summary.precopy_bytes += before;
    summary.freeze_bytes += paused;
}

/// Offers a job to a node. Returns the connection to the receiving shim, or the obstacles if the node refuses.
///
/// # Errors
/// If the node doesn't respond.
pub(crate) async fn offer(
    peers: &Peers,
    target: &NodeAddress,
    offer: MoveOffer,
) -> Result<Result<Link, Vec<Obstacle>>, ApiError> {
    let label = format!("{} ({})", offer.record.name, offer.record.id.short());
    let mut connection = forward::connect(peers, &label, &target.name, target.peer).await?;
    let offer = request::Offer(Box::new(offer));
    let response = connection.request(offer);
    let silent = |reason: String| {
        ApiError::new(ErrorKind::Unavailable, format!("node {} did not accept job {label}: {reason}", target.name))
    };
    let response = match tokio::time::timeout(OFFER_TIMEOUT, response).await {
        Ok(Ok(response)) => Result::from(response)?,
        Ok(Err(error)) => return Err(silent(error.to_string())),
        Err(_) => return Err(silent(format!("no response within {} s", OFFER_TIMEOUT.as_secs()))),
    };
    if let OfferResponse::Refused { obstacles, .. } = response {
        return Ok(Err(obstacles));
    }
    // Only the shim may keep the connection open; otherwise the target would not notice if the shim died.
    Link::of(&connection.stream).map(Ok).map_err(ApiError::internal)
}
