//! Binds node names to keys, and expels nodes.

use super::{Cluster, ClusterError, RACES_MAX};
use crate::membership::{
    Expulsion, MEMBERSHIP, Membership, SECURITY, Security, ca_holder_key, expulsion_key, public_key_key,
};
use crate::records::{decode, encode};
use crate::store::{Expect, Outcome, Revision, Transaction, Watch};

/// The result of [`Cluster::claim_name`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameBinding {
    /// The name belongs to the key.
    Granted,
    /// The name belongs to another key.
    Taken,
    /// The key was revoked when its node was expelled.
    Expelled(Expulsion),
}

impl Cluster {
    /// Reads the membership records, and the revision from which [`Cluster::watch_membership`] continues.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn membership(&self) -> Result<(Membership, Revision), ClusterError> {
        let listing = self.store.list(MEMBERSHIP).await?;
        Ok((Membership::read(&listing)?, listing.revision))
    }

    /// Changes of [`Cluster::membership`] after a revision.
    ///
    /// # Errors
    /// [`crate::StoreError::Compacted`]: list again.
    pub async fn watch_membership(&self, after: Revision) -> Result<Watch, ClusterError> {
        Ok(self.store.watch(MEMBERSHIP, after).await?)
    }

    /// Sets whether nodes require certificates from their peers.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn set_security(&self, security: Security) -> Result<(), ClusterError> {
        self.store.transact(&Transaction::default().put(SECURITY, encode(&security))).await?;
        Ok(())
    }

    /// Records that another node is about to get the CA key. Returns `false`, and records nothing, unless `key` is the
    /// node's registered key. An expulsion at the same time either comes first or sees the record.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn add_ca_holder(&self, node: &str, key: &str) -> Result<bool, ClusterError> {
        let (record, value) = (public_key_key(node), encode(&key));
        let add = Transaction::default()
            .expect(&record, Expect::value(value.clone()))
            .put(&record, value)
            .put(ca_holder_key(node), encode(&()));
        Ok(matches!(self.store.transact(&add).await?, Outcome::Done(_)))
    }

    /// Records whether this node has the CA key, and so can admit other nodes.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn set_has_ca_key(&self, has_key: bool) -> Result<(), ClusterError> {
        let key = ca_holder_key(&self.node.name);
        if self.store.get(&key).await?.is_some() != has_key {
            let change = Transaction::default();
            let change = if has_key { change.put(key, encode(&())) } else { change.delete(key) };
            self.store.transact(&change).await?;
        }
        Ok(())
    }

    /// Binds a node name to a key. With `replace` (the time, in Unix milliseconds), a key that had the name is revoked.
    ///
    /// # Errors
    /// [`ClusterError::BadName`], [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn claim_name(&self, node: &str, key: &str, replace: Option<u64>) -> Result<NameBinding, ClusterError> {
        super::check_name(node)?;
        let (record, expelled) = (public_key_key(node), expulsion_key(key));
        for _ in 0..RACES_MAX {
            if let Some(found) = self.store.get(&expelled).await? {
                return Ok(NameBinding::Expelled(decode(&expelled, &found.value)?));
            }
            let found = self.store.get(&record).await?;
            let claim = Transaction::default().expect(&expelled, Expect::Absent).put(&record, encode(&key));
            let claim = match found {
                None => claim.expect(&record, Expect::Absent),
                Some(found) => {
                    let holder: String = decode(&record, &found.value)?;
                    let Some(since_ms) = replace.filter(|_| holder != key) else {
                        return Ok(if holder == key { NameBinding::Granted } else { NameBinding::Taken });
                    };
                    let had_authority = self.store.get(&ca_holder_key(node)).await?.is_some();
                    let gone = Expulsion { node: node.to_owned(), since_ms, had_authority };
                    claim.expect(&record, Expect::Revision(found.revision)).put(expulsion_key(&holder), encode(&gone))
                }
            };
            if let Outcome::Done(_) = self.store.transact(&claim).await? {
                return Ok(NameBinding::Granted);
            }
        }
        Err(ClusterError::Contended)
    }

    /// Expels a node: revokes its key and frees its name. Returns whether the node had a key.
    ///
    /// # Errors
    /// [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn expel(&self, node: &str, since_ms: u64) -> Result<bool, ClusterError> {
        let record = public_key_key(node);
        for _ in 0..RACES_MAX {
            let Some(found) = self.store.get(&record).await? else { return Ok(false) };
            let key: String = decode(&record, &found.value)?;
            let had_authority = self.store.get(&ca_holder_key(node)).await?.is_some();
            let expulsion = encode(&Expulsion { node: node.to_owned(), since_ms, had_authority });
            let expel = Transaction::default()
                .expect(&record, Expect::Revision(found.revision))
                .delete(&record)
                .delete(ca_holder_key(node))
                .put(expulsion_key(&key), expulsion);
            if let Outcome::Done(_) = self.store.transact(&expel).await? {
                return Ok(true);
            }
        }
        Err(ClusterError::Contended)
    }
}
