//! migd live-migrates unmodified Linux servers between machines without dropping their TCP connections.
//!
//! This crate is the command line, [`cli`]. The same binary also runs the [`daemon`] (one per node) and the [`shim`]
//! (one per job), which are separate crates.

pub mod cli;
