//! The records of the cluster's node keys and expelled nodes.
//!
//! | key | value |
//! | --- | --- |
//! | `member/state` | [`Security`]; absent in a cluster without authentication |
//! | `member/key/NODE` | the node's public key; no other key may use this node name |
//! | `member/expelled/KEY` | [`Expulsion`]: this key is revoked |
//! | `member/authority/NODE` | empty: this node has the CA key, and so can admit other nodes |

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::records::decode;
use crate::store::{Listing, StoreError};

/// Prefix of all these keys, for listings and watches.
pub const MEMBERSHIP: &str = "member/";
/// Key of [`Security`].
pub const SECURITY: &str = "member/state";
/// Prefix of the records of nodes' public keys.
const KEYS: &str = "member/key/";
/// Prefix of all [`Expulsion`] keys.
const EXPELLED: &str = "member/expelled/";
/// Prefix of the records of nodes that have the CA key.
const CA_HOLDERS: &str = "member/authority/";

/// Whether the nodes of a cluster authenticate their peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Security {
    /// Nodes accept any peer.
    #[default]
    Open,
    /// Nodes still accept any peer, while certificates are being issued to all of them.
    Closing,
    /// Nodes accept only peers with a certificate.
    Secured,
}

/// A node's public key, as 64 hexadecimal digits.
pub type Key = String;

/// The record of an expelled node, whose key is revoked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expulsion {
    /// The name that the node had.
    pub node: String,
    /// The time of the expulsion in Unix milliseconds, by the clock of the node that recorded it. For display only.
    pub since_ms: u64,
    /// Whether the node had the CA key, with which it can issue certificates.
    #[serde(default)]
    pub had_authority: bool,
}

/// All membership records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// Whether nodes authenticate their peers.
    pub security: Security,
    /// The key of each node, by its name.
    pub keys: BTreeMap<String, Key>,
    /// The revoked keys.
    pub expelled: BTreeMap<Key, Expulsion>,
    /// The nodes that have the CA key.
    pub authorities: BTreeSet<String>,
}

impl Membership {
    /// Reads the records under [`MEMBERSHIP`].
    pub(crate) fn read(listing: &Listing) -> Result<Membership, StoreError> {
        let mut all = Membership::default();
        for entry in &listing.entries {
            let (key, value) = (entry.key.as_str(), &entry.versioned.value);
            if key == SECURITY {
                all.security = decode(key, value)?;
            } else if let Some(node) = key.strip_prefix(KEYS) {
                all.keys.insert(node.to_owned(), decode(key, value)?);
            } else if let Some(expelled) = key.strip_prefix(EXPELLED) {
                all.expelled.insert(expelled.to_owned(), decode(key, value)?);
            } else if let Some(node) = key.strip_prefix(CA_HOLDERS) {
                all.authorities.insert(node.to_owned());
            }
        }
        Ok(all)
    }
}

/// Store key of the record of a node's public key.
pub(crate) fn public_key_key(node: &str) -> String {
    format!("{KEYS}{node}")
}

/// Key of an [`Expulsion`].
pub(crate) fn expulsion_key(key: &str) -> String {
    format!("{EXPELLED}{key}")
}

/// Store key of the record that marks a node as having the CA key.
pub(crate) fn ca_holder_key(node: &str) -> String {
    format!("{CA_HOLDERS}{node}")
}
