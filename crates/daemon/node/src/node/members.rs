//! This daemon's view of the cluster's nodes: their cached store records, and the results of heartbeats.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind};
use cluster_addr::records::IN_FILE;
use cluster_addr::{MarkedNode, NodeRecord};
use parking_lot::{Mutex, MutexGuard};

use crate::peer::Peers;
use crate::store::handle::Store;
use crate::task::boxed;
use crate::timing::TIMING;
use crate::topology::NodeLinks;

/// The number of other nodes that a heartbeat pings. A cluster with more is *large*.
pub const PINGS_MAX: usize = 16;

/// A node of the cluster, as this daemon last saw it.
#[derive(Debug, Clone)]
pub struct Member {
    /// The node's record in the store.
    pub record: NodeRecord,
    /// Whether the node is marked as drained.
    pub drained: bool,
    /// When the node last responded to a request or, in a large cluster, gossiped. See [`Member::silence`].
    pub last_seen: Option<Instant>,
    /// The links that the node reported in its last heartbeat response.
    pub links: Option<NodeLinks>,
    /// The path MTU to the node, once it is measured.
    pub path_mtu: Option<u32>,
    pub pings: Pings,
}

/// The history of the pings to a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pings {
    /// When the last one was sent.
    pub last: Option<Instant>,
    /// When the first one was sent that failed after the node's last response.
    pub unanswered_since: Option<Instant>,
    /// Whether heartbeats skip the node, because the cluster is large.
    pub is_sampled: bool,
    /// Whether gossip has contradicted the result of the last one.
    pub has_news: bool,
    /// The digest in the last response, if there was a response.
    digest: Option<u32>,
}

impl Member {
    pub fn new(record: NodeRecord) -> Member {
        Member { record, drained: false, last_seen: None, links: None, path_mtu: None, pings: Pings::default() }
    }

    /// For how long the node has failed to respond; `None` if it never has responded. For a node that heartbeats skip,
    /// this begins one heartbeat before the first failed ping, as it does for the others.
    pub fn silence(&self) -> Option<Duration> {
        let unseen = self.last_seen?.elapsed();
        // If this node is cut off, the budget of pings would take long to find that all others are gone.
        let has_expired = unseen > balance::gossip::EXPIRY;
        Some(match self.pings.unanswered_since {
            _ if !self.pings.is_sampled || has_expired => unseen,
            Some(since) => unseen.min(since.elapsed() + TIMING.heartbeat_interval),
            None => Duration::ZERO,
        })
    }

    /// Whether the node responded to one of the last two heartbeats.
    pub fn is_alive(&self) -> bool {
        self.silence().is_some_and(|silence| silence < TIMING.heartbeat_interval + TIMING.heartbeat_timeout * 2)
    }

    /// Whether the node responded to the last heartbeat.
    pub fn is_responsive(&self) -> bool {
        self.silence().is_some_and(|silence| silence < TIMING.heartbeat_interval + TIMING.heartbeat_timeout)
    }

    /// Records the response to a ping.
    pub fn note_response(&mut self, at: Instant, digest: u32) {
        self.last_seen = Some(at);
        self.pings =
            Pings { last: Some(at), digest: Some(digest), is_sampled: self.pings.is_sampled, ..Pings::default() };
    }

    /// Records that a ping that was sent at this time has failed.
    pub fn note_failure(&mut self, sent: Instant) {
        (self.pings.last, self.pings.has_news) = (Some(sent), false);
        self.pings.unanswered_since.get_or_insert(sent);
    }

    /// Records that the node gossiped this digest at this time.
    pub fn note_gossip(&mut self, at: Instant, digest: u32) {
        let is_reachable = self.last_seen.is_some() && self.pings.unanswered_since.is_none();
        if is_reachable {
            self.last_seen = self.last_seen.max(Some(at));
        }
        // A node updates the digest in its gossip once per heartbeat.
        let is_later = self.pings.last.is_some_and(|pinged| at > pinged + TIMING.heartbeat_interval);
        self.pings.has_news |= is_later && !(is_reachable && self.pings.digest == Some(digest));
    }
}

/// All nodes of the cluster, including this one.
pub struct Members {
    own_name: String,
    store: Arc<Store>,
    peers: Arc<Peers>,
    nodes: Mutex<BTreeMap<String, Member>>,
    version: AtomicU64,
}

impl Members {
    pub fn new(own_name: &str, store: &Arc<Store>, peers: &Arc<Peers>) -> Self {
        Self {
            own_name: own_name.to_owned(),
            store: Arc::clone(store),
            peers: Arc::clone(peers),
            nodes: Mutex::default(),
            version: AtomicU64::new(0),
        }
    }

    pub fn all(&self) -> Vec<Member> {
        self.lock().values().cloned().collect()
    }

