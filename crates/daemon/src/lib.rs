//! The daemon, which runs once on each node. It starts and supervises jobs, migrates them, and keeps the node in its
//! cluster.
//!
//! The modules form layers: each uses only those below it in this table. A subsystem's functions take the shared
//! [`node::Node`], or the subsystem's `context`, which adds its own state and the lower subsystems that it calls.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`startup`] | the start sequence and the background tasks |
//! | [`server`] | request handlers for the control socket and the peer port |
//! | [`shutdown`] | stops the jobs when the machine shuts down |
//! | [`doctor`] | the checks of `migd doctor` |
//! | [`membership`] | joining the cluster, heartbeats, removing nodes, addresses, backups |
//! | [`configuration`] | command-line options and the configuration file |
//! | [`balancer`] | automatic balancing, and the eviction of guests from lent nodes |
//! | [`migration`] | live migration, checkpoints and drain |
//! | [`standby`] | keeps second copies of the jobs' volumes |
//! | [`jobs`] | starting, supervising and attaching to jobs |
//! | [`monitor`] | the history of migrations, events and Prometheus metrics |
//! | [`storage`] | volumes, images, and the files that a migrating job uses |
//! | [`placement`] | labels, constraints, and the choice of a job's node |
//! | [`load`] | measures the load of the node and its jobs, and spreads it by gossip |
//! | [`network`] | routes to jobs, gateways and names |
//! | [`replication`] | replicates the store, migrates it, and follows a restore |
//! | [`pki`] | the cluster's CA, node certificates and join tokens |
//! | [`node`] | the state that all subsystems share |
//! | [`store`] | access to the cluster store |
//! | [`machine`] | the operations on the host, behind a trait that tests replace |
//! | [`peer`] | the protocol and the client for connections between daemons |
//! | [`topology`] | computes tunnels, carriers and the exit node |
//! | [`obstacles`] | the reasons why a job can't go to a node, with their remedies |
//! | [`state_dir`], [`ids`], [`systemd`], [`task`] | small helpers |
//!
//! # Invariants
//!
//! * Jobs never depend on the daemon, which may be stopped, killed or upgraded while they run. Only a job with
//!   automatic failover needs it to renew its lease.
//! * The daemon can rebuild all of its state from the state directory and the cluster store.
//! * A job's owner changes only by a compare-and-swap in the cluster store.

mod balancer;
#[doc(hidden)]
mod compat;
pub mod configuration;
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
mod obstacles;
mod peer;
mod pki;
mod placement;
mod replication;
mod server;
mod shutdown;
mod standby;
mod startup;
mod state_dir;
mod storage;
mod store;
mod systemd;
mod task;
#[cfg(test)]
mod tests;
mod topology;

#[doc(hidden)]
#[allow(deprecated)]
pub use compat::*;
pub use configuration::args::{Args, PEER_PORT, host_name};
pub use configuration::limits::LimitArgs;
pub use configuration::{Configuration, write_bootstrap_file};
pub use membership::backup::restore;
pub use network::conflicts::check_prefix;
pub use network::options::NetworkArgs;
pub use node::cluster_file::{BOOTSTRAP_FILE, ClusterFile};
pub use node_net::node_settings::Firewall;
pub use pki::enroll::{check_admission, has_certificate, join_with_token};
pub use shutdown::stop_jobs;
pub use startup::{main, main_with_options, remove_routes};
pub use storage::containers::image_store::to_api_error as image_error;
pub use topology::Reach;
