//! Spreads each node's load to all others by gossip, as MOSIX does.
//!
//! Once per [`PERIOD`] a node exchanges a *window* of entries with one partner:
//!
//! ```text
//! a.publish(now, load)
//! a.poll_partner(now) = b
//! a.request(now)             --- youngest entries, ages of all -->  b.handle_request(now, request)
//! a.handle_response(now, ..) <-- entries that gain a the most ----
//! ```
//!
//! A window is a tenth of the table, which keeps the mean age in a cluster of n nodes near ln n periods. MOSIX sends only
//! the youngest entries, but to any node. Between fixed partners, such entries would leave the windows before they have
//! reached distant nodes. So the response has the entries in which the requester lags the most.
//!
//! Entries carry their age, so the nodes need no common clock: `now` is the time since any fixed instant. The younger
//! entry wins, and every hop adds to the age, so the entry of a dead node expires everywhere.
//!
//! Gossip doesn't decide membership. The driver adds and removes nodes, and entries of other nodes are ignored.

mod partners;
#[cfg(test)]
mod tests;
pub mod wire;

use std::time::Duration;

use self::partners::Partners;
use fastrand::Rng;

use crate::load::{NodeLoad, PERIOD};

/// The age at which an entry is forgotten.
pub const EXPIRY: Duration = Duration::from_secs(60);
/// The most entries in a message.
pub const ENTRIES_MAX: usize = 512;
/// The unit of [`Message::ages`].
const AGE_UNIT_MS: u64 = 250;
/// The size of a window in clusters of up to ten times as many nodes.
const WINDOW_MIN: usize = 16;
/// The time that a message is assumed to take at least.
const HOP: Duration = Duration::from_millis(1);

/// A node's position in a table. The driver assigns these densely; they don't appear on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u32);

impl NodeId {
    /// The position as an index.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// A node's report about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgedReport<R> {
    pub node: NodeId,
    /// The time since the node published the report.
    pub age: Duration,
    pub report: R,
}

/// A request or a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message<R> {
    /// A window of the sender's entries.
    pub entries: Vec<AgedReport<R>>,
    /// In a request, the age of the sender's entry for each [`NodeId`], in quarters of a second. A member without an
    /// entry has the age of [`EXPIRY`], and any other node has 0.
    pub ages: Vec<u8>,
}

/// One node's table and partners.
///
/// `R` is a node's report. A simulation of n nodes holds n² of them, so it should use a small handle.
#[derive(Debug, Clone)]
pub struct Gossip<R = NodeLoad> {
    own: NodeId,
    /// For each node, the time in milliseconds at which its entry expires; 0 without an entry. It is apart from the
    /// reports, because every message scans it.
    expires_ms: Vec<u64>,
    reports: Vec<Option<R>>,
    is_member: Vec<bool>,
    members: usize,
    partners: Partners,
    random: Rng,
}

impl<R: Clone> Gossip<R> {
    /// A table with only this node. Nodes must have different seeds.
    pub fn new(own: NodeId, seed: u64) -> Self {
        let mut gossip = Gossip {
            own,
            expires_ms: Vec::new(),
            reports: Vec::new(),
            is_member: Vec::new(),
            members: 0,
            partners: Partners::default(),
            random: Rng::with_seed(seed),
        };
        gossip.add_node(own);
        gossip
    }

    /// Adds a node that takes part in gossip, unless it is a member already.
    pub fn add_node(&mut self, node: NodeId) {
        let length = self.is_member.len().max(node.index() + 1);
        self.expires_ms.resize(length, 0);
        self.reports.resize(length, None);
        self.is_member.resize(length, false);
        self.members += usize::from(!std::mem::replace(&mut self.is_member[node.index()], true));
    }

    /// Removes another node and its entry. Its ID can then be reused.
    pub fn remove_node(&mut self, node: NodeId) {
        if self.is_other_member(node) {
            self.is_member[node.index()] = false;
            self.expires_ms[node.index()] = 0;
            self.reports[node.index()] = None;
            self.members -= 1;
            self.partners.remove(node);
        }
    }

    /// Sets this node's own report.
    pub fn publish(&mut self, now: Duration, report: R) {
        self.expires_ms[self.own.index()] = millis(now + EXPIRY);
        self.reports[self.own.index()] = Some(report);
    }

    /// Chooses the partner for this period's request. Call it once per [`PERIOD`].
    pub fn poll_partner(&mut self, now: Duration) -> Option<NodeId> {
        let (now_ms, own) = (millis(now), self.own);
        let nodes = (0..).map(NodeId).zip(self.is_member.iter().zip(&self.expires_ms));
        let others = nodes.filter(move |(node, (is_member, _))| **is_member && *node != own);
        self.partners.choose(others.map(move |(node, (_, expires_ms))| (node, *expires_ms > now_ms)), &mut self.random)
    }

    /// The request for a partner.
    pub fn request(&mut self, now: Duration) -> Message<R> {
        let now_ms = millis(now);
        let age = |(expires_ms, is_member): (&u64, &bool)| {
            (age_ms(now_ms, *expires_ms) / AGE_UNIT_MS) as u8 * u8::from(*is_member)
        };
        let ages = self.expires_ms.iter().zip(&self.is_member).map(age).collect();
        // The partner probably has younger versions of the entries above the mean age.
        let typical_ms = millis(self.typical_age());
        Message { entries: self.window(now, |_, age_ms| typical_ms.saturating_sub(age_ms)), ages }
    }

