//! Names of Unix sockets in the file system.
//!
//! A socket's name is the string it was bound with, and binding makes a file. The file of the source may be the target's as
//! well (a shared file system) and belongs to the source until the owner changes. So a socket is bound in a *scratch
//! directory* beside the place of its file, with that directory as root: the string is right, and [`Scratches::publish`]
//! renames the file to its place when the time has come, if that is [free](super::claim).

use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::fds::{self, sockets};
use sys::{libc, namespaces, own_thread};

use super::super::super::image::{SocketFile, SocketFileIdentity};
use super::claim::{Claim, Holder, Predecessor};
use crate::error::{Error, Result};
use crate::obstacles::cause::Cause;
use crate::sandbox::INIT;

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

    /// Makes a directory below the scratch directory, and those above it.
    fn make_room(&self, below: &Path) -> io::Result<()> {
        let directory = Path::new(&self.name).join(below);
        let mut wanted: Vec<&Path> = directory.ancestors().filter(|path| !path.as_os_str().is_empty()).collect();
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
        scratch.root.make_room(scratch.below.parent().unwrap_or(Path::new("")))?;
        Ok(scratch)
    }
}

/// A socket's file in a scratch directory.
#[derive(Debug)]
pub(super) struct Scratch {
    root: Arc<Root>,
    /// The socket's file, below the scratch directory.
    below: PathBuf,
    place: Option<Place>,
}

/// Where a socket's file belongs.
#[derive(Debug)]
struct Place {
    /// Its last component is the name in the scratch directory's parent.
    path: PathBuf,
    /// The inode of the socket at the source.
    socket: u64,
    /// Where the file goes that has had the name, from the parent.
    displaced: PathBuf,
    /// The inode of the socket's file, from when it has the name until that is final.
    revocable: Option<u64>,
}

impl Scratch {
    fn file(&self) -> PathBuf {
        Path::new(&self.root.name).join(&self.below)
    }

    fn claim<T>(&self, place: &Place, work: impl FnOnce(Claim<'_>) -> io::Result<T>) -> Result<T> {
        let name = place.path.file_name().unwrap_or_default();
        let (directory, file) = (self.root.parent.as_fd(), self.file());
        work(Claim { directory, name, scratch: file.as_os_str(), displaced: place.displaced.as_os_str() })
            .map_err(|error| Error::system(format!("naming the unix socket {}", place.path.display()), error))
    }

    fn check(&self, files: &[SocketFileIdentity]) -> Result<()> {
        let Some(place) = &self.place else { return Ok(()) };
        match self.claim(place, |claim| claim.holder(Predecessor { files, socket: place.socket }))? {
            Holder::Other => Err(place.taken()),
            Holder::Nothing | Holder::Obsolete(_) => Ok(()),
        }
    }

    /// Puts the socket's file where it belongs.
    fn publish(&mut self, files: &[SocketFileIdentity]) -> Result<()> {
        let Some(place) = &self.place else { return Ok(()) };
        let taken = self.claim(place, |claim| {
            let own = claim.inode(claim.scratch)?;
            Ok(claim.take(claim.holder(Predecessor { files, socket: place.socket })?)?.then_some(own))
        });
        let own = taken?.ok_or_else(|| place.taken())?;
        self.place.iter_mut().for_each(|place| place.revocable = Some(own));
        Ok(())
    }
}

impl Place {
    fn taken(&self) -> Error {
        Error::rejected(INIT, Cause::SocketPathTaken { path: self.path.clone() })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Some(place) = &self.place {
            if let Some(Err(error)) = place.revocable.map(|own| self.claim(place, |claim| claim.give_back(own))) {
                tracing::warn!(%error, "the name of a unix socket wasn't given back");
            }
            self.root.remove(&place.displaced, false);
        }
        self.root.remove(&self.file(), false);
        self.root.inside().files.remove(&self.below);
    }
}

/// The scratch directories and the sockets' files in them.
#[derive(Debug, Default)]
pub(crate) struct Scratches {
    pub(super) files: Vec<Scratch>,
    /// Kept, also if nothing is in them any more: they are not to be removed while the job stands still.
    pub(super) roots: Roots,
}

impl Scratches {
    /// Fails if another program has the name of a socket. `files` are those of the job's sockets at the source.
    pub fn check(&self, files: &[SocketFileIdentity]) -> Result<()> {
        self.files.iter().try_for_each(|scratch| scratch.check(files))
    }

    /// Puts the sockets' files where they belong. Dropping this before [`Scratches::keep`] undoes it; the directories go then in any case.
    pub fn publish(&mut self, files: &[SocketFileIdentity]) -> Result<()> {
        self.files.iter_mut().try_for_each(|scratch| scratch.publish(files))
    }

    /// Takes out those on these devices.
    pub fn split_off(&mut self, devices: &[u64]) -> Scratches {
        let is_on = |root: &Root| {
            !devices.is_empty() && fds::status(root.parent.as_fd()).is_ok_and(|parent| devices.contains(&parent.device))
        };
        let files = self.files.extract_if(.., |scratch| is_on(&scratch.root)).collect();
        let roots = self.roots.0.get_mut().extract_if(.., |(_, root)| is_on(root)).collect();
        Scratches { files, roots: Roots(RefCell::new(roots)) }
    }

    /// Makes the names final.
    pub fn keep(&mut self) {
        self.files.iter_mut().flat_map(|scratch| &mut scratch.place).for_each(|place| place.revocable = None);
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
/// when there is one for it, which comes with the inode of the source's socket.
pub(super) fn bind_in_scratch(
    roots: &Roots,
    fd: BorrowedFd<'_>,
    address: &[u8],
    file: Option<(&SocketFile, u64)>,
) -> io::Result<Option<Scratch>> {
    let path = match address.get(2..) {
        Some([0, ..]) | None => return sockets::bind(fd, address).map(|()| None),
        Some(path) => path.split(|byte| *byte == 0).next().unwrap_or_default(),
    };
    let directory = file.map(|(file, _)| Path::new(OsStr::from_bytes(&file.path)).parent().unwrap_or(Path::new("/")));
    // Absolute or not, it is the same place when root and working directory are one.
    let (mut below, mut passed) = (PathBuf::new(), Vec::new());
    for component in Path::new(OsStr::from_bytes(path)).components() {
        match component {
            Component::Normal(name) => below.push(name),
            Component::ParentDir => {
                passed.push(below.clone());
                below.pop();
            }
            _ => {}
        }
    }
    let mut scratch = roots.place(directory, below)?;
    passed.iter().try_for_each(|directory| scratch.root.make_room(directory))?;
    with_root(&scratch, || sockets::bind(fd, address))?;
    let node = fds::open_at(Some(scratch.root.parent.as_fd()), scratch.file().as_os_str(), libc::O_PATH, 0)?;
    let Some((file, socket)) = file else {
        fds::change_node(node.as_fd(), None, 0o777)?;
        return Ok(Some(scratch));
    };
    fds::change_node(node.as_fd(), Some(file.owner), file.mode)?;
    let path = PathBuf::from(OsStr::from_bytes(&file.path));
    if path.file_name().is_none() {
        return Err(io::Error::other("the file of a unix socket has no name"));
    }
    let displaced = Path::new(&scratch.root.name).join(format!(".migd-displaced-{}", fds::status(node.as_fd())?.inode));
    scratch.place = Some(Place { path, socket, displaced, revocable: None });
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
