//! This node's table of load information, with the names of the nodes in it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use balance::gossip::wire::{Report, WireMessage};
use balance::gossip::{Gossip, Message, NodeId};
use parking_lot::{Mutex, MutexGuard};

const OWN: NodeId = NodeId(0);

/// The gossip state that a daemon's tasks share.
pub struct GossipState {
    table: Mutex<Table>,
    is_reclaimed: AtomicBool,
    digest: AtomicU32,
}

/// A [`Gossip`] that takes names and reads the clock.
pub struct Table {
    gossip: Gossip<Report>,
    started: Instant,
    ids: HashMap<String, NodeId>,
    /// By ID; `None` for a free one.
    names: Vec<Option<String>>,
}

impl GossipState {
    pub(crate) fn new(own_name: &str) -> Self {
        let table = Table {
            gossip: Gossip::new(OWN, RandomState::new().hash_one(own_name)),
            started: Instant::now(),
            ids: HashMap::from([(own_name.to_owned(), OWN)]),
            names: vec![Some(own_name.to_owned())],
        };
        Self { table: Mutex::new(table), is_reclaimed: AtomicBool::new(false), digest: AtomicU32::new(0) }
    }

    /// Sets [`balance::load::NodeLoad::is_reclaimed`] in this node's reports.
    pub fn set_reclaimed(&self, is_reclaimed: bool) {
        self.is_reclaimed.store(is_reclaimed, Ordering::Relaxed);
    }

    pub fn is_reclaimed(&self) -> bool {
        self.is_reclaimed.load(Ordering::Relaxed)
    }

    /// Sets [`Report::digest`] in this node's reports.
    pub fn set_digest(&self, digest: u32) {
        self.digest.store(digest, Ordering::Relaxed);
    }

    pub(crate) fn digest(&self) -> u32 {
        self.digest.load(Ordering::Relaxed)
    }

    pub fn table(&self) -> MutexGuard<'_, Table> {
        // Gossip replaces whatever a panic has left.
        self.table.lock()
    }
}

impl Table {
    /// Sets the other nodes that take part in gossip. `names` must be sorted.
    pub(crate) fn set_nodes(&mut self, names: Vec<String>) {
        for (name, id) in self.ids.extract_if(|name, id| *id != OWN && names.binary_search(name).is_err()) {
            tracing::debug!(node = name, "no longer gossiping with the node");
            self.gossip.remove_node(id);
            self.names[id.index()] = None;
        }
        let mut ids = (0..).map(NodeId);
        for name in names {
            if !self.ids.contains_key(&name)
                && let Some(id) = ids.find(|id| self.names.get(id.index()).is_none_or(Option::is_none))
            {
                self.names.resize(self.names.len().max(id.index() + 1), None);
                self.names[id.index()] = Some(name.clone());
                self.ids.insert(name, id);
                self.gossip.add_node(id);
            }
        }
    }

    /// Publishes this node's report, and returns this period's partner.
    pub(crate) fn begin_period(&mut self, report: Report) -> Option<String> {
        let now = self.started.elapsed();
        self.gossip.publish(now, report);
        let partner = self.gossip.poll_partner(now)?;
        self.name(partner).map(str::to_owned)
    }

    pub(crate) fn request(&mut self) -> WireMessage {
        let request = self.gossip.request(self.started.elapsed());
        self.encode(&request)
    }

    pub fn handle_request(&mut self, request: &WireMessage) -> WireMessage {
        let response = self.gossip.handle_request(self.started.elapsed(), self.decode(request));
        self.encode(&response)
    }

    pub(crate) fn handle_response(&mut self, response: &WireMessage, round_trip: Duration) {
        self.gossip.handle_response(self.started.elapsed(), self.decode(response), round_trip);
    }

    pub(crate) fn handle_failure(&mut self, partner: &str) {
        if let Some(id) = self.ids.get(partner) {
            self.gossip.handle_failure(*id);
        }
    }

    /// The age and the report of a node's entry.
    pub fn get(&self, name: &str) -> Option<(Duration, Report)> {
        let entry = self.gossip.get(self.started.elapsed(), *self.ids.get(name)?)?;
        Some((entry.age, *entry.report))
    }

    fn name(&self, id: NodeId) -> Option<&str> {
        self.names.get(id.index())?.as_deref()
    }

    fn encode(&self, message: &Message<Report>) -> WireMessage {
        WireMessage::encode(message, &self.names)
    }

    fn decode(&self, message: &WireMessage) -> Message<Report> {
        message.decode(&self.names, |name| self.ids.get(name).copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_doesnt_inherit_the_entry_of_one_that_left() {
        let (a, b) = (GossipState::new("a"), GossipState::new("b"));
        let (mut a, mut b) = (a.table(), b.table());
        a.set_nodes(vec!["b".into(), "d".into()]);
        b.set_nodes(vec!["a".into()]);
        assert_eq!(b.begin_period(Report::new(None, 7)).as_deref(), Some("a"));
        a.handle_request(&b.request());
        a.set_nodes(vec!["b".into()]);
        assert_eq!(a.get("b").map(|(_, report)| report.digest), Some(7));
        a.set_nodes(vec!["c".into(), "d".into(), "e".into()]);
        a.handle_request(&b.request());
        assert!(["b", "c", "d", "e"].iter().all(|name| a.get(name).is_none()));
        assert_eq!(a.names.len(), 4);
    }
}
