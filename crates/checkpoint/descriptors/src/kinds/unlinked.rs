//! Directories, symbolic links, devices, FIFOs and socket files that were unlinked while the job has them open. For
//! regular files, see [`super::unnamed_files`].
//!
//! The target recreates each at its old path, opens it, and unlinks it again. If that path is taken or its parent is
//! gone, a temporary directory in the nearest existing ancestor is used, and only the last component of the path is
//! preserved.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use checkpoint_model::image::descriptors::{Kind, RemovedFile, RemovedImage, RemovedKind};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::files::deleted::create_then_unlink;
use checkpoint_sandbox::files::deleted::nearest_directory;
use serde_bytes::ByteBuf;
use sys::fd::{self, Status};
use sys::fs::inodes;
use sys::libc;
use sys::namespaces::mounts;

use super::{DumpContext, DumpError, Handler, ScanContext, index32, paths};
use crate::scan::ScannedFile;

pub use crate::scan::DELETED;

/// The handler for unlinked directories and special files.
pub(crate) struct Removed;

fn obstacle(seen: &ScannedFile) -> Option<Cause> {
    let device = fd::device_numbers(seen.status?.special);
    let is_own = seen.file_type() == libc::S_IFCHR && !paths::STATELESS.contains(&device);
    is_own.then(|| Cause::Device { path: seen.path() })
}

impl Handler for Removed {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        let is_name = || seen.info().is_ok_and(|info| info.flags & libc::O_PATH != 0);
        seen.is_removed()
            && match seen.file_type() {
                libc::S_IFDIR | libc::S_IFLNK => true,
                libc::S_IFCHR => !seen.status.is_some_and(|status| paths::is_terminal(&status)),
                libc::S_IFIFO | libc::S_IFSOCK => is_name(),
                _ => false,
            }
    }

    fn obstacle(&self, seen: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(obstacle(seen))
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if let Some(cause) = obstacle(seen) {
            return Err(DumpError::Blocked(cause));
        }
        let link = dump.view.path_in_container(seen, &seen.link);
        let removed = add(&mut dump.image.removed, seen.file()?, &link)?;
        Ok(Kind::Removed(RemovedFile { removed, offset: seen.info()?.position }))
    }
}

/// Finds or adds an unlinked file in `images`, and returns its index. `link` is its /proc link target.
pub fn add(images: &mut Vec<RemovedImage>, file: &OwnedFd, link: &[u8]) -> io::Result<u32> {
    let status = fd::status(file.as_fd())?;
    let identity = (status.device, status.inode);
    if let Some(known) = images.iter().position(|image| image.identity == identity) {
        return Ok(index32(known));
    }
    images.push(RemovedImage {
        identity,
        path: ByteBuf::from(link.strip_suffix(DELETED).unwrap_or(link)),
        what: what(file, &status)?,
        mode: status.mode & 0o7777,
        owner: (status.uid, status.gid),
    });
    Ok(index32(images.len() - 1))
}

fn what(file: &OwnedFd, status: &Status) -> io::Result<RemovedKind> {
    Ok(match status.file_type() {
        libc::S_IFDIR => RemovedKind::Directory,
        libc::S_IFLNK => RemovedKind::Link(ByteBuf::from(inodes::link_target(file.as_fd())?)),
        libc::S_IFIFO => RemovedKind::Fifo,
        libc::S_IFSOCK => RemovedKind::Socket,
        _ => {
            let (major, minor) = fd::device_numbers(status.special);
            RemovedKind::Device { major, minor }
        }
    })
}

/// Recreates and unlinks the file, and returns an O_PATH fd. Must run in the job's mount namespace.
pub(crate) fn make(image: &RemovedImage) -> io::Result<OwnedFd> {
    let refusal = match create(image) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => error,
        made => return made,
    };
    // The node has removed it from a mount that is read-only for the job, none of whose processes runs yet.
    for above in nearest_directory(Path::new(OsStr::from_bytes(&image.path))).ancestors() {
        let mount = fd::open_at(None, above.as_os_str(), libc::O_PATH, 0)?;
        match mounts::set_read_only(mount.as_fd(), false) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => continue,
            changed => changed?,
        }
        let made = create(image);
        return mounts::set_read_only(mount.as_fd(), true).and(made);
    }
    Err(refusal)
}

fn create(image: &RemovedImage) -> io::Result<OwnedFd> {
    let RemovedImage { identity: _, path, what, mode, owner } = image;
    create_then_unlink(path, matches!(what, RemovedKind::Directory), |path| {
        let name = path.as_os_str();
        match what {
            RemovedKind::Directory => inodes::make_directory(name)?,
            RemovedKind::Link(target) => std::os::unix::fs::symlink(OsStr::from_bytes(target), path)?,
            RemovedKind::Fifo => inodes::make_node(name, libc::S_IFIFO, (0, 0))?,
            RemovedKind::Socket => inodes::make_node(name, libc::S_IFSOCK, (0, 0))?,
            RemovedKind::Device { major, minor } => inodes::make_node(name, libc::S_IFCHR, (*major, *minor))?,
        }
        let node = fd::open_at(None, name, libc::O_PATH | libc::O_NOFOLLOW, 0)?;
        if matches!(what, RemovedKind::Link(_)) {
            std::os::unix::fs::lchown(path, Some(owner.0), Some(owner.1))?;
        } else {
            fd::set_owner_and_mode(node.as_fd(), Some(*owner), *mode)?;
        }
        Ok(node)
    })
}

/// Derives one of the job's open files from the result of [`make`].
pub(crate) fn open(node: &OwnedFd, image: &RemovedFile, flags: i32) -> io::Result<OwnedFd> {
    // An O_PATH fd has no state, and a symbolic link can't be reopened through /proc.
    if flags & libc::O_PATH != 0 {
        return node.try_clone();
    }
    let fd = fd::reopen(node.as_fd(), paths::open_flags(flags) & !libc::O_NOFOLLOW)?;
    // The target's file system may reject the source's offset. An unlinked directory is empty at every offset.
    if image.offset != 0
        && let Err(error) = fd::seek(fd.as_fd(), image.offset)
        && error.kind() != io::ErrorKind::InvalidInput
    {
        return Err(error);
    }
    Ok(fd)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(path: &Path) -> RemovedImage {
        let path = ByteBuf::from(path.as_os_str().as_bytes());
        RemovedImage { identity: (0, 0), path, what: RemovedKind::Directory, mode: 0o750, owner: (0, 0) }
    }

    #[test]
    fn an_unlinked_directory_is_recreated_without_leftovers() {
        let temporary = tempfile::tempdir().expect("a directory");
        let gone = temporary.path().join("gone");
        let link_of =
            |image: &RemovedImage| fd::link_of(make(image).expect("it is made").as_fd()).expect("it has a path");
        assert_eq!(link_of(&directory(&gone)), OsStr::new(&format!("{} (deleted)", gone.display())));
        // The path is taken, or its parent is missing.
        std::fs::create_dir(&gone).expect("it is new");
        assert!(link_of(&directory(&gone)).as_bytes().ends_with(b"/gone (deleted)"));
        assert!(link_of(&directory(&temporary.path().join("a/b/c"))).as_bytes().ends_with(b"/c (deleted)"));
        let names: Vec<_> = std::fs::read_dir(temporary.path())
            .expect("the directory exists")
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(names, ["gone"]);
    }
}
