//! The objects of an IPC namespace: System V IPC ([`sysv`]) and POSIX message queues ([`mqueue`]).

pub mod mqueue;
pub mod sysv;
