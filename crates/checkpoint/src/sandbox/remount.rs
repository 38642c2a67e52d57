//! Changes to the mounts of a sandbox that exists already.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sys::namespaces::mounts::{self, Attributes, Propagation};
use sys::{fd, libc, namespaces};

use super::Sandbox;
use crate::container::root::mount_points;
use crate::container::system::DEV;
use crate::error::{Error, Result};
use crate::files::tmpfs::mounted::OwnTmpfs;

impl Sandbox {
    /// Makes the bind at `target` show the present file or directory at `source`, if that has been replaced. In a sandbox
    /// that `is_idle`, the mounts below the bind stay.
    ///
    /// # Errors
    /// Otherwise [`io::ErrorKind::ResourceBusy`] if the bind is in use, or has other mounts below it.
    pub fn rebind(&self, source: &Path, target: &Path, is_read_only: bool, is_idle: bool) -> io::Result<()> {
        let pin = |path: &Path| fd::open_at(None, path.as_os_str(), libc::O_PATH, 0).map(File::from);
        let tree = File::from(mounts::copy(pin(source)?.as_fd(), b"", true)?);
        let (place, old) = self.in_mounts(|| Ok((target.canonicalize()?, target.metadata()?)))?;
        let new = tree.metadata()?;
        if (old.dev(), old.ino()) == (new.dev(), new.ino()) {
            return Ok(());
        }
        if old.is_dir() != new.is_dir() {
            return Err(if old.is_dir() { io::ErrorKind::NotADirectory } else { io::ErrorKind::IsADirectory }.into());
        }
        let mut attributes = Attributes::empty();
        attributes.set(Attributes::READ_ONLY, is_read_only);
        attributes.set(Attributes::NO_DEVICES, self.inside().layers.is_some());
        mounts::add_attributes(tree.as_fd(), attributes)?;
        let mut inner = if is_idle { mount_points(self.init, &place)? } else { Vec::new() };
        // The others are the node's mounts below the old source.
        inner.retain(|point| self.mount_points().contains(point));
        for point in &inner {
            let point = source.join(point.strip_prefix(&place).unwrap_or(point));
            if !point.exists() {
                return Err(io::Error::other(format!("the mount point {} is missing", point.display())));
            }
        }
        let replaced = self.in_mounts(|| {
            let copies = inner.iter().map(|point| mounts::copy(pin(point)?.as_fd(), b"", true));
            let copies = copies.collect::<io::Result<Vec<_>>>()?;
            if is_idle { namespaces::detach(&place) } else { namespaces::unmount(&place) }?;
            mounts::attach(tree.as_fd(), pin(&place)?.as_fd(), b"")?;
            mounts::set_propagation(tree.as_fd(), Propagation::Private, true)?;
            copies.iter().zip(&inner).try_for_each(|(copy, at)| mounts::attach(copy.as_fd(), pin(at)?.as_fd(), b""))
        });
        replaced.inspect(|()| self.inside().initial_mounts.accept(self.init, &place))
    }

    /// Sets the size of `/dev/shm` or of a [tmpfs](crate::Mount::tmpfs). Call it after a restore, which may need more
    /// room for files that the job deletes meanwhile.
    ///
    /// # Errors
    /// If its files take more.
    pub fn limit_tmpfs(&self, target: &Path, bytes: u64) -> Result<()> {
        self.in_mounts(|| mounts::set_size(File::open(target)?.as_fd(), bytes))
            .map_err(|error| Error::system(format!("setting the size of {}", target.display()), error))
    }

    /// Empties `/dev/shm` and every tmpfs but `/dev`, in a sandbox without processes. Mount points stay.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn empty_tmpfs(&self) -> Result<()> {
        for own in OwnTmpfs::all(self.init)?.iter().filter(|own| own.place != Path::new(DEV)) {
            let emptied = mount_points(self.init, &own.place).and_then(|points| {
                let kept = points.iter().filter_map(|point| Some(own.top.join(point.strip_prefix(&own.place).ok()?)));
                empty(&own.top, &Vec::from_iter(kept))
            });
            emptied.map_err(|error| Error::system(format!("emptying {}", own.place.display()), error))?;
        }
        Ok(())
    }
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
