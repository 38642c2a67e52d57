//! Memfds and files that were deleted while open. Their content is copied to the target.
//!
//! All open files of one inode refer to one [`ContentImage`]. A file that is mapped or large is transferred as a shared
//! memory object instead, and the target opens that object.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::descriptors::{ContentFile, ContentImage, Kind, Origin};
use checkpoint_model::image::layout::SharedObject;
use checkpoint_model::obstacles::cause::{Cause, UnsupportedMemory};
use checkpoint_model::sparse;
use checkpoint_sandbox::files::deleted::{directory_of, make_deleted};
use serde_bytes::ByteBuf;
use sys::fs::inodes;
use sys::memory::memfd;
use sys::{fd, libc};

use super::unlinked::DELETED;
use super::{DumpContext, DumpError, Handler, ScanContext, index32, locks};
use crate::scan::ScannedFile;

/// The handler for memfds and deleted files.
pub(crate) struct UnnamedFile;

/// Maximum size of a file in the fd image, which is transferred during the pause. Holes don't count.
const MAX_INLINE_BYTES: u64 = 256 << 20;

fn memfd_name(link: &[u8]) -> Option<&[u8]> {
    link.strip_prefix(b"/memfd:")?.strip_suffix(DELETED)
}

fn obstacle(seen: &ScannedFile) -> Option<Cause> {
    seen.link.starts_with(b"/secretmem").then_some(Cause::Memory(UnsupportedMemory::Secret))
}

impl Handler for UnnamedFile {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        // A file's name may really end in " (deleted)", so check its links too.
        let is_regular = seen.status.is_some_and(|status| status.file_type() == libc::S_IFREG);
        is_regular
            && seen.link.ends_with(DELETED)
            && (seen.status.is_some_and(|status| status.links == 0) || !has_this_path(seen))
    }

    fn obstacle(&self, seen: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(obstacle(seen))
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let status = seen.status.ok_or(DumpError::Blocked(Cause::DescriptorChanged))?;
        let identity = (status.device, status.inode);
        let content = match dump.contents.get(&identity) {
            Some(&content) => content,
            None => {
                let image = content(seen, dump)?;
                let index = index32(dump.image.contents.len());
                dump.image.contents.push(image);
                dump.contents.insert(identity, index);
                index
            }
        };
        let info = seen.info()?;
        Ok(Kind::Content(ContentFile { content, offset: info.position, locks: locks::locks(info).own }))
    }
}

pub(super) fn has_this_path(seen: &ScannedFile) -> bool {
    let path = [format!("/proc/{}/root", seen.pid).as_bytes(), &seen.link].concat();
    let found = fd::open_at(None, std::ffi::OsStr::from_bytes(&path), libc::O_PATH | libc::O_NOFOLLOW, 0)
        .and_then(|fd| fd::status(fd.as_fd()));
    found.is_ok_and(|found| seen.status.is_some_and(|own| (own.device, own.inode) == (found.device, found.inode)))
}

fn content(seen: &ScannedFile, dump: &DumpContext<'_>) -> Result<ContentImage, DumpError> {
    let file = seen.file()?.as_fd();
    let status = fd::status(file)?;
    let device = fd::device_numbers(status.device);
    let carried = |object: &&SharedObject| (object.device, object.inode) == (device, status.inode);
    let in_memory_image = dump.layout.objects.iter().any(|object| carried(&object));
    if let Some(cause) = obstacle(seen) {
        return Err(DumpError::Blocked(cause));
    }
    if !in_memory_image && status.allocated > MAX_INLINE_BYTES {
        return Err(DumpError::Blocked(Cause::DeletedDuringCopy { path: seen.path() }));
    }
    let mut image = describe(file, &seen.link)?;
    image.in_memory_image = in_memory_image;
    if let Origin::Deleted(directory) = &mut image.origin {
        *directory = dump.view.path_in_container(seen, directory).into();
    }
    if !in_memory_image {
        image.data = sparse::read(&fd::reopen(file, libc::O_RDONLY)?.into(), status.size)?;
    }
    Ok(image)
}

