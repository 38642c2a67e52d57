//! The node's part in delivering packets to jobs.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`state`] | the network options and the current topology |
//! | [`topology`], [`topology_watch`] | computes tunnels, carriers and the exit node, and keeps them up to date |
//! | [`path_mtu`], [`tunnel_check`] | probes the paths to other nodes |
//! | [`routes`] | routes to the jobs on other nodes |
//! | [`reconcile`], [`kernel_setup`] | derives the node-wide kernel configuration, and applies it |
//! | [`repair`] | repairs what other programs have changed |
//! | [`firewall`] | finds firewall rules that drop job traffic |
//! | [`names`] | publishes the jobs' names for DNS |
//! | [`addresses`] | `migd addr` |

pub mod addresses;
pub mod firewall;
pub mod kernel_setup;
pub mod names;
pub mod path_mtu;
pub mod reconcile;
pub mod repair;
pub mod routes;
pub mod state;
pub mod topology;
pub mod topology_watch;
pub mod tunnel_check;
