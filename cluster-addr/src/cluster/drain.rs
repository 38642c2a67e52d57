//! Drain marks, which stop jobs from being started on or migrated to a node.

use super::{Cluster, ClusterError, RACES_MAX};
use crate::{
    records::{DrainMark, MarkedNode, NODES, decode, encode, encode_over, node_key},
    store::{Expect, Outcome, Revision, Transaction, Versioned},
};

impl Cluster {
    /// All nodes that ever joined, with their drain marks.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn marked_nodes(&self) -> Result<Vec<MarkedNode>, ClusterError> {
        let listing = self.store.list(NODES).await?;
        Ok(listing.entries.iter().map(|e| decode(&e.key, &e.versioned.value)).collect::<Result<_, _>>()?)
    }

    /// A node's drain mark, if it has one.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn drain_mark(&self, node: &str) -> Result<Option<DrainMark>, ClusterError> {
        Ok(self.marked_node(node).await?.and_then(|(marked, _)| marked.drained))
    }

    /// Sets or removes a node's drain mark, and returns the previous mark.
    ///
    /// # Errors
    /// [`ClusterError::NotFound`], [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn set_drain_mark(&self, node: &str, mark: Option<DrainMark>) -> Result<Option<DrainMark>, ClusterError> {
        let key = node_key(node);
        for _ in 0..RACES_MAX {
            let Some((mut marked, found)) = self.marked_node(node).await? else {
                return Err(ClusterError::NotFound(format!("there is no node {node}; see `migd nodes`")));
            };
            let before = std::mem::replace(&mut marked.drained, mark.clone());
            if before == mark {
                return Ok(before);
            }
            let marked = encode_over(&marked, &found.value)?;
            let write = Transaction::default().expect(&key, Expect::Revision(found.revision)).put(&key, marked);
            if let Outcome::Done(_) = self.store.transact(&write).await? {
                return Ok(before);
            }
        }
        Err(ClusterError::Contended)
    }

    /// Writes this node's record, preserving its drain mark. Returns the revision of the write.
    pub(super) async fn register(&self) -> Result<Revision, ClusterError> {
        let key = node_key(&self.node.name);
        for _ in 0..RACES_MAX {
            let own = |drained| MarkedNode::new(self.node.clone(), drained);
            let (expect, own) = match self.marked_node(&self.node.name).await? {
                Some((marked, found)) => {
                    (Expect::Revision(found.revision), encode_over(&own(marked.drained), &found.value)?)
                }
                None => (Expect::Absent, encode(&own(None))),
            };
            let write = Transaction::default().expect(&key, expect).put(&key, own);
            if let Outcome::Done(revision) = self.store.transact(&write).await? {
                return Ok(revision);
            }
        }
        Err(ClusterError::Contended)
    }

    async fn marked_node(&self, node: &str) -> Result<Option<(MarkedNode, Versioned)>, ClusterError> {
        let key = node_key(node);
        let Some(found) = self.store.get(&key).await? else { return Ok(None) };
        Ok(Some((decode(&key, &found.value)?, found)))
    }
}
