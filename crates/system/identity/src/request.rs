//! The request that a machine sends to the CA to join the cluster or to renew its certificate.
//!
//! The request needs neither secrecy nor proof of possession: a certificate is useless without its private key.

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
    /// Required if the cluster doesn't know the key yet.
    pub token: Option<TokenProof>,
}

/// Proof that a machine knows a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenProof {
    /// The token's [`Token::id`].
    pub id: String,
    /// See [`Token::prove`].
    #[serde(with = "serde_bytes")]
    pub proof: Vec<u8>,
}

/// The response to a [`CertificateRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// The machine is admitted to the cluster.
    Granted(Granted),
    /// The responding node doesn't hold the CA key. The nodes at these addresses do.
    Elsewhere(Vec<SocketAddr>),
}

/// An issued certificate and the CA certificate, in DER.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    /// The node's certificate.
    #[serde(with = "serde_bytes")]
    pub certificate: Vec<u8>,
    /// The CA certificate.
    #[serde(with = "serde_bytes")]
    pub authority: Vec<u8>,
}

impl CertificateRequest {
    /// Builds the request for a node name and key. A token is required if the cluster doesn't know them yet.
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
