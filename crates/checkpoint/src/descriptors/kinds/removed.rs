//! Directories, links, devices and names of pipes and sockets that were removed from the file system while the job has them. Regular files
//! are in [`super::content`].
//!
//! The target makes each anew at its old place, opens it, and removes it again at once. Where the place is taken or gone, that happens in a
//! directory made for it, as near as possible: what a program sees of its path is the end of it.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_bytes::ByteBuf;
use sys::fds::{self, Status, nodes};
use sys::libc;

use super::super::image::{Kind, RemovedFile, RemovedImage, RemovedKind};
pub(crate) use super::super::scan::DELETED;
use super::super::scan::Seen;
use super::{Dumping, Handler, Problem, View, index32, paths};
use crate::obstacles::cause::Cause;

/// A removed node.
pub(in super::super) struct Removed;

fn obstacle(seen: &Seen) -> Option<Cause> {
    let device = fds::device_numbers(seen.status?.special);
    let is_own = seen.file_type() == libc::S_IFCHR && !paths::STATELESS.contains(&device);
    is_own.then(|| Cause::Device { path: seen.path() })
}

impl Handler for Removed {
    fn recognises(&self, seen: &Seen) -> bool {
        let is_name = || seen.info().is_ok_and(|info| info.flags & libc::O_PATH != 0);
        seen.is_removed()
            && match seen.file_type() {
                libc::S_IFDIR | libc::S_IFLNK => true,
                libc::S_IFCHR => !seen.status.is_some_and(|status| paths::is_terminal(&status)),
                libc::S_IFIFO | libc::S_IFSOCK => is_name(),
                _ => false,
            }
    }

    fn obstacle(&self, seen: &Seen, _: &View<'_>) -> io::Result<Option<Cause>> {
        Ok(obstacle(seen))
    }

    fn dump(&self, seen: &Seen, _: usize, dump: &mut Dumping<'_>) -> Result<Kind, Problem> {
        if let Some(cause) = obstacle(seen) {
            return Err(Problem::Blocked(cause));
        }
        let removed = add(&mut dump.image.removed, seen.file()?, &seen.link)?;
        Ok(Kind::Removed(RemovedFile { removed, offset: seen.info()?.position }))
    }
}

/// The index of a removed node among those of an image, to which it is added if it is new. `link` is its path as the kernel shows it.
pub(crate) fn add(images: &mut Vec<RemovedImage>, file: &OwnedFd, link: &[u8]) -> io::Result<u32> {
    let status = fds::status(file.as_fd())?;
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
        libc::S_IFLNK => RemovedKind::Link(ByteBuf::from(nodes::link_target(file.as_fd())?)),
        libc::S_IFIFO => RemovedKind::Fifo,
        libc::S_IFSOCK => RemovedKind::Socket,
        _ => {
            let (major, minor) = fds::device_numbers(status.special);
            RemovedKind::Device { major, minor }
        }
    })
}

/// Makes it anew; the descriptor is one of its name (O_PATH). To be called inside the job's mount namespace.
pub(in super::super) fn make(image: &RemovedImage) -> io::Result<OwnedFd> {
    let RemovedImage { identity: _, path, what, mode, owner } = image;
    for_a_moment(path, matches!(what, RemovedKind::Directory), |path| {
        let name = path.as_os_str();
        match what {
            RemovedKind::Directory => nodes::make_directory(name)?,
            RemovedKind::Link(target) => std::os::unix::fs::symlink(OsStr::from_bytes(target), path)?,
            RemovedKind::Fifo => nodes::make_node(name, libc::S_IFIFO, (0, 0))?,
            RemovedKind::Socket => nodes::make_node(name, libc::S_IFSOCK, (0, 0))?,
            RemovedKind::Device { major, minor } => nodes::make_node(name, libc::S_IFCHR, (*major, *minor))?,
        }
        let node = fds::open_at(None, name, libc::O_PATH | libc::O_NOFOLLOW, 0)?;
        if matches!(what, RemovedKind::Link(_)) {
            std::os::unix::fs::lchown(path, Some(owner.0), Some(owner.1))?;
        } else {
            fds::change_node(node.as_fd(), Some(*owner), *mode)?;
        }
        Ok(node)
    })
}

/// Opens a node that was [made](make) as one of the job's open files.
pub(in super::super) fn open(node: &OwnedFd, image: &RemovedFile, flags: i32) -> io::Result<OwnedFd> {
    // A name has no state of its own; and what is behind a link can't be opened through it.
    if flags & libc::O_PATH != 0 {
        return node.try_clone();
    }
    let fd = fds::reopen(node.as_fd(), paths::open_flags(flags) & !libc::O_NOFOLLOW)?;
    // The target's file system may not know the source's offset. A removed directory is empty at every offset.
    if image.offset != 0
        && let Err(error) = fds::seek(fd.as_fd(), image.offset)
        && error.kind() != io::ErrorKind::InvalidInput
    {
        return Err(error);
    }
    Ok(fd)
}

/// Has something made at a path, or else in a directory for it as near to that as possible, and removes it again.
pub(in super::super) fn for_a_moment<T>(
    path: &[u8],
    is_directory: bool,
    make: impl Fn(&Path) -> io::Result<T>,
) -> io::Result<T> {
    let path = Path::new(OsStr::from_bytes(path));
    let make_and_remove = |path: &Path| -> io::Result<T> {
        let made = make(path)?;
        if is_directory { std::fs::remove_dir(path) } else { std::fs::remove_file(path) }?;
        Ok(made)
    };
    match make_and_remove(path) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) => {}
        other => return other,
    }
    let near = nearest_directory(path);
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let scratch = near.join(format!(".migd-removed-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
    nodes::make_directory(scratch.as_os_str())?;
    let made = make_and_remove(&scratch.join(path.file_name().unwrap_or(OsStr::new("removed"))));
    std::fs::remove_dir(&scratch)?;
    made
}

/// The nearest directory above a path that is there.
pub(in super::super) fn nearest_directory(path: &Path) -> PathBuf {
    path.ancestors().skip(1).find(|ancestor| ancestor.is_dir()).unwrap_or(Path::new("/")).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(path: &Path) -> RemovedImage {
        let path = ByteBuf::from(path.as_os_str().as_bytes());
        RemovedImage { identity: (0, 0), path, what: RemovedKind::Directory, mode: 0o750, owner: (0, 0) }
    }

    #[test]
    fn a_removed_directory_is_made_where_it_was_and_leaves_nothing() {
        let there = tempfile::tempdir().expect("a directory");
        let gone = there.path().join("gone");
        let shown =
            |image: &RemovedImage| fds::link_of(make(image).expect("it is made").as_fd()).expect("it has a path");
        assert_eq!(shown(&directory(&gone)), OsStr::new(&format!("{} (deleted)", gone.display())));
        // Its place is taken, or above it is nothing any more.
        std::fs::create_dir(&gone).expect("it is new");
        assert!(shown(&directory(&gone)).as_bytes().ends_with(b"/gone (deleted)"));
        assert!(shown(&directory(&there.path().join("a/b/c"))).as_bytes().ends_with(b"/c (deleted)"));
        let names: Vec<_> =
            std::fs::read_dir(there.path()).expect("it is there").map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["gone"]);
    }
}
