//! A job in a file: the target of a checkpoint, and the source of a restoration.
//!
//! The file holds what the source of a move sends, frame by frame, between a header and a [`Description`] ([`format`]). So the job's own
//! shim needs to know nothing of files, and neither does the shim that receives it: [`save`] speaks to the one as a target does, and
//! [`restore`] to the other as a source does. Both run in the command line, which has the file and the rights of its user.

mod atomic_rename;
mod format;
mod restore;
mod save;

pub use format::{Description, FileError, Reader, Writer};
pub use restore::{RestoreOutcome, restore};
pub use save::{SaveOptions, SavedCheckpoint, save, save_amended};

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::{Played, Recorded, Recording, play, record, record_amended};
