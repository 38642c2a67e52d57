//! Binds: files and directories that stay on their node, the *origin*, while their job migrates.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`classify`] | which requested mounts are binds |
//! | [`provide`] | finds the origin or a copy, for a start |
//! | [`transfer`] | copies a bind to another node, outside a migration |
//! | [`sweep`] | deletes the copies of removed jobs, and repeats write-backs |
//! | [`changes`] | brings an origin's changes to a copy that a job uses |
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
//! * A write-back overwrites the origin only during the [loan](crate::bind_files::loan) to which its copy belongs.

pub mod changes;
pub mod classify;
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
use std::path::Path;

use api::{ApiError, Bind, ErrorKind, NodeAddress};
use daemon_node::node::Node;

use crate::context::StorageContext;
use crate::files::paths;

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
