//! Handles the membership requests of `migd cluster`: join tokens, expelling a node, and securing the cluster.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, MembershipRequest};
use serde::Serialize;

use super::expel;
use crate::node::Node;
use crate::pki::{secure, tokens};

/// Handles a request. The response has the type that the request's documentation names.
///
/// # Errors
/// Why the request failed.
pub async fn handle(node: &Arc<Node>, request: MembershipRequest) -> Result<serde_json::Value, ApiError> {
    match request {
        MembershipRequest::MakeToken { valid_s, replaces } => {
            json(tokens::create(node, Duration::from_secs(valid_s), replaces).await?)
        }
        MembershipRequest::Tokens => json(tokens::list(node).await?),
        MembershipRequest::WithdrawToken { id } => json(tokens::revoke(node, &id).await?),
        MembershipRequest::Expel { node: name } => json(expel::expel(node, &name).await?),
        MembershipRequest::Secure { without_absent } => json(secure::secure(node, without_absent).await?),
    }
}

fn json(value: impl Serialize) -> Result<serde_json::Value, ApiError> {
    host::json::to_value(value).map_err(ApiError::internal)
}
