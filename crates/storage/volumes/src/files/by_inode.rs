//! Opens the files of an ext4 file system by their inode numbers, which works however their directories are renamed.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use rustix::fs::OFlags;
use rustix::io::Errno;

use super::status::{FileId, Status, Time};
use super::tree::DirHandle;

/// linux/magic.h
const EXT4: i64 = 0xef53;
/// linux/exportfs.h: a file handle that consists of a 32-bit inode number and a generation. For ext4, 0 matches any.
const FILEID_INO32_GEN: i32 = 1;

pub(crate) fn is_ext4(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type == EXT4)
}

/// Opens a file on the file system of `folder` with `O_PATH`. `None` if it was deleted; the birth time tells it from a
/// later file with its number.
pub(crate) fn pin(folder: &DirHandle, id: FileId, born: Option<Time>) -> io::Result<Option<(File, Status)>> {
    let handle = [u32::try_from(id.inode).map_err(io::Error::other)?.to_ne_bytes(), [0; 4]].concat();
    let flags = OFlags::PATH.bits().cast_signed();
    let file = match sys::fd::events::open_by_handle(folder.as_fd(), FILEID_INO32_GEN, &handle, flags) {
        // ext4 reports an inode that another thread is just creating as a lack of memory.
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::STALE | Errno::NOENT | Errno::NOMEM)) => {
            return Ok(None);
        }
        opened => File::from(opened?),
    };
    let status = Status::of(&file)?;
    Ok(((status.id(), status.born) == (id, born) && status.links > 0).then_some((file, status)))
}

/// Whether [`pin`] works beneath `folder`.
pub(crate) fn is_available(folder: &DirHandle) -> bool {
    let pins = |top: Status| pin(folder, top.id(), top.born).is_ok_and(|pinned| pinned.is_some());
    is_ext4(folder) && Status::of(folder).is_ok_and(pins)
}
