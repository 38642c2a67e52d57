//! Live migration. The daemons check a migration, connect the two shims, and commit the change of owner; the shims
//! transfer the job.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`context`] | the migrations in progress on this node |
//! | [`preflight`] | the checks before a migration |
//! | [`prediction`], [`link_probe`] | the figures of a dry run |
//! | [`limits`], [`cancel`] | limits the file copy, and cancels a migration |
//! | [`source`], [`target`] | the two daemons' sides of a migration |
//! | `retry` | further attempts after a transient obstacle |
//! | [`forward`] | passes a migration request to the node that runs the job |
//! | [`channels`] | opens additional connections between the shims |
//! | [`relay`] | connects a job to the sockets on its home node |
//! | `libraries` | the target's files that the job would take for its loaded libraries |
//! | `tcp_engine` | the job's TCP engine on the target |
//! | [`ownership`] | commits or fences a change of owner in the store |
//! | [`checkpoints`], [`checkpoint_link`], [`waiting_clients`] | migration to and from a file |
//! | [`drain`], [`idle`] | migrates all jobs off a node, and moves its stopped jobs and unused volumes |
//! | [`commands`] | `migd move`, its dry run, and `migd inspect` |
//! | [`targets`] | finds the best node to which a running job can migrate |
//! | [`upgrade_shim`] | replaces the shim of the previous release by migrating the job away and back |
//! | [`trail`] | the file that says where a job has been |

pub mod cancel;
pub mod channels;
pub mod checkpoint_link;
pub mod checkpoints;
pub mod commands;
pub mod context;
pub mod drain;
pub(crate) mod forward;
pub mod idle;
mod libraries;
pub(crate) mod limits;
pub mod link_probe;
pub mod ownership;
pub mod prediction;
pub mod preflight;
pub mod relay;
mod retry;
pub mod source;
pub mod target;
pub(crate) mod targets;
mod tcp_engine;
pub(crate) mod trail;
pub mod upgrade_shim;
pub(crate) mod waiting_clients;
