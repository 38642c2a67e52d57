//! Names of Unix sockets in the file system.
//!
//! A socket's name is the string it was bound with, and binding makes a file. The file of the source may be the target's as
//! well (a shared file system) and belongs to the source until the owner changes. So a socket is bound in a *scratch
//! directory* beside the place of its file, with that directory as root: the string is right, and [`Scratches::publish`]
//! renames the file to its place in one step when the time has come.

use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::fds::{self, sockets};
use sys::{libc, namespaces, own_thread};

use super::super::super::image::SocketFile;

/// A directory in which sockets were bound, with directories of its own. It goes with the last of them.
///
/// Everything in it is reached from the descriptor of its parent, which means the same in every mount namespace.
#[derive(Debug)]
struct Root {
    /// The directory that the sockets' files belong into.
    parent: OwnedFd,
    /// The scratch directory in it.
    name: String,
    inside: Mutex<Inside>,
}

#[derive(Debug, Default)]
struct Inside {
    /// From the parent, in the order in which they were made.
    directories: Vec<PathBuf>,
    /// Where sockets are, below the scratch directory.
    files: HashSet<PathBuf>,
}

impl Root {
    fn inside(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether nothing in it is in the way of a socket that is called `below`: one of that name, a socket where it needs a directory, or
    /// the other way round.
    fn has_room(&self, below: &Path) -> bool {
        let inside = self.inside();
        !inside.files.iter().any(|file| below.starts_with(file))
            && !inside.directories.contains(&Path::new(&self.name).join(below))
    }

    fn directory(&self) -> io::Result<OwnedFd> {
        fds::open_at(Some(self.parent.as_fd()), self.name.as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)
    }

    /// Makes the directories above a file.
    fn make_room(&self, below: &Path) -> io::Result<()> {
        let file = Path::new(&self.name).join(below);
        let mut wanted: Vec<&Path> = file.ancestors().skip(1).filter(|path| !path.as_os_str().is_empty()).collect();
        wanted.reverse();
        let mut inside = self.inside();
        for directory in wanted {
            if !inside.directories.iter().any(|made| made == directory) {
                fds::make_directory_at(self.parent.as_fd(), directory.as_os_str(), 0o755)?;
                inside.directories.push(directory.to_path_buf());
            }
        }
        Ok(())
    }

    fn remove(&self, path: &Path, is_directory: bool) {
        match fds::remove_at(self.parent.as_fd(), path.as_os_str(), is_directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "left over from making a unix socket");
            }
            _ => {}
        }
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        let directories = std::mem::take(&mut self.inside().directories);
        directories.iter().rev().for_each(|directory| self.remove(directory, true));
    }
}

/// The scratch directories, by the directory that they are in (none: a temporary one).
///
/// One serves all sockets whose files belong into the same directory: to remove one takes some file systems milliseconds, and a server may
/// listen at dozens of names.
#[derive(Debug, Default)]
pub(super) struct Roots(RefCell<Vec<(Option<PathBuf>, Arc<Root>)>>);

impl Roots {
    /// A place for a socket that is called `below`.
    fn place(&self, directory: Option<&Path>, below: PathBuf) -> io::Result<Scratch> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let mut roots = self.0.borrow_mut();
        let found = roots
            .iter()
            .find(|(place, root)| place.as_deref() == directory && root.has_room(&below))
            .map(|(_, root)| Arc::clone(root));
        let root = match found {
            Some(root) => root,
            None => {
                let parent = match directory {
                    Some(directory) => fds::open_at(None, directory.as_os_str(), libc::O_PATH | libc::O_DIRECTORY, 0)
                        .map_err(|error| {
                        io::Error::new(error.kind(), format!("{}: {error}", directory.display()))
                    })?,
                    None => temporary_directory()?,
                };
                let name = format!(".migd-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
                let root = Arc::new(Root { parent, name, inside: Mutex::default() });
                roots.push((directory.map(Path::to_path_buf), Arc::clone(&root)));
                root
            }
        };
        root.inside().files.insert(below.clone());
        let scratch = Scratch { root, below, place: None };
        scratch.root.make_room(&scratch.below)?;
        Ok(scratch)
    }
}

