//! Store.

pub mod access;
pub mod backup;
pub mod client;
pub mod etcd_member;
pub mod handle;
pub mod job_cache;
pub mod keys;
pub mod lost_records;
pub mod membership_access;
pub mod migrate;
pub mod replicas;
pub mod restore;
pub mod restore_record;
