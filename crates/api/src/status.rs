//! Responses that report the status of a daemon, the nodes and the jobs.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::job::{Exit, HomeView, JobSpec};
use crate::sockets::SocketDescription;

/// The status of a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonStatus {
    /// Its node's name.
    pub node: String,
    /// Its version.
    pub version: String,
    /// The cluster's id, once the daemon has joined one.
    pub cluster: Option<String>,
    /// The cluster's prefixes with commas between, once the daemon has joined one.
    pub prefix: Option<String>,
    /// Where it listens for peers.
    pub peer: SocketAddr,
    /// Process id.
    pub pid: u32,
    /// Whether the directory answers.
    pub directory: StoreHealth,
}

/// Whether the directory answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreHealth {
    /// This daemon serves the directory.
    Local,
    /// Another node serves the directory, and answers.
    Remote {
        /// Address of that node's daemon.
        peer: SocketAddr,
    },
    /// An etcd has the directory, and answers.
    Etcd {
        /// The place of the etcd.
        place: String,
    },
    /// An etcd has the directory, and no member answers.
    EtcdUnreachable {
        /// The place of the etcd.
        place: String,
        /// The error.
        reason: String,
    },
    /// Another node serves the directory, and does not answer.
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
    /// Being launched.
    Starting,
    /// Runs.
    Running,
    /// On its way from its node to another.
    Moving,
    /// Ended.
    Exited,
    /// Its node does not answer.
    Unreachable,
    /// In a file (`migd checkpoint`). It runs on no node.
    InFile,
}

/// A job in listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobView {
    /// Unique for ever.
    pub id: String,
    /// Unique among the jobs that run.
    pub name: String,
    /// Program and arguments.
    pub argv: Vec<String>,
    /// When it was started, milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The job's IPv4 address (the last one, if the job has ended).
    pub address: Ipv4Addr,
    /// The job's IPv6 address, if the cluster has an IPv6 prefix.
    pub address6: Option<Ipv6Addr>,
    /// The node where the job is.
    pub node: String,
    /// Its epoch.
    pub epoch: u64,
    /// Its state.
    pub state: JobState,
    /// Where the job's addresses and sockets are, if on another node.
    pub home: Option<HomeView>,
    /// The target, while it moves.
    pub moving_to: Option<String>,
    /// How it ended, when it did.
    pub exit: Option<Exit>,
    /// When it ended, milliseconds since the Unix epoch.
    pub finished_ms: Option<u64>,
    /// Whether it had used up the memory that it may use.
    #[serde(default)]
    pub out_of_memory: bool,
    /// Process id of the job's first process on its node, while the job runs.
    pub pid: Option<i32>,
    /// The release of the job's shim, if that is another than its daemon's. A move renews the shim.
    #[serde(default)]
    pub shim_release: Option<String>,
    /// Whether nobody reaches it any more, because its addresses are others' by now.
    #[serde(default)]
    pub cut_off: bool,
}

/// Answer to [`DaemonRequest::Jobs`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobList {
    /// The jobs of the cluster.
    pub jobs: Vec<JobView>,
    /// What could not be found out (a node or the directory does not answer), one sentence each.
    pub warnings: Vec<String>,
}

/// A node in listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// Its name.
    pub name: String,
    /// Where its daemon listens.
    pub peer: SocketAddr,
    /// Whether it answers.
    pub alive: bool,
    /// Milliseconds since the node last answered, if it ever did.
    pub last_seen_ms: Option<u64>,
    /// Whether it serves the directory.
    pub directory: bool,
    /// Jobs it owns.
    pub jobs: usize,
    /// Its version, when it answers.
    pub version: Option<String>,
    /// Whether it takes no jobs, because it was drained.
    #[serde(default)]
    pub drained: bool,
    /// The way there from the node that was asked; `None` for that node itself.
    #[serde(default)]
    pub way: Option<NodeRoute>,
    /// The longest packet on that way, in bytes, once it is known.
    #[serde(default)]
    pub mtu: Option<u32>,
}

/// How packets for jobs get to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRoute {
    /// Over a common link.
    Link,
    /// Through the tunnel between nodes.
    Tunnel,
}

/// Answer to [`DaemonRequest::Nodes`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeList {
    /// The nodes.
    pub nodes: Vec<NodeView>,
    /// What could not be found out, one sentence each.
    pub warnings: Vec<String>,
}

/// Answer to [`DaemonRequest::Inspect`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInspection {
    /// As in the listing.
    #[serde(flatten)]
    pub job: JobView,
    /// What it was started with, when its node answers.
    pub spec: Option<JobSpec>,
    /// What the shim reports: processes, sockets, memory, and obstacles to a move.
    pub detail: Option<serde_json::Value>,
}

/// Answer to [`DaemonRequest::Sockets`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SocketListing {
    /// Name of the job.
    pub job: String,
    /// The node where its sockets are.
    pub node: String,
    /// Its sockets.
    pub sockets: Vec<SocketDescription>,
}
