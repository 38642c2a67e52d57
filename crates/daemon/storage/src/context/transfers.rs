//! The transfers of files that are under way from this node, by their jobs' IDs, and those to its standby copies.

use std::collections::HashMap;
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use api::JobId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock, watch};

use crate::link::standby_link::StandbyLink;
use crate::plan::Planner;

/// A planner that the migration and the shim's requests share; `None` once the migration has ended. A panic
/// poisons it.
pub(crate) type Shared = Arc<std::sync::Mutex<Option<Planner>>>;

/// Migrations and dry runs of one job to one node share this, and the opening of a standby link has it alone. Otherwise
/// each could wait for the locks that the other has taken on that node's copies.
pub(crate) type Gate = RwLock<()>;

/// A transfer whose job's shim may request rounds.
pub(crate) struct Outgoing {
    pub planner: Shared,
    /// Its connection, and that of the standby copy if the target has it.
    pub socket: Arc<TcpStream>,
    pub standby: Option<Arc<StandbyLink>>,
}

/// A link to a standby copy on this node.
pub(crate) struct Incoming {
    pub volumes: Vec<String>,
    pub socket: TcpStream,
    /// The time of the copy's point, once this link has brought one.
    pub since_ms: Arc<Mutex<Option<u64>>>,
    /// Its sender is dropped when the link no longer touches the copy.
    pub ended: watch::Receiver<()>,
}

impl Incoming {
    /// The time of the last point that it has brought.
    pub(crate) fn since_ms(&self) -> Option<u64> {
        *self.since_ms.lock()
    }

    /// If either node has closed the link, waits until it has left the copy in its final state.
    pub(crate) async fn await_end_if_closed(self: Arc<Self>) {
        let is_closed = crate::link::connection::is_closed(&self.socket);
        let mut ended = self.ended.clone();
        drop(self);
        if is_closed {
            // Nothing is ever sent.
            let _ = ended.changed().await;
        }
    }

    /// Closes its connection.
    pub(crate) fn close(&self) {
        // The peer may have closed it already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// The transfers from this node.
#[derive(Default)]
pub struct Transfers {
    planners: Mutex<HashMap<JobId, Outgoing>>,
    /// The IDs of jobs that have migrated away but whose stopped processes still hold their files, one entry per shim.
    remains: Mutex<Vec<JobId>>,
    standby_links: Mutex<HashMap<JobId, Weak<StandbyLink>>>,
    gates: Mutex<HashMap<(String, String), Weak<Gate>>>,
    incoming: Mutex<Vec<Weak<Incoming>>>,
    /// The target and the bytes sent of each volume that moves without a job, by its ID.
    fetches: Mutex<HashMap<String, (String, Weak<AtomicU64>)>>,
    /// Wakes [`crate::binds::sweep`].
    pub job_removed: Notify,
    /// Wakes [`crate::upkeep::retirement`].
    pub ended: Notify,
}

impl Transfers {
    pub(crate) fn planners(&self) -> MutexGuard<'_, HashMap<JobId, Outgoing>> {
        self.planners.lock()
    }

    /// Registers the fetch of a volume while the result exists, which takes the bytes sent.
    pub(crate) fn track(&self, volume: &str, target: &str) -> impl FnMut(u64) + Send + use<> {
        let (sent, mut all) = (Arc::new(AtomicU64::new(0)), self.fetches.lock());
        all.retain(|_, (_, sent)| sent.strong_count() > 0);
        all.insert(volume.to_owned(), (target.to_owned(), Arc::downgrade(&sent)));
        move |bytes| sent.store(bytes, Ordering::Relaxed)
    }

    /// See [`api::CopyView::sending`].
    pub(crate) fn progress_of(&self, volume: &str) -> Option<(String, u64)> {
        let (target, sent) = self.fetches.lock().get(volume)?.clone();
        Some((target, sent.upgrade()?.load(Ordering::Relaxed)))
    }

    /// The gate for a job's transfers to node `target`.
    pub(crate) fn gate(&self, job: &str, target: &str) -> Arc<Gate> {
        let mut gates = self.gates.lock();
        gates.retain(|_, gate| gate.strong_count() > 0);
        let known = gates.entry((job.to_owned(), target.to_owned())).or_default();
        let gate = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&gate);
        gate
    }

    /// The link to a job's standby copy.
    pub(crate) fn standby_link(&self, job: JobId) -> Option<Arc<StandbyLink>> {
        self.standby_links.lock().get(&job)?.upgrade()
    }

    /// Registers a job's link for as long as it exists.
    pub(crate) fn add_standby_link(&self, job: JobId, link: &Arc<StandbyLink>) {
        let mut links = self.standby_links.lock();
        links.retain(|_, link| link.strong_count() > 0);
        links.insert(job.to_owned(), Arc::downgrade(link));
    }

    /// The link that writes to this node's copy of a volume.
    pub(crate) fn incoming(&self, volume: &str) -> Option<Arc<Incoming>> {
        let mut all = self.incoming.lock();
        all.retain(|incoming| incoming.upgrade().is_some_and(|it| it.ended.has_changed().is_ok()));
        all.iter().filter_map(Weak::upgrade).find(|incoming| incoming.volumes.iter().any(|it| it == volume))
    }

    /// Registers a link to this node until it ends.
    pub(crate) fn add_incoming(&self, incoming: &Arc<Incoming>) {
        self.incoming.lock().push(Arc::downgrade(incoming));
    }

    /// Records that a job has left, until [`Transfers::remove_leftover`].
    pub fn add_leftover(&self, job: JobId) {
        self.remains().push(job);
    }

    /// Records that the shim of a job that has left has exited.
    pub fn remove_leftover(&self, job: JobId) {
        let mut remains = self.remains();
        if let Some(index) = remains.iter().position(|id| *id == job) {
            remains.swap_remove(index);
        }
    }

    /// Whether an earlier migration of a job still uses its files on this node.
    pub(crate) fn is_busy_with(&self, job: JobId) -> bool {
        self.planners().contains_key(&job) || self.remains().contains(&job)
    }

    fn remains(&self) -> MutexGuard<'_, Vec<JobId>> {
        self.remains.lock()
    }
}
