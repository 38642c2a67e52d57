//! Takes a stale directory from its path, so that no program of the node mistakes it for the current data.
//!
//! A *retired* copy of `/srv/db` is named `/srv/db.migd-stale`. A backup or a service that uses the former path fails,
//! also after a reboot and without a daemon. A placeholder at that path would let `tar` succeed, and `rsync --delete`
//! empty its backup.
//!
//! The rest of migd knows the copy by its former path, and lookups find it there. It is *reinstated* before anything
//! changes it or its mark. No record is kept, so there is nothing to recover after a crash.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustix::fs::{CWD, RenameFlags};

use super::mark::CopyState;
use super::retired_path::SUFFIX;
use super::root::Root;
use crate::error::{At, Result};
use crate::files::flags::overriding_flags;
use crate::files::tree::proc_path;

/// Held from the look at a mark or a name until the rename.
static RENAMING: Mutex<()> = Mutex::new(());

impl Root {
    /// Retires a stale directory, unless that would move a mount.
    ///
    /// # Errors
    /// As rename(2).
    pub fn retire(&self) -> Result<()> {
        let _turn = RENAMING.lock().unwrap_or_else(PoisonError::into_inner);
        let (place, is_stale) = (self.place()?, self.mark()?.is_some_and(|mark| mark.state == CopyState::Stale));
        let has_mounts = self.status(&[])?.is_none_or(|it| it.is_mount_root) || !self.mount_points()?.is_empty();
        if !is_stale || has_mounts || self.is_retired(&place) {
            return Ok(());
        }
        let retired = [place.as_os_str().as_bytes(), SUFFIX.as_bytes()].concat();
        rename(&place, OsStr::from_bytes(&retired).as_ref(), RenameFlags::NOREPLACE).at(|| self.shown(&[]))
    }

    /// Durably returns a retired directory to its path, in the place of an empty one.
    ///
    /// # Errors
    /// As rename(2).
    pub fn reinstate(&self) -> Result<()> {
        let _turn = RENAMING.lock().unwrap_or_else(PoisonError::into_inner);
        let (place, path) = (self.place()?, self.shown(&[]));
        match path.file_name().filter(|_| self.is_retired(&place)) {
            Some(name) => rename(&place, &place.with_file_name(name), RenameFlags::empty()).at(|| path),
            None => Ok(()),
        }
    }

    /// Where the tree is now, whether or not it was retired when it was opened.
    fn place(&self) -> Result<PathBuf> {
        std::fs::read_link(proc_path(&self.folder)).at(|| self.shown(&[]))
    }

    fn is_retired(&self, place: &Path) -> bool {
        let former = place.file_name().and_then(|name| name.as_bytes().strip_suffix(SUFFIX.as_bytes()));
        former.is_some() && former == self.shown(&[]).file_name().map(OsStrExt::as_bytes)
    }
}

fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    overriding_flags(&[from, to], || Ok(rustix::fs::renameat_with(CWD, from, CWD, to, flags)?))?;
    host::durable::sync_entry(to)
}
