//! Deprecated names that earlier releases exported.

#![allow(missing_docs, deprecated)]

use std::io;

use crate::copies::{Ownership, ownership};
use crate::tree::{DirHandle, Entry};

#[deprecated(note = "renamed to `DirHandle`")]
pub type Folder = DirHandle;
#[deprecated(note = "renamed to `Ownership`")]
pub use crate::copies::Ownership as Standing;
#[deprecated(note = "renamed to `Response`")]
pub use crate::protocol::Response as Answer;

#[deprecated(note = "renamed to `ownership`")]
pub fn standing(directory: &DirHandle, root: &[u8], job: &str) -> io::Result<Ownership> {
    ownership(directory, root, job)
}

#[doc(hidden)]
impl DirHandle {
    #[deprecated(note = "renamed to `apply_metadata`")]
    pub fn dress(&self, entry: &Entry) -> io::Result<()> {
        self.apply_metadata(entry)
    }
}