    /// Maps the nodes in the order of their names, without cloning them. `map` must not use the members.
    pub fn filter_map<T>(&self, map: impl FnMut(&Member) -> Option<T>) -> Vec<T> {
        self.lock().values().filter_map(map).collect()
    }

    /// Whether `holds` is true of a node. It must not use the members.
    pub fn any(&self, holds: impl FnMut(&Member) -> bool) -> bool {
        self.lock().values().any(holds)
    }

    pub fn count(&self) -> usize {
        self.lock().len()
    }

    /// Whether there are too many nodes to ping all of them at each heartbeat.
    pub fn is_large(&self) -> bool {
        self.count() > PINGS_MAX + 1
    }

    /// Changes whenever the set of nodes does, or a node's record, release, links or path MTU.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    pub fn member(&self, name: &str) -> Option<Member> {
        self.lock().get(name).cloned()
    }

    /// A node's cached record.
    pub fn get(&self, name: &str) -> Option<NodeRecord> {
        self.lock().get(name).map(|member| member.record.clone())
    }

    /// A node's record, from the cache if possible and otherwise from the store.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`], or an error of the store.
    #[boxed]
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
    #[boxed]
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

    /// Reloads the node list from the self.store. Returns a warning if the store is unreachable.
    #[boxed]
    pub async fn refresh(&self) -> Option<String> {
        let error = match self.store.cluster() {
            Ok(cluster) => match cluster.marked_nodes().await {
                Ok(records) => {
                    self.store.set_failure(None);
                    self.replace_all(records);
                    return None;
                }
                Err(error) => self.store.report_error(error),
            },
            Err(error) => error,
        };
        Some(match &error.hint {
            Some(hint) => format!("the list may be outdated: {error} ({hint})"),
            None => format!("the list may be outdated: {error}"),
        })
    }

    /// Replaces the records of all nodes. Heartbeat results are kept for the nodes that remain.
    pub fn replace_all(&self, records: Vec<MarkedNode>) {
        let mut nodes = self.lock();
        let mut known = std::mem::take(&mut *nodes);
        let mut has_changed = known.len() != records.len();
        for node in records {
            let (record, former) = (node.record(), known.remove(&node.name));
            has_changed |= former.as_ref().is_none_or(|former| former.record != record);
            let former = former.unwrap_or_else(|| Member::new(record.clone()));
            nodes.insert(node.name, Member { record, drained: node.drained.is_some(), ..former });
        }
        if has_changed {
            self.note_change(true);
            self.update_expected_names(&nodes);
        }
    }

    pub fn remove(&self, name: &str) {
        let mut nodes = self.lock();
        self.note_change(nodes.remove(name).is_some());
        self.update_expected_names(&nodes);
    }

    pub fn set_drained(&self, name: &str, drained: bool) {
        self.update(name, |member| member.drained = drained);
    }

    /// Records that a node has just responded.
    pub fn mark_seen(&self, name: &str) {
        self.update(name, |member| (member.last_seen, member.pings.unanswered_since) = (Some(Instant::now()), None));
    }

    /// Records that a node has just responded to a ping.
    pub(crate) fn note_response(&self, name: &str, digest: u32) {
        let is_large = self.is_large();
        self.update(name, |member| {
            member.note_response(Instant::now(), digest);
            member.pings.is_sampled = is_large;
        });
    }

    /// See [`Member::note_failure`].
    pub(crate) fn note_failure(&self, name: &str, sent: Instant) {
        self.update(name, |member| member.note_failure(sent));
    }

    /// Lets gossip vouch for the nodes of a large cluster. `entry` returns the age and the digest of a node's entry.
    pub fn note_gossip(&self, entry: impl Fn(&str) -> Option<(Duration, u32)>) {
        let now = Instant::now();
        for (name, member) in self.lock().iter_mut() {
            // A node that is down already must not appear to be back.
            member.pings.is_sampled |= member.is_alive();
            if let Some((at, digest)) = entry(name).and_then(|(age, digest)| Some((now.checked_sub(age)?, digest))) {
                member.note_gossip(at, digest);
            }
        }
    }

    pub fn set_links(&self, name: &str, mut links: Option<NodeLinks>) {
        if let Some(links) = &mut links {
            // In a cloud each node lists all others, and only this node's name matters here.
            links.unheard.retain(|unheard| *unheard == self.own_name);
            links.unheard.shrink_to_fit();
        }
        self.update(name, |member| {
            self.note_change(member.links != links);
            member.links = links;
        });
    }

    pub fn set_path_mtu(&self, name: &str, mtu: u32) {
        self.update(name, |member| self.note_change(member.path_mtu.replace(mtu) != Some(mtu)));
    }

    fn note_change(&self, has_changed: bool) {
        self.version.fetch_add(has_changed.into(), Ordering::SeqCst);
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
        self.nodes.lock()
    }
}
