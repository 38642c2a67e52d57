//! Who belongs to the cluster, as the directory records it.
//!
//! | key | value |
//! | --- | --- |
//! | `member/state` | [`Security`]: whom nodes talk to; absent in a cluster that takes anybody |
//! | `member/key/NODE` | the key of the node with this name: the name is taken for every other key |
//! | `member/expelled/KEY` | [`Expulsion`]: the holder of this key no longer belongs to the cluster |
//! | `member/authority/NODE` | nothing: this node has the authority's key, and so can let others in |

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::records::decode;
use crate::store::{Listing, StoreError};

/// Prefix of all these keys, for listings and watches.
pub const MEMBERSHIP: &str = "member/";
/// Key of [`Security`].
pub const SECURITY: &str = "member/state";
/// Prefix of the keys of nodes.
const KEYS: &str = "member/key/";
/// Prefix of all [`Expulsion`] keys.
const EXPELLED: &str = "member/expelled/";
/// Prefix of the nodes that have the authority's key.
const AUTHORITIES: &str = "member/authority/";

/// Whom the nodes of a cluster talk to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Security {
    /// To anybody.
    #[default]
    Open,
    /// To anybody, while each node gets a certificate.
    Closing,
    /// To nodes with a certificate.
    Secured,
}

/// A node's public key, as 64 hexadecimal digits.
pub type Key = String;

/// That the holder of a key was sent away.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expulsion {
    /// The name that the node had.
    pub node: String,
    /// When, in milliseconds since 1970 by the clock of the node that was asked. For people only.
    pub since_ms: u64,
    /// Whether it had the authority's key, with which it can make certificates.
    #[serde(default)]
    pub had_authority: bool,
}

/// Who belongs to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// Whom nodes talk to.
    pub security: Security,
    /// The key of each node, by its name.
    pub keys: BTreeMap<String, Key>,
    /// The keys that were sent away.
    pub expelled: BTreeMap<Key, Expulsion>,
    /// The nodes that can let others in.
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
            } else if let Some(node) = key.strip_prefix(AUTHORITIES) {
                all.authorities.insert(node.to_owned());
            }
        }
        Ok(all)
    }
}

/// Key of the record that has a node's key.
pub(crate) fn key_of(node: &str) -> String {
    format!("{KEYS}{node}")
}

/// Key of an [`Expulsion`].
pub(crate) fn expulsion_key(key: &str) -> String {
    format!("{EXPELLED}{key}")
}

/// Key of the record of a node that can let others in.
pub(crate) fn authority_key(node: &str) -> String {
    format!("{AUTHORITIES}{node}")
}
