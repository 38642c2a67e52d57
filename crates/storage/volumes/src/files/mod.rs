//! Reads and changes files, with no knowledge of volumes.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`tree`] | access that is confined to a directory, and follows no symbolic link |
//! | [`scan`] | walks a tree |
//! | [`listing`] | its entries, compressed |
//! | [`by_inode`] | finds a file by its inode number |
//! | [`status`] | a file's type, size and times |
//! | [`metadata`] | its owner, mode and extended attributes |
//! | [`flags`] | its flags, such as immutable |
//! | [`content`] | its blocks and their digests |
//! | [`ranges`] | sets of byte ranges |
//! | [`access`] | who may use a file |
//! | [`sharing`] | detects shared storage |
//! | [`mount_table`] | the mounts, from /proc |
//! | [`users`] | the processes that have files open |
//! | [`leases`] | the files that have leases |
//! | [`write_protection`] | makes writes through mappings visible |

pub(crate) mod access;
pub(crate) mod by_inode;
pub(crate) mod content;
pub(crate) mod flags;
pub(crate) mod leases;
pub(crate) mod listing;
pub(crate) mod metadata;
pub(crate) mod mount_table;
pub(crate) mod ranges;
pub(crate) mod scan;
pub(crate) mod sharing;
pub(crate) mod status;
pub mod tree;
pub(crate) mod users;
pub(crate) mod write_protection;
