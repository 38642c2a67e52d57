//! A process tree to an image and back, with live pre-copy of its memory.
//!
//! | module | what |
//! | --- | --- |
//! | [`sandbox`], [`init`] | the namespaces a job lives in, and the PID 1 inside them |
//! | `job_mount` | the tmpfs, binds and volumes that a job is given: [`Mount`] |
//! | [`source`] | a running tree: pre-copy, freeze, dump, and either resume or discard |
//! | [`target`] | the tree built anew: stubs, memory, everything else, run |
//! | [`image`], [`offer`] | the plain data that travels, with [`memory::Layout`] |
//! | `inventory`, `other_names` | the paths that a job needs at a target: [`HeldFile`] |
//! | `requirements`, `admission` | what an offer says about files, and the target's checks of an offer: [`Mismatch`] |
//! | [`machine`] | what of a machine has to be alike on both sides |
//! | `early_threads` | threads that the target makes before the freeze |
//! | [`memory`] | address spaces: dirty tracking and filling |
//! | [`descriptors`] | open files to an image and back |
//! | [`shm`] | the job's `/dev/shm` and tmpfs: what is not mapped of them, and their names |
//! | [`sysv`] | System V shared memory that nobody has attached, semaphores, message queues |
//! | [`nested`] | namespaces of mounts, process numbers and users that programs made for themselves |
//! | `own_namespaces` | those of other kinds |
//! | [`terminals`] | pseudo-terminals, and whom they control |
//! | [`sparse`] | content of files, without their holes |
//! | [`blocker`], [`cause`] | what prevents a migration; [`move_obstacle`] is the same as text |
//! | [`external`] | descriptors that belong to the caller |
//!
//! The crate knows no TCP, no network and no protocol: descriptors of which the caller holds the other end are named by
//! [`External`] keys, and everything that travels is handed to a [`MemorySink`] or returned as a [`TreeImage`].
//!
//! ptrace belongs to a thread: every call on one [`Source`] or one [`Target`], including its drop, must come from the
//! thread that made it, and nothing else in the calling process may reap children with `waitpid(-1)`.

mod admission;
mod births;
pub mod blocker;
mod calls;
pub mod cause;
pub mod descriptors;
mod dump;
mod early_threads;
pub mod error;
mod exit;
mod exited;
pub mod external;
mod file_content;
pub mod filters;
mod freeze;
mod held_file;
pub mod image;
pub mod init;
mod inventory;
mod job_mount;
mod landlock;
mod large_files;
mod lineage;
pub mod machine;
pub mod memory;
mod mismatch;
mod mounts;
pub mod move_obstacle;
mod namespace_settings;
pub mod nested;
mod network_obstacles;
mod node_paths;
pub mod offer;
mod offered_files;
mod other_names;
mod own_namespaces;
mod parallel;
mod partial;
mod posix_timers;
mod requirements;
mod restore;
mod robust;
pub mod sandbox;
mod segments;
pub mod shm;
pub mod source;
pub mod sparse;
mod stand_ins;
mod stubs;
mod survey;
pub mod sysv;
pub mod target;
pub mod terminals;
pub mod thread_settings;
mod vdso;
mod xstate;

pub use blocker::Blocker;
pub use cause::Cause;
pub use descriptors::Preview;
pub use error::{Error, Obstacle, Result};
pub use external::{External, ExternalKey, FdKind};
pub use held_file::{HeldFile, Usage};
pub use image::TreeImage;
pub use job_mount::Mount;
pub use machine::Machine;
pub use memory::{Layout, MemoryChunk, MemorySink, RoundStats};
pub use mismatch::Mismatch;
pub use move_obstacle::MoveObstacle;
pub use offer::Offer;
pub use sandbox::{ClockOffsets, Event, ExitStatus, Sandbox, SandboxSpec};
pub use source::Source;
pub use sys::clone::Launch;
pub use sys::identity::Identity;
pub use target::Target;

/// Former name of [`MoveObstacle`].
#[deprecated(note = "renamed to `MoveObstacle`")]
pub type StayReason = MoveObstacle;

/// Former name of [`move_obstacle`].
pub mod stay {
    #[allow(deprecated)]
    pub use crate::StayReason;
}
