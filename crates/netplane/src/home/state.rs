//! The state of a home and of its lines, for the rest of the shim.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::fd::epoll::EventFd;

use api::NodeAddress;

/// The number of a line of one home.
pub type RelayId = u64;

/// The node at the other end of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerNode {
    /// The node.
    pub node: NodeAddress,
    /// The owner's epoch at the start of the move to that node.
    pub epoch: u64,
}

/// The state of a home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HomeState {
    /// The process's new node has not reported yet that the process runs there.
    #[default]
    Expecting,
    /// The process runs on `node`.
    Serving {
        /// Where.
        node: NodeAddress,
        /// The owner's epoch.
        epoch: u64,
    },
    /// The job has ended; its last bytes are still being sent. Final.
    Finished,
    /// The sockets have moved to the process's node. Final.
    Inherited {
        /// Where.
        node: NodeAddress,
        /// The owner's epoch.
        epoch: u64,
    },
    /// The process is gone or can't be reached; its connections were reset. Final.
    Lost {
        /// Why.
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

/// What a [`SharedHomeState`] shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HomeView {
    /// The home's state.
    pub state: HomeState,
    /// The stack is frozen for a move to this node, under this epoch, and the line to the node ended before the outcome
    /// was known: the directory must be asked.
    pub unclear: Option<PeerNode>,
    /// The process's present node is connected.
    pub served: bool,
    /// Payload bytes that passed, to the process and from it.
    pub relayed: (u64, u64),
}

/// The state of a home: the net thread writes it, others read it.
#[derive(Clone, Debug)]
pub struct SharedHomeState {
    view: Arc<Mutex<HomeView>>,
    changed: Arc<EventFd>,
}

impl SharedHomeState {
    /// An empty board.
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

    /// Readable after a change, until [`SharedHomeState::clear`].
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

/// The state of the line to a job's home, at the process's node.
#[derive(Clone, Debug, Default)]
pub struct RelayStats(Arc<Mutex<RelayCounters>>);

#[derive(Clone, Debug, Default)]
struct RelayCounters {
    sent_bytes: u64,
    received_bytes: u64,
    lost: Option<String>,
}

impl RelayStats {
    /// The line's state for display; `node` is the name of the home.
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
