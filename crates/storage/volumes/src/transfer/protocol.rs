//! The messages of a transfer: a 32-bit big-endian length, then MessagePack.
//!
//! ```text
//!  source                                    target
//!    Look, Digests, Children, TakeProbe,
//!    FindUser, Examine, Identify,
//!    Access, MountPoints, Inspect,
//!    Names, FindWriter              ----->   responds; changes nothing
//!    Ensure, Accept                 ----->   creates parents and logs; marks the trees as partial
//!    Rescue                         ----->   saves the files that another program has written to a standby copy
//!  for each image:
//!    Select, Change..., BirthTimes  ----->   creates the entries without content, and sets their birth times
//!  each round:
//!    Select, Change..., Hashes      ----->   applies the changes
//!    SelectList, Record, Change...  ----->   the same for the listed files
//!    Sync                           ----->   makes them durable; after the last round, marks the trees as complete
//!  each refresh of a standby copy:
//!    rounds, PreparePoint, a last
//!    round without Sync, Point      ----->   journals the changes, and applies them at the point
//!  at the end:
//!    Commit or Abort                ----->   keeps the copies, or rolls them back
//! ```
//!
//! Changes have no response. After a failure the target ignores them, and reports the failure in its next response.
//!
//! Structs are encoded by position, and an earlier release rejects one that is longer than it expects. So a new field
//! comes last, and is skipped unless it is needed.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::identity::TargetIdentity;
use super::listed::inspection::Inspected;
use crate::copies::lookup::{Lookup, Space};
use crate::copies::mark::{CopyState, Mark};
use crate::copies::storage::Location;
use crate::files::access::{Account, Permissions};
use crate::files::content::{BlockSize, Digest, Hashes};
use crate::files::listing::Listing;
use crate::files::metadata::Metadata;
use crate::files::scan::{Item, Selection};
use crate::files::status::{FileKind, Time};
use crate::files::users::User;

/// Identifies a tree within a transfer: the number of `Examine` requests before its own.
pub(super) type TreeId = usize;

/// A request from the source. Paths are absolute unless the request refers to a tree.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// [`Response::Lookups`].
    Look(Vec<ByteBuf>),
    /// [`Response::Digests`] of files of the node, or of a tree.
    Digests(Option<TreeId>, Vec<ByteBuf>),
    /// [`Response::Children`].
    Children(ByteBuf),
    /// Removes the source's probe file, if the target can see it. [`Response::Done`].
    TakeProbe(ByteBuf),
    /// [`Response::User`] of one of these files, by device and inode number.
    FindUser(Vec<(u64, u64)>),
    /// Locks a tree until the end of the transfer. [`Response::Examined`].
    Examine(TreeSpec),
    /// Creates an empty directory, file or FIFO, unless it exists.
    Ensure(ByteBuf, FileKind, Metadata),
    /// Allows changes to the tree, and supplies the volume's baseline.
    Accept(TreeId, ByteBuf),
    /// Selects the tree to which the following changes apply.
    Select(TreeId),
    /// A change of the selected tree.
    Change(Change),
    /// [`Response::Hashes`] of files of the selected tree.
    Hashes(Vec<ByteBuf>),
    /// [`Response::Done`], when everything before is applied.
    Ping,
    /// [`Response::Done`], when everything before is durable.
    Sync { is_last: bool },
    /// [`Response::Done`]. The copies are the current ones now.
    Commit,
    /// [`Response::Done`], after the rollback.
    Abort,
    /// Sets birth times in the selected image, by inode number.
    /// [`Response::Done`].
    BirthTimes(Vec<(u64, Time)>),
    /// [`Response::Identities`] of files of an image, and of an overlay with this device number.
    Identify(TreeId, Vec<ByteBuf>, Option<u64>),
    /// Creates a symbolic link with this target, unless its name exists.
    EnsureLink(ByteBuf, ByteBuf, Metadata),
    /// [`Response::Done`]. The next point of a standby copy has all that was written before this response.
    PreparePoint,
    /// The changes so far lead to a consistent point. [`Response::Done`], once the standby copy has reached it.
    Point,
    /// Journals the changes to consistent copies until the next point or last round, as for a standby copy. It precedes
    /// the first `Accept`, and the source's trees don't change after it.
    Journal,
    /// Whether a migration uses the standby copy, as the target assumes at first. [`Response::Done`]. Release 0.5 lacks this
    /// and the following requests.
    Migrating(bool),
    /// Saves files of an accepted tree outside it. [`Response::Rescued`].
    Rescue(TreeId, Vec<ByteBuf>),
    /// [`Response::Access`].
    Access(Vec<ByteBuf>, Vec<Account>),
    /// [`Response::Names`] with one list: the node's mount points. From here on, paths are relative to the node's root.
    MountPoints,
    /// [`Response::Inspected`].
    Inspect(Vec<ByteBuf>),
    /// [`Response::Names`] in these directories.
    Names(Vec<ByteBuf>),
    /// As `FindUser`, for a process that can write to the file.
    FindWriter(Vec<(u64, u64)>),
    /// As `Select`, for the listed files of the job with this ID.
    SelectList(String, BlockSize),
    /// Begins or continues that job's record.
    Record { bytes: ByteBuf, is_start: bool },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct TreeSpec {
    /// See [`Mark::owner`].
    pub owner: String,
    pub location: Location,
    pub selection: Selection,
    pub block_size: BlockSize,
}

