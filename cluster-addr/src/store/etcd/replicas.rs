//! Adds, promotes and removes the members of an etcd that the cluster's own nodes run.
//!
//! Such a member listens only on Unix sockets, and the daemons proxy the traffic between members. Its peer URL
//! therefore contains the node's name instead of a network address ([`peer_url`]).

use super::messages::{Member, MemberAddRequest};
use super::{Access, Etcd};
use crate::store::StoreError;

const SCHEME: &str = "unix://";
/// A dummy port, because etcd requires one.
const PORT: &str = ":1";

/// The etcd peer URL of a node's member.
#[must_use]
pub fn peer_url(node: &str) -> String {
    format!("{SCHEME}{node}{PORT}")
}

/// An entry of etcd's member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// The name of the node that runs the member.
    pub node: String,
    /// Whether it is a voting member, rather than a learner that is still catching up.
    pub votes: bool,
    /// Whether the member has ever started.
    pub has_run: bool,
    id: u64,
}

impl Etcd {
    /// Lists the members that the cluster's nodes run.
    ///
    /// # Errors
    /// [`StoreError::Unreachable`].
    pub async fn replicas(&self) -> Result<Vec<Replica>, StoreError> {
        let response = self.with_failover(Access::Read, |member| member.client.members()).await?;
        let replica = |Member { id, name, peer_urls, is_learner }| {
            let node = peer_urls.last()?.strip_prefix(SCHEME)?.strip_suffix(PORT)?.to_owned();
            Some(Replica { node, votes: !is_learner, has_run: !name.is_empty(), id })
        };
        Ok(response.members.into_iter().filter_map(replica).collect())
    }

    /// Adds a node's member as a learner, which doesn't vote until it is [promoted](Self::promote_replica).
    ///
    /// # Errors
    /// etcd's error, for example if there already is a learner.
    pub async fn add_replica(&self, node: &str) -> Result<(), StoreError> {
        let request = MemberAddRequest { peer_urls: vec![peer_url(node)], is_learner: true };
        self.with_failover(Access::Write, |member| member.client.add_member(&request)).await.map(drop)
    }

    /// Promotes a learner to a voting member.
    ///
    /// # Errors
    /// etcd's error, for example if the learner hasn't caught up yet.
    pub async fn promote_replica(&self, replica: &Replica) -> Result<(), StoreError> {
        self.with_failover(Access::Write, |member| member.client.promote_member(replica.id)).await.map(drop)
    }

    /// Removes a member permanently.
    ///
    /// # Errors
    /// etcd's error, for example if the remaining members would have no quorum.
    pub async fn remove_replica(&self, replica: &Replica) -> Result<(), StoreError> {
        self.with_failover(Access::Write, |member| member.client.remove_member(replica.id)).await.map(drop)
    }
}
