//! Binds Unix sockets to their original paths without touching the files at those paths.
//!
//! A socket's address is the string passed to bind(2), which also creates a file. On a shared file system, that file
//! belongs to the source until the commit. Each socket is therefore bound while chrooted into a *scratch directory*
//! beside its final path, which gives it the right address. [`Scratches::publish`] later renames the file into place,
//! if the path is [free](super::claim).

use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::{SocketFile, SocketFileIdentity};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::cause::Cause;
use sys::{fd, helper_thread, libc, namespaces, socket};

use super::claim::{Holder, Predecessor, SocketPath};

/// A scratch directory with its subdirectories. It is removed when its last user is dropped.
///
/// All access goes through the parent's fd, which is valid in every mount namespace.
#[derive(Debug)]
struct Root {
    /// The final directory of the socket files.
    parent: OwnedFd,
    /// The scratch directory's name in `parent`.
    name: String,
    inside: Mutex<Inside>,
}

#[derive(Debug, Default)]
struct Inside {
    /// Relative to the parent, in order of creation.
    directories: Vec<PathBuf>,
    /// The socket files, relative to the scratch directory.
    files: HashSet<PathBuf>,
}

impl Root {
    fn inside(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a socket can be bound at `below` without colliding with an existing socket file or directory.
    fn can_bind(&self, below: &Path) -> bool {
        let inside = self.inside();
        !inside.files.iter().any(|file| below.starts_with(file))
            && !inside.directories.contains(&Path::new(&self.name).join(below))
    }

    fn directory(&self) -> io::Result<OwnedFd> {
        fd::open_at(Some(self.parent.as_fd()), self.name.as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)
    }

    /// Creates a directory and its ancestors within the scratch directory.
    fn create_directories(&self, below: &Path) -> io::Result<()> {
        let directory = Path::new(&self.name).join(below);
        let mut wanted: Vec<&Path> = directory.ancestors().filter(|path| !path.as_os_str().is_empty()).collect();
        wanted.reverse();
        let mut inside = self.inside();
        for directory in wanted {
            if !inside.directories.iter().any(|made| made == directory) {
                fd::make_directory_at(self.parent.as_fd(), directory.as_os_str(), 0o755)?;
                inside.directories.push(directory.to_path_buf());
            }
        }
        Ok(())
    }

    fn remove(&self, path: &Path, is_directory: bool) {
        match fd::remove_at(self.parent.as_fd(), path.as_os_str(), is_directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "can't remove a Unix socket's scratch file");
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

/// The scratch directories, by parent directory (`None` for a temporary directory).
///
/// All sockets in one directory share a scratch directory: rmdir takes milliseconds on some file systems, and a server
/// may listen on dozens of paths.
#[derive(Debug, Default)]
pub(crate) struct Roots(RefCell<Vec<(Option<PathBuf>, Arc<Root>)>>);

impl Roots {
    /// Reserves the path `below` in a scratch directory.
    fn place(&self, directory: Option<&Path>, below: PathBuf) -> io::Result<Scratch> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let mut roots = self.0.borrow_mut();
        let found = roots
            .iter()
            .find(|(place, root)| place.as_deref() == directory && root.can_bind(&below))
            .map(|(_, root)| Arc::clone(root));
        let root = match found {
            Some(root) => root,
            None => {
                let parent = match directory {
                    Some(directory) => fd::open_at(None, directory.as_os_str(), libc::O_PATH | libc::O_DIRECTORY, 0)
                        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", directory.display())))?,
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
        scratch.root.create_directories(scratch.below.parent().unwrap_or(Path::new("")))?;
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

/// The final location of a socket file.
#[derive(Debug)]
struct Place {
    /// Its last component is the name in the scratch directory's parent.
    path: PathBuf,
    /// The inode of the socket at the source.
    socket: u64,
    /// The path, relative to the parent, to which an existing file is renamed.
    displaced: PathBuf,
    /// The socket file's inode, from when it is published until that is made permanent.
    revocable: Option<u64>,
}

impl Scratch {
    fn file(&self) -> PathBuf {
        Path::new(&self.root.name).join(&self.below)
    }

    /// The scratch directory, and the file's path relative to it.
    pub fn location(&self) -> io::Result<(OwnedFd, &[u8])> {
        Ok((self.root.directory()?, self.below.as_os_str().as_bytes()))
    }

    fn claim<T>(&self, place: &Place, work: impl FnOnce(SocketPath<'_>) -> io::Result<T>) -> Result<T> {
        let name = place.path.file_name().unwrap_or_default();
        let (directory, file) = (self.root.parent.as_fd(), self.file());
        work(SocketPath { directory, name, scratch: file.as_os_str(), displaced: place.displaced.as_os_str() })
            .map_err(|error| Error::system(format!("publishing the Unix socket {}", place.path.display()), error))
    }

    fn check(&self, files: &[SocketFileIdentity]) -> Result<()> {
        let Some(place) = &self.place else { return Ok(()) };
        match self.claim(place, |claim| claim.holder(Predecessor { files, socket: place.socket }))? {
            Holder::Other => Err(place.taken()),
            Holder::Nothing | Holder::Obsolete(_) => Ok(()),
        }
    }

    /// Renames the socket file to its final path.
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
            if let Some(Err(error)) = place.revocable.map(|own| self.claim(place, |claim| claim.release(own))) {
                tracing::warn!(%error, "can't release the path of a Unix socket");
            }
            self.root.remove(&place.displaced, false);
        }
        self.root.remove(&self.file(), false);
        self.root.inside().files.remove(&self.below);
    }
}

/// The scratch directories and the sockets' files in them.
#[derive(Debug, Default)]
pub struct Scratches {
    pub(super) files: Vec<Scratch>,
    /// Kept even when empty, so that they aren't removed during the pause.
    pub(super) roots: Roots,
}

impl Scratches {
    /// Fails if another program occupies a socket's path. `files` identifies the job's socket files on the source.
    pub fn check(&self, files: &[SocketFileIdentity]) -> Result<()> {
        self.files.iter().try_for_each(|scratch| scratch.check(files))
    }

    /// Renames the socket files to their final paths. Dropping `self` before [`Scratches::keep`] undoes that. The
    /// scratch directories are removed on drop either way.
    pub fn publish(&mut self, files: &[SocketFileIdentity]) -> Result<()> {
        self.files.iter_mut().try_for_each(|scratch| scratch.publish(files))
    }

    /// Splits off the sockets whose files are on these devices.
    pub fn split_off(&mut self, devices: &[u64]) -> Scratches {
        let is_on = |root: &Root| {
            !devices.is_empty() && fd::status(root.parent.as_fd()).is_ok_and(|parent| devices.contains(&parent.device))
        };
        let files = self.files.extract_if(.., |scratch| is_on(&scratch.root)).collect();
        let roots = self.roots.0.get_mut().extract_if(.., |(_, root)| is_on(root)).collect();
        Scratches { files, roots: Roots(RefCell::new(roots)) }
    }

    /// Makes the published paths permanent.
    pub fn keep(&mut self) {
        self.files.iter_mut().flat_map(|scratch| &mut scratch.place).for_each(|place| place.revocable = None);
    }
}

/// Runs `work` in a thread whose root and working directory are the scratch directory.
pub(super) fn with_root<T: Send>(scratch: &Scratch, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    helper_thread::run("socket-scratch", || {
        namespaces::unshare_fs()?;
        namespaces::change_root(scratch.root.directory()?.as_fd())?;
        work()
    })
}

/// Binds a socket. A path address is bound in a scratch directory, which is returned. `file` gives the socket file's
/// final path, if it has one, and the inode of the source's socket.
pub(super) fn bind_in_scratch(
    roots: &Roots,
    fd: BorrowedFd<'_>,
    address: &[u8],
    file: Option<(&SocketFile, u64)>,
) -> io::Result<Option<Scratch>> {
    let path = match address.get(2..) {
        Some([0, ..]) | None => return socket::bind(fd, address).map(|()| None),
        Some(path) => path.split(|byte| *byte == 0).next().unwrap_or_default(),
    };
    let directory = file.map(|(file, _)| Path::new(OsStr::from_bytes(&file.path)).parent().unwrap_or(Path::new("/")));
    // Absolute and relative paths are equivalent here, because the root is also the working directory.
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
    passed.iter().try_for_each(|directory| scratch.root.create_directories(directory))?;
    with_root(&scratch, || {
        socket::bind(fd, address)?;
        // This also removes an ACL that the file has inherited from the target's directory.
        file.map_or(Ok(()), |(file, _)| sys::fs::inodes::set_acl_at(OsStr::from_bytes(path), &file.acl))
    })?;
    let node = fd::open_at(Some(scratch.root.parent.as_fd()), scratch.file().as_os_str(), libc::O_PATH, 0)?;
    let Some((file, socket)) = file else {
        fd::set_owner_and_mode(node.as_fd(), None, 0o777)?;
        return Ok(Some(scratch));
    };
    fd::set_owner_and_mode(node.as_fd(), Some(file.owner), file.mode)?;
    let path = PathBuf::from(OsStr::from_bytes(&file.path));
    if path.file_name().is_none() {
        return Err(io::Error::other("the path of a Unix socket has no file name"));
    }
    let displaced = Path::new(&scratch.root.name).join(format!(".migd-displaced-{}", fd::status(node.as_fd())?.inode));
    scratch.place = Some(Place { path, socket, displaced, revocable: None });
    Ok(Some(scratch))
}

/// Opens a writable directory in the job's mount namespace.
fn temporary_directory() -> io::Result<OwnedFd> {
    let writable = |path: &&str| {
        let path = std::ffi::CString::new(*path).unwrap_or_default();
        fd::is_writable(&path)
    };
    let path = ["/tmp", "/run", "/dev/shm", "/"]
        .into_iter()
        .find(writable)
        .ok_or_else(|| io::Error::other("restoring a Unix socket needs a writable /tmp, /run, /dev/shm or /"))?;
    fd::open_at(None, path.as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)
}

/// Binds a socket to an address without leaving a file at that path.
pub(crate) fn name(fd: BorrowedFd<'_>, address: &[u8]) -> io::Result<()> {
    bind_in_scratch(&Roots::default(), fd, address, None).map(drop)
}
