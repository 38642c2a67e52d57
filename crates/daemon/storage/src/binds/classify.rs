//! Decides which of the paths in a new job's mounts are binds: files, and read-only directories.
//!
//! The exceptions are paths in the job's own volumes, and volumes whose current copy has to be fetched.

use std::path::Path;
use std::sync::Arc;

use api::{ApiError, Bind, ErrorKind, Mount, RequestedSource, StorageRequest};
use daemon_node::node::Node;
use volumes::CopyState;

use crate::bind_files::loan::Access;
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::records;
use crate::files::paths;

/// The part of the node that gets the command. It is the origin of the files, wherever the job starts.
pub fn on_client_node(node: &Node, request: &mut StorageRequest, starts_elsewhere: bool) {
    let all = request.mounts.clone();
    let has_images = request.has_images();
    for mount in &mut request.mounts {
        let RequestedSource::Directory(path) = &mount.source else { continue };
        if is_in_volume(node, path, &all) {
            continue;
        }
        if Path::new(path).is_file() && has_images {
            mount.source = RequestedSource::Bind(Bind::new(&node.name, path, true));
        } else if starts_elsewhere && mount.read_only && Path::new(path).is_dir() {
            request.client_directories.push(Bind::new(&node.name, path, false));
        }
    }
}

/// The mounts with their binds, on the job's node. As in Docker, a missing directory is created.
///
/// # Errors
/// If a path is invalid, or the store doesn't respond.
pub(crate) async fn on_job_node(
    node: &Arc<StorageContext>,
    request: &StorageRequest,
) -> Result<Vec<Mount<RequestedSource>>, ApiError> {
    let mut mounts = request.mounts.clone();
    for mount in &mut mounts {
        match &mount.source {
            RequestedSource::Directory(path) if mount.read_only && !is_in_volume(node, path, &request.mounts) => {
                let resolved = paths::source_path(&node.paths, path)?;
                let found = Path::new(&resolved).metadata();
                if found.as_ref().is_ok_and(|found| !found.is_dir()) || needs_fetch(node, &resolved).await? {
                    continue;
                }
                // An empty directory may be only the mount point of an earlier job's copy.
                let is_missing = std::fs::read_dir(&resolved).map_or(true, |mut entries| entries.next().is_none());
                let clients = request.client_directories.iter().find(|bind| is_missing && bind.path == *path);
                if clients.is_none() {
                    std::fs::create_dir_all(&resolved).map_err(|error| {
                        ApiError::new(ErrorKind::Invalid, format!("can't create {path} on node {}: {error}", node.name))
                    })?;
                }
                let bind = clients.cloned().unwrap_or_else(|| Bind::new(&node.name, path, false));
                mount.source = RequestedSource::Bind(bind);
            }
            _ => {}
        }
        if let RequestedSource::Bind(bind) = &mut mount.source
            && bind.id.is_empty()
        {
            bind.id = if mount.read_only { Access::ReadOnly } else { Access::Writable }.new_id();
        }
    }
    Ok(mounts)
}

/// Whether a path is in one of these mounts' writable directories.
fn is_in_volume(node: &Node, path: &str, mounts: &[Mount<RequestedSource>]) -> bool {
    let Ok(path) = paths::source_path(&node.paths, path) else { return false };
    mounts.iter().filter(|mount| !mount.read_only).any(|mount| {
        let RequestedSource::Directory(outer) = &mount.source else { return false };
        paths::source_path(&node.paths, outer)
            .is_ok_and(|it| Path::new(&path).starts_with(&it) && !Path::new(&it).is_file())
    })
}

/// Whether a directory belongs to a volume that is current on another node.
async fn needs_fetch(node: &Arc<StorageContext>, path: &str) -> Result<bool, ApiError> {
    let owned = path.to_owned();
    let mark = blocking(node, move |node| node.volumes.look_up(Path::new(&owned))).await?.mark.map(|(_, mark)| mark);
    if mark.as_ref().is_some_and(|mark| mark.state != CopyState::Complete) {
        return Ok(true);
    }
    for stored in records::list(&node.store).await?.iter().filter(|stored| !stored.record.is_current_on(&node.name)) {
        let is_it = match &mark {
            Some(mark) => mark.owner == stored.record.id,
            None => {
                stored.record.directory() == Some(path)
                    && records::user_of(&node.store, &stored.record).await?.is_none()
            }
        };
        if is_it {
            return Ok(true);
        }
    }
    Ok(false)
}
