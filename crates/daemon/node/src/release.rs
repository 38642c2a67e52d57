//! Which running programs this release works with: those of its own release, of the previous one, and of later ones
//! that accept it.
//!
//! An older daemon is refused when it connects ([`crate::peer`]), and an older shim only gets the requests that keep
//! its job running or end it ([`crate::node::shim_client`]). So no other code meets such a program. Stored data is a
//! different matter: that of every release is read forever.
//!
//! A new release raises [`PREVIOUS`], and deletes each [`Feature`] that this release has, with its fallback.

use api::{ApiError, ErrorKind};
use serde::{Deserialize, Serialize};

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The oldest release whose daemons and shims are supported.
pub const PREVIOUS: &str = "0.5";

/// Whether this release works with a daemon or shim of this version.
pub fn is_supported(version: &str) -> bool {
    major_and_minor(version) >= major_and_minor(PREVIOUS)
}

/// Whether this version is later than [`PREVIOUS`].
pub fn is_current(version: &str) -> bool {
    major_and_minor(version) > major_and_minor(PREVIOUS)
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// The refusal of a daemon. The message includes the remedy, because the refused daemon may log it without a hint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("node {node} runs migd {version}, which migd {VERSION} doesn't work with: upgrade it to {PREVIOUS} first")]
pub struct OutdatedNode {
    pub node: String,
    pub version: String,
}

impl OutdatedNode {
    /// Refuses a node whose version is not [supported](is_supported).
    pub fn check(node: &str, version: &str) -> Result<(), OutdatedNode> {
        if is_supported(version) { Ok(()) } else { Err(Self { node: node.to_owned(), version: version.to_owned() }) }
    }
}

/// The refusal of an operation on a job whose shim is not [supported](is_supported).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("job {job} on node {node} has a shim of migd {version}, which migd {VERSION} can only stop or restart")]
pub struct OutdatedShim {
    pub job: String,
    pub node: String,
    pub version: String,
}

impl OutdatedShim {
    fn remedy(&self) -> String {
        format!("give it a new shim: migd restart {}", self.job)
    }
}

impl From<OutdatedShim> for ApiError {
    fn from(shim: OutdatedShim) -> Self {
        ApiError::new(ErrorKind::Conflict, shim.to_string()).hint(shim.remedy())
    }
}

impl From<OutdatedShim> for api::Obstacle {
    fn from(shim: OutdatedShim) -> Self {
        api::Obstacle::new("old_shim", shim.to_string()).remedy(shim.remedy())
    }
}

/// An addition to the protocol between daemons that the previous release lacks. A daemon that has one also has those
/// before it. The numbers are part of the wire format, and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// File flags and renamed directories in transfers, and the seals and repairs of standby copies.
    VerifiedCopies = 23,
    /// One request renews many leases.
    RenewAll = 24,
    /// The origin of a bind sends what has changed.
    BindChanges = 25,
}

/// The features of a daemon, as the number of the last one. Release 0.5 announces 22.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Features(u32);

impl Features {
    pub const OWN: Features = Features(Feature::BindChanges as u32);

    pub fn has(self, feature: Feature) -> bool {
        self.0 >= feature as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_is_the_release_before_this_one() {
        let (own, previous) = (major_and_minor(VERSION).unwrap(), major_and_minor(PREVIOUS).unwrap());
        assert!(own == (previous.0, previous.1 + 1) || own == (previous.0 + 1, 0));
    }

    #[test]
    fn releases_are_compared_as_numbers() {
        for version in [VERSION, PREVIOUS, "0.100.0", "10.0.0-rc.1"] {
            assert!(is_supported(version), "{version}");
        }
        for version in ["0.1.0", "0.4.9", "", "new"] {
            assert!(!is_supported(version), "{version}");
        }
    }
}
