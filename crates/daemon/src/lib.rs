//! The daemon, which runs once on each node. It starts and supervises jobs, migrates them, and keeps the node in its
//! cluster.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`configuration`] | command-line options and the configuration file |
//! | [`startup`] | the start sequence and the background tasks |
//! | [`shutdown`] | stops the jobs when the machine shuts down |
//! | [`server`] | request handlers for the control socket and the peer port |
//! | [`jobs`] | starting, supervising, finding and attaching to jobs |
//! | [`migration`] | live migration, checkpoints and drain |
//! | [`placement`] | labels, constraints, and the choice of a job's node |
//! | [`load`] | measures the load of the node and its jobs, and spreads it by gossip |
//! | [`monitor`] | the history of migrations, events and Prometheus metrics |
//! | [`balancer`] | automatic balancing, and the eviction of guests from lent nodes |
//! | [`storage`] | volumes, and the files that a migrating job uses |
//! | [`containers`] | images, and the jobs that run from them |
//! | [`store`] | access to the cluster store; its replication, backup and restore |
//! | [`membership`] | joining the cluster, heartbeats, expelling nodes |
//! | [`pki`] | the cluster's CA, node certificates and join tokens |
//! | [`network`] | topology, routes to jobs, and the kernel's network configuration |
//! | [`peer`] | the protocol and the client for connections between daemons |
//! | [`doctor`] | the checks of `migd doctor` |
//! | [`node`] | the struct that composes the state of these subsystems |
//! | [`machine`] | the operations on the host, behind a trait that tests replace |
//! | [`state_dir`], [`ids`], [`systemd`], [`task`] | small helpers |
//!
//! # Invariants
//!
//! * Jobs never depend on the daemon, which may be stopped, killed or upgraded while they run.
//! * The daemon can rebuild all of its state from the state directory and the cluster store.
//! * A job's owner changes only by a compare-and-swap in the cluster store.

mod balancer;
#[doc(hidden)]
mod compat;
pub mod configuration;
mod containers;
pub mod doctor;
mod ids;
mod jobs;
mod load;
mod machine;
mod membership;
mod migration;
mod monitor;
mod network;
mod node;
mod peer;
mod pki;
mod placement;
mod server;
mod shutdown;
mod startup;
mod state_dir;
mod storage;
mod store;
mod systemd;
mod task;
#[cfg(test)]
mod tests;

#[doc(hidden)]
#[allow(deprecated)]
pub use compat::*;
pub use configuration::args::{Args, PEER_PORT, host_name};
pub use configuration::limits::LimitArgs;
pub use configuration::network::NetworkArgs;
pub use configuration::{Configuration, write_bootstrap_file};
pub use containers::image_store::to_api_error as image_error;
pub use membership::cluster_file::{BOOTSTRAP_FILE, ClusterFile};
pub use network::conflicts::check_prefix;
pub use network::topology::Reach;
pub use node_net::node_settings::Firewall;
pub use pki::enroll::{check_admission, has_certificate, join_with_token};
pub use shutdown::stop_jobs;
pub use startup::{main, main_with_options, remove_routes};
pub use store::backup::restore;
