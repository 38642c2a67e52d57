//! Cluster membership: which nodes belong to the cluster, and which of them are up.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`heartbeat`] | pings the nodes and refreshes their list |
//! | [`schedule`], [`node_list`] | limits the pings and the reads of a large cluster |
//! | [`join`] | creates or joins a cluster at startup |
//! | [`key_sync`] | follows the admitted and expelled keys |
//! | [`expel`] | revokes a node's key |
//! | [`forget`] | removes a node |
//! | [`foreign_jobs`] | reserves addresses that another cluster's jobs use |
//! | [`addresses`] | `migd addr` |
//! | [`backup`] | backs up the store, and restores a cluster from it |
//! | [`backup_source`], [`backup_keeper`] | the two sides of the embedded store's automatic backup |
//! | [`purge`] | removes former jobs' secrets from the embedded store's file |
//! | [`takeover`] | serves the store from that backup |

pub mod addresses;
pub mod backup;
pub mod backup_keeper;
pub mod backup_source;
pub mod context;
pub mod expel;
pub mod foreign_jobs;
pub mod forget;
pub mod heartbeat;
pub mod join;
pub mod key_sync;
pub mod node_list;
pub mod purge;
pub mod schedule;
pub mod takeover;
