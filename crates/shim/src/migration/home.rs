//! The main thread's loop on a job's home node, which keeps the sockets, address and routes while the process runs on
//! another node.
//!
//! The process may migrate again, return, or take its sockets with it. The home shuts down when the job exits, the
//! sockets migrate, or the process becomes unreachable. The net thread reports these events in [`SharedHomeState`];
//! unclear outcomes are resolved through the cluster store.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, MigrationEvent, NodeAddress, ShimEvent, ShimState};
use netplane::{HomeState, NetPlane, PeerNode, SharedHomeState};
use node_net::links::Links;

use crate::commands::{Command, Commands, Query};
use crate::job::{Job, Leftovers, linger, wait_for};
use crate::migration::{self, LocalHome};
use crate::{Shared, daemon};

/// The state that remains on this node after the job has exited or migrated.
#[derive(Debug)]
pub enum Left {
    /// The job is gone. After a migration, its leftovers must still be destroyed.
    Gone(Option<Box<Leftovers>>),
    /// The job's sockets remain, and this node is its home.
    Home(Box<Home>),
}

/// Interval between queries to the cluster store about a migration with an unknown outcome.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// See the module documentation.
#[derive(Debug)]
pub struct Home {
    shared: Arc<Shared>,
    links: Links,
    plane: NetPlane,
    home_state: SharedHomeState,
    /// The node that runs the process.
    process: NodeAddress,
    epoch: u64,
    /// When the cluster store was last queried.
    last_request: Instant,
}

impl Home {
    /// The home of a job whose process has just moved to node `process`.
    pub fn new(
        shared: Arc<Shared>,
        links: Links,
        plane: NetPlane,
        process: NodeAddress,
        epoch: u64,
    ) -> io::Result<Home> {
        let home_state = SharedHomeState::new()?;
        // The relay connection to the process was established under the epoch before the migration.
        plane.become_home(epoch.saturating_sub(1), home_state.clone());
        let home = Home { shared, links, plane, home_state, process, epoch, last_request: Instant::now() };
        home.publish();
        Ok(home)
    }

    /// Adds a relay connection that was accepted before the process left.
    pub fn add_relay(&self, relay: identity::LinkEnd, peer: PeerNode) {
        self.plane.add_relay(relay, peer);
    }

    fn publish(&self) {
        let (to, epoch) = (self.process.name.clone(), self.epoch);
        self.shared.set_status(|status| {
            status.state = ShimState::Home { process: to.clone() };
            status.epoch = epoch;
            status.root = None;
        });
        self.shared.publish(ShimEvent::Home { to, epoch });
    }

