//! The daemon's cache of the cluster's gateway configuration.

use std::collections::BTreeMap;
use std::time::Instant;

use api::{JobId, NodeAddress};
use daemon_node::machine::gateway::GatewayNeeds;
use daemon_node::peer::protocol::PortRecord;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::proxy::Proxies;
use super::records::{NodePort, Settings};

/// The gateway state that a daemon's tasks share.
#[derive(Debug)]
pub struct Gateways {
    /// Also serializes [`super::sync`].
    pub(super) proxies: tokio::sync::Mutex<Proxies>,
    state: Mutex<State>,
    pub(super) outdated: Notify,
    pub(super) started: Instant,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// `None` until the store has been read. Until then, a previous daemon's gateway is left as it is.
    pub(super) settings: Option<Settings>,
    /// The errors of the published ports that this node could not bind.
    pub(super) unbound: BTreeMap<NodePort, String>,
    /// The published ports of local jobs that another job has, by the local job's name.
    pub(super) conflicts: BTreeMap<String, PortRecord>,
    /// The nodes and the needs for which the kernel was last configured.
    pub(super) applied: (Vec<(NodeAddress, bool)>, Option<GatewayNeeds>),
}

impl Default for Gateways {
    fn default() -> Gateways {
        Gateways {
            proxies: Default::default(),
            state: Mutex::default(),
            outdated: Notify::new(),
            started: Instant::now(),
        }
    }
}

impl Gateways {
    /// The settings as last read.
    pub fn settings(&self) -> Option<Settings> {
        self.state().settings.clone()
    }

    /// The names of local jobs whose published port another job has, with that job's record.
    pub fn conflicts(&self) -> BTreeMap<String, PortRecord> {
        self.state().conflicts.clone()
    }

    /// Releases the ports of a job whose record was removed.
    pub(crate) fn note_released(&self, job: JobId) {
        if self.settings().is_some_and(|known| known.ports.values().any(|record| record.job == job)) {
            self.outdated.notify_one();
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        // The state is a cache, which is usable after a panic.
        self.state.lock()
    }
}
