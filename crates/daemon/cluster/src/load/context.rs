//! The latest measurement of this node and its jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::JobId;
use balance::load::{JobLoad, NodeLoad};
use daemon_node::node::{Node, extends_node};
use tokio::sync::watch;

use super::gossip_state::GossipState;

/// One period's measurement.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// The node's load.
    pub node: NodeLoad,
    /// The node's counters since it booted.
    pub totals: Totals,
    /// The running jobs, by full ID.
    pub jobs: BTreeMap<JobId, JobSample>,
}

/// The measurement of one job.
#[derive(Debug, Clone, Default)]
pub struct JobSample {
    pub load: JobLoad,
    /// The job's counters on this node. They may restart when the daemon does.
    pub totals: Totals,
}

/// Counters from which rates are derived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub cpu_time: Duration,
    pub received_bytes: u64,
    pub transmitted_bytes: u64,
}

/// The node with the load that it knows of.
pub struct LoadContext {
    pub node: Arc<Node>,
    /// The interfaces whose traffic counts as the node's.
    pub uplinks: Vec<String>,
    /// The other nodes' load.
    pub gossip: GossipState,
    latest: watch::Sender<Option<Arc<Sample>>>,
}

extends_node!(LoadContext);

impl LoadContext {
    pub fn new(node: Arc<Node>, uplinks: Vec<String>) -> Self {
        Self { gossip: GossipState::new(&node.name), node, uplinks, latest: watch::Sender::default() }
    }

    /// The latest measurement; `None` during the daemon's first period.
    pub fn sample(&self) -> Option<Arc<Sample>> {
        self.latest.borrow().clone()
    }

    /// Changes once per period.
    pub fn samples(&self) -> watch::Receiver<Option<Arc<Sample>>> {
        self.latest.subscribe()
    }

    /// Stores a new measurement.
    pub(crate) fn publish_sample(&self, sample: Sample) {
        self.latest.send_replace(Some(Arc::new(sample)));
    }
}
