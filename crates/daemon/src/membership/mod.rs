//! Membership.

pub mod cluster_file;
pub mod commands;
pub mod expel;
pub mod foreign_jobs;
pub mod heartbeat;
pub mod join;
pub mod key_sync;
pub mod view;
