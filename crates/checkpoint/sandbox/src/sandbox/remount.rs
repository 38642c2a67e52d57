//! Changes to the mounts of a sandbox that exists already.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use checkpoint_model::error::{Error, Result};
use sys::namespaces::mounts::{self, Attributes, Propagation};
use sys::{fd, libc, namespaces};

use super::container::Container;
use crate::container::hub;
use crate::container::root::mount_points;
use crate::enter::enter_kinds;
use crate::mounts::DEV;
use crate::mounts::tmpfs::mounted::OwnTmpfs;

impl Container<'_> {
    /// Makes the bind at `target` show the present file or directory at `source`, if that has been replaced. In a
    /// container that `is_idle`, the mounts below the bind stay.
    ///
    /// # Errors
    /// Otherwise [`io::ErrorKind::ResourceBusy`] if the bind is in use, or has other mounts below it.
    pub fn rebind(&self, source: &Path, target: &Path, is_read_only: bool, is_idle: bool) -> io::Result<()> {
        let (inside, source_file) = (self.sandbox.inside(), pin(source)?);
        let (place, old) = self.visit(|| Ok((target.canonicalize()?, target.metadata()?)))?;
        let new = source_file.metadata()?;
        if (old.dev(), old.ino()) == (new.dev(), new.ino()) {
            return Ok(());
        }
        if old.is_dir() != new.is_dir() {
            return Err(if old.is_dir() { io::ErrorKind::NotADirectory } else { io::ErrorKind::IsADirectory }.into());
        }
        let mut attributes = Attributes::empty();
        attributes.set(Attributes::READ_ONLY, is_read_only);
        attributes.set(Attributes::NO_DEVICES, inside.containers.have_images());
        let new_tree = || {
            let tree = mounts::copy(source_file.as_fd(), b"", true)?;
            mounts::add_attributes(tree.as_fd(), attributes).map(|()| tree)
        };
        let in_job = hub::join(&self.root, &place);
        let mut inner = if is_idle { mount_points(inside.init, &in_job)? } else { Vec::new() };
        // The others are the node's mounts below the old source.
        inner.retain(|point| inside.initial_mounts.is_given(point));
        for point in &mut inner {
            let below = source.join(point.strip_prefix(&in_job).unwrap_or(point));
            if !below.exists() {
                return Err(io::Error::other(format!("the mount point {} is missing", below.display())));
            }
            *point = self.inner(point);
        }
        let main = self.main_pid().filter(|_| !is_idle && inside.containers.has_hub());
        if let Some(main) = main {
            let tree = new_tree()?;
            enter_kinds(main, libc::CLONE_NEWNS, || replace(&place, &tree, &[], false))?;
        }
        let tree = new_tree()?;
        self.visit(|| replace(&place, &tree, &inner, is_idle || main.is_some()))?;
        inside.initial_mounts.accept(inside.init, &in_job);
        Ok(())
    }

    /// Sets the size of `/dev/shm` or of a [tmpfs](crate::mounts::Mount::tmpfs). Call it after a restore, which may need more
    /// room for files that the job deletes meanwhile.
    ///
    /// # Errors
    /// If its files take more.
    pub fn limit_tmpfs(&self, target: &Path, bytes: u64) -> Result<()> {
        self.visit(|| mounts::set_size(File::open(target)?.as_fd(), bytes))
            .map_err(|error| Error::system(format!("setting the size of {}", target.display()), error))
    }

    /// Empties every tmpfs but `/dev`, in a container without processes. Mount points stay, and so do the files in
    /// `/dev/shm` if other containers share that.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn empty_tmpfs(&self) -> Result<()> {
        let (init, is_alone) = (self.sandbox.init, self.sandbox.inside().containers.all().len() == 1);
        for own in OwnTmpfs::all(init)? {
            let (root, place) = hub::split(&own.place);
            if root != self.root || place == Path::new(DEV) || own.is_shm() && !is_alone {
                continue;
            }
            let emptied = mount_points(init, &own.place).and_then(|points| {
                let kept = points.iter().filter_map(|point| Some(own.top.join(point.strip_prefix(&own.place).ok()?)));
                empty(&own.top, &Vec::from_iter(kept))
            });
            emptied.map_err(|error| Error::system(format!("emptying {}", place.display()), error))?;
        }
        Ok(())
    }
}

/// Replaces the mount at `place`, and keeps those at `inner`. Unless it `is_unused`, it must not be busy.
fn replace(place: &Path, tree: &OwnedFd, inner: &[PathBuf], is_unused: bool) -> io::Result<()> {
    let copies = inner.iter().map(|point| mounts::copy(pin(point)?.as_fd(), b"", true));
    let copies = copies.collect::<io::Result<Vec<_>>>()?;
    if is_unused { namespaces::detach(place) } else { namespaces::unmount(place) }?;
    mounts::attach(tree.as_fd(), pin(place)?.as_fd(), b"")?;
    mounts::set_propagation(tree.as_fd(), Propagation::Private, true)?;
    copies.iter().zip(inner).try_for_each(|(copy, at)| mounts::attach(copy.as_fd(), pin(at)?.as_fd(), b""))
}

fn pin(path: &Path) -> io::Result<File> {
    fd::open_at(None, path.as_os_str(), libc::O_PATH, 0).map(File::from)
}

fn empty(directory: &Path, kept: &[PathBuf]) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match (entry.path(), entry.file_type()?.is_dir()) {
            (path, _) if kept.contains(&path) => {}
            (path, true) if kept.iter().any(|point| point.starts_with(&path)) => empty(&path, kept)?,
            (path, true) => fs::remove_dir_all(path)?,
            (path, false) => fs::remove_file(path)?,
        }
    }
    Ok(())
}