/// Describes a file without reading its data. `link` is its /proc link target.
fn describe(file: BorrowedFd<'_>, link: &[u8]) -> io::Result<ContentImage> {
    let status = fd::status(file)?;
    // Reopen the file, because the fd may be O_PATH.
    let readable = fd::reopen(file, libc::O_RDONLY)?;
    let times = inodes::times(file)?;
    let origin = match memfd_name(link) {
        Some(name) => Origin::Memfd(ByteBuf::from(name)),
        None => Origin::Deleted(ByteBuf::from(directory_of(link))),
    };
    let seals = match origin {
        Origin::Memfd(_) => memfd::seals(&readable)?,
        Origin::Deleted(_) => 0,
    };
    let attributes = inodes::attributes(readable.as_fd())?;
    Ok(ContentImage {
        device: fd::device_numbers(status.device),
        inode: status.inode,
        origin,
        mode: status.mode & 0o7777,
        owner: (status.uid, status.gid),
        size: status.size,
        data: Vec::new(),
        in_memory_image: false,
        seals,
        times: Some((times.accessed_ns, times.modified_ns)),
        attributes: attributes.into_iter().map(|(name, value)| (ByteBuf::from(name), ByteBuf::from(value))).collect(),
    })
}

/// Dumps an executable that is a memfd or has been deleted. `link` is its /proc link target.
pub fn program(file: &File, link: &[u8]) -> io::Result<ContentImage> {
    let image = describe(file.as_fd(), link)?;
    Ok(ContentImage { data: sparse::read(file, image.size)?, ..image })
}

/// Recreates the file with its content. Must run in the job's mount namespace. Seals are added later, because they
/// would prevent opening it for writing.
pub(crate) fn make(image: &ContentImage) -> io::Result<OwnedFd> {
    let fd = match &image.origin {
        Origin::Memfd(name) => {
            // Always allow sealing. If the original didn't, its image has F_SEAL_SEAL, which is added later.
            memfd::create(&CString::new(name.as_slice())?)?.into()
        }
        Origin::Deleted(directory) => make_deleted(directory, image.mode & 0o777).map_err(|error| {
            io::Error::new(error.kind(), format!("a deleted file in {}: {error}", String::from_utf8_lossy(directory)))
        })?,
    };
    let file = File::from(fd);
    fd::set_size(file.as_fd(), image.size)?;
    sparse::write(&file, &image.data)?;
    finish(file.as_fd(), image)?;
    Ok(file.into())
}

/// Sets a file's owner, mode, extended attributes and timestamps. Call it after writing the content.
pub(crate) fn finish(file: BorrowedFd<'_>, image: &ContentImage) -> io::Result<()> {
    fd::set_owner(file, image.owner.0, image.owner.1)?;
    match fd::set_mode(file, image.mode) {
        // The memory restore has already sealed the file's mode.
        Err(error) if image.in_memory_image && error.raw_os_error() == Some(libc::EPERM) => {}
        result => result?,
    }
    for (name, value) in &image.attributes {
        if let Err(error) = inodes::set_attribute(file, name, value) {
            // Security labels are specific to a machine, and not every file system supports user attributes.
            tracing::debug!(%error, name = %String::from_utf8_lossy(name), "can't restore an extended attribute");
        }
    }
    match image.times {
        Some((accessed_ns, modified_ns)) => inodes::set_times(file, inodes::Times { accessed_ns, modified_ns }),
        None => Ok(()),
    }
}

/// A recreated unnamed file, from which the job's open files are derived.
#[derive(Debug)]
pub(crate) struct Restored {
    /// The original open file description.
    pub file: OwnedFd,
    /// Whether `file` has been handed to the job. The kernel doesn't count a memfd's original description as a writer,
    /// so the memfd can still be executed.
    is_given: bool,
}

impl From<OwnedFd> for Restored {
    fn from(file: OwnedFd) -> Restored {
        Restored { file, is_given: false }
    }
}

/// Opens a nameless file as one of the job's open files.
pub(crate) fn open(content: &mut Restored, origin: &Origin, image: &ContentFile, flags: i32) -> io::Result<OwnedFd> {
    let is_first =
        matches!(origin, Origin::Memfd(_)) && flags & libc::O_ACCMODE == libc::O_RDWR && flags & libc::O_PATH == 0;
    let fd = if is_first && !std::mem::replace(&mut content.is_given, true) {
        content.file.try_clone()?
    } else {
        fd::reopen(content.file.as_fd(), super::paths::open_flags(flags) & !libc::O_NOFOLLOW)?
    };
    if image.offset != 0 {
        fd::seek(fd.as_fd(), image.offset)?;
    }
    Ok(fd)
}

/// Restores the file's seals.
pub(crate) fn seal(content: &OwnedFd, image: &ContentImage) -> io::Result<()> {
    let missing = image.seals & !memfd::seals(content).unwrap_or(image.seals);
    if missing == 0 { Ok(()) } else { memfd::add_seals(content, missing) }
}
