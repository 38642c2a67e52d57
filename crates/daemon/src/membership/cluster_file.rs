//! `cluster.json`: where a node finds its cluster after a restart.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context;
use cluster_addr::ClusterRecord;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::state_dir::write_json;
use crate::store::client::Place;
use crate::store::restore_record::Restoration;

/// The file's name in the state directory.
pub const FILE: &str = "cluster.json";
/// A file in the state directory of a service that has not joined yet: which cluster to make or join, in options of the
/// daemon's configuration. It goes once `cluster.json` is there.
pub const BOOTSTRAP_FILE: &str = "start.toml";

/// `cluster.json`: what a node remembers of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The cluster's id.
    pub cluster: String,
    /// The node that serves the directory, or this node's own address when none does.
    pub directory: SocketAddr,
    /// The etcd that holds the directory, if one does.
    pub etcd: Option<cluster_addr::etcd::Place>,
    /// Prefixes of the jobs' addresses, to which this node may have routes.
    #[serde(default)]
    pub prefixes: Vec<IpNet>,
    /// The daemons of the cluster's nodes: any of them knows where the directory is.
    #[serde(default)]
    pub nodes: Vec<SocketAddr>,
    /// The last time the directory was restored from a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<Restoration>,
}

impl ClusterFile {
    /// Reads the file in a state directory; `None` if there is none.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn read(state: &Path) -> anyhow::Result<Option<ClusterFile>> {
        let path = state.join(FILE);
        let damaged = || {
            format!(
                "{} is damaged; remove it and start again with --join IP:PORT of another node (--create if this node \
                 serves the cluster's directory)",
                path.display()
            )
        };
        match std::fs::read(&path) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text).with_context(damaged)?)),
            Err(_) => Ok(None),
        }
    }
}

/// Records where this node finds its cluster after a restart.
///
/// # Errors
/// When the file can't be written.
pub fn remember(node: &Node, cluster: &ClusterRecord) -> std::io::Result<()> {
    let memory = node.paths.root().join(FILE);
    let etcd = match node.store.backend() {
        Some(Place::Etcd(etcd)) => Some(etcd.place().clone()),
        _ => None,
    };
    let directory = node.store.server_address().unwrap_or(node.peer);
    let prefixes = cluster.prefixes.iter().map(|prefix| prefix.net).collect();
    let nodes = node.members.all().into_iter().map(|member| member.record.peer).collect();
    let restored = node.store.last_restore().get();
    let fresh = ClusterFile { cluster: cluster.id.clone(), directory, etcd, prefixes, nodes, restored };
    let there = std::fs::read(&memory).ok().and_then(|text| serde_json::from_slice(&text).ok());
    if there.as_ref() == Some(&fresh) { Ok(()) } else { write_json(&memory, &fresh) }
}
