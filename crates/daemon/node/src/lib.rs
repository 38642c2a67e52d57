//! The state that all subsystems of the daemon share, and its access to peers, the store and the machine.
//!
//! This crate is an internal part of `daemon`. Its interface may change in any release.
//!
//! The modules form layers: each uses only those below it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`node`] | the state that all subsystems share |
//! | [`store`] | access to the cluster store |
//! | [`machine`] | the operations on the host, behind a trait that tests replace |
//! | [`peer`] | the protocol and the client for connections between daemons |
//! | [`topology`] | computes tunnels, carriers and the exit node |
//! | [`obstacles`] | the reasons why a job can't go to a node, with their remedies |
//! | [`release`] | which daemons and shims this release works with |
//! | [`stored`] | converts the files and records of earlier releases |
//! | [`timing`] | the intervals of leases, heartbeats and probes |
//! | [`state_dir`], [`ids`], [`systemd`], [`task`], [`truncate`] | small helpers |

pub mod ids;
pub mod machine;
pub mod node;
pub mod obstacles;
pub mod peer;
pub mod release;
pub mod state_dir;
pub mod store;
mod stored;
pub mod systemd;
pub mod task;
pub mod timing;
pub mod topology;
pub mod truncate;
