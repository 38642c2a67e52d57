//! Requests and responses about the cluster's membership and join tokens (`migd cluster`).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// A request about the cluster's membership. Requests about join tokens require a node that has the CA key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MembershipRequest {
    /// Creates a join token. Reply: [`NewToken`].
    MakeToken {
        /// The token's lifetime in seconds.
        valid_s: u64,
        /// The existing node that the joining machine replaces.
        replaces: Option<String>,
    },
    /// Lists the valid join tokens. Reply: `Vec<TokenView>`.
    Tokens,
    /// Revokes a join token before it expires. Reply: `()`.
    WithdrawToken {
        /// See [`TokenView::id`].
        id: String,
    },
    /// Expels a node and revokes its key. Reply: [`Expelled`].
    Expel {
        /// The node.
        node: String,
    },
    /// Issues a certificate to each node, then rejects peers without one. Reply: [`Secured`].
    Secure {
        /// Whether to proceed even if some nodes are unreachable.
        without_absent: bool,
    },
}

/// Response to [`MembershipRequest::MakeToken`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// The token.
    pub token: String,
    /// The address of the daemon that the new node must contact.
    pub peer: SocketAddr,
    /// The token's metadata.
    #[serde(flatten)]
    pub view: TokenView,
}

/// A join token's metadata, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    /// The ID that `migd cluster token rm` takes.
    pub id: String,
    /// The creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The expiry time in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The existing node that the joining machine replaces. Such a token can be used only once.
    pub replaces: Option<String>,
    /// The nodes that joined with it.
    pub joined: Vec<String>,
}

/// Response to [`MembershipRequest::Expel`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expelled {
    /// The node.
    pub node: String,
    /// The names of the node's jobs, which keep running on it.
    pub jobs: Vec<String>,
}

/// Response to [`MembershipRequest::Secure`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secured {
    /// The nodes that have a certificate.
    pub nodes: Vec<String>,
    /// The nodes that got no certificate, and need a join token to rejoin.
    pub absent: Vec<String>,
}
