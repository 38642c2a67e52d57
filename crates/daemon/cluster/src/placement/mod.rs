//! Chooses nodes for jobs, and enforces the jobs' constraints. The rules themselves are in [`balance::placement`].
//!
//! | module | purpose |
//! | --- | --- |
//! | [`context`], [`ledger`] | the cached labels, and the jobs that are on their way to this node |
//! | [`labels`] | the nodes' labels in the store |
//! | [`eligibility`] | where a job may go, as far as this node knows |
//! | [`admission`] | the target's side: checks a job against this node's labels and jobs |
//! | [`search`] | finds the best node by asking a few |
//! | [`returns`] | the records for `migd undrain --return` |
//!
//! # Invariant
//!
//! The target decides. It checks a job and enters it in its [`ledger`] under one lock, so of two jobs that exclude each
//! other, the second is refused. All other checks use cached data, and only save requests.

pub mod admission;
pub mod context;
pub mod eligibility;
pub mod labels;
pub mod ledger;
pub mod returns;
pub mod search;
