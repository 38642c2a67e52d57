//! The state of the node's disks.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`health`] | full disks, and full or failed volumes |
//! | [`guard`] | limits the managed volumes to the free space, also while the daemon is down |
//! | [`failed_disks`] | disks that reject all writes |

pub mod failed_disks;
pub mod guard;
pub mod health;
