//! The two daemons' sides of a transfer of files.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`send`] | the source of a migration or a fetch |
//! | [`receive`] | its target |
//! | [`standby`] | both sides of the transfer that keeps a standby copy |

pub mod receive;
pub mod send;
pub mod standby;
