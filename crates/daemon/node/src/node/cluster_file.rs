//! `cluster.json`, from which a node finds its cluster after a restart.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context;
use cluster_addr::ClusterRecord;
use cluster_addr::store::etcd::EtcdLocation;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Node;
use crate::peer::protocol::RestoreRecord;
use crate::store::client::Backend;

/// The file's name in the state directory.
pub const FILE: &str = "cluster.json";
/// Name of the file in the state directory that tells a new service which cluster to create or join. It has the syntax
/// of the configuration file, and is removed once `cluster.json` exists.
pub const BOOTSTRAP_FILE: &str = "start.toml";

/// The content of `cluster.json`: the data that a node needs to find its cluster after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The cluster's ID.
    pub cluster: String,
    /// The address of the daemon that serves the embedded store, or this node's own address if the backend is etcd.
    pub directory: SocketAddr,
    /// The etcd cluster that holds the store, if any.
    pub etcd: Option<EtcdLocation>,
    /// Prefixes of the jobs' addresses, to which this node may have routes.
    #[serde(default)]
    pub prefixes: Vec<IpNet>,
    /// The peer addresses of the cluster's nodes, each of which knows where the store is.
    #[serde(default)]
    pub nodes: Vec<SocketAddr>,
    /// The latest restore of the store from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoreRecord>,
}

impl ClusterFile {
    /// Reads the file in a state directory; `None` if there is none.
    ///
    /// # Errors
    /// If the file is corrupt or unreadable.
    pub fn read(state: &Path) -> anyhow::Result<Option<ClusterFile>> {
        let path = state.join(FILE);
        let damaged = || {
            format!(
                "{} is corrupt; remove it and start again with --join IP:PORT of another node (--create if \
                 this node serves the cluster store)",
                path.display()
            )
        };
        match std::fs::read(&path) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text).with_context(damaged)?)),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("can't read {}", path.display())),
        }
    }
}

/// Writes `cluster.json` if its content has changed.
///
/// # Errors
/// If the file can't be written.
pub fn save_cluster_file(node: &Node, cluster: &ClusterRecord) -> std::io::Result<()> {
    let memory = node.paths.root().join(FILE);
    let etcd = match node.store.backend() {
        Some(Backend::Etcd(etcd)) => Some(etcd.location().clone()),
        _ => None,
    };
    let directory = node.store.server_address().unwrap_or(node.peer);
    let prefixes = cluster.prefixes.iter().map(|prefix| prefix.net).collect();
    let there = ClusterFile::read(node.paths.root()).ok().flatten();
    let mut nodes: Vec<_> = node.members.all().into_iter().map(|member| member.record.peer).collect();
    // A daemon that is still joining has not listed the nodes yet.
    if let Some(there) = there.as_ref().filter(|_| nodes.is_empty()) {
        nodes.clone_from(&there.nodes);
    }
    let restored = node.store.last_restore().get();
    let fresh = ClusterFile { cluster: cluster.id.clone(), directory, etcd, prefixes, nodes, restored };
    if there.as_ref() == Some(&fresh) {
        Ok(())
    } else {
        host::durable::replace(&memory, host::json::to_string_pretty(&fresh)?.as_bytes())
    }
}
