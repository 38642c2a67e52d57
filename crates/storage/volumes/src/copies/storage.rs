//! A node's storage: directories, volume images and scratch directories, and their locks.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::namespaces::mounts;

use super::allowance::Allowance;
use super::baseline::Baseline;
use super::locks::{Lock, Locks, Writer};
use super::lookup::{self, Lookup, Space};
use super::mark::{self, CopyState};
use super::retired_path;
use super::root::Root;
use crate::error::{At, Result, is_gone};
use crate::files::content::Digest;
use crate::files::leases::Leases;
use crate::files::scan::{self, Item, Selection};
use crate::files::status::{FileKind, Status};
use crate::files::tree::{self, DirHandle, proc_path};
use crate::image::{Image, ImageSpec, reservation};

/// The subdirectory, a tmpfs, with the [volatile](Location::VOLATILE) scratch directories.
const MEMORY: &str = "memory";

/// Where a tree is on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Location {
    /// A directory of the node, by an absolute path without symbolic links.
    Directory(ByteBuf),
    /// A managed volume.
    Image(ImageSpec),
    /// A directory with this name that only one job sees.
    Scratch(String),
}

impl Location {
    /// A scratch directory whose name ends with this is never written to a disk, and is lost in a reboot.
    pub const VOLATILE: &str = "-volatile";

    /// A directory of the node.
    pub fn directory(path: &Path) -> Location {
        Location::Directory(path.as_os_str().as_bytes().to_vec().into())
    }
}

/// The files of a node.
#[derive(Debug)]
pub struct Storage {
    node: String,
    root: PathBuf,
    directory: PathBuf,
    locks: Arc<Locks>,
    mounting: Mutex<()>,
    allows_unreserved: bool,
    pub(crate) memory: Arc<Allowance>,
    /// Counts the occasions on which a transfer may have come to rely on a file that another has copied.
    pub(crate) inspections: AtomicU64,
}

/// The parts of a daemon's configuration that concern its [`Storage`].
#[derive(Debug, Clone, Copy)]
pub struct StorageSettings {
    /// Whether images are also created on a disk that can't reserve space for them.
    pub allows_unreserved: bool,
    /// The daemon's memory limit in bytes. A transfer that would exceed it fails while it is planned.
    pub memory_max: u64,
}

impl Storage {
    /// Creates the storage of `node`. Absolute paths are resolved beneath `root`. Images, baselines and scratch
    /// directories are kept in `directory`.
    pub fn new(node: &str, root: &Path, directory: &Path) -> Arc<Storage> {
        Storage::with_settings(
            node,
            root,
            directory,
            StorageSettings { allows_unreserved: false, memory_max: u64::MAX },
        )
    }

    /// As [`Storage::new`].
    pub fn with_settings(node: &str, root: &Path, directory: &Path, settings: StorageSettings) -> Arc<Storage> {
        let (node, root, directory) = (node.to_owned(), root.to_owned(), directory.to_owned());
        let (allows_unreserved, memory) = (settings.allows_unreserved, Allowance::new(settings.memory_max));
        let (locks, mounting, inspections) = Default::default();
        Arc::new(Storage { node, root, directory, locks, mounting, allows_unreserved, memory, inspections })
    }

    /// Fails if a new image couldn't keep its writes on a full disk.
    pub(crate) fn require_reservations(&self) -> Result<()> {
        if self.allows_unreserved {
            return Ok(());
        }
        reservation::require(self.own_directory()).at(|| self.directory.clone())
    }

    /// Waits for exclusive use of a volume, and [ends its writers](Storage::end_writers).
    ///
    /// # Errors
    /// A transient error if another operation holds the lock for more than 20 seconds.
    pub fn lock(&self, id: &str) -> Result<Lock> {
        let lock = self.locks.lock(id)?;
        self.locks.end_writers(id).map(|()| lock)
    }

    /// As [`Storage::lock`], for an operation that leaves a current copy where it is.
    ///
    /// # Errors
    /// As [`Storage::lock`].
    pub fn lock_beside_writers(&self, id: &str) -> Result<Lock> {
        self.locks.lock(id)
    }

    /// As [`Storage::lock_beside_writers`], unless another operation holds the lock.
    pub fn try_lock(&self, id: &str) -> Option<Lock> {
        self.locks.try_lock(id)
    }

    /// Registers a command that writes to the files of the volumes and the job with these IDs, once none is locked.
    ///
    /// # Errors
    /// As [`Storage::lock`].
    pub fn begin_writing(&self, ids: Vec<String>) -> Result<Writer> {
        self.locks.begin_writing(ids)
    }

    /// Whether a command writes to the files of a volume or a job.
    pub fn has_writers(&self, id: &str) -> bool {
        self.locks.has_writers(id)
    }

    /// Waits 3 seconds for those commands, interrupts the rest, and waits until they have undone their changes.
    ///
    /// # Errors
    /// A transient error if that takes more than 20 seconds.
    pub fn end_writers(&self, id: &str) -> Result<()> {
        self.locks.end_writers(id)
    }

