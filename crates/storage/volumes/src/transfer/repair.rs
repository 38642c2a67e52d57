//! Saves the files that another program has written to a standby copy, before a transfer replaces them.
//!
//! A file is saved unless the source has one with its content. It goes to `ID.rescued/TIME` among the node's volumes,
//! where `TIME` is that of the copy's mark, so that repeating a repair saves nothing twice. migd never deletes these files.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde_bytes::ByteBuf;

use super::conflict::Conflict;
use super::protocol::{Request, Response, TreeId};
use super::{COMPARE_BATCH, Transfer, stash};
use crate::copies::root::Root;
use crate::copies::storage::{Storage, create_private_dir};
use crate::error::{At, Result, StorageError, is_gone};
use crate::files::content::Digest;
use crate::files::listing::Listing;
use crate::files::scan::Item;
use crate::files::tree::{DirHandle, parent};

impl Transfer {
    /// Lets the transfer replace what other programs have changed in the target's stale copies. Call it first.
    pub fn allow_repairs(&mut self) {
        self.repairs = true;
    }

    /// The directories on the target in which it has saved files since the last call.
    pub fn take_rescued(&mut self) -> Vec<PathBuf> {
        std::mem::take(&mut self.rescued)
    }

    /// The paths of those `changed` files of the target that must be saved. The source's entries are `ours`.
    pub(super) fn plan_rescue(
        &mut self,
        (id, root): (TreeId, &Root),
        ours: &Listing,
        changed: &[Item],
    ) -> Result<std::result::Result<Vec<ByteBuf>, Conflict>> {
        if let Some(conflict) = self.check_unused(root, &changed.iter().cloned().collect())? {
            return Ok(Err(conflict));
        }
        let changed = Vec::from_iter(changed.iter().filter(|item| item.status.holds_data()));
        // A renamed file keeps its mtime, which files that were written together share.
        let places = HashSet::<_>::from_iter(changed.iter().map(|it| (&it.path, it.status.size)));
        let versions = HashSet::<_>::from_iter(changed.iter().map(|it| (it.status.modified, it.status.size)));
        let may_be_twin = |Item { path, status }: &Item| {
            status.holds_data()
                && (places.contains(&(path, status.size)) || versions.contains(&(status.modified, status.size)))
        };
        let digest = |item: Item| root.folder.file(&item.path, false).and_then(|it| Digest::of_file(&it)).ok();
        let known = HashSet::<_>::from_iter(ours.iter().filter(may_be_twin).filter_map(digest));
        let mut unique = Vec::new();
        for batch in changed.chunks(COMPARE_BATCH) {
            let paths = Vec::from_iter(batch.iter().map(|item| ByteBuf::from(item.path.clone())));
            let theirs = match self.connection.call(&Request::Digests(Some(id), paths.clone()))? {
                Response::Digests(theirs) if theirs.len() == paths.len() => theirs,
                _ => return Err(StorageError::unexpected()),
            };
            let is_unique = |(_, digest): &(_, Option<Digest>)| digest.is_none_or(|it| !known.contains(&it));
            unique.extend(paths.into_iter().zip(theirs).filter(is_unique).map(|(path, _)| path));
        }
        Ok(Ok(unique))
    }
}

/// Durably saves files of the copy of the volume `owner`, and returns their directory.
pub(super) fn rescue(storage: &Storage, owner: &str, root: &Root, paths: &[ByteBuf]) -> Result<PathBuf> {
    let marked_ms = root.mark()?.and_then(|mark| mark.since).unwrap_or_default().unix_ms();
    let place = storage.own_file(owner, "rescued")?.join(marked_ms.to_string());
    let folder = create_private_dir(&place).and_then(|()| File::open(&place)).at(|| place.clone())?;
    let folder = DirHandle::of(folder.into(), place.clone());
    for path in paths {
        let original = match root.folder.file(path, false) {
            Err(error) if is_gone(&error) => continue,
            opened => opened.at(|| root.shown(path))?,
        };
        let save = || -> io::Result<()> {
            create_private_dir(&place.join(Path::new(std::ffi::OsStr::from_bytes(parent(path)))))?;
            folder.remove(path)?;
            stash::copy(&original, &folder, path).map(drop)
        };
        save().at(|| folder.shown(path))?;
    }
    rustix::fs::syncfs(&folder).at(|| place.clone())?;
    tracing::warn!(copy = ?root.shown(&[]), ?place, "saved the files that another program has written to a standby copy");
    Ok(place)
}