/// A socket's file in a scratch directory.
#[derive(Debug)]
pub(super) struct Scratch {
    root: Arc<Root>,
    /// The socket's file, below the scratch directory.
    below: PathBuf,
    /// The name that the file gets in the parent.
    place: Option<Vec<u8>>,
}

impl Scratch {
    fn file(&self) -> PathBuf {
        Path::new(&self.root.name).join(&self.below)
    }

    /// Puts the socket's file where it belongs.
    fn publish(&mut self) -> io::Result<()> {
        let Some(place) = self.place.take() else { return Ok(()) };
        fds::rename_at(self.root.parent.as_fd(), self.file().as_os_str(), OsStr::from_bytes(&place))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.root.remove(&self.file(), false);
        self.root.inside().files.remove(&self.below);
    }
}

/// The scratch directories and the sockets' files in them.
#[derive(Debug, Default)]
pub(in super::super::super) struct Scratches {
    pub(super) files: Vec<Scratch>,
    /// Kept, also if nothing is in them any more: they are not to be removed while the job stands still.
    pub(super) roots: Roots,
}

impl Scratches {
    /// Puts the sockets' files where they belong. The directories go when this is dropped.
    pub fn publish(&mut self) {
        for scratch in &mut self.files {
            if let Err(error) = scratch.publish() {
                tracing::error!(%error, "a unix socket of the job doesn't have its name in the file system");
            }
        }
    }
}

/// Runs something in a thread whose root and working directory are this directory.
pub(super) fn with_root<T: Send>(scratch: &Scratch, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    own_thread::run("in a scratch", || {
        namespaces::leave_shared_directory()?;
        namespaces::change_root(scratch.root.directory()?.as_fd())?;
        work()
    })
}

/// Binds a socket. A name that is a path is bound in a scratch directory, which comes back; the file in it gets its place
/// when there is one for it.
pub(super) fn bind_in_scratch(
    roots: &Roots,
    fd: BorrowedFd<'_>,
    address: &[u8],
    file: Option<&SocketFile>,
) -> io::Result<Option<Scratch>> {
    let path = match address.get(2..) {
        Some([0, ..]) | None => return sockets::bind(fd, address).map(|()| None),
        Some(path) => path.split(|byte| *byte == 0).next().unwrap_or_default(),
    };
    let directory = file.map(|file| Path::new(OsStr::from_bytes(&file.path)).parent().unwrap_or(Path::new("/")));
    // Absolute or not, it is the same place when root and working directory are one.
    let components = Path::new(OsStr::from_bytes(path)).components();
    let below: PathBuf = components.filter(|part| matches!(part, std::path::Component::Normal(_))).collect();
    let mut scratch = roots.place(directory, below)?;
    with_root(&scratch, || sockets::bind(fd, address))?;
    let node = fds::open_at(Some(scratch.root.parent.as_fd()), scratch.file().as_os_str(), libc::O_PATH, 0)?;
    let Some(file) = file else {
        fds::change_node(node.as_fd(), None, 0o777)?;
        return Ok(Some(scratch));
    };
    fds::change_node(node.as_fd(), Some(file.owner), file.mode)?;
    let last = Path::new(OsStr::from_bytes(&file.path))
        .file_name()
        .ok_or_else(|| io::Error::other("the file of a unix socket has no name"))?;
    scratch.place = Some(last.as_bytes().to_vec());
    Ok(Some(scratch))
}

/// A directory of the job in which files can be made.
fn temporary_directory() -> io::Result<OwnedFd> {
    let writable = |path: &&str| {
        let path = std::ffi::CString::new(*path).unwrap_or_default();
        fds::is_writable(&path)
    };
    let path = ["/tmp", "/run", "/dev/shm", "/"].into_iter().find(writable).ok_or_else(|| {
        io::Error::other("no directory of /tmp, /run, /dev/shm and / is writable for restoring a unix socket")
    })?;
    fds::open_at(None, path.as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)
}

/// Gives a socket a name under which nobody can find it in the file system.
pub(in super::super::super) fn name(fd: BorrowedFd<'_>, address: &[u8]) -> io::Result<()> {
    bind_in_scratch(&Roots::default(), fd, address, None).map(drop)
}
