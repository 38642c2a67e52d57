//! Deprecated aliases that keep the public names of earlier releases working.

use std::io;
use std::path::Path;

use identity::LinkEnd;

use crate::job_file::{Reader, RestoreOutcome, SaveOptions, SavedCheckpoint, Writer};

#[doc(hidden)]
pub use crate::job_file::RestoreOutcome as Played;

#[doc(hidden)]
#[deprecated(note = "renamed to `SavedCheckpoint`")]
pub type Recorded = SavedCheckpoint;

#[doc(hidden)]
#[deprecated(note = "renamed to `SaveOptions`")]
pub type Recording<'a> = SaveOptions<'a>;

#[doc(hidden)]
#[deprecated(note = "renamed to `restore`")]
pub fn play(
    file: Reader,
    stream: LinkEnd,
    job: &str,
    epoch: u64,
    node: &str,
    control: &Path,
) -> io::Result<RestoreOutcome> {
    crate::job_file::restore(file, stream, job, epoch, node, control)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `save`")]
pub fn record(stream: LinkEnd, file: Writer, options: SaveOptions<'_>) -> Result<SavedCheckpoint, String> {
    crate::job_file::save(stream, file, options)
}
