//! Checkpoint files: a migration whose target or source is a file.
//!
//! The file holds the frames that a migration's source sends, between a header and a [`Description`] ([`mod@format`]).
//! Shims therefore need no special handling: [`save()`] acts as the target of a migration, and [`restore()`] as the
//! source. Both run in the command line process, which accesses the file with the user's permissions.

mod atomic_rename;
mod format;
mod restore;
mod save;

pub use atomic_rename::AtomicRename;
pub use format::{Description, FileError, Reader, VolumeWriter, Writer};
pub use restore::{RestoreOutcome, restore};
pub use save::{SaveOptions, SavedCheckpoint, save};
