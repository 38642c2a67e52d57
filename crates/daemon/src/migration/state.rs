//! The state of the migrations in which this node takes part.

use std::sync::atomic::{AtomicUsize, Ordering};

use api::{MigrationLimits, MigrationOptions, RequestedLimits};

use super::link_probe::LinkProbes;
use super::waiting_clients::WaitingClients;
use crate::storage::transfers::Transfers;

/// The migrations that are in progress to or from this node.
#[derive(Default)]
pub struct Migrations {
    arrivals: AtomicUsize,
    waiting_clients: WaitingClients,
    transfers: Transfers,
    default_limits: RequestedLimits,
    link_probes: LinkProbes,
}

/// Counts one job as arriving until it is dropped; see [`Migrations::begin_arrival`].
pub struct Arrival<'a>(&'a AtomicUsize);

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Migrations {
    /// No migrations yet. `default_limits` apply to those from this node.
    pub fn new(default_limits: RequestedLimits) -> Self {
        Self { default_limits, ..Self::default() }
    }

    /// The limits of a migration from this node with these options.
    pub fn limits(&self, options: &MigrationOptions) -> MigrationLimits {
        options.limits.resolve(&self.default_limits)
    }

    /// The measurements of the links to other nodes.
    pub fn link_probes(&self) -> &LinkProbes {
        &self.link_probes
    }

    /// Counts a job that another node is offering to this one. Call this before
    /// [`refuse_if_drained`](crate::membership::view::Members::refuse_if_drained), so that a concurrent drain either
    /// sees the arrival or causes its refusal.
    pub fn begin_arrival(&self) -> Arrival<'_> {
        self.arrivals.fetch_add(1, Ordering::SeqCst);
        Arrival(&self.arrivals)
    }

    /// The number of jobs that other nodes are offering to this one.
    pub fn arrivals(&self) -> usize {
        self.arrivals.load(Ordering::SeqCst)
    }

    /// The `migd checkpoint` commands that wait for a connection from their job's shim.
    pub fn waiting_clients(&self) -> &WaitingClients {
        &self.waiting_clients
    }

    /// The outgoing file transfers.
    pub fn transfers(&self) -> &Transfers {
        &self.transfers
    }
}
