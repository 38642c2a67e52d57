//! This daemon's view of the cluster's nodes: their cached store records, and the results of heartbeats.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind};
use cluster_addr::records::IN_FILE;
use cluster_addr::{MarkedNode, NodeRecord};

use crate::network::topology::NodeLinks;
use crate::peer::Peers;
use crate::store::handle::Store;

pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a node may take to respond to a heartbeat.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);

/// A node of the cluster, as this daemon last saw it.
#[derive(Debug, Clone)]
pub struct Member {
    /// The node's record in the store.
    pub record: NodeRecord,
    /// Whether the node is marked as drained.
    pub drained: bool,
    /// When the node last responded to a request.
    pub last_seen: Option<Instant>,
    /// The links that the node reported in its last heartbeat response.
    pub links: Option<NodeLinks>,
    /// The path MTU to the node, once it is measured.
    pub path_mtu: Option<u32>,
}

impl Member {
    /// Whether the node responded to one of the last two heartbeats.
    pub fn is_alive(&self) -> bool {
        self.last_seen.is_some_and(|seen| seen.elapsed() < HEARTBEAT_INTERVAL + HEARTBEAT_TIMEOUT * 2)
    }
}

/// All nodes of the cluster, including this one.
pub struct Members {
    own_name: String,
    store: Arc<Store>,
    peers: Arc<Peers>,
    nodes: Mutex<BTreeMap<String, Member>>,
}

impl Members {
    pub fn new(own_name: &str, store: &Arc<Store>, peers: &Arc<Peers>) -> Self {
        Self {
            own_name: own_name.to_owned(),
            store: Arc::clone(store),
            peers: Arc::clone(peers),
            nodes: Mutex::default(),
        }
    }

    pub fn all(&self) -> Vec<Member> {
        self.lock().values().cloned().collect()
    }

    /// A node's cached record.
    pub fn get(&self, name: &str) -> Option<NodeRecord> {
        self.lock().get(name).map(|member| member.record.clone())
    }

    /// A node's record, from the cache if possible and otherwise from the store.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`], or an error of the store.
    pub async fn find(&self, name: &str) -> Result<NodeRecord, ApiError> {
        if name == IN_FILE {
            let message = "the job is checkpointed to a file (`migd checkpoint`) and runs on no node";
            let hint = "to resume it: migd restore FILE; to release its name and address: migd rm JOB";
            return Err(ApiError::new(ErrorKind::Invalid, message).hint(hint));
        }
        if let Some(record) = self.get(name) {
            return Ok(record);
        }
        let nodes = self.store.cluster()?.marked_nodes().await.map_err(|error| self.store.report_error(error))?;
        let names: Vec<_> = nodes.iter().map(|node| node.name.clone()).collect();
        self.replace_all(nodes);
        self.get(name).ok_or_else(|| {
            ApiError::new(ErrorKind::NotFound, format!("there is no node {name}"))
                .hint(format!("the nodes are: {}", names.join(", ")))
        })
    }

    /// Reads this node's drain mark from the store, never from the cache.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if this node is drained, or an error of the store.
    pub async fn refuse_if_drained(&self) -> Result<(), ApiError> {
        let name = &self.own_name;
        let mark = self.store.cluster()?.drain_mark(name).await.map_err(|error| self.store.report_error(error))?;
        self.set_drained(name, mark.is_some());
        if mark.is_none() {
            return Ok(());
        }
        let message = format!("node {name} is drained and takes no jobs");
        let hint = format!("use another node, or let node {name} take jobs again: migd undrain {name}");
        Err(ApiError::new(ErrorKind::Conflict, message).hint(hint))
    }

    /// Whether this node was marked as drained when the store was last read.
    pub fn is_cached_as_drained(&self) -> bool {
        self.lock().get(&self.own_name).is_some_and(|member| member.drained)
    }

    /// Replaces the records of all nodes. Heartbeat results are kept for the nodes that remain.
    pub fn replace_all(&self, records: Vec<MarkedNode>) {
        let mut nodes = self.lock();
        let mut known = std::mem::take(&mut *nodes);
        for node in records {
            let (last_seen, links, path_mtu) = match known.remove(&node.name) {
                Some(member) => (member.last_seen, member.links, member.path_mtu),
                None => (None, None, None),
            };
            let member = Member { record: node.record(), drained: node.drained.is_some(), last_seen, links, path_mtu };
            nodes.insert(node.name, member);
        }
        self.update_expected_names(&nodes);
    }

    pub fn remove(&self, name: &str) {
        let mut nodes = self.lock();
        nodes.remove(name);
        self.update_expected_names(&nodes);
    }

    pub fn set_drained(&self, name: &str, drained: bool) {
        self.update(name, |member| member.drained = drained);
    }

    /// Records that a node has just responded.
    pub fn mark_seen(&self, name: &str) {
        self.update(name, |member| member.last_seen = Some(Instant::now()));
    }

    pub fn set_links(&self, name: &str, links: Option<NodeLinks>) {
        self.update(name, |member| member.links = links);
    }

    pub fn set_path_mtu(&self, name: &str, mtu: u32) {
        self.update(name, |member| member.path_mtu = Some(mtu));
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.lock().get_mut(name) {
            change(member);
        }
    }

    /// Tells the peer client which node's certificate to expect at each address. An address in the records of two nodes
    /// is omitted, because one of those records is obsolete.
    fn update_expected_names(&self, nodes: &BTreeMap<String, Member>) {
        let mut names = HashMap::new();
        for member in nodes.values() {
            names.entry(member.record.peer).or_insert_with(Vec::new).push(member.record.name.clone());
        }
        let single =
            |(peer, names): (_, Vec<_>)| Some((peer, <[String; 1]>::try_from(names).ok()?.into_iter().next()?));
        self.peers.set_names(names.into_iter().filter_map(single).collect());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Member>> {
        // The map is a cache that the next heartbeat refreshes, so it is usable after a panic.
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
