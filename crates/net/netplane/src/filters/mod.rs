//! Filters for a job's system calls and incoming packets.
//!
//! * [`seccomp`] selects the system calls that go to the bridge.
//! * [`syn_limiter`] limits the rate of SYNs in the net thread, and detects floods.
//! * [`flood`] is an eBPF filter that drops most of a flood before the net thread reads it.
//! * [`cookies`] responds to the SYNs of a flood ahead of that filter.
//! * [`flow_hash`] identifies connections in eBPF programs.

pub(crate) mod cookies;
pub(crate) mod flood;
pub(crate) mod flow_hash;
pub(crate) mod seccomp;
pub(crate) mod syn_limiter;
