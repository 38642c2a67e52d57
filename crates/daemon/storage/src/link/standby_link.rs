//! The connection from a running job's node to its standby copy.
//!
//! It remembers the state of the copy, so a refresh or a migration to that node costs only as much as has changed.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, JobId, JobStorage, NodeAddress, unix_ms};
use cluster_addr::VolumeRecord;
use daemon_node::node::registry::LocalJob;
use daemon_node::obstacles::{Participants, Reason};
use daemon_node::peer::liveness::wait_until_dead;
use daemon_node::peer::{Peers, request};
use daemon_node::release::Feature;
use daemon_node::task::{self, boxed};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use volumes::transfer::{Backlog, Transfer};
use volumes::{Location, Storage, StorageError};

use super::connection;
use super::source_check::MountedVolumes;
use crate::copies;
use crate::files::job_root::JobRoot;

/// A pause is abandoned after this time, if changes are tracked. Stopping and resuming the job add to it.
const CAPTURE_MAX: Duration = Duration::from_millis(60);
/// How many pauses one refresh may abandon.
const PAUSES_MAX: usize = 5;
/// The duration of [`RefreshHold::Briefly`], and how often a refresh checks for the end of a hold.
const BRIEF_HOLD: Duration = Duration::from_secs(1);
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a link copies, and where to.
#[derive(Serialize, Deserialize)]
pub(crate) struct LinkSpec {
    /// The job's ID and name.
    pub id: JobId,
    pub name: String,
    /// The name of its node.
    pub source: String,
    pub target: NodeAddress,
    pub storage: JobStorage,
}

/// How long a refresh may pause the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pauses {
    Short,
    /// As long as the shim allows.
    Unlimited,
}

/// The outcome of a refresh whose link stays open.
pub enum Refresh {
    Done,
    /// The job has written too much meanwhile. The next refresh continues, and should follow at once.
    Behind(ApiError),
    /// The job couldn't be paused, or not briefly.
    Postponed(ApiError),
}

/// For how long a migration to the standby's node holds back refreshes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshHold {
    None,
    /// Its pause may be about to begin.
    Briefly,
    /// From its last round on, the job may come to run on the copy.
    UntilReleased,
}

/// A link. Dropping it closes the connection.
pub struct StandbyLink {
    source: Arc<Source>,
    /// The volumes that it copies. Those on storage that both nodes share are left out.
    volumes: Vec<Location>,
    channel: Arc<Channel>,
    /// Held by a refresh, and by each step of a migration, which must not come between a capture and its commit.
    turn: tokio::sync::Mutex<()>,
    hold: Mutex<(RefreshHold, Instant)>,
    has_point: AtomicBool,
    /// See [`Transfer::set_migrating`].
    is_migrating: AtomicBool,
    watchdog: JoinHandle<()>,
}

/// The job's side of a link.
struct Source {
    spec: LinkSpec,
    node: Arc<Storage>,
    root: Option<JobRoot>,
}

/// The part that blocking threads share.
struct Channel {
    /// `None` after a failure or a commit.
    transfer: Mutex<Option<Transfer>>,
    socket: TcpStream,
    is_closed: Arc<AtomicBool>,
}

