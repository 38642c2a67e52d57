//! Saves the files that another program has written to a standby copy, before a transfer replaces them.
//!
//! A file is saved unless the source has one with its content. It goes to `ID.rescued/TIME` among the node's volumes,
//! where `TIME` is that of the copy's mark, so that repeating a repair saves nothing twice. migd never deletes these files.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde_bytes::ByteBuf;

use super::conflict::Conflict;
use super::protocol::TreeId;
use super::{Transfer, stash};
use crate::content::Digest;
use crate::error::{At, Result, is_gone};
use crate::root::Root;
use crate::scan::Item;
use crate::storage::{Storage, create_private_dir};
use crate::tree::{DirHandle, parent};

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
        ours: &[Item],
        changed: &[&Item],
    ) -> Result<std::result::Result<Vec<ByteBuf>, Conflict>> {
        if let Some(conflict) = self.check_unused(root, changed)? {
            return Ok(Err(conflict));
        }
        let changed = Vec::from_iter(changed.iter().filter(|item| item.status.holds_data()));
        let files = || ours.iter().filter(|item| !changed.is_empty() && item.status.holds_data());
        let by_path = HashMap::<_, _>::from_iter(files().map(|it| ((&it.path, it.status.size), &it.path[..])));
        let by_version =
            HashMap::<_, _>::from_iter(files().map(|it| ((it.status.modified, it.status.size), &it.path[..])));
        let (mut unique, mut twins) = (Vec::new(), HashMap::new());
        for Item { path, status } in changed {
            match by_path.get(&(path, status.size)).or(by_version.get(&(status.modified, status.size))) {
                Some(twin) => drop(twins.insert(&path[..], *twin)),
                None => unique.push(ByteBuf::from(path.clone())),
            }
        }
        let compared = Vec::from_iter(twins.keys().map(|path| ByteBuf::from(*path)));
        let digest = |path: &[u8]| Ok(root.folder.file(twins[path], false).and_then(|it| Digest::of_file(&it)).ok());
        let unequal = self.unequal(Some(id), &compared, usize::MAX, digest)?;
        unique.extend(unequal.into_iter().map(|index| compared[index].clone()));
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
