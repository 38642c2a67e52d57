//! Requests and answers of `migd cluster`, about who belongs to the cluster.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// A request about who belongs to the cluster. Each names the type of its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MembershipRequest {
    /// [`NewToken`]: makes a token. For a node with the authority's key, like the other requests about tokens.
    MakeToken {
        /// How long it lets machines in, in seconds.
        valid_s: u64,
        /// The node in whose place it lets a machine in.
        replaces: Option<String>,
    },
    /// `Vec<TokenView>`: the tokens that let machines in now.
    Tokens,
    /// `()`: ends a token before its time.
    WithdrawToken {
        /// See [`TokenView::id`].
        id: String,
    },
    /// [`Expelled`]: sends a node away.
    Expel {
        /// The node.
        node: String,
    },
    /// [`Secured`]: gives each node a certificate, then refuses all others.
    Secure {
        /// Whether to go on without nodes that don't answer.
        without_absent: bool,
    },
}

/// Answer to [`MembershipRequest::MakeToken`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// The token.
    pub token: String,
    /// The node to join.
    pub peer: SocketAddr,
    /// As listings show it.
    #[serde(flatten)]
    pub view: TokenView,
}

/// A token in listings. Nobody can join with what this says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    /// By which `migd cluster token rm` knows it.
    pub id: String,
    /// When it was made, in milliseconds since 1970.
    pub created_ms: u64,
    /// When it ends.
    pub expires_ms: u64,
    /// The node in whose place it lets a machine in, once.
    pub replaces: Option<String>,
    /// The nodes that joined with it.
    pub joined: Vec<String>,
}

/// Answer to [`MembershipRequest::Expel`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expelled {
    /// The node.
    pub node: String,
    /// The names of its jobs, which go on running there.
    pub jobs: Vec<String>,
}

/// Answer to [`MembershipRequest::Secure`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secured {
    /// The nodes that have a certificate.
    pub nodes: Vec<String>,
    /// The nodes that have none, and need a token to come back.
    pub absent: Vec<String>,
}