impl StandbyLink {
    /// Connects to the standby node, and plans the volumes.
    ///
    /// # Errors
    /// If that node can't take the copy.
    pub(crate) async fn open(
        peers: &Peers,
        node: Arc<Storage>,
        spec: LinkSpec,
        root: Option<JobRoot>,
    ) -> Result<StandbyLink, ApiError> {
        let volumes = spec.storage.volumes().map(|volume| volume.id.clone()).collect();
        let records = spec.storage.volumes().cloned().collect();
        let request = request::Standby { id: spec.id, from: spec.source.clone(), volumes, records };
        let (stream, socket) = connection::open(peers, &spec.target, request).await?;
        let (mut transfer, is_closed) = (Transfer::new(stream, &node), Arc::<AtomicBool>::default());
        let closed = Arc::clone(&is_closed);
        transfer.set_standby();
        transfer.allow_repairs();
        if !peers.supports(spec.target.peer, Feature::VerifiedCopies).await? {
            transfer.assume_target_of_0_5();
        }
        transfer.set_pacer(move |_| {
            if closed.load(Ordering::Relaxed) { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
        });
        let watched = OwnedFd::from(socket.try_clone().map_err(ApiError::internal)?);
        let channel = Arc::new(Channel { transfer: Mutex::new(Some(transfer)), socket, is_closed });
        let guarded = Arc::clone(&channel);
        let watchdog = task::spawn(async move {
            wait_until_dead(&watched).await;
            guarded.close();
        });
        let ((turn, has_point, is_migrating), hold) =
            (Default::default(), Mutex::new((RefreshHold::None, Instant::now())));
        let source = Arc::new(Source { spec, node, root });
        let mut link = StandbyLink {
            source: Arc::clone(&source),
            volumes: Vec::new(),
            channel,
            turn,
            hold,
            has_point,
            is_migrating,
            watchdog,
        };
        let planned = link.spawn(move |transfer| source.plan(transfer)).await?;
        link.volumes = planned.map_err(|reason| link.explain(reason))?;
        Ok(link)
    }

    pub(crate) fn spec(&self) -> &LinkSpec {
        &self.source.spec
    }

    /// Whether it is open, and its copy is on node `target`.
    pub(crate) fn leads_to(&self, target: &str) -> bool {
        self.require_open().is_ok() && self.spec().target.name == target
    }

    /// Whether the copy has reached a point through this link.
    pub(crate) fn has_point(&self) -> bool {
        self.has_point.load(Ordering::Relaxed)
    }

    /// The socket of its connection.
    pub(crate) fn socket(&self) -> &TcpStream {
        &self.channel.socket
    }

    /// Whether it copies this volume.
    pub(crate) fn has(&self, volume: &VolumeRecord) -> bool {
        self.volumes.contains(&copies::location(volume))
    }

    /// Holds back the refreshes that have yet to begin. Only [`RefreshHold::None`] ends a lasting hold.
    pub(crate) fn hold_refreshes(&self, hold: RefreshHold) {
        let mut current = self.hold.lock().unwrap_or_else(PoisonError::into_inner);
        if (current.0, hold) != (RefreshHold::UntilReleased, RefreshHold::Briefly) {
            *current = (hold, Instant::now());
        }
    }

    /// Takes effect with the next refresh.
    pub(crate) fn set_migrating(&self, is_migrating: bool) {
        self.is_migrating.store(is_migrating, Ordering::Relaxed);
    }

    /// The directories in which the standby node has saved the files of other programs since the last call.
    ///
    /// # Errors
    /// If the link has failed.
    pub async fn take_rescued(&self) -> Result<Vec<PathBuf>, ApiError> {
        self.spawn(|transfer| Ok(transfer.take_rescued())).await
    }

    fn is_claimed(&self) -> bool {
        let (hold, since) = *self.hold.lock().unwrap_or_else(PoisonError::into_inner);
        hold == RefreshHold::UntilReleased || hold == RefreshHold::Briefly && since.elapsed() < BRIEF_HOLD
    }

    /// Brings the copy to the present, and records that in the job's status.
    ///
    /// # Errors
    /// If the link has failed.
    #[boxed]
    pub async fn refresh(&self, job: &LocalJob, pauses: Pauses) -> Result<Refresh, ApiError> {
        let _turn = loop {
            let turn = self.turn.lock().await;
            if !self.is_claimed() {
                break turn;
            }
            drop(turn);
            self.require_open()?;
            tokio::time::sleep(CLAIM_POLL_INTERVAL).await;
        };
        let (mut since_ms, mut pause, mut bytes) = (unix_ms(), Duration::ZERO, 0);
        if !self.volumes.is_empty() {
            let is_migrating = self.is_migrating.load(Ordering::Relaxed);
            self.spawn(move |transfer| transfer.set_migrating(is_migrating)).await?;
            let is_limited = pauses == Pauses::Short && job.ended().is_none();
            for attempt in 1..=PAUSES_MAX {
                since_ms = unix_ms();
                match self.approach().await? {
                    Backlog::None => break,
                    Backlog::Large if is_limited => return Ok(Refresh::Behind(self.too_slow())),
                    _ => {}
                }
                since_ms = unix_ms();
                self.spawn(Transfer::prepare_point).await?;
                let begun = Instant::now();
                let captured = self.capture(job, is_limited).await?;
                match captured {
                    Ok(Some(resumed)) => {
                        pause = resumed - begun;
                        break;
                    }
                    Ok(None) if attempt < PAUSES_MAX => {}
                    Ok(None) => return Ok(Refresh::Postponed(self.too_slow())),
                    Err(error) => return Ok(Refresh::Postponed(error)),
                }
            }
            bytes = self.commit_point().await?;
        }
        if !self.has_point.swap(true, Ordering::Relaxed) {
            super::standby_link::release_memory().await;
        }
        tracing::debug!(job = job.label(), ?pause, bytes, "refreshed the standby copy");
        if let Some(status) = &mut *job.standby() {
            (status.since_ms, status.error, status.sent_bytes) = (Some(since_ms), None, bytes);
            status.pause_us = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        }
        Ok(Refresh::Done)
    }

    /// Brings the copy to the state in which the job's last process has left the volumes.
    pub(crate) async fn refresh_after_exit(&self) -> Result<(), ApiError> {
        if !self.volumes.is_empty() {
            self.spawn(|transfer| transfer.set_migrating(false)).await?;
            self.spawn(|transfer| transfer.prepare_point().and_then(|()| transfer.capture())).await?;
            self.commit_point().await?;
        }
        Ok(())
    }

    /// Sends what it can before a pause.
    pub(crate) async fn approach(&self) -> Result<Backlog, ApiError> {
        let backlog = self.spawn(Transfer::approach_point).await?;
        if backlog == Backlog::Excessive {
            self.close();
            return Err(self.too_slow());
        }
        Ok(backlog)
    }

    /// Reads the last changes in a pause. Returns when that has ended, or `None` if it was abandoned. The inner error means
    /// that the job couldn't be paused.
    async fn capture(&self, job: &LocalJob, is_limited: bool) -> Result<Result<Option<Instant>, ApiError>, ApiError> {
        let ((abandon, mut abandoned), mut has_begun) = (oneshot::channel(), false);
        let mut reading = std::pin::pin!(self.spawn(move |transfer| {
            if is_limited {
                transfer.limit_capture(CAPTURE_MAX, move || abandon.send(()).unwrap_or_default());
            }
            transfer.capture()
        }));
        let mut read = None;
        let paused = job.paused(async {
            has_begun = true;
            tokio::select! {
                result = &mut reading => read = Some(result),
                Ok(()) = &mut abandoned => {}
            }
        });
        let (paused, resumed) = (paused.await, Instant::now());
        let is_whole = read.is_some() && abandoned.try_recv().is_err();
        match read {
            Some(read) => drop(read?),
            None if has_begun => drop(reading.await?),
            None => {}
        }
        Ok(paused.map(|()| is_whole.then_some(resumed)))
    }

    async fn commit_point(&self) -> Result<u64, ApiError> {
        let source = Arc::clone(&self.source);
        self.spawn(move |transfer| source.mounted().check_planned(transfer).and_then(|()| transfer.commit_point()))
            .await
    }

    fn too_slow(&self) -> ApiError {
        let LinkSpec { name, source, target: NodeAddress { name: target, .. }, .. } = self.spec();
        let message = format!("job {name} writes faster than node {source} can copy the changes to node {target}");
        ApiError::new(ErrorKind::Unavailable, message)
            .hint(format!("choose a node with a faster link or disk: migd update --standby NODE {name}"))
    }

    /// Runs a step of the transfer on this thread, between two refreshes. Its failure closes the link.
    ///
    /// # Errors
    /// Also if the link is closed.
    pub(crate) fn with<T>(
        &self,
        step: impl FnOnce(&mut Transfer) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let _turn = self.turn.blocking_lock();
        self.channel.with(step)
    }

    /// Makes the standby copy the current one, after a migration's last round. It blocks.
    pub(crate) fn commit(&self) {
        self.channel.take().into_iter().for_each(Transfer::commit);
        self.close();
    }

    /// Ends the link, and any step that is running.
    pub(crate) fn close(&self) {
        self.channel.close();
    }

    /// # Errors
    /// If either node has closed the link.
    pub fn require_open(&self) -> Result<(), ApiError> {
        match self.channel.is_closed.load(Ordering::Relaxed) || connection::is_closed(self.socket()) {
            true => Err(self.explain(Reason::Storage(closed()))),
            false => Ok(()),
        }
    }

    async fn spawn<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Transfer) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let channel = Arc::clone(&self.channel);
        let done = tokio::task::spawn_blocking(move || channel.with(step)).await.map_err(ApiError::internal)?;
        done.map_err(|error| self.explain(Reason::Storage(error)))
    }

    fn explain(&self, reason: Reason) -> ApiError {
        let LinkSpec { name, source, target, .. } = self.spec();
        let participants = Participants { job: name.clone(), source: source.clone(), target: target.name.clone() };
        let obstacle = participants.obstacle(reason);
        ApiError { hint: obstacle.remedy, ..ApiError::new(ErrorKind::Conflict, obstacle.message) }
    }
}

