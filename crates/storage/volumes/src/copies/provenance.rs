//! Remembers which directories migd has created. Any other belongs to the user, so losing this record is safe.

use std::{fs, io};

use super::root::Root;
use super::storage::{Storage, create_private_dir};
use crate::files::status::Status;

const EXTENSION: &str = "created";

impl Storage {
    /// Records that migd has created `root` for the volume `id`. `None` deletes that record.
    pub fn set_created(&self, id: &str, root: Option<&Root>) {
        let written = self.own_file(id, EXTENSION).map_err(io::Error::other).and_then(|path| match root {
            Some(root) => create_private_dir(self.directory()).and_then(|()| fs::write(path, identity(root)?)),
            None => fs::remove_file(path),
        });
        if let Some(error) = written.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(volume = id, %error, "can't record the origin of a directory");
        }
    }

    /// Whether `root` is known to be the directory that migd has created for the volume `id`.
    pub fn has_created(&self, id: &str, root: &Root) -> bool {
        let recorded = self.own_file(id, EXTENSION).ok().and_then(|path| fs::read(path).ok());
        recorded.is_some() && recorded == identity(root).ok()
    }
}

/// Tells a directory from another at the same path. Device numbers don't survive a reboot.
fn identity(root: &Root) -> io::Result<Vec<u8>> {
    let status = Status::of(&root.folder)?;
    rmp_serde::to_vec(&(status.inode, status.born)).map_err(io::Error::other)
}
