//! Responses that report the status of a daemon, the nodes and the jobs.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use balance::placement::Constraints;
use serde::{Deserialize, Serialize};

use crate::PartId;
use crate::jobs::lifecycle::RestartPolicy;
use crate::net::sockets::SocketDescription;
use crate::process::health::HealthReport;
use crate::process::job::{Exit, HomeView, JobSpec};

/// The status of a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonStatus {
    /// Its node's name.
    pub node: String,
    pub version: String,
    /// The cluster's ID, once the daemon has joined one.
    pub cluster: Option<String>,
    /// The cluster's prefixes, comma-separated, once the daemon has joined one.
    pub prefix: Option<String>,
    /// Where it listens for peers.
    pub peer: SocketAddr,
    /// The daemon's PID.
    pub pid: u32,
    /// The state of the cluster store.
    pub directory: StoreHealth,
}

/// The location of the cluster store, and whether it is reachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreHealth {
    /// This daemon serves the embedded store.
    Local,
    /// Another node serves the embedded store, and responds.
    Remote {
        /// Address of that node's daemon.
        peer: SocketAddr,
    },
    /// The store is in etcd, which responds.
    Etcd {
        /// The etcd's URL.
        place: String,
    },
    /// The store is in etcd, and no member responds.
    EtcdUnreachable {
        /// The etcd's URL.
        place: String,
        /// The error.
        reason: String,
    },
    /// Another node serves the embedded store, and doesn't respond.
    Unreachable {
        /// Address of that node's daemon.
        peer: SocketAddr,
        /// The error.
        reason: String,
    },
}

/// State of a job for listings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// Being launched, or waiting to be restarted ([`JobView::restart_at_ms`]).
    Starting,
    /// Running.
    Running,
    /// Being migrated.
    Moving,
    /// Terminated.
    Exited,
    /// The job's node doesn't respond.
    Unreachable,
    /// Saved in a file by `migd checkpoint`, and running on no node.
    InFile,
}

/// A job in listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobView {
    /// It names a container only in the response to a request for that container.
    pub id: PartId,
    /// Unique among the jobs that run.
    pub name: String,
    /// Program and arguments.
    pub argv: Vec<String>,
    /// When it was started, milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The job's IPv4 address, or its last one if it has exited.
    pub address: Ipv4Addr,
    /// The job's IPv6 address, if the cluster has an IPv6 prefix.
    pub address6: Option<Ipv6Addr>,
    /// The node where the job is.
    pub node: String,
    pub epoch: u64,
    pub state: JobState,
    /// The job's home node, if its addresses and sockets are on another node.
    pub home: Option<HomeView>,
    /// The target, during a migration. That includes its checks and the copy of the job's files, when `state` is still
    /// [`JobState::Running`]. It equals `node` while post-copy is still fetching pages from the source.
    pub moving_to: Option<String>,
    /// How the job terminated, if it has.
    pub exit: Option<Exit>,
    /// The time of its exit in milliseconds since the Unix epoch.
    pub finished_ms: Option<u64>,
    /// Whether the OOM killer killed a process of the job.
    #[serde(default)]
    pub out_of_memory: bool,
    /// The PID of the job's main process on its node, while the job runs.
    pub pid: Option<i32>,
    /// The release of the job's shim, if it differs from the daemon's. A migration starts a new shim.
    #[serde(default)]
    pub shim_release: Option<String>,
    /// Whether the job is unreachable because its addresses were reassigned.
    #[serde(default)]
    pub cut_off: bool,
    /// When the job is restarted.
    #[serde(default)]
    pub restart_policy: RestartPolicy,
    /// How often that policy has restarted the job since an operator started it.
    #[serde(default)]
    pub restarts: u32,
    /// How the job's previous run ended.
    #[serde(default)]
    pub last_exit: Option<Exit>,
    /// While the job waits to be restarted: the time of the next attempt, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub restart_at_ms: Option<u64>,
    /// Why the last attempt to start the job again failed.
    #[serde(default)]
    pub start_error: Option<String>,
    /// Whether `migd stop` has stopped the job, or is stopping it.
    #[serde(default)]
    pub stopped: bool,
    /// Whether the job was replaced or removed while its node counted as lost. Only its log is left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaced: bool,
    /// The job's health, if it runs and has a check.
    #[serde(default)]
    pub health: Option<HealthReport>,
    /// Where the job may run.
    #[serde(default, skip_serializing_if = "Constraints::is_empty")]
    pub constraints: Constraints,
    /// The problems of the job's volumes and of its node's disk.
    #[serde(default, skip_serializing_if = "StorageHealth::is_good")]
    pub storage_health: StorageHealth,
    /// The job's TCP engine; `None` if its node doesn't respond, or the job is checkpointed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<crate::TcpEngine>,
    /// The state of the job's standby copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<crate::StandbyStatus>,
    /// What restarts the job when its node is down.
    #[serde(default, skip_serializing_if = "crate::Failover::is_manual")]
    pub failover: crate::Failover,
    /// The node that would declare the job lost. Without one, the job doesn't fail over automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<String>,
    /// The job's labels; empty also if its node doesn't respond.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub labels: std::collections::BTreeMap<String, String>,
    /// Its containers, if it has several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<crate::jobs::added_containers::ContainerStatus>,
}

