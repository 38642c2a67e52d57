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
pub mod files;
mod image_extension;
mod layers;
pub mod obstacles;
mod pause_heap;
pub mod preflight;
pub mod process;
pub mod source;
pub mod target;
pub mod throttle;

pub use checkpoint_descriptors::Preview;
pub use checkpoint_memory::sink::{MemoryChunk, MemorySink, RoundStats};
pub use checkpoint_model::clocks::ClockOffsets;
pub use checkpoint_model::error::{Error, Obstacle, Result};
pub use checkpoint_model::exit_status::ExitStatus;
pub use checkpoint_model::external::terminal::ExternalTerminal;
pub use checkpoint_model::external::{External, ExternalKey, FdKind};
pub use checkpoint_model::held_file::{HeldFile, Usage};
pub use checkpoint_model::image::TreeImage;
pub use checkpoint_model::image::layout::Layout;
pub use checkpoint_model::obstacles::blocker::Blocker;
pub use checkpoint_model::obstacles::cause::Cause;
pub use checkpoint_model::obstacles::move_obstacle::MoveObstacle;
pub use checkpoint_sandbox::container::files::StartFiles;
pub use checkpoint_sandbox::container::hub::DIRECTORY as CONTAINERS_DIRECTORY;
pub use checkpoint_sandbox::container::root::{ContainerRoot, Layers};
pub use checkpoint_sandbox::mounts::{COVER_DIRECTORY, Mount, TmpfsSettings, mount_ext4};
pub use checkpoint_sandbox::name_server::NameServer;
pub use checkpoint_sandbox::sandbox::auxiliary::Auxiliary;
pub use checkpoint_sandbox::sandbox::container::Container;
pub use checkpoint_sandbox::sandbox::pause::Pauser;
pub use checkpoint_sandbox::sandbox::versions::{NewVersion, Version, Versions};
pub use checkpoint_sandbox::sandbox::{Event, Sandbox, SandboxSpec};
pub use checkpoint_sandbox::threads::security_labels::distinct_label;
pub use checkpoint_sandbox::view::libraries::Library;
#[doc(hidden)]
#[allow(deprecated)]
pub use compat::*;
pub use layers::*;
pub use preflight::machine::Machine;
pub use preflight::mismatch::Mismatch;
pub use preflight::offer::Offer;
pub use source::Source;
pub use sys::process::clone::Launch;
pub use sys::process::identity::Identity;
pub use target::Target;
