//! Records which of its node's files a job has read and written, so that they can follow it to another node.
//!
//! | module | purpose |
//! | --- | --- |
//! | `page` | a [`Page`] of a record, as it is stored and sent |
//! | [`places`] | which files are the node's own, and which a job's command names |
//! | `record` | what each operation changes in the record; no I/O |
//! | `mounts` | watches the node's file systems, and finds the path of an operation's file |
//! | [`watcher`] | the process that reads the kernel's events, and passes each to its job |
//! | `recorder` | the threads of a job's [`Recorder`], which feed and save the record |
//!
//! # Invariants
//!
//! * A record names paths, not operations. The files show what has become of them.
//! * If an operation has changed a file since a reader got a page, a later page has its path or an [`Access::TREE`] above it.
//!   Writes are reported only when their file is closed, so a reader must also ask which files the job holds.
//! * A written path that a reader has seen stays in the record, because another node may have a copy to delete.
//! * If an operation may be missing, each page has a [`Gap`].

mod mounts;
mod page;
pub mod places;
mod record;
mod recorder;
pub mod watcher;

pub use mounts::JobView;
pub use page::{Access, Cursor, Gap, Page, Version};
pub use recorder::Recorder;

/// The extension of a job's saved record, which is a sequence of encoded [`Page`]s.
pub const EXTENSION: &str = "files";
