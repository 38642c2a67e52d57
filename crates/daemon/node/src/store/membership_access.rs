//! Authorizes writes to the membership records ([`cluster_addr::membership`]).
//!
//! Only a node that serves the store registers keys under names, so the CA key must be on such a node. Other nodes may
//! expel a node, which is irreversible, and register their own key if their name has none. An external etcd doesn't
//! enforce this.

use cluster_addr::membership::MEMBERSHIP;
use cluster_addr::records::decode;
use cluster_addr::store::{ClusterStore, StoreError, Transaction};
use identity::Subject;

/// Refuses a transaction by which `writer` would admit another key or evade being expelled.
///
/// # Errors
/// [`StoreError::Invalid`] when it would, or as [`ClusterStore::get`].
pub async fn check(store: &dyn ClusterStore, writer: &Subject, transaction: &Transaction) -> Result<(), StoreError> {
    for (key, value) in &transaction.writes {
        let Some(what) = key.strip_prefix(MEMBERSHIP) else { continue };
        let allowed = match (what.split_once('/'), value) {
            (Some(("expelled", _)), value) => value.is_some(),
            (Some(("authority", _)), value) => value.is_none(),
            (Some(("key", node)), Some(value)) => {
                let own = node == writer.node && decode::<String>(key, value)? == writer.key.to_string();
                own && store.get(key).await?.is_none()
            }
            (Some(("key", _)), None) => match store.get(key).await? {
                Some(there) => {
                    let expelled = format!("{MEMBERSHIP}expelled/{}", decode::<String>(key, &there.value)?);
                    transaction.writes.iter().any(|(key, value)| *key == expelled && value.is_some())
                }
                None => true,
            },
            _ => false,
        };
        if !allowed {
            return Err(StoreError::Invalid(format!("node {} can't write {key}", writer.node)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster_addr::membership::Security;
    use cluster_addr::records::encode;
    use cluster_addr::{Cluster, Embedded, NodeRecord};
    use identity::Fingerprint;

    use super::*;

    fn subject(node: &str, key: &[u8]) -> Subject {
        Subject { cluster: "c".into(), node: node.into(), key: Fingerprint::of(key) }
    }

    #[tokio::test]
    async fn only_the_store_server_can_admit_keys() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(Embedded::open(&dir.path().join("directory")).unwrap());
        let node = NodeRecord { name: "a".into(), peer: ([10, 0, 0, 1], 1).into(), hops: Vec::new() };
        let prefix = ["10.77.0.0/16".parse().unwrap()];
        let cluster = Cluster::create(store.clone(), "c".into(), &prefix, node).await.unwrap();
        let (b, other) = (subject("b", b"b"), Fingerprint::of(b"other").to_string());
        let may = async |write: Transaction| check(&*store, &b, &write).await.is_ok();
        let put = |key: &str, value: &str| Transaction::default().put(format!("{MEMBERSHIP}{key}"), encode(&value));
        assert!(!may(put("key/c", &other)).await, "registers another name");
        assert!(!may(put("key/b", &other)).await, "registers another key under its own name");
        assert!(may(put("key/b", &b.key.to_string())).await);
        cluster.claim_name("b", &b.key.to_string(), None).await.unwrap();
        assert!(!may(put("key/b", &b.key.to_string())).await, "its key is already registered");
        assert!(!may(put("authority/b", "")).await);
        assert!(!may(Transaction::default().put(format!("{MEMBERSHIP}state"), encode(&Security::Open))).await);

        let forget = || Transaction::default().delete(format!("{MEMBERSHIP}key/b"));
        assert!(!may(forget()).await, "it could not be expelled without its key record");
        let expelled = format!("{MEMBERSHIP}expelled/{}", b.key);
        assert!(may(forget().put(&expelled, encode(&()))).await);
        assert!(!may(Transaction::default().delete(&expelled)).await);
    }
}