    /// Serves the home-routed sockets. Returns the job if its process migrates back, or `None` once this node is no
    /// longer its home.
    pub fn serve(mut self, queue: &mut Commands) -> anyhow::Result<Option<Job>> {
        loop {
            self.home_state.clear();
            let view = self.home_state.view();
            match view.state {
                HomeState::Expecting => {}
                HomeState::Serving { node, epoch } => {
                    if epoch != self.epoch || node != self.process {
                        tracing::info!(node = node.name, epoch, "the node or the epoch of the process has changed");
                        (self.process, self.epoch) = (node, epoch);
                        self.publish();
                    }
                }
                HomeState::Finished | HomeState::Lost { .. } => {
                    linger::within(&self.plane, linger::LIMIT);
                    self.links.remove_routes();
                    self.end();
                    return Ok(None);
                }
                HomeState::Inherited { node, epoch } => {
                    self.hand_over(node, epoch);
                    return Ok(None);
                }
            }
            let mut wake_at = None;
            if let Some(peer) = view.unclear {
                if self.last_request.elapsed() >= RETRY_INTERVAL {
                    self.last_request = Instant::now();
                    if self.is_committed(&peer, view.served) {
                        self.hand_over(peer.node, peer.epoch);
                        return Ok(None);
                    }
                }
                wake_at = Some(self.last_request + RETRY_INTERVAL);
            }
            while let Some(command) = queue.take() {
                match command {
                    Command::Query { query: Query::Inspect, reply } => {
                        // The client may have disconnected.
                        let _ = reply.send(Ok(self.describe()));
                    }
                    Command::Query { query: Query::Network, reply } => {
                        let _ = reply.send(host::json::to_value(self.plane.network()).map_err(ApiError::internal));
                    }
                    Command::RepairLinks { announce } => {
                        self.plane.set_gateways(self.shared.gateways());
                        self.links.repair(announce);
                    }
                    Command::RelinquishAddresses => self.links.relinquish(),
                    Command::Relay { relay, peer, reply } => {
                        self.plane.add_relay(relay, peer);
                        let _ = reply.send(());
                    }
                    Command::Receive { source, stream, relay: _ } => {
                        let back = LocalHome { plane: &self.plane, epoch: self.epoch };
                        match migration::take_back(&self.shared, &source, stream, &back) {
                            Ok(job) => {
                                self.hand_over_locally();
                                return Ok(Some(job));
                            }
                            Err(error) => {
                                tracing::warn!(error = format!("{error:#}"), "the process could not move back");
                                self.plane.resume();
                                self.publish();
                            }
                        }
                    }
                    // Dropping the reply channel tells the client that the job doesn't run here.
                    Command::Survey { .. } | Command::Predict { .. } | Command::Exec(_) | Command::Upgrade(_) => {}
                    Command::MoveOut(departure) => {
                        let message = format!("job {} runs on node {}", self.shared.file.spec.name, self.process.name);
                        // The client may have disconnected.
                        let _ = departure
                            .progress
                            .send(MigrationEvent::Failed(ApiError::new(ErrorKind::Conflict, message)));
                    }
                    Command::Shutdown => {
                        tracing::info!("shutting down on request; the job's connections are closed");
                        self.links.remove_routes();
                        self.end();
                        return Ok(None);
                    }
                    // The process isn't on this node. Dropping the command gives its client an error.
                    Command::Query { .. }
                    | Command::Capture { .. }
                    | Command::Signal { .. }
                    | Command::Pause(_)
                    | Command::Rebind(_)
                    | Command::SocketMemory(_)
                    | Command::SetPolicy(..)
                    | Command::Container(..)
                    | Command::Cancel => {}
                }
            }
            wait_for(&[queue.as_fd(), self.home_state.changed()], wake_at)?;
        }
    }

    /// Queries the cluster store about a migration whose target fetched the stack's image and then disconnected.
    /// Returns `true` if it was committed. Abandons the sockets if the owner can no longer connect.
    fn is_committed(&mut self, peer: &PeerNode, served: bool) -> bool {
        match daemon::owner(&self.shared.file.control, self.shared.file.spec.id) {
            Err(error) => {
                tracing::warn!(%error, "can't read the job's owner from the cluster store; its sockets stay frozen")
            }
            Ok(Some(owner)) if (owner.node.as_str(), owner.epoch) == (peer.node.name.as_str(), peer.epoch) => {
                return true;
            }
            Ok(Some(owner)) if served || owner.epoch < peer.epoch => {
                tracing::info!(
                    owner = owner.node,
                    epoch = owner.epoch,
                    "the migration of the sockets is not decided yet"
                );
            }
            Ok(owner) => {
                let owner = owner.map_or_else(|| "no node".to_owned(), |owner| format!("node {}", owner.node));
                self.plane.abandon(format!("{owner} owns the job, but did not report that to its home"));
            }
        }
        false
    }

    /// Shuts this home down after the sockets migrated to `node`: reroutes the job's address and forwards queued
    /// packets.
    fn hand_over(mut self, node: NodeAddress, epoch: u64) {
        let left = Instant::now();
        self.links.hand_over(&node);
        migration::forward_queued_packets(&self.plane, left);
        self.links.remove_proxy_entries();
        self.shared.publish(ShimEvent::Moved { to: node.name, epoch });
    }

    /// Shuts this home down after the process returned. The job's new plane has taken over the routes, and receives the
    /// queued packets.
    fn hand_over_locally(self) {
        migration::forward_queued_packets(&self.plane, Instant::now());
    }

    fn end(&self) {
        self.shared.publish(ShimEvent::Moved { to: self.process.name.clone(), epoch: self.epoch });
    }

    fn describe(&self) -> serde_json::Value {
        let view = self.home_state.view();
        serde_json::json!({
            "device": self.links.device(),
            "process_on": self.process.name,
            "relayed_to_process_bytes": view.relayed.0,
            "relayed_from_process_bytes": view.relayed.1,
        })
    }
}
