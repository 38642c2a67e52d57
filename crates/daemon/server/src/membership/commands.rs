//! Handles the membership requests of `migd cluster`: join tokens, expelling a node, and securing the cluster.

use std::sync::Arc;
use std::time::Duration;

use api::request::{self, respond};
use api::{ApiError, MembershipRequest};
use daemon_cluster::pki::{secure, tokens};
use daemon_node::node::Node;
use daemon_node::task::boxed;

use super::expel;

/// Handles a request.
///
/// # Errors
/// Why the request failed.
#[boxed]
pub async fn handle(node: &Arc<Node>, request: MembershipRequest) -> Result<serde_json::Value, ApiError> {
    match request {
        MembershipRequest::MakeToken { valid_s, replaces } => {
            respond::<request::CreateToken>(tokens::create(node, Duration::from_secs(valid_s), replaces).await?)
        }
        MembershipRequest::Tokens => respond::<request::Tokens>(tokens::list(node).await?),
        MembershipRequest::WithdrawToken { id } => {
            tokens::revoke(node, &id).await.and_then(respond::<request::RevokeToken>)
        }
        MembershipRequest::Expel { node: name } => respond::<request::Expel>(expel::expel(node, &name).await?),
        MembershipRequest::Secure { without_absent } => {
            respond::<request::Secure>(secure::secure(node, without_absent).await?)
        }
    }
}
