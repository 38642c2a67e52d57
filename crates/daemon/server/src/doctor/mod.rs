//! Finds problems that prevent or degrade migd, each with a remedy: `CHECKS` on a machine, and others in its cluster.

pub(crate) mod cluster;
mod dns;
mod failover;
mod jobs;
mod paths;
mod reachability;
mod replicas;
pub(crate) mod single_points;
mod standby;
mod volumes;

pub use daemon_node::machine::checks::{Check, Machine, examine, refusal, sort};
