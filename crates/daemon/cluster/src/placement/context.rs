//! The placement state that a daemon's tasks share.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use balance::placement::Labels;
use daemon_node::node::{Node, extends_node};
use parking_lot::{Mutex, MutexGuard};

use super::ledger::SharedLedger;
use crate::load::context::LoadContext;

/// How long a node's refusal or silence is remembered.
const MEMORY: Duration = Duration::from_secs(30);

pub struct PlacementContext {
    pub node: Arc<Node>,
    pub load: Arc<LoadContext>,
    /// The jobs that are on their way to this node.
    pub(super) ledger: SharedLedger,
    /// Held from the choice of a node until its reservation, so that this daemon's searches don't compete.
    pub(super) choosing: tokio::sync::Mutex<()>,
    cache: Mutex<Cache>,
}

extends_node!(PlacementContext);

#[derive(Debug, Default)]
pub(super) struct Cache {
    /// The labels as last read from the store, by node.
    pub labels: BTreeMap<String, Labels>,
    /// When a node failed to respond to a query.
    pub silent: HashMap<String, Instant>,
    /// The job whose anti-affinity made a node refuse another job, by the names of that job and the node.
    pub avoided: HashMap<(String, String), (String, Instant)>,
}

impl PlacementContext {
    pub fn new(load: Arc<LoadContext>) -> Self {
        let (ledger, choosing, cache) = Default::default();
        Self { node: load.node.clone(), load, ledger, choosing, cache }
    }

    /// The labels of all nodes that have any.
    pub fn all_labels(&self) -> BTreeMap<String, Labels> {
        self.cache().labels.clone()
    }

    /// A node's labels.
    pub(crate) fn labels(&self, node: &str) -> Labels {
        self.cache().labels.get(node).cloned().unwrap_or_default()
    }

    /// Records that `node` refused `job` because of the anti-affinity of its job `by`, which only that node knows.
    pub fn note_avoided(&self, job: &str, node: &str, by: &str) {
        let mut cache = self.cache();
        cache.avoided.retain(|_, (_, since)| since.elapsed() < MEMORY);
        cache.avoided.insert((job.to_owned(), node.to_owned()), (by.to_owned(), Instant::now()));
    }

    /// The job of a recent [`PlacementContext::note_avoided`].
    pub(super) fn avoided_by(&self, job: &str, node: &str) -> Option<String> {
        let (by, since) = self.cache().avoided.get(&(job.to_owned(), node.to_owned()))?.clone();
        (since.elapsed() < MEMORY).then_some(by)
    }

    pub(super) fn note_silent(&self, node: &str) {
        let mut cache = self.cache();
        cache.silent.retain(|_, since| since.elapsed() < MEMORY);
        cache.silent.insert(node.to_owned(), Instant::now());
    }

    /// Whether a node has recently failed to respond to a query, and was last seen before that.
    pub(super) fn is_silent(&self, node: &str, last_seen: Option<Instant>) -> bool {
        self.cache().silent.get(node).is_some_and(|since| since.elapsed() < MEMORY && last_seen < Some(*since))
    }

    pub(super) fn cache(&self) -> MutexGuard<'_, Cache> {
        // A cache is usable after a panic.
        self.cache.lock()
    }
}
