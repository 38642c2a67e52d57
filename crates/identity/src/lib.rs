//! Who a node is, and how the nodes of a cluster know each other.
//!
//! Each cluster has an authority. It gives each node a certificate that names the cluster and the node
//! ([`credentials`]), with which the daemons open TLS 1.3 connections to each other. Connections that the daemons leave to
//! the shims get keys of their own ([`link`]).
//!
//! A machine joins with a [`token`]. It connects without a certificate ([`joining`]) and sends a [`request`], which the
//! node with the [`ca`]'s key compares with the [`issued_tokens`].

pub mod ca;
pub mod credentials;
pub mod issued_tokens;
pub mod joining;
pub mod link;
pub mod request;
pub mod token;

#[doc(hidden)]
mod compat;
mod expiry;
mod provider;
mod verifier;

#[doc(hidden)]
#[allow(deprecated)]
pub use compat::*;
pub use credentials::{Credentials, CredentialsError, Expelled, Fingerprint, Subject};
pub use link::{Link, LinkEnd, LinkKey};
