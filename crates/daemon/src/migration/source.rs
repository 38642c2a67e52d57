//! The source's side of a migration.
//!
//! The daemon [checks](preflight) the migration and copies the job's files. Then it only connects the two shims: the
//! target's daemon starts a shim that waits, and both daemons hand the connection between them to their shims, which
//! migrate the job. The shims ask their daemons for two more things: the last round of the files, and the transfer of
//! ownership (`ownership`), which only the store can decide.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, Checker, DepartureRequest, ErrorKind, FilePlan, MigrationEvent, MigrationLimits, MigrationOptions,
    MigrationOutcome, MovePhase, MoveSummary, NodeAddress, Obstacle, Reply, ShimRequest, SocketPlacement, Usage,
};
use cluster_addr::JobId;
use cluster_addr::records::IN_FILE;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::preflight::{self, Checked, Shim};
use super::shim_link::{self, Link};
use super::target::CLEANUP_TIMEOUT;
use super::{checkpoint_link, legacy_obstacles, relay};
use crate::jobs::launch;
use crate::jobs::locate::{self, Located};
use crate::jobs::registry::{LocalJob, Phase};
use crate::membership::view::Members;
use crate::node::Node;
use crate::peer::Peers;
use crate::peer::client::PeerConnection;
use crate::peer::protocol::{self, MoveOffer, OfferResponse, PeerRequest, STORAGE};
use crate::storage::plan::Planner;
use crate::storage::send::Departure;
use crate::storage::{attach, snapshot};

/// How long the target may take to prepare a shim.
const OFFER_TIMEOUT: Duration = Duration::from_secs(15);
/// After a copy of the files that took longer than this, the job is asked again which files it holds.
const LONG_COPY: Duration = Duration::from_millis(200);

/// Begins to migrate a job, and returns its progress events. The migration continues even if the receiver is dropped.
///
/// # Errors
/// If the migration can't begin. The job is then unaffected.
pub async fn begin(
    node: &Arc<Node>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    refuse_pointless(job, to)?;
    if job.node != node.name {
        return relay(&node.members, &node.peers, job, to, options).await;
    }
    let target = preflight::find_target(node, to).await?;
    depart(node, &locate::local(&node.jobs, &job.id)?, Destination::Node(target, options.clone())).await
}

/// Refuses to migrate a job that has exited or is already on node `to`.
///
/// # Errors
/// Says which of the two applies.
pub fn refuse_pointless(job: &Located, to: &str) -> Result<(), ApiError> {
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
pub async fn depart(
    node: &Arc<Node>,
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
    let departure = local.depart(&to.address().name).map_err(|to| moving(&to))?;
    // The job may have just arrived, or its last migration may have just failed, and the shim's event may still be in
    // flight.
    let runs = |phase: &Phase| {
        !matches!(phase, Phase::Starting | Phase::Receiving | Phase::Home { .. } | Phase::Moving { .. })
    };
    let status = local.wait(CLEANUP_TIMEOUT, runs).await.unwrap_or_else(|| local.status());
    match status.phase {
        Phase::Running => {}
        Phase::Moving { to } => return Err(moving(&to)),
        Phase::Ended(_) => return Err(has_ended(&local.label())),
        _ => return Err(ApiError::new(ErrorKind::Conflict, format!("job {} is not running yet", local.label()))),
    }
    let (events, receiver) = mpsc::unbounded_channel();
    let (node, local) = (Arc::clone(node), Arc::clone(local));
    tokio::spawn(async move {
        tracing::info!(job = local.label(), to = to.address().name, "migration started");
        let limits = match &to {
            Destination::Node(_, options) => options.limits.resolve(&api::RequestedLimits::default()),
            Destination::File { .. } => MigrationLimits::default(),
        };
        let migration =
            Migration { node: &node, job: &local, target: to.address(), epoch: status.epoch, limits, events: &events };
        let outcome = match to {
            Destination::Node(_, options) => migration.to_node(&options).await,
            Destination::File { at, ticket } => migration.to_file(&at, ticket).await,
        };
        let end = match outcome {
            Ok(outcome) => MigrationEvent::Done(outcome),
            Err(error) => MigrationEvent::Failed(error),
        };
        drop(departure);
        tracing::info!(job = local.label(), ?end, "migration finished");
        // The client may have disconnected.
        let _ = events.send(end);
    });
    Ok(receiver)
}

/// The error for a job that has exited.
pub fn has_ended(job: &str) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("job {job} has exited"))
}

