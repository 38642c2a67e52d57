//! TODO

#![allow(missing_docs, reason = "items are public only for the other layers of `checkpoint`")]

pub mod clocks;
mod compat;
pub mod deadline;
pub mod error;
pub mod exit_status;
pub mod external;
pub mod held_file;
pub mod image;
pub mod job;
pub mod obstacles;
pub mod parallel;
pub mod ranges;
pub mod sparse;
