//! Live migration. The daemons check a migration, connect the two shims, and commit the change of owner; the shims
//! transfer the job.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`state`] | the migrations in progress on this node |
//! | [`preflight`], [`obstacles`] | the checks before a migration, and their results |
//! | [`prediction`], [`link_probe`] | the figures of a dry run |
//! | [`limits`], [`cancel`] | limits the file copy, and cancels a migration |
//! | [`source`], [`target`] | the two daemons' sides of a migration |
//! | [`forward`] | passes a migration request to the node that runs the job |
//! | [`shim_link`] | hands a connection between nodes to a shim |
//! | [`channels`] | opens additional connections between the shims |
//! | [`relay`] | connects a job to the sockets on its home node |
//! | [`ownership`] | commits or fences a change of owner in the store |
//! | [`rollback`] | returns a job that the target could not start |
//! | [`resolve`] | ends a migration that is stuck on an unreachable store |
//! | [`checkpoints`], [`checkpoint_link`], [`waiting_clients`] | migration to and from a file |
//! | [`drain`], [`idle`] | migrates all jobs off a node, and moves its stopped jobs and unused volumes |
//! | [`legacy_files`], [`legacy_obstacles`] | compatibility with shims and daemons of earlier releases |

pub mod cancel;
pub mod channels;
pub mod checkpoint_link;
pub mod checkpoints;
pub mod drain;
pub mod forward;
pub mod idle;
pub mod legacy_files;
pub mod legacy_obstacles;
pub mod limits;
pub mod link_probe;
pub mod obstacles;
pub mod ownership;
pub mod prediction;
pub mod preflight;
pub mod relay;
pub mod resolve;
pub mod rollback;
pub mod shim_link;
pub mod source;
pub mod state;
pub mod target;
pub mod waiting_clients;
