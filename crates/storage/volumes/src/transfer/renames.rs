//! Follows the renames of directories in a tracked tree, at a cost that doesn't depend on their content.
//!
//! A directory that an event names is looked up by its inode, which tells where it is now. If the model has its new parent,
//! the model and the target rename it too. Otherwise the round removes its entries, and creates them at the new place.
//!
//! The content of such a directory isn't walked, so every round must get it right although its ancestors are being
//! renamed. Therefore rounds reach directories and files by their inodes ([`crate::files::by_inode`]).

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{Mode, OFlags};

use super::model::{Model, NameId};
use super::protocol::Change;
use crate::copies::root::Root;
use crate::error::{At, Result};
use crate::files::by_inode;
use crate::files::status::{FileId, Status};
use crate::files::tree::{proc_path, random_name};
use crate::tracking::Entries;

/// A directory with fewer entries beneath it is cheaper to recreate, because each rename makes the target's journal sync.
const ENTRIES_MIN: usize = 16;

/// The result of [`follow`].
#[derive(Default)]
pub(super) struct Followed {
    /// The renames for the target, in their order.
    pub changes: Vec<Change>,
    /// The directories whose entries these change.
    pub parents: Vec<FileId>,
    /// The directories that events have named, and that the model has at their places.
    pub confirmed: HashSet<NameId>,
}

/// Renames the model's directories among the changed `entries`, and adds the names that it gives them.
pub(super) fn follow(root: &Root, model: &mut Model, entries: &mut Entries) -> Result<Followed> {
    let named = entries.iter().flat_map(|(above, name)| model.names_of(*above).filter_map(|it| model.child(it, name)));
    let (mut waiting, mut followed) = (Vec::new(), Followed::default());
    for id in named {
        let Some((directory, born)) = model.directory(id) else { continue };
        let place = by_inode::pin(&root.folder, directory, born).at(|| root.shown(&model.path(id)))?;
        waiting.extend(place.and_then(|(pinned, status)| locate(&pinned, &status).ok()?).map(|place| (id, place)));
    }
    // A directory can move beneath its former descendant only after that one has moved out. A small one may yet get a large one.
    loop {
        let count = waiting.len();
        for (id, (above, name)) in std::mem::take(&mut waiting) {
            let parents = Vec::from_iter(model.names_of(above.id()));
            let parents =
                Vec::from_iter(parents.into_iter().filter(|it| model.directory(*it) == Some((above.id(), above.born))));
            match parents[..] {
                _ if parents.iter().any(|parent| model.child(*parent, &name) == Some(id)) => {
                    followed.confirmed.insert(id);
                }
                [parent] if model.is_within(parent, id) || model.beneath(id).nth(ENTRIES_MIN).is_none() => {
                    waiting.push((id, (above, name)));
                }
                [parent] => {
                    let occupant = model.child(parent, &name);
                    // A walk has seen it at both places.
                    if occupant.is_some_and(|it| model.directory(it) == model.directory(id)) {
                        continue;
                    }
                    if let Some(occupant) = occupant {
                        let aside = random_name(".migd-moved-").at(|| root.shown(&[]))?;
                        followed.rename(model, entries, occupant, (parent, aside));
                    }
                    followed.rename(model, entries, id, (parent, name));
                    followed.confirmed.insert(id);
                }
                _ => {}
            }
        }
        if waiting.len() == count || waiting.is_empty() {
            return Ok(followed);
        }
    }
}

impl Followed {
    fn rename(&mut self, model: &mut Model, entries: &mut Entries, id: NameId, (parent, name): (NameId, Vec<u8>)) {
        let from = model.path(id);
        for (above, name) in [model.rename(id, parent, &name), (parent, name)] {
            if let Some((above, _)) = model.directory(above) {
                self.parents.push(above);
                entries.insert((above, name));
            }
        }
        self.confirmed.remove(&id);
        self.changes.push(Change::Rename { from: from.into(), to: model.path(id).into() });
    }
}

/// The parent and the name of a directory; `None` if it is renamed again meanwhile.
fn locate(directory: &File, status: &Status) -> io::Result<Option<(Status, Vec<u8>)>> {
    let above = rustix::fs::openat(directory, c"..", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let path = std::fs::read_link(proc_path(directory))?;
    let name = path.file_name().unwrap_or_default().as_bytes();
    let is_there = !name.is_empty() && Status::at(&above, name)?.id() == status.id();
    Ok(is_there.then_some((Status::of(&above)?, name.to_vec())))
}
