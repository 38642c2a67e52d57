//! The transfers of standby copies. The [`sender`] opens a [`crate::link::standby_link`] on the job's node, which the [`receiver`] serves on
//! the standby node. At a shutdown, the [`last_refresh`] needs no daemon.

pub mod last_refresh;
pub mod receiver;
pub mod sender;
