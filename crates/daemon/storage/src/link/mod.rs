//! The connections over which files are sent.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`connection`] | opens one |
//! | [`standby_link`] | the lasting one to a job's standby copy |
//! | [`source_check`] | proves that a transfer copies the tree that the job has mounted |

pub mod connection;
pub(crate) mod source_check;
pub mod standby_link;
