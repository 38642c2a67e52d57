//! Load information, its spread by gossip, and the decisions where jobs run.
//!
//! This crate has no I/O, clock or threads. The daemon and `balance-simulator` pass in the time, measurements and
//! messages.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`load`] | the load of a node and of a job, and its smoothing |
//! | [`gossip`] | spreads each node's load to all others |
//! | [`placement`] | labels, constraints, and the choice of the best node for a job |
//! | [`balancer`], [`policy`] | which jobs a node moves away, and where |

pub mod balancer;
pub mod gossip;
pub mod load;
pub mod placement;
pub mod policy;
