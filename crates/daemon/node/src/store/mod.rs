//! The daemon's side of the cluster store, the database that records nodes, jobs, addresses and volumes.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`handle`] | this daemon's handle: the store's location and health |
//! | [`manifests`], [`census`] | the records of jobs; which nodes have registered theirs since a restore |
//! | [`stored_definition`] | the definition of a job |
//! | [`leases`] | the records of automatic failover |
//! | [`client`] | sends requests to the current backend, and serves those of other nodes |
//! | [`job_cache`] | the job records as last read |
//! | [`access`], [`membership_access`] | authorizes other nodes' writes |
//! | [`keys`] | the keys of records about the store itself |
//! | [`etcd_member`] | runs this node's replica |
//! | [`restore_record`] | the latest restore from a backup |
//! | [`backup_state`] | which node keeps a backup of the embedded store |
//! | [`restart_record`] | the record from which a lost job is restarted |

pub(crate) mod access;
pub mod backup_state;
pub mod census;
pub mod client;
pub mod etcd_member;
pub mod handle;
pub mod job_cache;
pub mod keys;
pub mod leases;
pub mod manifests;
pub(crate) mod membership_access;
pub mod restart_record;
pub mod restore_record;
pub mod stored_definition;
