//! [`Node`]: this node's identity and its view of the cluster and of its jobs, which all subsystems share.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`members`], [`ping`] | the cached list of nodes, and which of them respond |
//! | [`cluster_file`] | `cluster.json`, from which a node finds its cluster again |
//! | [`registry`], [`phase`], [`view`] | the local jobs and the phases of their runs; one in listings |
//! | [`handle`] | the queue and the status of a job's driver |
//! | [`description`], [`files`] | a job's definition, and the files in its directory |
//! | [`locate`] | finds and lists jobs on any node |
//! | [`shim_client`], [`pause`] | the requests to a shim; a pause of its job |
//! | [`shim_link`] | hands a connection between nodes to a shim |
//! | [`events`] | this node's latest events |

pub mod cluster_file;
pub mod containers;
pub mod description;
pub mod events;
pub mod files;
pub mod handle;
pub mod locate;
pub mod members;
mod pause;
pub mod phase;
pub mod ping;
pub mod registry;
pub mod shim_client;
pub mod shim_link;
pub mod view;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::{ApiError, CpuBaseline, Finding, NodeAddress, Prevented};
use host::paths::StatePaths;

use self::events::Events;
use self::members::Members;
use self::registry::Registry;
use crate::machine::{Machine, checks};
use crate::peer::Peers;
use crate::store::handle::Store;
use crate::store::job_cache::JobCache;
use crate::task::{Supervisor, boxed};

/// Lets a subsystem's context be used as the node in its field `node`.
#[macro_export]
macro_rules! extends_node {
    ($context:ty) => {
        impl std::ops::Deref for $context {
            type Target = Arc<Node>;

            fn deref(&self) -> &Arc<Node> {
                &self.node
            }
        }
    };
}
pub use extends_node;

/// The state that all subsystems share. It gives access to none of them.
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
    /// The default TCP engine for jobs started on this node.
    pub tcp: api::TcpEngine,
    /// The default seccomp profile for containers started on this node.
    pub seccomp: Option<api::Seccomp>,
    /// Starts shims and changes the kernel's network configuration.
    pub machine: Arc<dyn Machine>,
    /// Connections to other daemons, and this node's credentials.
    pub peers: Arc<Peers>,
    /// The cluster store.
    pub store: Arc<Store>,
    /// The cluster's nodes.
    pub members: Members,
    /// The background tasks.
    pub tasks: Supervisor,
    /// The jobs on this node.
    pub jobs: Registry,
    /// The records of all jobs in the cluster, as last read from the store.
    pub job_cache: JobCache,
    /// The latest events of this node.
    pub events: Events,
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

    /// Checks that this node can run a TCP engine.
    ///
    /// # Errors
    /// The cause.
    #[boxed]
    pub async fn check_tcp(&self, engine: api::TcpEngine) -> Result<(), String> {
        if engine == api::TcpEngine::User {
            return Ok(());
        }
        let machine = Arc::clone(&self.machine);
        let checked = tokio::task::spawn_blocking(move || machine.check_kernel_tcp()).await;
        checked.unwrap_or_else(|error| Err(error.into())).map_err(|error| error.to_string())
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
            Some(finding) => Err(checks::refusal(finding)),
            None => Ok(()),
        }
    }
}
