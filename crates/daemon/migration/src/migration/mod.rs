//! Live migration. The daemons check a migration, connect the two shims, and commit the change of owner; the shims
//! transfer the job.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`commands`] | `migd move`, its dry run, and `migd inspect` |
//! | [`preflight`] | the checks before a migration, and its prediction |
//! | [`source`], [`target`] | the two daemons' sides of a migration |
//! | [`ownership`] | commits or fences a change of owner in the store |
//! | [`links`] | its further connections |
//! | [`checkpoints`] | migration to and from a file |
//! | [`drain`] | moves everything off a node |
//! | [`trail`] | the file that says where a job has been |
//! | [`context`] | the migrations in progress on this node |

pub mod checkpoints;
pub mod commands;
pub mod context;
pub mod drain;
pub mod links;
pub mod ownership;
pub mod preflight;
pub mod source;
pub mod target;
pub(crate) mod trail;
