//! Checkpoint and restore of a process tree, with live pre-copy of its memory.
//!
//! | module | content |
//! | --- | --- |
//! | [`sandbox`], [`init`] | the namespaces that a job runs in, and their PID 1 |
//! | [`container`] | a root file system from an image's layers, and a PID namespace for the job's own PID 1 |
//! | [`source`] | the source side of a migration: pre-copy, freeze, dump, then resume or discard |
//! | [`target`] | the target side: create stub processes, fill their memory, restore, run |
//! | [`preflight`] | the source's [`Offer`] and the target's checks of it |
//! | [`obstacles`] | reasons why a job can't migrate |
//! | [`image`], `image_extension` | the serialized process tree; memory is described by [`Layout`] |
//! | [`process`] | freeze, dump and restore of processes and threads |
//! | [`memory`] | address spaces: dirty page tracking and filling |
//! | [`throttle`] | slows down threads that dirty memory faster than it is copied |
//! | [`postcopy`] | pages that the target fetches after the job has resumed |
//! | [`descriptors`], [`external`] | file descriptors, and those among them that the caller restores |
//! | [`files`] | paths that the job needs on the target, and its tmpfs mounts |
//! | [`namespaces`] | namespaces that the job's programs created |
//! | [`sysv`] | System V shared memory, semaphores and message queues |
//! | [`terminals`] | pseudo-terminals and controlling terminals |
//!
//! The crate implements no TCP and no transport. File descriptors whose peer the caller holds are identified by
//! [`External`] keys, and all data for the target is passed to a [`MemorySink`] or returned as a [`TreeImage`].
//!
//! A ptrace tracer is a thread, so every call on a [`Source`] or [`Target`], including its drop, must come from the
//! thread that created it. No other code in the calling process may reap children with `waitpid(-1)`.

#[doc(hidden)]
mod compat;
pub mod container;
pub mod descriptors;
pub mod error;
pub mod external;
pub mod files;
pub mod image;
mod image_extension;
pub mod init;
pub mod memory;
pub mod namespaces;
pub mod obstacles;
mod parallel;
mod pause_heap;
pub mod postcopy;
pub mod preflight;
pub mod process;
pub mod sandbox;
pub mod source;
pub mod sysv;
pub mod target;
pub mod terminals;
pub mod throttle;

#[doc(hidden)]
#[allow(deprecated)]
pub use compat::*;
pub use container::files::StartFiles;
pub use container::hub::DIRECTORY as CONTAINERS_DIRECTORY;
pub use container::root::{ContainerRoot, Layers};
pub use descriptors::Preview;
pub use error::{Error, Obstacle, Result};
pub use external::{External, ExternalKey, FdKind};
pub use files::held_file::{HeldFile, Usage};
pub use image::TreeImage;
pub use memory::{Layout, MemoryChunk, MemorySink, RoundStats};
pub use obstacles::blocker::Blocker;
pub use obstacles::cause::Cause;
pub use obstacles::move_obstacle::MoveObstacle;
pub use preflight::libraries::Library;
pub use preflight::machine::Machine;
pub use preflight::mismatch::Mismatch;
pub use preflight::offer::Offer;
pub use process::state::security_labels::distinct_label;
pub use sandbox::auxiliary::Auxiliary;
pub use sandbox::container::Container;
pub use sandbox::mount::{COVER_DIRECTORY, Mount, TmpfsSettings, mount_ext4};
pub use sandbox::name_server::NameServer;
pub use sandbox::pause::Pauser;
pub use sandbox::versions::{NewVersion, Version, Versions};
pub use sandbox::{ClockOffsets, Event, ExitStatus, Sandbox, SandboxSpec};
pub use source::Source;
pub use sys::process::clone::Launch;
pub use sys::process::identity::Identity;
pub use target::Target;
pub use terminals::external::ExternalTerminal;