impl JobView {
    /// Whether the job runs on its target while pages are still on its source, which the `pages_at` field of its
    /// [`JobInspection::detail`] names.
    pub fn is_in_post_copy(&self) -> bool {
        self.moving_to.as_ref() == Some(&self.node)
    }
}

/// The problems of a running job's storage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageHealth {
    /// Whether a disk with the node's state directory or its managed volumes is full.
    pub disk_full: bool,
    /// Whether such a disk is full or nearly full.
    pub disk_low: bool,
    /// The names of the job's volumes that have no free space or no free inode.
    pub full_volumes: Vec<String>,
    /// The names of the job's managed volumes that have had an I/O error, until the job is restarted.
    pub failed_volumes: Vec<String>,
}

impl StorageHealth {
    /// Whether no problem is known.
    pub fn is_good(&self) -> bool {
        *self == StorageHealth::default()
    }
}

/// Response to [`crate::request::Jobs`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobListing {
    /// The jobs of the cluster.
    pub jobs: Vec<JobView>,
    /// The reasons why the list may be incomplete (an unreachable node or store), one sentence each.
    pub warnings: Vec<String>,
    /// The names of the lost jobs that no later job has replaced, even if `jobs` omits exited ones.
    #[serde(default)]
    pub lost: Vec<String>,
}

/// Response to [`crate::request::Lifecycle`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifecycleReport {
    /// The job after the operation.
    pub job: JobView,
    /// Anything that the operator may not expect, one sentence each.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// For [`crate::LifecycleRequest::Convert`]: the name of the new volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// For [`crate::LifecycleRequest::Describe`]: the job's definition, if it has one. If it comes from the store,
    /// [`crate::HIDDEN_VALUE`] may stand for its secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<Box<crate::JobDefinition>>,
    /// For that request: the names of the volumes that are deleted with the job.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_volumes: Vec<String>,
}

impl LifecycleReport {
    /// A report without warnings.
    pub fn new(job: JobView) -> LifecycleReport {
        LifecycleReport { job, warnings: Vec::new(), volume: None, definition: None, own_volumes: Vec::new() }
    }
}

/// A node in listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    pub name: String,
    /// Where its daemon listens.
    pub peer: SocketAddr,
    /// Whether it responds.
    pub alive: bool,
    /// Milliseconds since the node last responded, if it ever has.
    pub last_seen_ms: Option<u64>,
    /// Whether it hosts the cluster store.
    pub directory: bool,
    /// Number of jobs that it owns.
    pub jobs: usize,
    /// Its version, if it responds.
    pub version: Option<String>,
    /// Whether it takes no jobs, because it was drained.
    #[serde(default)]
    pub drained: bool,
    /// The route to the node from the node that received the request; `None` for that node itself.
    #[serde(default)]
    pub way: Option<NodeRoute>,
    /// The MTU of that route in bytes, once it is known.
    #[serde(default)]
    pub mtu: Option<u32>,
}

/// The route that job traffic takes to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRoute {
    /// Directly over a shared link.
    Link,
    /// Through the tunnel between nodes.
    Tunnel,
}

/// Response to [`crate::request::Nodes`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeList {
    pub nodes: Vec<NodeView>,
    /// The reasons why the list may be incomplete, one sentence each.
    pub warnings: Vec<String>,
}

/// Response to [`crate::request::Inspect`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInspection {
    /// As in the listing.
    #[serde(flatten)]
    pub job: JobView,
    /// The job's parameters, if its node responds.
    pub spec: Option<JobSpec>,
    /// The shim's report: processes, sockets, memory, and obstacles to migration.
    pub detail: Option<serde_json::Value>,
}

/// The result of `migd sockets`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SocketListing {
    /// Name of the job.
    pub job: String,
    /// The node where its sockets are.
    pub node: String,
    pub sockets: Vec<SocketDescription>,
}