impl Drop for StandbyLink {
    fn drop(&mut self) {
        self.watchdog.abort();
        self.close();
        let channel = Arc::clone(&self.channel);
        // Closing the volumes may unmount them, which blocks.
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(move || drop(channel.take()))),
            Err(_) => drop(channel.take()),
        }
    }
}

impl Channel {
    fn with<T>(&self, step: impl FnOnce(&mut Transfer) -> Result<T, StorageError>) -> Result<T, StorageError> {
        let mut transfer = self.transfer.lock().map_err(|_| closed())?;
        step(transfer.as_mut().ok_or_else(closed)?).inspect_err(|_| {
            self.close();
            *transfer = None;
        })
    }

    fn take(&self) -> Option<Transfer> {
        self.transfer.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // The peer may have closed it already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Source {
    fn mounted(&self) -> MountedVolumes<'_> {
        MountedVolumes { node: &self.node, storage: &self.spec.storage, job: self.root.as_ref() }
    }

    /// Returns the volumes that are copied, or what prevents that.
    fn plan(&self, transfer: &mut Transfer) -> Result<Result<Vec<Location>, Reason>, StorageError> {
        let mut copied = Vec::new();
        for volume in self.spec.storage.volumes() {
            if let Some(path) = volume.directory().map(Path::new) {
                let (ours, theirs) = (self.node.look_up(path)?, transfer.look_up_one(path)?);
                if transfer.is_shared(path, &ours, &theirs)? {
                    continue;
                }
            }
            self.mounted().check_path(volume)?;
            let location = copies::location(volume);
            let conflict = transfer.plan_tree(&[&volume.id], &location, &location)?;
            if let Some(conflict) = conflict.or(transfer.exposure()?).or(transfer.shortages().into_iter().next()) {
                return Ok(Err(Reason::Conflict { volume: volume.name().into(), conflict }));
            }
            copied.push(location);
        }
        Ok(Ok(copied))
    }
}

fn closed() -> StorageError {
    StorageError::Connection(io::ErrorKind::NotConnected.into())
}

/// Returns freed memory to the kernel. A link's first round lists all files, and glibc keeps that memory for the arena
/// of the thread that ran it, so each new link would add to the daemon's size.
pub(crate) async fn release_memory() {
    let _ = tokio::task::spawn_blocking(sys::heap::trim).await;
}
