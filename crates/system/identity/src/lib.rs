//! Node identities: certificates, mutual TLS and join tokens.
//!
//! Each cluster has a [`ca`]. It issues each node a certificate that names the cluster and the node ([`credentials`]).
//! The daemons use these for TLS 1.3 connections to each other. Connections that they pass to shims get their own keys
//! ([`link`]).
//!
//! A machine joins with a [`token`]. It connects without a certificate ([`joining`]) and sends a [`request`], which the
//! node that holds the CA key checks against the [`issued_tokens`].

pub mod ca;
pub mod credentials;
pub mod issued_tokens;
pub mod joining;
pub mod link;
pub mod request;
pub mod token;

mod expiry;
mod provider;
mod verifier;

pub use credentials::{Credentials, CredentialsError, Expelled, Fingerprint, Subject};
pub use link::{Link, LinkEnd, LinkKey};
