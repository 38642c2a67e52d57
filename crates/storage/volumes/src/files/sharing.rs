//! Proves that two nodes share a directory.
//!
//! Inode numbers, timestamps and UUIDs are all cloned with a disk image, so they prove nothing. Instead, the source
//! creates a probe file with a random name, the target removes it, and the source must find it gone. Both steps reach
//! the file server, bypassing NFS client caches.

use std::io;

use rustix::fs::{AtFlags, OFlags};

use super::tree::{DirHandle, join, random_name};

const PREFIX: &str = ".migd-probe-";

/// A probe file created by the source, and removed on drop.
pub(crate) struct Probe<'a> {
    top: &'a DirHandle,
    pub path: Vec<u8>,
}

impl<'a> Probe<'a> {
    pub fn create(top: &'a DirHandle, directory: &[u8]) -> io::Result<Probe<'a>> {
        let path = join(directory, &random_name(PREFIX)?);
        top.open_beneath(&path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?;
        Ok(Probe { top, path })
    }

    /// Whether the target has removed it.
    pub fn was_removed(&self) -> bool {
        unlink(self.top, &self.path).is_err_and(|error| crate::error::is_gone(&error))
    }
}

impl Drop for Probe<'_> {
    fn drop(&mut self) {
        // On shared storage the target has already removed it.
        let _ = unlink(self.top, &self.path);
    }
}

/// Removes the probe file on the target. Errors are ignored: the source sees that the file still exists.
pub(crate) fn remove_probe(top: &DirHandle, path: &[u8]) {
    if path.rsplit(|byte| *byte == b'/').next().is_some_and(|name| name.starts_with(PREFIX.as_bytes())) {
        let _ = unlink(top, path);
    }
}

fn unlink(top: &DirHandle, path: &[u8]) -> io::Result<()> {
    let (directory, name) = top.open_parent(path)?;
    Ok(rustix::fs::unlinkat(directory, name, AtFlags::empty())?)
}
