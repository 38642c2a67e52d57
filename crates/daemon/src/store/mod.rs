//! The daemon's side of the cluster store, the database that records nodes, jobs, addresses and volumes.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`handle`] | this daemon's handle: the store's location and health |
//! | [`manifests`], [`census`] | the records of jobs; which nodes have registered theirs since a restore |
//! | [`client`] | sends requests to the current backend, and serves those of other nodes |
//! | [`job_cache`] | the job records as last read |
//! | [`access`], [`membership_access`] | authorizes other nodes' writes |
//! | [`keys`] | the keys of records about the store itself |
//! | [`replicas`], [`etcd_member`] | replicates the store on an etcd cluster that the nodes run |
//! | [`replica_plan`], [`founding`] | chooses the nodes of that cluster, and starts its first member |
//! | [`migrate`] | migrates the store from the embedded backend to etcd |
//! | [`backup`] | backs up the store and restores it |
//! | [`restore`], [`restore_record`] | discovers a restored store and reconciles it |
//! | [`lost_records`] | recreates the missing records of running jobs |

pub mod access;
pub mod backup;
pub mod census;
pub mod client;
pub mod etcd_member;
pub mod founding;
pub mod handle;
pub mod job_cache;
pub mod keys;
pub mod lost_records;
pub mod manifests;
pub mod membership_access;
pub mod migrate;
pub mod replica_plan;
pub mod replicas;
pub mod restore;
pub mod restore_record;
