//! The jobs of this node, from their start until their exit.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`launch`] | creates a job |
//! | [`adopt`] | resumes the jobs in the state directory |
//! | [`relocate`] | hands a job that doesn't run to another node |
//! | [`driver`] | carries out the effects of a job's state machine |
//! | [`supervise`] | follows the shim of one run, and reports to the driver |
//! | [`lease`] | renews the lease of a run with automatic failover |
//! | [`containers`] | jobs that run from images |
//! | [`users`] | resolves `--user` |
//! | [`prerequisites`] | the files that a job needs on the node to which it fails over |
//! | [`failover_options`] | the options that `--failover auto` needs |
//! | [`signals`] | `migd kill` |
//! | [`live_settings`] | changes a running job's limits and network policy |
//! | [`refresh`] | gives a running job the present content of its binds |
//! | [`follow`] | does that whenever an origin changes |
//! | [`addressed_sends`] | reports a job that needs the kernel TCP engine |
//! | [`retention`] | removes the oldest exited jobs |

pub mod addressed_sends;
pub mod adopt;
pub mod containers;
pub mod driver;
pub mod failover_options;
pub mod follow;
pub mod launch;
pub(crate) mod lease;
pub(crate) mod live_settings;
pub(crate) mod prerequisites;
pub(crate) mod refresh;
pub mod relocate;
pub(crate) mod retention;
pub mod signals;
pub mod supervise;
pub(crate) mod users;
