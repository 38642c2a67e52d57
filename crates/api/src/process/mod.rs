//! A job's processes: how they are started, confined, signaled and checked.

pub mod exec;
pub(crate) mod health;
pub(crate) mod isolation;
pub(crate) mod job;
pub(crate) mod kernel_settings;
pub(crate) mod lease;
pub mod readiness;
pub(crate) mod run_request;
pub(crate) mod seccomp;
pub(crate) mod signal;
pub(crate) mod streams;
