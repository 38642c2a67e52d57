//! Requests and responses about the cluster's membership and join tokens (`migd cluster`).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// Response to [`crate::request::CreateToken`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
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

/// Response to [`crate::request::Expel`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expelled {
    pub node: String,
    /// The names of the node's jobs, which keep running on it.
    pub jobs: Vec<String>,
}

/// Response to [`crate::request::Secure`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secured {
    /// The nodes that have a certificate.
    pub nodes: Vec<String>,
    /// The nodes that got no certificate, and need a join token to rejoin.
    pub absent: Vec<String>,
}
