//! This node's copies of binds. Each is a scratch directory with the name `JOB-BIND-TIME`; that of a file has only it.
//!
//! A copy stays while its job doesn't run, for a start without the origin. A migration deletes the source's, and
//! [`sweep`](crate::binds::sweep) deletes those of removed jobs.

use std::fs::{File, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use api::{Bind, unix_ms};
use daemon_node::ids;
use volumes::{CopyState, FileKind, Item, Location, Selection, Storage, StorageError};

use super::{at, loan};
use crate::files::paths::copy_tree;

/// The extension of the file that makes a copy owed.
pub(crate) const OWED: &str = "owed";

/// The parts of a copy's name.
pub(crate) struct Name<'a> {
    pub job: &'a str,
    pub bind: &'a str,
    /// A later copy has a greater one.
    pub time: &'a str,
}

impl Name<'_> {
    /// `None` for another kind of scratch directory.
    pub(crate) fn parse(name: &str) -> Option<Name<'_>> {
        let name = name.trim_end_matches(Location::VOLATILE);
        let [job, bind, time] = Vec::from_iter(name.split('-')).try_into().ok()?;
        Some(Name { job, bind, time })
    }
}

/// The name of a new copy for the job with this ID.
pub fn new_name(job: &str, bind: &Bind) -> String {
    let suffix = if bind.is_volatile && !loan::is_writable(bind) { Location::VOLATILE } else { "" };
    format!("{job}-{}-{:012x}{:04x}{suffix}", bind.id, unix_ms(), ids::number() & 0xffff)
}

/// The names of the copies of the bind with this ID. It blocks, as do all functions here.
pub(crate) fn of(storage: &Storage, id: &str) -> Vec<String> {
    let mut names = storage.scratch_names();
    names.retain(|name| Name::parse(name).is_some_and(|name| name.bind == id));
    names
}

/// The name of the latest complete copy.
pub(crate) fn latest(storage: &Storage, bind: &Bind) -> Option<String> {
    let is_complete = |name: &String| {
        let source = super::source(storage, &bind.copied_to(name));
        let mark = source.and_then(|source| storage.look_up(&source.canonicalize().map_err(at(&source))?));
        mark.is_ok_and(|found| found.mark.is_some_and(|(_, it)| it.owner == bind.id && it.state == CopyState::Complete))
    };
    newest(of(storage, &bind.id).into_iter().filter(is_complete), String::as_str)
}

/// The item with the latest copy.
pub(crate) fn newest<T>(items: impl IntoIterator<Item = T>, name: fn(&T) -> &str) -> Option<T> {
    items.into_iter().max_by_key(|item| Name::parse(name(item)).map(|name| name.time.to_owned()))
}

/// A hash of the entries' names, owners, modes, sizes and modification times. It may differ between releases.
pub(crate) fn fingerprint(storage: &Storage, bind: &Bind) -> Option<u64> {
    let source = super::source(storage, bind).ok()?.canonicalize().ok()?;
    let ((directory, selection), mut hasher) = (super::tree(bind, &source), DefaultHasher::new());
    for Item { path, status, .. } in storage.open(&Location::directory(directory)).ok()??.scan(&selection).ok()?.iter()
    {
        let version = (status.kind != FileKind::Directory).then_some((status.size, status.modified));
        (path, status.uid, status.gid, status.mode, version).hash(&mut hasher);
    }
    Some(hasher.finish())
}

/// Creates a copy with one file, and returns the path of that.
///
/// # Errors
/// As write(2).
pub(crate) fn create(
    storage: &Storage,
    name: &str,
    mut content: impl Read,
    ((uid, gid), mode, modified): ((u32, u32), u32, SystemTime),
) -> Result<PathBuf, StorageError> {
    let path = create_empty(storage, name)?.join("file");
    let mut write = || {
        let mut file = File::create_new(&path)?;
        io::copy(&mut content, &mut file)?;
        fchown(&file, Some(uid), Some(gid))?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.set_modified(modified)
    };
    write().map_err(at(&path))?;
    Ok(path)
}

/// Creates a copy of a directory of this node.
///
/// # Errors
/// As cp(1). No copy is left then.
pub fn create_from(storage: &Storage, name: &str, origin: &Path) -> Result<(), StorageError> {
    copy_tree(origin, &create_empty(storage, name)?).map_err(at(origin)).inspect_err(|_| delete(storage, name))
}

fn create_empty(storage: &Storage, name: &str) -> Result<PathBuf, StorageError> {
    let location = Location::Scratch(name.to_owned());
    storage.open_or_create(&location)?;
    storage.path(&location)
}

/// Deletes a copy.
pub(crate) fn delete(storage: &Storage, name: &str) {
    if let Err(error) = storage.delete(&Location::Scratch(name.to_owned()), &Selection::all()) {
        tracing::warn!(%error, "can't delete the copy of a bind");
    }
}

/// Deletes all copies of a bind but the one that it names, and those that await their write-back.
pub fn delete_others(storage: &Storage, bind: &Bind) {
    let is_spare = |name: &String| Some(name) != bind.copy.as_ref() && !is_owed(storage, name);
    of(storage, &bind.id).into_iter().filter(is_spare).for_each(|name| delete(storage, &name));
}

/// Whether a copy awaits its write-back.
pub(crate) fn is_owed(storage: &Storage, name: &str) -> bool {
    storage.own_file(name, OWED).is_ok_and(|path| path.exists())
}

/// Deletes a copy when it is dropped.
pub struct Temporary(pub Arc<Storage>, pub String);

impl Drop for Temporary {
    fn drop(&mut self) {
        delete(&self.0, &self.1);
    }
}
