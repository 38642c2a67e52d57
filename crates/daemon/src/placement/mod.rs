//! Chooses nodes for jobs, and enforces the jobs' constraints. The rules themselves are in [`balance::placement`].
//!
//! | module | purpose |
//! | --- | --- |
//! | [`state`], [`ledger`] | the cached labels, and the jobs that are on their way to this node |
//! | [`protocol`] | the requests by which one node asks another to take a job |
//! | [`labels`] | the nodes' labels in the store |
//! | [`eligibility`] | where a job may go, as far as this node knows |
//! | [`admission`] | the target's side: checks a job against this node's labels and jobs |
//! | [`search`] | finds the best node by asking a few |
//! | [`targets`] | finds the best node to which a running job can migrate |
//! | [`returns`] | the records for `migd undrain --return` |
//! | [`commands`] | the requests of the command line |
//!
//! # Invariant
//!
//! The target decides. It checks a job and enters it in its [`ledger`] under one lock, so of two jobs that exclude each
//! other, the second is refused. All other checks use cached data, and only save requests.

pub mod admission;
pub mod commands;
pub mod eligibility;
pub mod labels;
pub mod ledger;
pub mod protocol;
pub mod returns;
pub mod search;
pub mod state;
pub mod targets;
