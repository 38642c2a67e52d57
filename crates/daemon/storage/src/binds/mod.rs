//! Binds: files and directories that stay on their node, the *origin*, while their job migrates.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`classify`] | which requested mounts are binds |
//! | [`provide`] | finds the origin or a copy, for a start |
//! | [`transfer`] | copies a bind to another node, outside a migration |
//! | [`copies`] | this node's copies |
//! | [`sweep`] | deletes the copies of removed jobs, and repeats write-backs |
//! | [`merge`] | updates a copy that a job uses |
//! | [`write_back`] | returns a writable file to its origin |
//! | [`spares`] | the copies of small files in a container's definition |
//!
//! The store has no record of a bind, so it may have any number of readers. `plan::binds` has its part of a migration.
//!
//! # Invariants
//!
//! * A read-only origin is never written, marked or deleted.
//! * A migration doesn't change the content that the job sees.
//! * The copy of a writable file is deleted only when the origin, or a file beside it, has its content.
//! * A write-back overwrites the origin only during the [loan](lend) to which its copy belongs.

pub mod classify;
pub mod copies;
mod crash;
pub mod merge;
pub mod provide;
#[cfg(test)]
mod simulation;
pub mod spares;
pub mod sweep;
pub mod transfer;
pub mod write_back;

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::{ApiError, Bind, ErrorKind, NodeAddress};
use daemon_node::node::Node;
use volumes::{Location, Selection, Side, Storage, StorageError};

use crate::context::StorageContext;
use crate::paths;

/// The first letter of a writable bind's ID. The others are hexadecimal digits.
const WRITABLE: char = 'w';

/// The file or directory that a job mounts for a bind on this node.
///
/// # Errors
/// If the copy of a file is missing.
pub(crate) fn source(storage: &Storage, bind: &Bind) -> Result<PathBuf, StorageError> {
    let Some(copy) = &bind.copy else { return Ok(PathBuf::from(&bind.resolved)) };
    let directory = storage.path(&Location::Scratch(copy.clone()))?;
    if !bind.is_file {
        return Ok(directory);
    }
    let file = std::fs::read_dir(&directory).and_then(|mut all| all.next().ok_or(io::ErrorKind::NotFound)?);
    file.map(|file| file.path()).map_err(at(&directory))
}

/// The directory and the entries to copy, for a bind with this source.
pub(crate) fn tree<'a>(bind: &Bind, source: &'a Path) -> (&'a Path, Selection) {
    match source.parent().zip(source.file_name()).filter(|_| bind.is_file) {
        Some((directory, name)) => (directory, Selection::Files([name.as_encoded_bytes().to_vec().into()].into())),
        None => (source, Selection::all()),
    }
}

/// Follows the symbolic links to an origin that is on this node.
///
/// # Errors
/// [`ErrorKind::NotFound`] if it is missing or of another type; [`ErrorKind::Invalid`] if it must not be mounted.
pub(crate) fn resolve(node: &Node, bind: &Bind) -> Result<String, ApiError> {
    let resolved = paths::source_path(&node.paths, &bind.path)?;
    if bind.must_be_shared && Path::new(&resolved) != Path::new(&bind.path) {
        return Err(ApiError::new(ErrorKind::Invalid, "its path leads through a symbolic link"));
    }
    let is_wanted = |found: Metadata| if bind.is_file { found.is_file() } else { found.is_dir() };
    if Path::new(&resolved).metadata().is_ok_and(is_wanted) {
        return Ok(resolved);
    }
    let kind = if bind.is_file { "file" } else { "directory" };
    Err(ApiError::new(ErrorKind::NotFound, format!("node {} has no {kind} {}", node.name, bind.path)))
}

/// Notes in a writable bind that its new copy was made from the origin. `file` is one of the two.
///
/// The base becomes `FINGERPRINT@TIME`. The time is that in the copy's name, and identifies this *loan* of the origin.
pub(crate) fn lend(bind: &mut Bind, file: &Path) {
    let name = bind.copy.as_deref().and_then(copies::Name::parse);
    bind.base = name.map(|name| format!("{}@{}", fingerprint(file).unwrap_or_default(), name.time));
}

/// The owner in the origin's mark during the loan to which this bind's copy belongs.
pub(crate) fn mark_owner(bind: &Bind) -> String {
    loan_owner(bind, base(bind).map(|(_, loan)| loan))
}

/// `ID-TIME`. With only the bind's ID, a repeated write-back would overwrite an origin that a later run has taken.
fn loan_owner(bind: &Bind, loan: Option<&str>) -> String {
    loan.map_or_else(|| bind.id.clone(), |loan| format!("{}-{loan}", bind.id))
}

/// The fingerprint and the loan that [`lend`] has noted.
fn base(bind: &Bind) -> Option<(&str, &str)> {
    bind.base.as_deref()?.split_once('@')
}

/// A file's size and modification time, which its copies have too.
pub(crate) fn fingerprint(file: &Path) -> Option<String> {
    file.metadata().ok().map(|found| format!("{} {}.{:09}", found.len(), found.mtime(), found.mtime_nsec()))
}

pub(crate) fn is_writable(bind: &Bind) -> bool {
    bind.id.starts_with(WRITABLE)
}

/// The names of the copies that this node's jobs have, or had in their last runs.
fn copies_in_use(node: &StorageContext) -> BTreeSet<String> {
    let all = node.jobs.handles().into_iter().map(|(_, handle)| handle.description().storage);
    all.flat_map(|file| Vec::from_iter(file.storage.binds().filter_map(|(_, bind)| bind.copy.clone()))).collect()
}

/// The other nodes that respond.
fn others(node: &Node) -> Vec<NodeAddress> {
    node.members.filter_map(|member| {
        let (name, peer, hops) = (member.record.name.clone(), member.record.peer, member.record.hops.clone());
        // A daemon that has just started has heard from no node yet.
        (name != node.name && (member.last_seen.is_none() || member.is_alive())).then_some(NodeAddress {
            name,
            peer,
            hops,
        })
    })
}

fn at(path: &Path) -> impl Fn(io::Error) -> StorageError + '_ {
    move |source| StorageError::File { side: Side::Local, path: path.to_owned(), source }
}
