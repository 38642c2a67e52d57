//! The transfers of standby copies. The [`sender`] opens a [`link`] on the job's node, which the [`receiver`] serves on
//! the standby node.

pub mod link;
pub mod receiver;
pub mod sender;
