//! TODO

pub(crate) mod partial_syscalls;
pub(crate) mod restarted_timeouts;
pub mod security_labels;
pub mod timed_syscalls;
pub mod tracers;
pub mod watched;
