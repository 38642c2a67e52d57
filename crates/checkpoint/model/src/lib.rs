//! The types that all layers of `checkpoint` share.
//!
//! | module | content |
//! | --- | --- |
//! | [`image`] | the serialized process tree, with its memory layout and descriptors |
//! | [`error`], [`obstacles`] | failures, and the reasons why a job can't migrate |
//! | [`job`], [`exit_status`], [`clocks`], [`cpus`] | a running job's processes, clocks and CPUs |
//! | [`external`] | the descriptors and terminals that the caller restores |
//! | [`held_file`] | a path that the job uses, and how |
//! | [`ranges`], [`sparse`] | sets of address ranges; file contents without their holes |
//! | [`parallel`], [`deadline`] | spreads work over the CPUs; limits its time |

pub mod clocks;
pub mod cpus;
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