    /// The directory of the images, which may not exist yet.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Looks up an absolute path.
    ///
    /// # Errors
    /// As statx(2), except that a missing file is no error.
    pub fn look_up(&self, path: &Path) -> Result<Lookup> {
        lookup::look_up(&self.top()?, relative(path)).at(|| path.to_owned())
    }

    /// The digest of a regular file; `None` if there is none.
    ///
    /// # Errors
    /// As read(2).
    pub fn digest(&self, path: &Path) -> Result<Option<Digest>> {
        self.digest_unless_leased(path, &Leases::read())
    }

    pub(crate) fn digest_unless_leased(&self, path: &Path, leases: &Leases) -> Result<Option<Digest>> {
        let digest = || {
            // Opening a device can have effects, so the type is checked first.
            let pinned = lookup::follow(&self.top().map_err(io::Error::other)?, relative(path), OFlags::PATH)?;
            let status = Status::of(&pinned)?;
            if status.kind != FileKind::Regular {
                return Ok(None);
            }
            leases.check(&status)?;
            Digest::of_file(&File::open(proc_path(&pinned))?).map(Some)
        };
        match digest() {
            Err(error) if is_gone(&error) => Ok(None),
            digest => digest.at(|| path.to_owned()),
        }
    }

    /// The entries of a directory, in the order of their names.
    ///
    /// # Errors
    /// As readdir(3).
    pub fn children(&self, path: &Path) -> Result<Vec<Item>> {
        let pinned = lookup::follow(&self.top()?, relative(path), OFlags::PATH | OFlags::DIRECTORY);
        pinned.and_then(|pinned| scan::children(&DirHandle::of(pinned, path.to_owned()))).at(|| path.to_owned())
    }

    /// The path that a volume's directory has now, for users.
    pub fn place_of(&self, path: &Path) -> PathBuf {
        let retired = self.top().ok().and_then(|top| retired_path::find(&top, relative(path)));
        retired.map_or_else(|| path.to_owned(), |retired| Path::new("/").join(std::ffi::OsStr::from_bytes(&retired)))
    }

    /// Opens a tree; `None` if the node doesn't have it.
    ///
    /// # Errors
    /// As open(2) and mount(2); `ELOOP` when the path leads through a symbolic link.
    pub fn open(&self, location: &Location) -> Result<Option<Root>> {
        let path = self.path(location)?;
        let opened = match location {
            Location::Directory(_) => {
                let top = self.top()?;
                let place = retired_path::find(&top, relative(&path));
                let opened = top.open_beneath(place.as_deref().unwrap_or(relative(&path)), OFlags::DIRECTORY, 0);
                opened.map(|folder| (DirHandle::of(folder, top.shown(relative(&path))), None))
            }
            Location::Scratch(_) => File::open(&path).map(|file| (DirHandle::of(file.into(), path.clone()), None)),
            Location::Image(_) if !path.exists() => return Ok(None),
            Location::Image(spec) => {
                let image = Image::open(&path, spec).at(|| path.clone())?;
                image.root(path.clone()).map(|folder| (folder, Some(image)))
            }
        };
        match opened {
            Ok((folder, image)) => Ok(Some(Root { folder, image, node: self.node.clone() })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).at(|| path),
        }
    }

    /// Opens a tree, and creates an empty one if the node doesn't have it. The parent of a directory must exist.
    ///
    /// # Errors
    /// As [`Storage::open`] and mkdir(2).
    pub fn open_or_create(&self, location: &Location) -> Result<Root> {
        if let Some(root) = self.open(location)? {
            return Ok(root);
        }
        let path = self.path(location)?;
        let created = match location {
            Location::Directory(_) => self.top()?.open_parent(relative(&path)).and_then(|(parent, name)| {
                rustix::fs::mkdirat(&parent, name, rustix::fs::Mode::from_raw_mode(0o755))?;
                mark::open(&DirHandle::of(parent, PathBuf::new()), &[])?.sync_all()
            }),
            Location::Scratch(name) if name.ends_with(Location::VOLATILE) => {
                self.mount_memory().and_then(|()| create_private_dir(&path))
            }
            Location::Scratch(_) => create_private_dir(&path),
            Location::Image(spec) => {
                self.require_reservations()?;
                create_private_dir(&self.directory).and_then(|()| Image::create(&path, spec))
            }
        };
        created.at(|| path.clone())?;
        self.open(location)?.ok_or(io::ErrorKind::NotFound).at(|| path)
    }