/// A migration that has begun.
struct Migration<'a> {
    node: &'a Arc<Node>,
    job: &'a LocalJob,
    target: NodeAddress,
    epoch: u64,
    limits: MigrationLimits,
    events: &'a mpsc::UnboundedSender<MigrationEvent>,
}

impl Migration<'_> {
    async fn to_node(&self, options: &MigrationOptions) -> Result<MigrationOutcome, ApiError> {
        let begun = Instant::now();
        let Checked { report, record, storage, shim, departure } =
            preflight::check(self.node, self.job, &self.target, options).await?;
        if !report.obstacles.iter().all(preflight::is_momentary) {
            return Ok(MigrationOutcome::refused(report.obstacles));
        }
        attach::record(self.node, self.job, &storage).await?;
        if !report.notes.is_empty() {
            self.report(MigrationEvent::progress("check", None, 0, None).with_notes(report.notes));
        }
        let relay_to = relay::relay_to(self.node, &record, options.sockets).await?;
        let offer =
            MoveOffer { spec: self.job.file.spec.clone(), record, source: self.node.address(), relay_to, storage };
        let Some(mut departure) = departure else {
            return self.hand_over(offer, options.sockets, shim, preflight::covering(&self.job.storage())).await;
        };
        departure.register(self.job.id());
        // After an error the job may be running on the target, so the target decides whether to keep its copies.
        let mut outcome = self.with_files(&departure, offer, options.sockets, shim, report.disk_bytes).await?;
        match &mut outcome {
            MigrationOutcome::Moved(summary) => {
                let sent = departure.with(|planner| planner.file_plan().copied.first().map(|_| planner.sent)).await;
                add_files(summary, begun.elapsed(), sent.ok().flatten());
                departure.commit().await;
            }
            _ => departure.abort().await,
        }
        Ok(outcome)
    }

    /// Copies the files, then lets the shims migrate the job. If the pause catches the job in the middle of reading a
    /// directory, the migration is aborted and retried.
    async fn with_files(
        &self,
        departure: &Departure,
        offer: MoveOffer,
        sockets: SocketPlacement,
        shim: Shim,
        total_bytes: u64,
    ) -> Result<MigrationOutcome, ApiError> {
        let (begun, events) = (Instant::now(), self.events.clone());
        // The client may have disconnected.
        let progress = move |round, bytes| {
            drop(events.send(MigrationEvent::progress("files", Some(round), bytes, Some(total_bytes.max(bytes)))))
        };
        let mut obstacles = departure.with(Planner::lock).await?;
        if obstacles.is_empty() {
            obstacles = departure.with(|planner| planner.copy(progress)).await?;
        }
        let deadline = Instant::now() + preflight::HALF_READ_TIMEOUT;
        let mut is_outdated = begun.elapsed() > LONG_COPY;
        loop {
            if obstacles.is_empty() && is_outdated {
                obstacles = preflight::resurvey(self.job, departure, &offer.storage, &self.target.name).await?;
            }
            if obstacles.is_empty() {
                obstacles = departure.with(Planner::copy_added).await?;
            }
            if !obstacles.is_empty() {
                return Ok(MigrationOutcome::refused(obstacles));
            }
            let (storage, plan) = departure.with(|planner| (planner.storage.clone(), planner.file_plan())).await?;
            let outcome = self.hand_over(MoveOffer { storage, ..offer.clone() }, sockets, shim, plan).await?;
            if !preflight::is_half_read(outcome.obstacles()) || Instant::now() > deadline {
                return Ok(outcome);
            }
            self.job.wait(CLEANUP_TIMEOUT, |phase| *phase == Phase::Running).await;
            is_outdated = true;
        }
    }

    async fn hand_over(
        &self,
        offer: MoveOffer,
        sockets: SocketPlacement,
        shim: Shim,
        plan: FilePlan,
    ) -> Result<MigrationOutcome, ApiError> {
        match self::offer(&self.node.peers, &self.target, offer).await? {
            Ok(link) => self.run_shim(link, sockets, shim, plan).await,
            Err(obstacles) => Ok(MigrationOutcome::refused(obstacles)),
        }
    }

    async fn to_file(&self, at: &NodeAddress, ticket: u64) -> Result<MigrationOutcome, ApiError> {
        let record = locate::record(&self.node.store, self.job.id()).await?;
        if let Some(obstacle) = checkpoint_link::obstacle(self.job, &record) {
            return Ok(MigrationOutcome::refused(vec![obstacle]));
        }
        let storage = self.job.storage();
        let mut plan = preflight::covering(&storage);
        (plan.checker, plan.copied) = (Checker::Restore, plan.covered.clone());
        *self.job.snapshot() = None;
        attach::blocking(self.node, move |node| snapshot::sync(&node.storage, &storage)).await?;
        let status = self.job.request::<api::ShimStatus>(&ShimRequest::Status).await;
        let shim =
            if status.is_ok_and(|status| preflight::is_current(&status)) { Shim::Current } else { Shim::Earlier };
        let plan = if shim == Shim::Current { plan } else { FilePlan::default() };
        self.run_shim(checkpoint_link::connect(&self.node.peers, at, ticket).await?, SocketPlacement::Along, shim, plan)
            .await
    }

    /// Tells the job's shim to migrate the job over `link`, and forwards its progress.
    async fn run_shim(
        &self,
        link: Link,
        sockets: SocketPlacement,
        shim: Shim,
        plan: FilePlan,
    ) -> Result<MigrationOutcome, ApiError> {
        let lost = |what: &str| {
            ApiError::new(
                ErrorKind::Unavailable,
                format!("the shim of job {} {what} during the migration", self.job.label()),
            )
            .hint("`migd ps` shows where the job runs")
        };
        let (target, epoch, socket) = (self.target.clone(), self.epoch, self.job.paths.socket());
        let connection = match shim {
            Shim::Current => {
                shim_link::depart(&socket, link, |link| DepartureRequest::Depart {
                    target,
                    epoch,
                    sockets,
                    plan,
                    link,
                    limits: Box::new(self.limits),
                })
                .await
            }
            Shim::Earlier => {
                let request = match plan.has_last_round && sockets == SocketPlacement::Along {
                    true => {
                        let settled =
                            plan.settled.iter().filter(|file| file.usage != Usage::Library).map(|file| &file.path);
                        let files =
                            plan.copied.iter().chain(settled).map(|path| path.to_string_lossy().into_owned()).collect();
                        ShimRequest::MoveOutWithFiles { target, epoch, files }
                    }
                    false if plan.copied.is_empty() => ShimRequest::MoveOut { target, epoch, sockets },
                    false => {
                        let obstacle = Obstacle::new(
                            "old_shim",
                            "the job's shim is of an earlier release, which can't copy files while the \
                             sockets stay on the source",
                        );
                        return Ok(MigrationOutcome::refused(vec![
                            obstacle.remedy("leave out --sockets home".to_owned()),
                        ]));
                    }
                };
                shim_link::request(&socket, request, vec![link], self.node.peers.trust.expelled()).await
            }
        };
        let mut connection = connection.map_err(|error| lost(&format!("did not respond ({error})")))?;
        loop {
            match connection.receive::<MigrationEvent>().await {
                Ok(Some(MigrationEvent::Done(mut outcome))) => {
                    legacy_obstacles::complete(&mut outcome, &self.target.name);
                    return Ok(outcome);
                }
                Ok(Some(MigrationEvent::Failed(error))) => return Err(error),
                Ok(Some(progress)) => self.report(progress),
                Ok(None) => return Err(lost("closed the connection")),
                Err(error) => return Err(lost(&format!("closed the connection ({error})"))),
            }
        }
    }

    fn report(&self, event: MigrationEvent) {
        // The client may have disconnected.
        let _ = self.events.send(event);
    }
}

