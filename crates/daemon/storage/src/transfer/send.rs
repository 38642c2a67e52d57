//! The source daemon's side of a file transfer.
//!
//! The transfer has its own connection. Most files reach the target before the shims connect. During the pause the
//! job's shim requests the last round ([`finish`]), and the target can't run the job until that has succeeded.

use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::{ApiError, ErrorKind, HeldFile, JobId, JobStorage, NodeAddress, Obstacle};
use daemon_node::node::registry::LocalJob;
use daemon_node::peer::protocol::Arriving;
use daemon_node::peer::request;
use daemon_node::release::Feature;
use daemon_node::task::boxed;
use tokio::sync::OwnedRwLockReadGuard;
use volumes::transfer::Transfer;

use super::standby::sender;
use crate::context::StorageContext;
use crate::context::transfers::{Outgoing, Shared, Transfers};
use crate::files::job_files::JobFiles;
use crate::link::connection;
use crate::link::standby_link::{Pauses, Refresh, RefreshHold, StandbyLink};
use crate::plan::{Planner, Subject};

/// A transfer. Dropping it without [`FileTransfer::commit`] or [`FileTransfer::abort`] leaves the decision to the target.
pub struct FileTransfer {
    node: Arc<StorageContext>,
    planner: Shared,
    /// The job's ID, once its shim may request rounds.
    registered: Option<JobId>,
    socket: Arc<TcpStream>,
    /// The link to the target, if that has the job's standby copy, and whether [`FileTransfer::take_standby`] was called.
    standby: Option<(Arc<StandbyLink>, bool)>,
    _gate: OwnedRwLockReadGuard<()>,
}

impl FileTransfer {
    /// Connects to the target. The inner error means that it keeps one of its copies as it is.
    ///
    /// # Errors
    /// If the target doesn't respond.
    #[boxed]
    pub async fn connect(
        node: &Arc<StorageContext>,
        target: &NodeAddress,
        arriving: Arriving,
        job: Subject,
        storage: JobStorage,
    ) -> Result<Result<FileTransfer, Obstacle>, ApiError> {
        let id = arriving.job;
        let _reopened = match id {
            Some(id) => sender::reopen(node, id, target).await?,
            None => None,
        };
        let gate = node.transfers.gate(&job.id, &target.name).read_owned().await;
        let storage = crate::upkeep::resize::for_transfer(node, storage).await?;
        let features = node.peers.features(target.peer).await?;
        let arriving = Arriving { volumes: storage.volumes().cloned().collect(), ..arriving };
        let (link, socket) = match connection::open(&node.peers, target, request::Storage(arriving)).await {
            Err(error) if error.kind == ErrorKind::Conflict => {
                let mut obstacle = Obstacle::new("copy_changed", error.message);
                (obstacle.remedy, obstacle.target) = (error.hint, Some(target.name.clone()));
                return Ok(Err(obstacle));
            }
            opened => opened?,
        };
        let mut transfer = Transfer::new(link, &node.volumes);
        if !features.has(Feature::VerifiedCopies) {
            transfer.assume_target_of_0_5();
        }
        let status = id.and_then(|id| node.jobs.get(id)?.standby().clone());
        if status.is_some_and(|status| status.node.as_ref() == Some(&target.name)) {
            transfer.allow_repairs();
        }
        if id.is_none() {
            transfer.set_idle();
        }
        let standby = id.and_then(|id| node.transfers.standby_link(id)).filter(|link| link.leads_to(&target.name));
        let standby = standby.filter(|standby| storage.volumes().any(|volume| standby.has(volume)));
        let mut planner = Planner::new(transfer, &node.volumes, job, storage);
        planner.standby.clone_from(&standby);
        Ok(Ok(FileTransfer {
            node: Arc::clone(node),
            planner: Arc::new(Mutex::new(Some(planner))),
            registered: None,
            socket: Arc::new(socket),
            standby: standby.map(|standby| (standby, false)),
            _gate: gate,
        }))
    }

    /// See [`Planner::follow`].
    ///
    /// # Errors
    /// As [`FileTransfer::with`].
    #[boxed]
    pub async fn follow(&self, mut files: JobFiles) -> Result<(), ApiError> {
        let paths = &self.node.paths;
        files.excluded.extend([paths.root().to_owned(), paths.volumes(), paths.images()]);
        self.with(|planner| planner.follow(files)).await
    }

    /// Refreshes the job's standby copy on the target, if there is one. The later rounds go to its journal, so it stays
    /// consistent if the migration fails.
    ///
    /// # Errors
    /// If its link has failed.
    #[boxed]
    pub async fn take_standby(&mut self, job: &LocalJob) -> Result<(), ApiError> {
        let Some((standby, is_taken)) = &mut self.standby else { return Ok(()) };
        *is_taken = true;
        standby.set_migrating(true);
        // After an earlier point, the last round merely has more to apply.
        let pauses = if standby.has_point() { Pauses::Short } else { Pauses::Unlimited };
        match standby.refresh(job, pauses).await? {
            Refresh::Postponed(error) if !standby.has_point() => Err(error),
            _ => Ok(()),
        }
    }

