//! What probes have shown about the links to other nodes, and which node is the entry node.
//!
//! The results are saved in the state directory. Otherwise a restarted daemon would remove the tunnel, and its jobs would
//! be cut off until it has probed again.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use daemon_node::state_dir::write_json;
use daemon_node::topology::{EntryClaim, LinkProof, NodeLinks};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

/// The file's name in the state directory.
pub const FILE: &str = "paths.json";

/// The node's knowledge of paths.
#[derive(Debug, Default)]
pub struct PathState {
    known: Mutex<Known>,
    /// Held while this node runs its entry hook, or decides whether it is the entry node.
    pub(crate) role: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Known {
    file: Option<PathBuf>,
    saved: Saved,
    /// When this daemon last got a result for the link from each node.
    probed: BTreeMap<String, Instant>,
    is_routed: Option<bool>,
    hook_failure: Option<String>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    links: BTreeMap<String, LinkProof>,
    entry: EntryClaim,
}

impl PathState {
    /// Loads the results of an earlier daemon, and saves changes from now on.
    pub fn load(&self, file: PathBuf) {
        let saved = std::fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let mut known = self.known();
        (known.saved, known.file) = (saved.unwrap_or_default(), Some(file));
    }

    pub(crate) fn link(&self, node: &str) -> LinkProof {
        self.known().saved.links.get(node).copied().unwrap_or_default()
    }

    /// The age of the last result for the link from a node.
    pub(crate) fn probed(&self, node: &str) -> Option<Duration> {
        self.known().probed.get(node).map(Instant::elapsed)
    }

    /// Records whether a node's probe has arrived.
    pub(crate) fn set_heard(&self, node: &str, is_heard: bool) {
        self.known().probed.insert(node.to_owned(), Instant::now());
        self.change(|saved| saved.links.entry(node.to_owned()).or_default().is_heard = Some(is_heard));
    }

    /// The number of links that pass probes, if no link is known to lose them.
    pub(crate) fn count_if_all_pass(&self) -> Option<usize> {
        let links = &self.known().saved.links;
        links.values().all(|link| !link.is_filtered()).then_some(links.len())
    }

    /// Takes note of the other nodes' reports to node `own`, and forgets the nodes that have left.
    pub(crate) fn absorb(&self, own: &str, reports: &[(&str, Option<&NodeLinks>)]) {
        let names: HashSet<_> = reports.iter().map(|(node, _)| *node).collect();
        self.change(|saved| {
            saved.links.retain(|name, _| names.contains(name.as_str()));
            for (node, links) in reports.iter().filter_map(|(node, links)| Some((*node, (*links)?))) {
                let is_deaf = links.unheard.iter().any(|unheard| unheard == own);
                if is_deaf || saved.links.contains_key(node) {
                    saved.links.entry(node.to_owned()).or_default().is_deaf = is_deaf;
                }
                if links.entry > saved.entry {
                    saved.entry = links.entry.clone();
                }
            }
        });
    }

    /// The nodes whose probes don't arrive.
    pub(crate) fn unheard(&self) -> Vec<String> {
        let known = self.known();
        known
            .saved
            .links
            .iter()
            .filter(|(_, link)| link.is_heard == Some(false))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The latest known claim to the entry node's role.
    pub(crate) fn entry(&self) -> EntryClaim {
        self.known().saved.entry.clone()
    }

    /// Makes a claim that supersedes all known ones.
    pub(crate) fn claim(&self, claim: EntryClaim) {
        self.change(|saved| saved.entry = EntryClaim { term: saved.entry.term.saturating_add(1), ..claim });
    }

    /// Whether the network routes a prefix to this node, according to the last probe.
    pub(crate) fn is_routed(&self) -> Option<bool> {
        self.known().is_routed
    }

    pub(crate) fn set_routed(&self, is_routed: Option<bool>) {
        self.known().is_routed = is_routed;
    }

    /// Why the last run of the entry hook failed.
    pub fn hook_failure(&self) -> Option<String> {
        self.known().hook_failure.clone()
    }

    pub(crate) fn set_hook_failure(&self, failure: Option<String>) {
        self.known().hook_failure = failure;
    }

    fn change(&self, change: impl FnOnce(&mut Saved)) {
        let mut known = self.known();
        let before = known.saved.clone();
        change(&mut known.saved);
        // An ordinary LAN needs no file.
        let matters = |saved: &Saved| saved.entry.term > 0 || saved.links.values().any(|link| link.is_filtered());
        if known.saved != before
            && (matters(&before) || matters(&known.saved))
            && let Some(file) = &known.file
            && let Err(error) = write_json(file, &known.saved)
        {
            tracing::warn!(path = %file.display(), %error, "can't save the results of path probes");
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        // Probes correct whatever a panic has left.
        self.known.lock()
    }
}
