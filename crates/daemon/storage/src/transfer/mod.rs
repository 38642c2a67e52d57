//! The two daemons' sides of a transfer of files.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`send`] | the source of a migration or a fetch |
//! | [`receive`] | its target |
//! | [`idle_files`] | the files outside the volumes, without a live migration |
//! | [`standby`] | both sides of the transfer that keeps a standby copy |

pub mod idle_files;
pub mod receive;
pub mod send;
pub mod standby;
