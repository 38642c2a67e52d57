//! The state of the migrations in which this node takes part.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::waiting_clients::WaitingClients;
use crate::storage::transfers::Transfers;

/// The migrations that are in progress to or from this node.
#[derive(Default)]
pub struct Migrations {
    arrivals: AtomicUsize,
    waiting_clients: WaitingClients,
    transfers: Transfers,
}

/// Counts one job as arriving until it is dropped; see [`Migrations::begin_arrival`].
pub struct Arrival<'a>(&'a AtomicUsize);

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Migrations {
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
