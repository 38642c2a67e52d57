//! Who belongs to an etcd whose members the cluster's nodes run.
//!
//! Such a member has no port: it listens on Unix sockets, and the nodes' daemons carry what they say to each other. So the address
//! by which the others know a member is the node's name ([`peer_url`]).

use super::Etcd;
use super::messages::{MemberAddRequest, MemberId, MemberView};
use crate::store::StoreError;

const SCHEME: &str = "unix://";
/// Stands where a port would: etcd wants one.
const PORT: &str = ":1";

/// The address under which a node's member is known to the others.
#[must_use]
pub fn peer_url(node: &str) -> String {
    format!("{SCHEME}{node}{PORT}")
}

/// A node's member, as the others know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// The node.
    pub node: String,
    /// Whether it has all records, and counts. Otherwise it gets them.
    pub votes: bool,
    /// Whether it has ever run.
    pub has_run: bool,
    id: MemberId,
}

impl Etcd {
    /// The nodes that run a member.
    ///
    /// # Errors
    /// [`StoreError::Unreachable`].
    pub async fn replicas(&self) -> Result<Vec<Replica>, StoreError> {
        let answer = self.ask(false, |member| member.client.members()).await?;
        let replica = |MemberView { id, name, peer_url, is_learner }| {
            let node = peer_url.strip_prefix(SCHEME)?.strip_suffix(PORT)?.to_owned();
            Some(Replica { node, votes: !is_learner, has_run: !name.is_empty(), id: MemberId(id) })
        };
        Ok(answer.members.into_iter().filter_map(replica).collect())
    }

    /// Lets a node's member in, which gets all records and then counts once it is [promoted](Self::promote_replica).
    ///
    /// # Errors
    /// etcd's own words, as when another member has not got all records yet.
    pub async fn add_replica(&self, node: &str) -> Result<(), StoreError> {
        let request = MemberAddRequest { peer_url: peer_url(node) };
        self.ask(true, |member| member.client.add_member(&request)).await.map(drop)
    }

    /// Lets a member count that has all records.
    ///
    /// # Errors
    /// etcd's own words, as when some records are missing yet.
    pub async fn promote_replica(&self, replica: &Replica) -> Result<(), StoreError> {
        self.ask(true, |member| member.client.promote_member(replica.id)).await.map(drop)
    }

    /// Takes a member out, for ever.
    ///
    /// # Errors
    /// etcd's own words, as when too few would be left.
    pub async fn remove_replica(&self, replica: &Replica) -> Result<(), StoreError> {
        self.ask(true, |member| member.client.remove_member(replica.id)).await.map(drop)
    }
}
