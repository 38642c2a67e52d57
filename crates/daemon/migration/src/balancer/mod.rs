//! Drives this node's [`balance::balancer::Balancer`], and carries out its decisions.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`state`] | the balancer, the setting and the recent decisions |
//! | [`records`] | the setting and the lent nodes in the store, and their watch |
//! | [`driver`] | feeds the balancer once per period, and asks it for a plan |
//! | [`transfer`] | carries out one decision |
//! | [`commands`] | requests of other nodes and of the command line |

pub mod commands;
pub mod context;
pub mod driver;
pub mod records;
pub mod state;
mod transfer;
