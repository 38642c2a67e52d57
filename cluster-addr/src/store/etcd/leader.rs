//! Transfers the leadership of an etcd that the cluster's own nodes run.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;

use super::messages::StatusResponse;
use super::{Etcd, Member, WRITE_TIMEOUT};

/// How long a member may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl Etcd {
    /// If the member on the node with this daemon address is the leader, makes another member the leader, so that its
    /// stop needs no election. Returns whether the leadership was transferred.
    ///
    /// etcd does this at SIGTERM too, but only after it has waited for its clients' watches to end.
    pub async fn transfer_leadership_from(&self, node: SocketAddr) -> bool {
        let index = self.location.nodes().and_then(|nodes| nodes.iter().position(|other| *other == node));
        let Some(own) = index.and_then(|index| self.members.get(index)) else { return false };
        let Some(leader) = status(own).await.filter(StatusResponse::is_leader) else { return false };
        for other in self.members.iter().filter(|other| other.endpoint != own.endpoint) {
            // Writes fail while a transfer is pending, so the successor must be in contact with the leader.
            if let Some(successor) = status(other).await.filter(|status| status.leader == leader.leader) {
                let moved = timeout(WRITE_TIMEOUT, own.client.move_leader(successor.header.member_id)).await;
                return matches!(moved, Ok(Ok(())));
            }
        }
        false
    }
}

async fn status(member: &Member) -> Option<StatusResponse> {
    timeout(STATUS_TIMEOUT, member.client.status()).await.ok()?.ok()
}