/// A change to a tree. Paths are relative to its root. `inode` is the number that a managed volume must give the new
/// entry.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change {
    /// Keeps a file whose names are about to be removed, for a later [`LinkTo::Stashed`].
    Stash { path: ByteBuf, slot: u64 },
    /// Removes a file or an empty directory.
    Remove { path: ByteBuf },
    /// Creates anything but a regular file.
    Create { path: ByteBuf, kind: FileKind, inode: u64, symlink: ByteBuf },
    /// Creates a hard link.
    Link { path: ByteBuf, to: LinkTo },
    /// Opens a regular file for the changes below, or creates it, and sets its size.
    Open { path: ByteBuf, create: Option<u64>, size: u64 },
    /// Writes the `length` bytes that follow this message.
    Write { at: u64, length: u64 },
    /// Punches a hole.
    Punch { at: u64, length: u64 },
    /// Releases space preallocated beyond the end of the file.
    Truncate { size: u64 },
    /// Reserves disk space for a range.
    Allocate { at: u64, length: u64 },
    /// Sets the metadata of the open file, and closes it.
    Close(Metadata),
    /// Sets the metadata of anything but a regular file.
    SetMetadata { path: ByteBuf, kind: FileKind, metadata: Metadata },
    /// Gives an entry a name that is free. Release 0.5 lacks it.
    Rename { from: ByteBuf, to: ByteBuf },
    /// Sets the state with which the following listed files are marked.
    Marking(CopyState),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum LinkTo {
    Path(ByteBuf),
    Stashed(u64),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    Done,
    Lookups(Vec<Lookup>),
    Digests(Vec<Option<Digest>>),
    Children(Vec<Item>),
    User(Option<User>),
    Examined(Examined),
    Hashes(Vec<Summary>),
    Failed(Failure),
    Identities(Vec<TargetIdentity>),
    /// The directory with the saved files.
    Rescued(ByteBuf),
    /// The permissions along each path, and the name of each account.
    Access(Vec<Vec<Permissions>>, Vec<Option<String>>),
    Inspected(Vec<Inspected>),
    Names(Vec<Vec<ByteBuf>>),
}

/// The target's existing copy of a tree.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Examined {
    /// Its entries; none if it doesn't exist.
    pub items: Listing,
    /// The file systems that it has or will get, by the path of their mount point in the tree, outer ones first.
    pub spaces: Vec<(ByteBuf, Space)>,
    /// The marks of its directories.
    pub marks: Vec<(ByteBuf, Mark)>,
}

impl Examined {
    /// Whether it is a whole copy of some point in time.
    pub fn is_consistent(&self) -> bool {
        self.marks.first().is_some_and(|(path, _)| path.is_empty())
            && self.marks.iter().all(|(_, mark)| mark.state != CopyState::Partial)
    }
}

/// The size, hashes and preallocated ranges of a regular file on the target.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    pub size: u64,
    pub hashes: Hashes,
    /// `None` for a file that doesn't exist yet.
    pub metadata: Option<Digest>,
    pub preallocated: Vec<std::ops::Range<u64>>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Failure {
    pub path: ByteBuf,
    pub message: String,
    pub is_transient: bool,
}

#[cfg(test)]
mod tests {
    use crate::ImageSpec;
    use crate::transfer::frame::{receive, send};

    #[test]
    fn a_sparse_image_has_the_fields_of_release_0_3() {
        let mut bytes = Vec::new();
        send(&mut bytes, &ImageSpec::new("id".to_owned(), 1, 2)).unwrap();
        assert_eq!(receive(&mut &bytes[..]).unwrap(), Some(("id".to_owned(), 1, 2)));
    }
}
