//! What a machine asks the authority, to become a node or to renew its certificate.
//!
//! The request needs no secrecy, and no proof that the machine has the key: a certificate is of no use to others.

use std::net::SocketAddr;

use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::ca::NodeKey;
use crate::credentials::{Credentials, CredentialsError, Fingerprint};
use crate::token::Token;

/// The request for a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateRequest {
    /// The node's name.
    pub node: String,
    /// The node's public key: a SubjectPublicKeyInfo in DER.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// For a key that the cluster doesn't know yet.
    pub token: Option<TokenProof>,
}

/// Shows that a machine knows a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenProof {
    /// The token's [`Token::id`].
    pub id: String,
    /// See [`Token::prove`].
    #[serde(with = "serde_bytes")]
    pub proof: Vec<u8>,
}

/// The answer to a [`CertificateRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// The machine belongs to the cluster.
    Granted(Granted),
    /// The node that was asked can't decide, because it doesn't have the authority's key. These have it.
    Elsewhere(Vec<SocketAddr>),
}

/// A certificate, in DER, with that of its authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    /// The node's.
    #[serde(with = "serde_bytes")]
    pub certificate: Vec<u8>,
    /// The authority's.
    #[serde(with = "serde_bytes")]
    pub authority: Vec<u8>,
}

impl CertificateRequest {
    /// For a node with this name and key; with a token, if the cluster doesn't know them.
    #[must_use]
    pub fn new(node: &str, key: &NodeKey, token: Option<&Token>) -> CertificateRequest {
        let proof = |token: &Token| TokenProof { id: token.id(), proof: token.prove(node, &key.fingerprint()) };
        CertificateRequest { node: node.to_owned(), key: key.public(), token: token.map(proof) }
    }

    /// The fingerprint of the node's key.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.key)
    }
}

impl Granted {
    /// The new node's credentials.
    ///
    /// # Errors
    /// When the certificate is for another key.
    pub fn into_credentials(self, key: NodeKey) -> Result<Credentials, CredentialsError> {
        key.into_credentials(CertificateDer::from(self.certificate), CertificateDer::from(self.authority))
    }
}
