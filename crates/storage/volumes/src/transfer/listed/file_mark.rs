//! The extended attribute that tells a copy of a job's file from a file of the node: `OWNER STATE MTIME`.
//!
//! A mark counts only while the file has that mtime. So a program that changes the file makes it the node's own. A current file
//! has none, because a privileged job would see it.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::copies::mark::{CopyState, STATES};
use crate::files::status::{FileKind, Status};
use crate::files::tree::{FILE_MARK, proc_path};

/// A valid mark.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::transfer) struct FileMark {
    /// The job that has copied the file.
    pub owner: String,
    /// [`CopyState::Stale`] means that another node has or had the current file.
    pub state: CopyState,
}

impl FileMark {
    /// `file` may be an `O_PATH` descriptor.
    pub fn read(file: impl AsFd, status: &Status) -> Option<FileMark> {
        let mut value = [0; 256];
        let length =
            (status.kind == FileKind::Regular).then(|| rustix::fs::getxattr(proc_path(file), FILE_MARK, &mut value))?;
        let words = Vec::from_iter(str::from_utf8(&value[..length.ok()?]).ok()?.split(' '));
        let [owner, state, modified] = words[..] else { return None };
        let (state, _) = STATES.into_iter().find(|(_, name)| *name == state)?;
        let is_valid = state == CopyState::Partial || modified.parse() == Ok(status.modified.as_ns());
        is_valid.then(|| FileMark { owner: owner.to_owned(), state })
    }

    /// Whether the job with this ID may replace the file.
    pub fn yields_to(&self, job: &str) -> bool {
        self.owner == job || self.state == CopyState::Stale
    }
}

/// Marks a file, if its file system has room for that. Without a mark, a file is merely replaced in fewer cases.
pub(super) fn set(file: &File, owner: &str, state: CopyState) -> io::Result<()> {
    let (_, name) = STATES.into_iter().find(|(known, _)| *known == state).expect("every state has a name");
    let value = format!("{owner} {name} {}", Status::of(file)?.modified.as_ns());
    let change = || match state {
        CopyState::Complete => rustix::fs::fremovexattr(file, FILE_MARK),
        _ => rustix::fs::fsetxattr(file, FILE_MARK, value.as_bytes(), XattrFlags::empty()),
    };
    let set = || match change() {
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOSPC | Errno::ROFS) => Ok(()),
        set => Ok(set?),
    };
    sys::fs::flags::overriding(|| vec![file.as_fd()], set)
}
