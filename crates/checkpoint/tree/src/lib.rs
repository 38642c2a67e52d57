//! Checkpoint and restore of a process tree, with live pre-copy of its memory.
//!
//! The lower layers are the sibling crates. Each uses only those below it.
//!
//! | crate | content |
//! | --- | --- |
//! | [`checkpoint_descriptors`], [`checkpoint_memory`] | file descriptors; pre-copy and post-copy of memory |
//! | [`checkpoint_sandbox`] | a job's namespaces, mounts and init, and the freeze |
//! | [`checkpoint_model`] | the image, errors and obstacles |
//!
//! This crate combines them for whole processes:
//!
//! | module | content |
//! | --- | --- |
//! | [`source`] | the source side of a migration: pre-copy, freeze, dump, then resume or discard |
//! | [`target`] | the target side: create stub processes, fill their memory, restore, run |
//! | [`preflight`] | the source's [`Offer`] and the target's checks of it |
//! | `obstacles` | reasons why a job can't migrate |
//! | `stored` | the encoded form of an offer |
//! | [`process`] | dump and restore of processes and threads |
//! | [`trapped`] | executes the system calls whose results a migration would change |
//! | [`throttle`] | slows down threads that dirty memory faster than it is copied |
//! | [`files`] | paths that the job needs on the target, and its tmpfs mounts |
//!
//! The crate implements no TCP and no transport. File descriptors whose peer the caller holds are identified by
//! [`External`] keys, and all data for the target is passed to a [`MemorySink`] or returned as a [`TreeImage`].
//!
//! A ptrace tracer is a thread, so every call on a [`Source`] or [`Target`], including its drop, must come from the
//! thread that created it. No other code in the calling process may reap children with `waitpid(-1)`.

pub mod files;
mod obstacles;
mod pause_heap;
pub mod preflight;
pub mod process;
pub mod source;
mod stored;
pub mod target;
pub mod throttle;
pub mod trapped;

pub use checkpoint_descriptors::Preview;
pub use checkpoint_memory::sink::{MemoryChunk, MemorySink, RoundStats};
pub use checkpoint_model::clocks::{ClockOffsets, Clocks};
pub use checkpoint_model::cpus::CpuSet;
pub use checkpoint_model::error::{Error, LaunchFailure, Result};
pub use checkpoint_model::exit_status::ExitStatus;
pub use checkpoint_model::external::terminal::ExternalTerminal;
pub use checkpoint_model::external::{External, ExternalKey, FdKind};
pub use checkpoint_model::held_file::{HeldFile, Usage};
pub use checkpoint_model::image::layout::Layout;
pub use checkpoint_model::image::{PREVIOUS_VERSION as PREVIOUS_IMAGE_VERSION, TreeImage, VERSION as IMAGE_VERSION};
pub use checkpoint_model::obstacles::blocker::Blocker;
pub use checkpoint_model::obstacles::cause::Cause;
pub use checkpoint_sandbox::container::files::StartFiles;
pub use checkpoint_sandbox::container::hub::DIRECTORY as CONTAINERS_DIRECTORY;
pub use checkpoint_sandbox::container::root::{ContainerRoot, Layers};
pub use checkpoint_sandbox::init;
pub use checkpoint_sandbox::mounts::{COVER_DIRECTORY, Mount, TmpfsSettings, mount_ext4};
pub use checkpoint_sandbox::name_server::NameServer;
pub use checkpoint_sandbox::sandbox::auxiliary::Auxiliary;
pub use checkpoint_sandbox::sandbox::container::Container;
pub use checkpoint_sandbox::sandbox::pause::Pauser;
pub use checkpoint_sandbox::sandbox::versions::{NewVersion, Version, Versions};
pub use checkpoint_sandbox::sandbox::{Event, Sandbox, SandboxSpec};
pub use checkpoint_sandbox::view::libraries::Library;
pub use files::lock::FileLock;
pub use preflight::machine::Machine;
pub use preflight::mismatch::Mismatch;
pub use preflight::offer::Offer;
pub use source::Source;
pub use sys::process::clone::Launch;
pub use sys::process::identity::Identity;
pub use target::Target;
