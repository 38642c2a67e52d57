//! Creates files without a name, in place of those that a job has deleted.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use sys::fs::inodes;
use sys::memory::memfd;
use sys::namespaces::mounts;
use sys::{Pid, fd, libc};

use crate::enter;

/// Creates an empty unnamed file in the parent directory of `path`, in the mount namespace of `init`.
pub fn make_deleted_beside(init: Pid, path: &[u8]) -> io::Result<File> {
    enter::enter(init, || make_deleted(directory_of(path), 0o600)).map(File::from)
}

pub fn directory_of(path: &[u8]) -> &[u8] {
    path.iter().rposition(|byte| *byte == b'/').map_or(b"/", |end| &path[..end.max(1)])
}

/// Creates an unnamed file in `directory`, or in its nearest existing ancestor.
pub fn make_deleted(directory: &[u8], mode: u32) -> io::Result<OwnedFd> {
    let path = [directory, b"/removed"].concat();
    let near = nearest_directory(Path::new(std::ffi::OsStr::from_bytes(&path)));
    match fd::open_at(None, near.as_os_str(), libc::O_TMPFILE | libc::O_RDWR, mode) {
        // The last round of the file copy may just have removed the directory.
        Err(_) if !near.is_dir() && near.parent().is_some() => make_deleted(directory, mode),
        // The node has replaced a file that the job sees through a read-only mount.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let through_writable_mount = || {
                let writable = mounts::copy(File::open(&near)?.as_fd(), b"", false)?;
                mounts::set_read_only(writable.as_fd(), false)?;
                fd::open_at(Some(writable.as_fd()), ".".as_ref(), libc::O_TMPFILE | libc::O_RDWR, mode)
            };
            // The mount is in a container's own namespace, or the file system itself is read-only or lacks O_TMPFILE.
            through_writable_mount().or_else(|_| memfd::create(c"deleted").map(OwnedFd::from))
        }
        // Not every file system supports O_TMPFILE.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EISDIR)) => {
            let path = near.join(format!(".migd-file-{}", std::process::id()));
            let flags = libc::O_CREAT | libc::O_EXCL | libc::O_RDWR;
            create_then_unlink(path.as_os_str().as_bytes(), false, |path| {
                fd::open_at(None, path.as_os_str(), flags, mode)
            })
        }
        other => other,
    }
}

/// The nearest existing ancestor of a path.
pub fn nearest_directory(path: &Path) -> PathBuf {
    path.ancestors().skip(1).find(|ancestor| ancestor.is_dir()).unwrap_or(Path::new("/")).to_owned()
}

/// Calls `make` to create a file at `path`, then unlinks it. Falls back to a temporary directory in the nearest
/// existing ancestor.
pub fn create_then_unlink<T>(path: &[u8], is_directory: bool, make: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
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
    inodes::make_directory(scratch.as_os_str())?;
    let made = make_and_remove(&scratch.join(path.file_name().unwrap_or(OsStr::new("removed"))));
    std::fs::remove_dir(&scratch)?;
    made
}