    /// Merges another node's request, and returns the response.
    pub fn handle_request(&mut self, now: Duration, request: Message<R>) -> Message<R> {
        let Message { entries, mut ages } = request;
        ages.resize(self.expires_ms.len(), 0);
        let gain = |node: NodeId, age_ms| (u64::from(ages[node.index()]) * AGE_UNIT_MS).saturating_sub(age_ms);
        let response = Message { entries: self.window(now, gain), ages: Vec::new() };
        self.merge(now, entries, HOP);
        response
    }

    /// Merges a partner's response, which has arrived `round_trip` after the request was sent.
    pub fn handle_response(&mut self, now: Duration, response: Message<R>, round_trip: Duration) {
        self.merge(now, response.entries, round_trip.max(HOP));
    }

    /// Replaces a partner that did not respond.
    pub fn handle_failure(&mut self, partner: NodeId) {
        self.partners.remove(partner);
    }

    /// A node's entry, unless it has expired.
    pub fn get(&self, now: Duration, node: NodeId) -> Option<AgedReport<&R>> {
        let expires_ms = self.expires_ms.get(node.index()).filter(|expires_ms| **expires_ms > millis(now))?;
        let age_ms = age_ms(millis(now), *expires_ms);
        Some(AgedReport { node, age: Duration::from_millis(age_ms), report: self.reports[node.index()].as_ref()? })
    }

    /// All entries that have not expired, including this node's.
    pub fn known(&self, now: Duration) -> impl Iterator<Item = AgedReport<&R>> {
        (0..).map(NodeId).take(self.reports.len()).filter_map(move |node| self.get(now, node))
    }

    /// The expected mean age of the entries; see [`typical_age`].
    pub fn typical_age(&self) -> Duration {
        typical_age(self.members)
    }

    fn is_other_member(&self, node: NodeId) -> bool {
        node != self.own && self.is_member.get(node.index()) == Some(&true)
    }

    /// The entries of the greatest value, which `value` computes from the node and the age in milliseconds. Entries
    /// without value are left out.
    fn window(&mut self, now: Duration, value: impl Fn(NodeId, u64) -> u64) -> Vec<AgedReport<R>> {
        let (now_ms, salt) = (millis(now), self.random.u64(..));
        let (mut ranks, mut count) = (vec![Rank(0); self.expires_ms.len()], 0);
        // Without a branch, which would be mispredicted for every other entry.
        for (node, expires_ms) in (0..).map(NodeId).zip(&self.expires_ms) {
            let value = value(node, age_ms(now_ms, *expires_ms));
            ranks[count] = Rank::new(value, node, salt);
            count += usize::from((*expires_ms > now_ms) & (value > 0));
        }
        ranks.truncate(count);
        let size = (self.members / 10).clamp(WINDOW_MIN, ENTRIES_MAX);
        if ranks.len() > size {
            ranks.select_nth_unstable_by(size, |a, b| b.cmp(a));
            ranks.truncate(size);
        }
        let mut entries = Vec::with_capacity(ranks.len());
        entries.extend(ranks.into_iter().filter_map(|rank| self.get(now, rank.node())).map(AgedReport::cloned));
        entries
    }

    fn merge(&mut self, now: Duration, entries: Vec<AgedReport<R>>, transit: Duration) {
        // Rounded so that an entry never becomes younger.
        let fresh_ms = millis(now + EXPIRY).saturating_sub(millis(transit));
        for AgedReport { node, age, report } in entries.into_iter().take(ENTRIES_MAX) {
            let expires_ms = fresh_ms.saturating_sub(millis(age));
            if self.is_other_member(node) && expires_ms > self.expires_ms[node.index()] {
                self.expires_ms[node.index()] = expires_ms;
                self.reports[node.index()] = Some(report);
            }
        }
    }
}

impl<R: Clone> AgedReport<&R> {
    /// The entry with a clone of the report.
    pub fn cloned(self) -> AgedReport<R> {
        AgedReport { node: self.node, age: self.age, report: self.report.clone() }
    }
}

/// The expected mean age of the entries in a cluster of this many nodes: ln n periods, and at least one.
pub fn typical_age(nodes: usize) -> Duration {
    PERIOD.mul_f64((nodes as f64).ln().max(1.0))
}

/// Orders entries by value, and those of equal value at random: 16 bits of value, 16 random bits and the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(u64);

const _: () = assert!(EXPIRY.as_millis() <= 255 * AGE_UNIT_MS as u128 && 255 * AGE_UNIT_MS < 1 << 16);

impl Rank {
    fn new(value: u64, node: NodeId, salt: u64) -> Rank {
        let node = u64::from(node.0);
        Rank(value << 48 | ((node ^ salt) & 0xffff) << 32 | node)
    }

    fn node(self) -> NodeId {
        NodeId(self.0 as u32)
    }
}

/// The age of an entry, up to [`EXPIRY`].
fn age_ms(now_ms: u64, expires_ms: u64) -> u64 {
    millis(EXPIRY).saturating_sub(expires_ms.saturating_sub(now_ms))
}

fn millis(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1000).saturating_add(duration.subsec_millis().into())
}
