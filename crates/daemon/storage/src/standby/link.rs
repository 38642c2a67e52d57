//! The connection from a running job's node to its standby copy.
//!
//! It remembers the state of the copy, so a refresh or a migration to that node costs only as much as has changed.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, unix_ms};
use cluster_addr::VolumeRecord;
use daemon_node::node::registry::LocalJob;
use daemon_node::obstacles::{Participants, Reason};
use daemon_node::peer::client::wait_until_dead;
use daemon_node::task::{self, boxed};
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;
use volumes::transfer::Transfer;
use volumes::{Location, Storage, StorageError};

use crate::copies;

/// The exclusive right to advance a standby copy.
pub type Turn = OwnedMutexGuard<()>;

/// A link. Dropping it closes the connection.
pub struct StandbyLink {
    participants: Participants,
    /// The volumes that it copies. Those on storage that both nodes share are left out.
    volumes: Vec<Location>,
    channel: Arc<Channel>,
    turn: Arc<tokio::sync::Mutex<()>>,
    has_point: AtomicBool,
    watchdog: JoinHandle<()>,
}

/// The part that blocking threads share.
struct Channel {
    /// `None` after a failure or a commit.
    transfer: Mutex<Option<Transfer>>,
    socket: TcpStream,
    is_closed: Arc<AtomicBool>,
}

impl StandbyLink {
    /// Plans the volumes over a connection that the standby node has accepted.
    ///
    /// # Errors
    /// If that node can't take the copy.
    pub(crate) async fn new(
        (stream, socket): (identity::Link<TcpStream>, TcpStream),
        storage: Arc<Storage>,
        participants: Participants,
        volumes: Vec<VolumeRecord>,
    ) -> Result<StandbyLink, ApiError> {
        let (mut transfer, is_closed) = (Transfer::new(stream, &storage), Arc::<AtomicBool>::default());
        let closed = Arc::clone(&is_closed);
        transfer.set_standby();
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
        let (turn, has_point) = Default::default();
        let mut link = StandbyLink { participants, volumes: Vec::new(), channel, turn, has_point, watchdog };
        let planned = link.spawn(move |transfer| plan(transfer, &storage, &volumes)).await?;
        link.volumes = planned.map_err(|reason| link.explain(reason))?;
        Ok(link)
    }

    /// Whether it is open, and its copy is on node `target`.
    pub(crate) fn leads_to(&self, target: &str) -> bool {
        self.require_open().is_ok() && self.participants.target == target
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

    /// Waits for a refresh or a migration to end.
    #[boxed]
    pub async fn turn(&self) -> Turn {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// Brings the copy to the present, and records that in the job's status. The inner error means that the job couldn't be paused.
    ///
    /// # Errors
    /// If the link has failed.
    #[boxed]
    pub async fn refresh(&self, job: &LocalJob, _: &Turn) -> Result<Result<(), ApiError>, ApiError> {
        let (mut since_ms, mut pause, mut bytes) = (unix_ms(), Duration::ZERO, 0);
        if !self.volumes.is_empty() {
            if !self.spawn(converge).await? {
                since_ms = unix_ms();
                self.spawn(Transfer::prepare_point).await?;
                let begun = Instant::now();
                match job.paused(self.spawn(Transfer::capture)).await {
                    Ok(captured) => drop(captured?),
                    Err(error) => return Ok(Err(error)),
                }
                pause = begun.elapsed();
            }
            bytes = self.spawn(Transfer::commit_point).await?;
        }
        if !self.has_point.swap(true, Ordering::Relaxed) {
            super::release_memory().await;
        }
        tracing::debug!(job = job.label(), ?pause, bytes, "refreshed the standby copy");
        if let Some(status) = &mut *job.standby() {
            (status.since_ms, status.error, status.sent_bytes) = (Some(since_ms), None, bytes);
            status.pause_us = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        }
        Ok(Ok(()))
    }

    /// Runs a step of the transfer on this thread. Its failure closes the link.
    ///
    /// # Errors
    /// Also if the link is closed.
    pub(crate) fn with<T>(
        &self,
        step: impl FnOnce(&mut Transfer) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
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
    /// If the link is closed.
    pub fn require_open(&self) -> Result<(), ApiError> {
        match self.channel.is_closed.load(Ordering::Relaxed) {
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
        let obstacle = self.participants.obstacle(reason);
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

/// Returns the volumes that are copied, or what prevents that.
fn plan(
    transfer: &mut Transfer,
    storage: &Storage,
    volumes: &[VolumeRecord],
) -> Result<Result<Vec<Location>, Reason>, StorageError> {
    let mut copied = Vec::new();
    for volume in volumes {
        if let Some(path) = volume.directory().map(Path::new) {
            let (ours, theirs) = (storage.look_up(path)?, transfer.look_up_one(path)?);
            if transfer.is_shared(path, &ours, &theirs)? {
                continue;
            }
        }
        let location = copies::location(volume);
        let conflict = transfer.plan_tree(&[&volume.id], &location, &location)?;
        if let Some(conflict) = conflict.or(transfer.shortages().into_iter().next()) {
            return Ok(Err(Reason::Conflict { volume: volume.name().into(), conflict }));
        }
        copied.push(location);
    }
    Ok(Ok(copied))
}

/// Sends what it can before a pause. Returns whether nothing has changed since the last point.
fn converge(transfer: &mut Transfer) -> Result<bool, StorageError> {
    transfer.prepare_point()?;
    transfer.converge()?;
    Ok(transfer.is_at_point())
}

fn closed() -> StorageError {
    StorageError::Connection(io::ErrorKind::NotConnected.into())
}
