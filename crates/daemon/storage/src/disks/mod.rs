//! The state of the node's disks.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`health`] | full disks, and full or failed volumes |
//! | [`failed_disks`] | disks that reject all writes |

pub mod failed_disks;
pub mod health;
