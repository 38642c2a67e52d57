//! Authorizes writes to the store by the node name in the writer's certificate.
//!
//! Any node may delete other nodes' records, as cleanup or at an operator's request. But a node may lease address
//! blocks, own jobs and register a peer address only for itself. Only nodes with direct access may write join tokens
//! and the records that describe the store. An external etcd doesn't enforce this: any client that can write to it can
//! impersonate any node. Like drain marks, any node may write labels, the records of the jobs that a drain moved, the
//! balancing setting and the marks of lent nodes.

use cluster_addr::records::{BLOCKS, IN_FILE, JOBS, NODES, decode};
use cluster_addr::store::{ClusterStore, StoreError, Transaction};
use cluster_addr::{BlockRecord, JobRecord, NodeRecord};

use super::keys;

/// Refuses a transaction by which `writer` would impersonate another node.
///
/// # Errors
/// [`StoreError::Invalid`] when it would, or as [`ClusterStore::get`].
pub async fn check(store: &dyn ClusterStore, writer: &str, transaction: &Transaction) -> Result<(), StoreError> {
    for (key, value) in &transaction.writes {
        if keys::ALL.contains(&&**key) {
            return Err(StoreError::Invalid(format!("node {writer} can't write {key}")));
        }
        let Some(value) = value else { continue };
        let named = if key.starts_with(JOBS) {
            decode::<JobRecord>(key, value)?.owner.node
        } else if key.starts_with(BLOCKS) {
            decode::<BlockRecord>(key, value)?.node
        } else if key.starts_with(NODES) {
            let node: NodeRecord = decode(key, value)?;
            // Any node may change another's drain mark, if the rest of the record stays the same.
            let marks = match store.get(key).await? {
                Some(there) if node.name != writer => decode::<NodeRecord>(key, &there.value)? == node,
                _ => false,
            };
            if marks {
                continue;
            }
            node.name
        } else {
            continue;
        };
        // A node that may own a job may also checkpoint it.
        if named != writer && named != IN_FILE {
            return Err(StoreError::Invalid(format!("node {writer} can't write {key} for node {named}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster_addr::Embedded;
    use cluster_addr::records::{DrainMark, MarkedNode, block_key, encode, node_key};

    use super::*;

    #[tokio::test]
    async fn a_node_writes_only_for_itself() {
        let dir = tempfile::tempdir().unwrap();
        let store = Embedded::open(&dir.path().join("directory")).unwrap();
        let node = |port| NodeRecord { name: "a".into(), peer: ([10, 0, 0, 1], port).into(), hops: Vec::new() };
        let write = |marked: MarkedNode| Transaction::default().put(node_key("a"), encode(&marked));
        let own = write(MarkedNode::new(node(1), None));
        assert_eq!(check(&store, "a", &own).await, Ok(()));
        assert!(check(&store, "b", &own).await.is_err(), "b makes a record for a");
        store.transact(&own).await.unwrap();
        let mark = || Some(DrainMark { since_ms: 1, until_boot: None });
        assert_eq!(check(&store, "b", &write(MarkedNode::new(node(1), mark()))).await, Ok(()));
        assert!(check(&store, "b", &write(MarkedNode::new(node(2), mark()))).await.is_err(), "b moves a");
        let net = "10.77.0.0/26".parse().unwrap();
        let lease = BlockRecord { net, node: "a".into(), incarnation: 1 };
        let take = Transaction::default().put(block_key(net), encode(&lease));
        assert_eq!(check(&store, "a", &take).await, Ok(()));
        assert!(check(&store, "b", &take).await.is_err());
        assert_eq!(check(&store, "b", &Transaction::default().delete(block_key(net))).await, Ok(()));
        for key in keys::ALL {
            assert!(check(&store, "b", &Transaction::default().put(key, Vec::new())).await.is_err());
            assert!(check(&store, "b", &Transaction::default().delete(key)).await.is_err());
        }
    }
}