/// Adds the daemon's part to a shim's summary. `total` is the duration of the whole migration, and `sent` the file
/// bytes sent before and during the pause.
fn add_files(summary: &mut MoveSummary, total: Duration, sent: Option<[u64; 2]>) {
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
pub async fn offer(
    peers: &Peers,
    target: &NodeAddress,
    offer: MoveOffer,
) -> Result<Result<Link, Vec<Obstacle>>, ApiError> {
    let label = format!("{} ({})", offer.record.name, offer.record.id.short());
    let mut connection = connect(peers, &label, &target.name, target.peer).await?;
    let offer = PeerRequest::MoveOffer(Box::new(offer));
    let response = connection.exchange_without_timeout::<Reply<OfferResponse>>(&offer);
    let silent = |reason: String| {
        ApiError::new(ErrorKind::Unavailable, format!("node {} did not accept job {label}: {reason}", target.name))
    };
    let response = match tokio::time::timeout(OFFER_TIMEOUT, response).await {
        Ok(Ok(response)) => Result::from(response)?,
        Ok(Err(error)) => return Err(silent(error.to_string())),
        Err(_) => return Err(silent(format!("no response within {} s", OFFER_TIMEOUT.as_secs()))),
    };
    if let OfferResponse::Refused { reasons, obstacles } = response {
        let mut refusal = MigrationOutcome::Refused { reasons, obstacles };
        legacy_obstacles::complete(&mut refusal, &target.name);
        return Ok(Err(refusal.obstacles().to_vec()));
    }
    // Only the shim may keep the connection open; otherwise the target would not notice if the shim died.
    Link::of(&connection.stream).map(Ok).map_err(ApiError::internal)
}

/// Connects to a node that takes part in the migration.
async fn connect(peers: &Peers, job: &str, name: &str, peer: SocketAddr) -> Result<PeerConnection, ApiError> {
    peers.connect(peer).await.map_err(|error| {
        let error = ApiError::from(error);
        ApiError { message: format!("can't move job {job}: node {name}: {}", error.message), ..error }
    })
}

/// Forwards a migration request to the node that runs the job.
///
/// # Errors
/// As [`begin`].
pub async fn relay(
    members: &Members,
    peers: &Peers,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    let (id, to) = (job.id.clone(), to.to_owned());
    if options.are_basic() {
        return relay_request(members, peers, job, &PeerRequest::Move { id, node: to, sockets: options.sockets }).await;
    }
    let request = match peers.revision(members.find(&job.node).await?.peer).await? {
        STORAGE.. => PeerRequest::Migrate { id, node: to, options: options.clone() },
        protocol::CHECKPOINT.. if options.close_sockets.is_empty() => {
            PeerRequest::MoveWithFiles { id, node: to, volumes: options.volumes.clone() }
        }
        _ => return Err(launch::too_old(&job.node, "doesn't support these options")),
    };
    relay_request(members, peers, job, &request).await
}

/// Sends `request` to the node that runs the job, and returns the progress events that it streams back.
///
/// # Errors
/// As [`begin`].
pub async fn relay_request(
    members: &Members,
    peers: &Peers,
    job: &Located,
    request: &PeerRequest,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    let owner = members.find(&job.node).await?;
    let mut connection = connect(peers, &job.label(), &owner.name, owner.peer).await?;
    let broken = |error: std::io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", owner.name))
    };
    Result::from(connection.exchange::<Reply<()>>(request).await.map_err(broken)?)?;
    let (events, receiver) = mpsc::unbounded_channel();
    let name = owner.name.clone();
    tokio::spawn(async move {
        let mut stream = connection.stream;
        loop {
            let event = match protocol::read::<MigrationEvent>(&mut stream).await {
                Ok(Some(event)) => event,
                _ => MigrationEvent::Failed(
                    ApiError::new(
                        ErrorKind::Unavailable,
                        format!("the connection to node {name} broke during the migration"),
                    )
                    .hint("the migration continues without this connection; `migd ps` shows where the job runs"),
                ),
            };
            let last = !matches!(event, MigrationEvent::Progress { .. });
            if events.send(event).is_err() || last {
                return;
            }
        }
    });
    Ok(receiver)
}

/// Parses a job ID.
///
/// # Errors
/// [`ErrorKind::Invalid`].
pub fn parse(id: &str) -> Result<JobId, ApiError> {
    id.parse().map_err(|error: String| ApiError::new(ErrorKind::Invalid, error))
}