    /// Deletes an image or a scratch directory. A node directory is instead emptied and unmarked, except for the
    /// subdirectories that `kept` excludes.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn delete(&self, location: &Location, kept: &Selection) -> Result<()> {
        let path = self.path(location)?;
        let deleted = match location {
            Location::Directory(_) => return self.open(location)?.map_or(Ok(()), |root| root.clear(kept)),
            Location::Scratch(_) => tree::remove_tree(&path),
            Location::Image(_) => fs::remove_file(&path),
        };
        match deleted {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => deleted.at(|| path),
        }
    }

    /// The path of a directory or an image on the node.
    ///
    /// # Errors
    /// If the name, which may come from a peer, is not a valid file name.
    pub fn path(&self, location: &Location) -> Result<PathBuf> {
        match location {
            Location::Directory(path) => Ok(std::ffi::OsStr::from_bytes(path).into()),
            Location::Image(spec) => self.own_file(&spec.id, "img"),
            Location::Scratch(name) => self.own_file(name, "scratch"),
        }
    }

    /// Durably sets the mark of a single file, or removes it. It does nothing on a file system without marks.
    ///
    /// # Errors
    /// As setxattr(2).
    pub fn mark_file(&self, file: &File, mark: Option<(&str, CopyState)>) -> io::Result<()> {
        let marked = match mark {
            // With a time in the mark, the write that follows would look like a user's change.
            Some((owner, CopyState::Partial)) => mark::Marker { owner, node: &self.node }.begin(file),
            Some((owner, state)) => mark::Marker { owner, node: &self.node }.set(file, state),
            None => mark::remove(file),
        };
        marked.or_else(|error| if error.kind() == io::ErrorKind::Unsupported { Ok(()) } else { Err(error) })?;
        file.sync_all()
    }

    /// The names of all scratch directories.
    pub fn scratch_names(&self) -> Vec<String> {
        self.own_names("scratch")
    }

    /// The names for which [`Storage::own_file`] exists with this extension.
    pub fn own_names(&self, extension: &str) -> Vec<String> {
        let directories = [self.directory.clone(), self.directory.join(MEMORY)];
        let paths = directories.into_iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
        let paths = paths.filter(|path| path.extension().is_some_and(|it| it == extension));
        paths.filter_map(|path| Some(path.file_stem()?.to_str()?.to_owned())).collect()
    }

    /// The free space for images and scratch directories.
    ///
    /// # Errors
    /// As statvfs(3).
    pub fn own_space(&self) -> Result<Space> {
        File::open(self.own_directory()).and_then(Space::of).at(|| self.directory.clone())
    }

    /// The baseline of a volume; empty if the node has none.
    pub fn baseline(&self, id: &str) -> Baseline {
        let bytes = self.own_file(id, "baseline").ok().and_then(|path| fs::read(path).ok());
        Baseline::from_bytes(&bytes.unwrap_or_default())
    }

    /// Stores the baseline of a volume; an empty one removes it. The file isn't synced: losing it only means that fewer
    /// files on a target may be overwritten.
    ///
    /// # Errors
    /// As write(2).
    pub fn set_baseline(&self, id: &str, baseline: &Baseline) -> Result<()> {
        self.set_own_file(id, "baseline", &baseline.to_bytes())
    }

    /// Replaces an [own file](Storage::own_file) without syncing it. No content removes it.
    ///
    /// # Errors
    /// As write(2).
    pub fn set_own_file(&self, name: &str, extension: &str, content: &[u8]) -> Result<()> {
        let path = self.own_file(name, extension)?;
        let written = match content {
            [] => fs::remove_file(&path).or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) }),
            _ => create_private_dir(&self.directory).and_then(|()| host::durable::replace_unsynced(&path, content)),
        };
        written.at(|| path)
    }

    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    /// The directory for images and scratch directories, or its nearest ancestor that exists.
    pub(crate) fn own_directory(&self) -> &Path {
        self.directory.ancestors().find(|path| path.exists()).unwrap_or(&self.directory)
    }

    /// The node's root directory.
    pub(crate) fn top(&self) -> Result<DirHandle> {
        File::open(&self.root).map(|root| DirHandle::of(root.into(), "/".into())).at(|| self.root.clone())
    }

    /// The path of a file that the node keeps about a volume.
    ///
    /// # Errors
    /// As [`Storage::path`].
    pub fn own_file(&self, name: &str, extension: &str) -> Result<PathBuf> {
        let below = if name.ends_with(Location::VOLATILE) { MEMORY } else { "" };
        let path = self.directory.join(below).join(format!("{name}.{extension}"));
        match name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            true => Ok(path),
            false => Err(io::ErrorKind::InvalidFilename).at(|| path),
        }
    }

    /// Mounts [`MEMORY`] at its first use since the boot. `/run` wouldn't do, because it may forbid execution.
    fn mount_memory(&self) -> io::Result<()> {
        let (_turn, path) = (self.mounting.lock().unwrap_or_else(PoisonError::into_inner), self.directory.join(MEMORY));
        create_private_dir(&path)?;
        if path.metadata()?.dev() != self.directory.metadata()?.dev() {
            return Ok(());
        }
        let tmpfs = mounts::make("tmpfs", b"migd", b"mode=700")?;
        mounts::attach(tmpfs.as_fd(), File::open(&self.directory)?.as_fd(), MEMORY.as_bytes())
    }
}

/// Makes an absolute path relative to the node's root.
pub(crate) fn relative(path: &Path) -> &[u8] {
    path.strip_prefix("/").unwrap_or(path).as_os_str().as_bytes()
}

pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}
