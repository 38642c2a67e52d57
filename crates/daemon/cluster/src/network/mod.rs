//! The node's part in delivering packets to jobs.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`options`], [`context`] | the network options and the current topology |
//! | [`topology_watch`] | keeps tunnels, carriers and the exit node up to date |
//! | [`path_mtu`] | probes the paths to other nodes |
//! | [`paths`], [`probe_packets`], [`path_state`] | finds links that filter job addresses |
//! | [`entry`], [`entry_hook`] | the role of the node to which a cloud routes the prefixes |
//! | [`routes`], [`route_progress`] | routes to the jobs on other nodes |
//! | [`reconcile`] | derives the node-wide kernel configuration, and applies it |
//! | [`gateway`] | translates outgoing connections, and publishes ports |
//! | [`repair`] | repairs what other programs have changed |
//! | [`names`] | publishes the jobs' names for DNS |
//! | [`conflicts`], [`lan_prefixes`] | finds other hosts in prefixes that are ranges of a local network |

pub mod conflicts;
pub mod context;
pub mod entry;
pub mod entry_hook;
pub mod gateway;
pub mod lan_prefixes;
pub mod names;
pub mod options;
pub(crate) mod path_mtu;
pub mod path_state;
pub mod paths;
pub(crate) mod probe_packets;
pub mod reconcile;
pub mod repair;
pub(crate) mod route_progress;
pub mod routes;
pub mod topology_watch;
