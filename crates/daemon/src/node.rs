//! [`Node`] composes the state of a daemon's subsystems.
//!
//! Request handlers and tasks that span several subsystems take the node. Other functions take only the parts they use.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::{ApiError, CpuBaseline, Finding, NodeAddress, Prevented};
use host::paths::StatePaths;

use crate::balancer::state::BalancerState;
use crate::doctor;
use crate::jobs::registry::Registry;
use crate::load::gossip_state::GossipState;
use crate::load::state::LoadState;
use crate::machine::Machine;
use crate::membership::view::Members;
use crate::migration::state::Migrations;
use crate::monitor::counters::Counters;
use crate::monitor::events::Events;
use crate::monitor::history::History;
use crate::network::gateway::state::Gateways;
use crate::network::state::NetworkState;
use crate::peer::Peers;
use crate::placement::state::PlacementState;
use crate::store::handle::Store;
use crate::store::job_cache::JobCache;
use crate::task::Supervisor;

/// This node's identity and subsystems.
pub struct Node {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// The address at which other daemons connect to this one.
    pub peer: SocketAddr,
    /// Next-hop addresses of this node for the IP version that `peer` doesn't have.
    pub hops: Vec<IpAddr>,
    /// The paths in the state directory.
    pub paths: StatePaths,
    /// The baseline CPU level for jobs started on this node.
    pub cpu_baseline: Option<CpuBaseline>,
    /// Starts shims and changes the kernel's network configuration.
    pub machine: Arc<dyn Machine>,
    /// Connections to other daemons, and this node's credentials.
    pub peers: Arc<Peers>,
    /// The cluster store.
    pub store: Arc<Store>,
    /// The cluster's nodes.
    pub members: Members,
    /// The other nodes' load.
    pub gossip: GossipState,
    /// The background tasks.
    pub tasks: Supervisor,
    /// The jobs on this node.
    pub jobs: Registry,
    /// The records of all jobs in the cluster, as last read from the store.
    pub job_cache: JobCache,
    /// The nodes' labels, and the jobs that are on their way to this node.
    pub placement: PlacementState,
    /// Network options and topology.
    pub network: NetworkState,
    /// The cluster's NAT setting and published ports.
    pub gateways: Gateways,
    /// The records of migrations from and to this node.
    pub history: History,
    /// The latest events of this node.
    pub events: Events,
    /// The metrics of migrations from this node.
    pub counters: Counters,
    /// Migrations in progress.
    pub migrations: Migrations,
    /// This node's balancer.
    pub balancer: BalancerState,
    /// The load of this node, its jobs and the other nodes.
    pub load: LoadState,
    /// The node's file systems and its copies of volumes.
    pub storage: Arc<volumes::Storage>,
    /// The node's container images, opened on first use.
    pub images: tokio::sync::OnceCell<Arc<images::Store>>,
}

impl Node {
    /// The name and addresses by which other nodes reach this one.
    pub fn address(&self) -> NodeAddress {
        NodeAddress { name: self.name.clone(), peer: self.peer, hops: self.hops.clone() }
    }

    /// Refuses a job that this machine can't run.
    ///
    /// # Errors
    /// The machine's problem, with its remedy.
    pub fn refuse_to_run(&self, job: &str, limits: &api::Limits) -> Result<(), ApiError> {
        self.refuse_if_faulty(Prevented::Run)?;
        self.machine.refuse_limits(limits).map_err(|error| ApiError {
            message: format!("can't limit job {job} on node {}: {}", self.name, error.message),
            ..error
        })
    }

    /// Refuses an operation if `migd doctor` finds a problem on this machine that would make it fail.
    ///
    /// # Errors
    /// The problem, with its remedy.
    pub fn refuse_if_faulty(&self, wanted: Prevented) -> Result<(), ApiError> {
        let faults = self.machine.faults(self.paths.root());
        let prevents = |finding: &&Finding| {
            finding.prevents.is_some_and(|prevented| prevented == wanted || prevented == Prevented::Daemon)
        };
        match faults.iter().find(prevents) {
            Some(finding) => Err(doctor::refusal(finding)),
            None => Ok(()),
        }
    }
}
