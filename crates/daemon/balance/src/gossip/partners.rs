//! Chooses the partners of a node's requests.
//!
//! A node keeps a few partners and asks them in turn, so that it needs few connections. It replaces one now and then,
//! so that the graph stays random. It also tries the *silent* nodes, of which it has no entry; that finds new nodes and
//! heals partitions.

use fastrand::Rng;

use super::NodeId;

/// The number of partners.
pub const PARTNERS: usize = 4;
/// The mean number of periods between two replacements of a partner.
const ROTATION_PERIODS: usize = 60;
/// At most one in this many requests goes to a silent node, unless all nodes are silent.
const SILENT_PERIODS_MIN: usize = 4;

/// The partners, the oldest first.
#[derive(Debug, Clone, Default)]
pub struct Partners {
    nodes: Vec<NodeId>,
    turn: usize,
}

impl Partners {
    pub fn remove(&mut self, node: NodeId) {
        self.nodes.retain(|partner| *partner != node);
    }

    /// Chooses one of the other nodes, each of which comes with whether it has an entry.
    pub fn choose(&mut self, others: impl Iterator<Item = (NodeId, bool)> + Clone, random: &mut Rng) -> Option<NodeId> {
        let (mut all, mut silent) = (0, 0);
        for (_, is_known) in others.clone() {
            all += 1;
            silent += usize::from(!is_known);
        }
        // In proportion, so that all nodes together send a silent node about one request per period.
        let tries_silent =
            silent > 0 && (silent == all || random.usize(..all.max(silent * SILENT_PERIODS_MIN)) < silent);
        if tries_silent || self.nodes.len() < PARTNERS || random.usize(..ROTATION_PERIODS) == 0 {
            let fits = |(node, is_known): &(NodeId, bool)| *is_known != tries_silent && !self.nodes.contains(node);
            let candidates: Vec<_> = others.filter(fits).collect();
            if !candidates.is_empty() {
                let (node, _) = candidates[random.usize(..candidates.len())];
                // A silent node is probably dead, so it displaces no partner.
                if self.nodes.len() == PARTNERS && !tries_silent {
                    self.nodes.remove(0);
                }
                if self.nodes.len() < PARTNERS {
                    self.nodes.push(node);
                }
                return Some(node);
            }
        }
        self.turn = (self.turn + 1).checked_rem(self.nodes.len())?;
        Some(self.nodes[self.turn])
    }
}
