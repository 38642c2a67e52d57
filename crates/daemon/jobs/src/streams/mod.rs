//! The streams between a client and a job, wherever the job runs.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`attach`] | its output and input, across migrations |
//! | [`log_times`] | when it wrote its output |
//! | [`exec`] | additional commands |
//! | [`capture`] | its packets |
//! | [`port_forward`] | connections to its loopback |
//! | [`follow`] | keeps a client's request with a job that migrates |

pub mod attach;
pub mod capture;
pub mod exec;
pub(crate) mod follow;
pub mod log_times;
pub mod port_forward;
