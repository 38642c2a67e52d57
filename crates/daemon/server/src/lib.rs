//! The daemon, which runs once on each node. It starts and supervises jobs, migrates them, and keeps the node in its
//! cluster.
//!
//! The modules form layers: each uses only those below it in this table. A subsystem's functions take the shared
//! [`Node`](daemon_node::node::Node), or the subsystem's `context`, which adds its own state and the lower subsystems
//! that it calls.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`startup`] | the start sequence and the background tasks |
//! | [`server`] | request handlers for the control socket and the peer port |
//! | [`shutdown`] | stops the jobs when the machine shuts down |
//! | [`doctor`] | the checks of `migd doctor` |
//! | [`membership`] | joining the cluster, heartbeats, removing nodes, addresses, backups |
//! | [`configuration`] | command-line options and the configuration file |
//! | [`stored`] | takes over the state directories of earlier releases |
//! | [`logging`] | the log on standard error |
//!
//! The lower layers are internal crates in this crate's directory. Their async functions that other crates call are
//! [`boxed`](daemon_node::task::boxed).
//!
//! | crate | purpose |
//! | --- | --- |
//! | [`daemon_migration`] | live migration, checkpoints, drain, balancing, history and metrics |
//! | [`daemon_jobs`] | starting, supervising and attaching to jobs; standby copies and failover |
//! | [`daemon_storage`] | volumes, images, and the files that a migrating job uses |
//! | [`daemon_cluster`] | certificates, store replicas, routes, load and placement |
//! | [`daemon_node`] | the state that all subsystems share; access to peers, the store and the machine |
//!
//! # Invariants
//!
//! * Jobs never depend on the daemon, which may be stopped, killed or upgraded while they run. Only a job with
//!   automatic failover needs it to renew its lease.
//! * The daemon can rebuild all of its state from the state directory and the cluster store.
//! * A job's owner changes only by a compare-and-swap in the cluster store.

pub mod configuration;
pub mod doctor;
mod logging;
mod membership;
mod server;
mod shutdown;
mod startup;
mod stored;
#[cfg(test)]
mod tests;

pub(crate) use configuration::args::host_name;
pub use configuration::args::{Args, PEER_PORT};
pub use configuration::limits::LimitArgs;
pub use configuration::{Configuration, write_bootstrap_file};
pub use daemon_cluster::network::conflicts::check_prefix;
pub use daemon_cluster::network::gateway::relay;
pub use daemon_cluster::pki::enroll::{check_admission, has_certificate, join_with_token};
pub use daemon_node::machine::inherited_firewall::FirewallMode;
pub use daemon_node::node::cluster_file::BOOTSTRAP_FILE;
pub(crate) use daemon_node::node::cluster_file::ClusterFile;
pub use daemon_node::topology::Reach;
pub use daemon_storage::containers::image_store::to_api_error as image_error;
pub use daemon_storage::disks::guard;
pub use membership::backup::restore;
pub use shutdown::stop_jobs;
pub use startup::{remove_routes, run};
