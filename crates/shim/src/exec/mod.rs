//! Additional commands in the job: those of `migd exec`, and health checks.
//!
//! | module | content |
//! | --- | --- |
//! | [`start`] | the main thread starts a command |
//! | [`crate::stdio::exec`] | a command's streams, their buffers, and the thread that copies them |
//! | [`crate::stdio::execs`] | the job's commands, and their part in a migration |
//! | [`serve`] | the control thread serves a client |
//! | [`capture`] | the control thread runs a command itself |
//!
//! A command is an auxiliary process of the job (see [`checkpoint::Auxiliary`]), so it migrates with the other
//! processes. No process in the job relays its streams: the shim holds their other ends.

pub mod capture;
pub mod serve;
pub mod start;

pub(crate) use capture::{Captured, run_captured};
