//! The state of a home node and of relay connections, shared with the rest of the shim.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::fd::epoll::EventFd;

use api::NodeAddress;

/// The ID of a relay connection within one home.
pub type RelayId = u64;

/// The node at the other end of a relay connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerNode {
    /// The node's name and addresses.
    pub node: NodeAddress,
    /// The job's epoch at the start of the migration to that node.
    pub epoch: u64,
}

/// The state of a job's home node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HomeState {
    /// The migration's target hasn't yet reported that the process runs there.
    #[default]
    Expecting,
    /// The process runs on `node`.
    Serving {
        /// The node that runs the process.
        node: NodeAddress,
        /// The owner's epoch.
        epoch: u64,
    },
    /// The job has exited, and its last data is still being sent. Final.
    Finished,
    /// The sockets have moved to the process's node. Final.
    Inherited {
        /// The node that runs the process.
        node: NodeAddress,
        /// The owner's epoch.
        epoch: u64,
    },
    /// The process is gone or can't be reached; its connections were reset. Final.
    Lost {
        /// The cause, for messages.
        reason: String,
    },
}

impl HomeState {
    /// Whether this state is the last one.
    pub fn is_final(&self) -> bool {
        match self {
            HomeState::Expecting | HomeState::Serving { .. } => false,
            HomeState::Finished | HomeState::Inherited { .. } | HomeState::Lost { .. } => true,
        }
    }
}

/// A snapshot of a [`SharedHomeState`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HomeView {
    /// The home's state.
    pub state: HomeState,
    /// Set if the stack is frozen for a migration to this node, and the relay connection closed before the outcome was
    /// known. The caller must query the cluster store.
    pub unclear: Option<PeerNode>,
    /// Whether the process's current node is connected.
    pub served: bool,
    /// Payload bytes relayed to the process and from it.
    pub relayed: (u64, u64),
}

/// The state of a home node, which the net thread writes and other threads read.
#[derive(Clone, Debug)]
pub struct SharedHomeState {
    view: Arc<Mutex<HomeView>>,
    changed: Arc<EventFd>,
}

impl SharedHomeState {
    /// Creates the initial state.
    ///
    /// # Errors
    /// As eventfd(2).
    pub fn new() -> std::io::Result<SharedHomeState> {
        Ok(SharedHomeState { view: Arc::default(), changed: Arc::new(EventFd::new()?) })
    }

    fn lock(&self) -> MutexGuard<'_, HomeView> {
        // Each change is a single assignment.
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The present state.
    pub fn view(&self) -> HomeView {
        self.lock().clone()
    }

    /// An fd that is readable after a change, until [`SharedHomeState::clear`].
    pub fn changed(&self) -> std::os::fd::BorrowedFd<'_> {
        std::os::fd::AsFd::as_fd(&*self.changed)
    }

    /// Marks the changes so far as seen. To be called before [`SharedHomeState::view`].
    pub fn clear(&self) {
        self.changed.clear();
    }

    pub(super) fn is_over(&self) -> bool {
        self.lock().state.is_final()
    }

    pub(super) fn set(&self, state: HomeState) {
        let mut view = self.lock();
        if view.state != state {
            view.state = state;
            self.changed.signal();
        }
    }

    pub(super) fn note(&self, unclear: Option<&PeerNode>, served: bool, relayed: (u64, u64)) {
        let mut view = self.lock();
        view.relayed = relayed;
        if view.unclear.as_ref() != unclear || view.served != served {
            view.unclear = unclear.cloned();
            view.served = served;
            self.changed.signal();
        }
    }
}

/// Byte counters and failure state of the relay connection, on the process's node.
#[derive(Clone, Debug, Default)]
pub struct RelayStats(Arc<Mutex<RelayCounters>>);

#[derive(Clone, Debug, Default)]
struct RelayCounters {
    sent_bytes: u64,
    received_bytes: u64,
    lost: Option<String>,
}

impl RelayStats {
    /// A snapshot for display. `node` is the name of the home node.
    pub fn view(&self, node: &str) -> api::HomeView {
        let RelayCounters { sent_bytes, received_bytes, lost } =
            self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        api::HomeView { node: node.to_owned(), sent_bytes, received_bytes, lost }
    }

    pub(super) fn note(&self, (sent_bytes, received_bytes): (u64, u64), lost: Option<&str>) {
        let mut view = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        view.sent_bytes = sent_bytes;
        view.received_bytes = received_bytes;
        if let Some(reason) = lost {
            view.lost = Some(reason.to_owned());
        }
    }
}