    /// Runs a step of the planner on a thread that may block.
    ///
    /// # Errors
    /// If the step panics.
    pub async fn with<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Planner) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        with(&self.planner, step).await
    }

    /// Lets the shim of this job ask for rounds.
    pub fn register(&mut self, job: JobId) {
        let standby = self.standby.as_ref().map(|(link, _)| Arc::clone(link));
        let outgoing = Outgoing { planner: Arc::clone(&self.planner), socket: Arc::clone(&self.socket), standby };
        self.node.transfers.planners().insert(job, outgoing);
        self.registered = Some(job);
    }

    /// Makes the target's copies the current ones.
    pub async fn commit(self) {
        self.end(Planner::commit).await;
    }

    /// This node's copies stay the current ones. Returns when the target has rolled back.
    pub async fn abort(mut self) {
        self.end(Planner::abort).await;
        if let Some((standby, true)) = self.standby.take() {
            standby.set_migrating(false);
            standby.hold_refreshes(RefreshHold::None);
        }
    }

    async fn end(&self, end: fn(Planner)) {
        let planner = Arc::clone(&self.planner);
        // A panic has already been logged.
        let _ =
            tokio::task::spawn_blocking(move || planner.lock().unwrap_or_else(PoisonError::into_inner).take().map(end))
                .await;
        self.node.transfers.ended.notify_one();
        // The lists of a large tree have left many small holes.
        tokio::task::spawn_blocking(sys::heap::trim);
    }
}

impl Drop for FileTransfer {
    fn drop(&mut self) {
        // This also ends a step that is still running.
        let _ = self.socket.shutdown(Shutdown::Both);
        // Without a decision, the job may run on the standby copy.
        if let Some((standby, true)) = &self.standby {
            standby.close();
        }
        if let Some(job) = &self.registered {
            self.node.transfers.planners().remove(job);
        }
    }
}

/// See [`Planner::catch_up`].
///
/// # Errors
/// If a round fails.
#[boxed]
pub async fn catch_up(transfers: &Transfers, job: JobId) -> Result<(Duration, u64), ApiError> {
    with(&planner_of(transfers, job)?, Planner::catch_up).await?.map_err(ApiError::internal)
}

/// Brings the target up to date with a paused job, which holds the `late` files too.
///
/// # Errors
/// If the job has no transfer, as after a restart of the daemon.
#[boxed]
pub async fn finish(transfers: &Transfers, job: JobId, late: Vec<HeldFile>) -> Result<Vec<Obstacle>, ApiError> {
    with(&planner_of(transfers, job)?, |planner| planner.finish(late)).await
}

/// As [`finish`], for the request at the start of a pause, which can't return obstacles.
///
/// # Errors
/// [`ErrorKind::Conflict`] for lasting obstacles.
#[boxed]
pub async fn last_round(transfers: &Transfers, job: JobId) -> Result<(), ApiError> {
    let obstacles = with(&planner_of(transfers, job)?, Planner::last_round).await?;
    let kind = if api::are_transient(&obstacles) { ErrorKind::Unavailable } else { ErrorKind::Conflict };
    match obstacles.first() {
        Some(obstacle) => Err(ApiError::new(kind, &obstacle.message)),
        None => Ok(()),
    }
}

/// The bytes that the connections of a job's transfer have carried in both directions.
///
/// # Errors
/// If the job has no transfer.
pub fn carried_bytes(transfers: &Transfers, job: JobId) -> Result<u64, ApiError> {
    let planners = transfers.planners();
    let Outgoing { socket, standby, .. } = planners.get(&job).ok_or_else(ended)?;
    let sockets = standby.iter().map(|link| link.socket()).chain([&**socket]);
    let states = sockets.filter_map(|socket| sys::socket::tcp::sender_info(socket.as_fd()).ok());
    Ok(states.map(|info| info.bytes_acked + info.bytes_received).sum())
}

fn planner_of(transfers: &Transfers, job: JobId) -> Result<Shared, ApiError> {
    transfers.planners().get(&job).map(|outgoing| Arc::clone(&outgoing.planner)).ok_or_else(ended)
}

async fn with<T: Send + 'static>(
    planner: &Shared,
    step: impl FnOnce(&mut Planner) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let planner = Arc::clone(planner);
    let done = tokio::task::spawn_blocking(move || planner.lock().ok()?.as_mut().map(step));
    done.await.map_err(ApiError::internal)?.ok_or_else(ended)
}

fn ended() -> ApiError {
    ApiError::new(ErrorKind::NotFound, "the transfer of the job's files has ended")
}
