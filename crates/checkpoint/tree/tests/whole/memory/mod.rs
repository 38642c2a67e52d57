//! Memory that is shared since a fork, or that arrives after the job has resumed.

pub mod forks;
pub mod post_copy;
