//! The node's part in delivering packets to jobs.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`state`] | the network options and the current topology |
//! | [`topology`], [`topology_watch`] | computes tunnels, carriers and the exit node, and keeps them up to date |
//! | [`path_mtu`], [`tunnel_check`] | probes the paths to other nodes |
//! | [`paths`], [`probe_packets`], [`path_state`], [`path_protocol`] | finds links that filter job addresses |
//! | [`entry`], [`entry_hook`] | the role of the node to which a cloud routes the prefixes |
//! | [`node_routes`] | routes from jobs to the nodes behind the tunnel |
//! | [`routes`] | routes to the jobs on other nodes |
//! | [`reconcile`], [`kernel_setup`] | derives the node-wide kernel configuration, and applies it |
//! | [`gateway`] | translates outgoing connections, and publishes ports |
//! | [`repair`] | repairs what other programs have changed |
//! | [`firewall`] | finds firewall rules that drop job traffic |
//! | [`names`] | publishes the jobs' names for DNS |
//! | [`addresses`] | `migd addr` |
//! | [`conflicts`], [`lan_prefixes`] | finds other hosts in prefixes that are ranges of a local network |

pub mod addresses;
pub mod conflicts;
pub mod entry;
pub mod entry_hook;
pub mod firewall;
pub mod gateway;
pub mod kernel_setup;
pub mod lan_prefixes;
pub mod names;
pub mod node_routes;
pub mod path_mtu;
pub mod path_protocol;
pub mod path_state;
pub mod paths;
pub mod probe_packets;
pub mod reconcile;
pub mod repair;
pub mod routes;
pub mod state;
pub mod topology;
pub mod topology_watch;
pub mod tunnel_check;
