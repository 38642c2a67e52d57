//! The transfers of standby copies: a [`link`] on the job's node, and its [`receiver`] on the standby node.

pub mod link;
pub mod receiver;
