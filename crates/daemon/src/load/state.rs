//! The latest measurement of this node and its jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use balance::load::{JobLoad, NodeLoad};
use tokio::sync::watch;

/// One period's measurement.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// The node's load.
    pub node: NodeLoad,
    /// The node's counters since it booted.
    pub totals: Totals,
    /// The running jobs, by full ID.
    pub jobs: BTreeMap<String, JobSample>,
}

/// The measurement of one job.
#[derive(Debug, Clone, Default)]
pub struct JobSample {
    /// The job's load.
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

/// The load that this node knows of.
#[derive(Default)]
pub struct LoadState {
    latest: watch::Sender<Option<Arc<Sample>>>,
}

impl LoadState {
    /// The latest measurement; `None` during the daemon's first period.
    pub fn latest(&self) -> Option<Arc<Sample>> {
        self.latest.borrow().clone()
    }

    /// Changes once per period.
    pub fn subscribe(&self) -> watch::Receiver<Option<Arc<Sample>>> {
        self.latest.subscribe()
    }

    /// Stores a new measurement.
    pub fn publish(&self, sample: Sample) {
        self.latest.send_replace(Some(Arc::new(sample)));
    }
}
