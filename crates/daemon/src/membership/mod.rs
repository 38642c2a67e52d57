//! Cluster membership: which nodes belong to the cluster, and which of them are up.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`view`] | the cached list of nodes |
//! | [`heartbeat`] | pings the nodes and refreshes that list |
//! | [`schedule`], [`node_list`] | limits the pings and the reads of a large cluster |
//! | [`join`] | creates or joins a cluster at startup |
//! | [`cluster_file`] | `cluster.json`, from which a node finds its cluster again |
//! | [`key_sync`] | follows the admitted and expelled keys |
//! | [`expel`] | revokes a node's key |
//! | [`commands`] | the membership requests of `migd cluster` |
//! | [`foreign_jobs`] | reserves addresses that another cluster's jobs use |

pub mod cluster_file;
pub mod commands;
pub mod expel;
pub mod foreign_jobs;
pub mod heartbeat;
pub mod join;
pub mod key_sync;
pub mod node_list;
pub mod schedule;
pub mod view;
