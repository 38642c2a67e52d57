//! The hub: init's mount namespace in a job with several containers. No program runs in it.
//!
//! Its root is the first container's, or an empty tmpfs once that is removed. The tree of each added container is in
//! [`DIRECTORY`]. Every container runs in a copy that has only its own tree. So a file has one path in the job, and a
//! migration restores the copies like any other nested namespace.
//!
//! Invariant: no container holds a directory of the hub, from which `..` would lead to the others' files.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use sys::namespaces::mounts::{self, Attributes};
use sys::namespaces::{self, Namespaces};
use sys::{fd, libc};

/// The directory of the added containers' roots. The first container sees it with empty subdirectories.
pub const DIRECTORY: &str = "/.containers";
/// The job's processes, because the hub's `/proc` is the first container's.
pub const PROC: &str = "/.containers/.proc";
/// Where a root waits while it takes over the mounts of the one that it replaces.
const STAGING: &str = "/.containers/.next";

/// The root of the added container with this name, or of the first one.
pub(crate) fn root_of(name: Option<&str>) -> PathBuf {
    name.map_or_else(|| "/".into(), |name| Path::new(DIRECTORY).join(name))
}

/// The path in the hub that leads to the root of a process's own mount namespace.
pub fn root_through(process: u32) -> String {
    format!("{PROC}/{process}/root")
}

/// The job's path for an absolute path in the container with this root.
pub(crate) fn join(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path)).components().collect()
}

/// Splits a path of the job into a container's root, and the absolute path in that container.
pub fn split(path: &Path) -> (PathBuf, PathBuf) {
    let name = path.strip_prefix(DIRECTORY).ok().and_then(|rest| rest.iter().next()?.to_str());
    let root = root_of(name);
    let inner = Path::new("/").join(path.strip_prefix(&root).unwrap_or(path)).components().collect();
    (root, inner)
}

/// Makes init's namespace a hub, and leaves the former one to a first container that runs in it. Runs in init.
pub(crate) fn open() -> io::Result<()> {
    // As a mount point in its own namespace too, the directory can't be removed or renamed by that container.
    if !Path::new(DIRECTORY).symlink_metadata().is_ok_and(|found| found.is_dir()) {
        fd::make_directory_at(writable("/")?.as_fd(), relative(DIRECTORY), 0o755)?;
    }
    let directory = mounts::make("tmpfs", b"containers", b"mode=755")?;
    for own in [PROC, STAGING].map(Path::new) {
        fd::make_directory_at(directory.as_fd(), own.file_name().unwrap_or_default(), 0o700)?;
    }
    mounts::add_attributes(directory.as_fd(), Attributes::READ_ONLY)?;
    mounts::attach(directory.as_fd(), pin(DIRECTORY)?.as_fd(), b"")?;
    namespaces::unshare(Namespaces::MOUNT)?;
    let processes = mounts::make("proc", b"proc", b"subset=pid")?;
    mounts::add_attributes(processes.as_fd(), Attributes::READ_ONLY)?;
    mounts::attach(processes.as_fd(), pin(PROC)?.as_fd(), b"")
}

/// Attaches a container's tree. This and the following functions run in the hub.
pub(crate) fn attach(tree: &OwnedFd, root: &Path) -> io::Result<()> {
    if !root.exists() {
        fd::make_directory_at(writable(DIRECTORY)?.as_fd(), root.file_name().unwrap_or_default(), 0o700)?;
    }
    mounts::attach(tree.as_fd(), pin(root)?.as_fd(), b"")
}

/// Unmounts a container's tree.
pub(crate) fn detach(root: &Path) -> io::Result<()> {
    namespaces::detach(root)?;
    let directory = writable(DIRECTORY)?;
    namespaces::change_root(directory.as_fd())?;
    fs::remove_dir(Path::new("/").join(root.file_name().unwrap_or_default()))
}

/// Puts `new` in the place of an added container's root. `adopt` moves the other mounts into it meanwhile.
pub(crate) fn replace(root: &Path, new: &OwnedFd, adopt: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    mounts::attach(new.as_fd(), pin(STAGING)?.as_fd(), b"")?;
    adopt()?;
    namespaces::detach(root)?;
    mounts::attach(new.as_fd(), pin(root)?.as_fd(), b"")
}

/// Moves the calling process to a namespace that has only the tree at `root`.
pub(crate) fn leave(root: &Path) -> io::Result<()> {
    namespaces::unshare(Namespaces::MOUNT)?;
    if root != Path::new("/") {
        return mounts::pivot_root(pin(root)?.as_fd(), pin("/")?.as_fd());
    }
    fs::read_dir(DIRECTORY)?.try_for_each(|entry| match namespaces::detach(&entry?.path()) {
        // Nothing is mounted there.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        detached => detached,
    })
}

pub(crate) fn pin(path: impl AsRef<Path>) -> io::Result<OwnedFd> {
    fd::open_at(None, path.as_ref().as_os_str(), libc::O_PATH | libc::O_NOFOLLOW, 0)
}

/// A second mount of the file system at `path`, which may be read-only there.
fn writable(path: &str) -> io::Result<OwnedFd> {
    let mount = mounts::copy(pin(path)?.as_fd(), b"", false)?;
    mounts::set_read_only(mount.as_fd(), false).map(|()| mount)
}

fn relative(path: &str) -> &std::ffi::OsStr {
    std::ffi::OsStr::from_bytes(path.trim_start_matches('/').as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_split_at_its_containers_root() {
        for (path, root, inner) in [
            ("/", "/", "/"),
            ("/.containers", "/", "/.containers"),
            ("/etc/hosts", "/", "/etc/hosts"),
            ("/.containers/php", "/.containers/php", "/"),
            ("/.containers/php/proc/1", "/.containers/php", "/proc/1"),
        ] {
            assert_eq!(split(Path::new(path)), (root.into(), inner.into()));
            assert_eq!(join(Path::new(root), Path::new(inner)).as_os_str(), path);
        }
    }
}
