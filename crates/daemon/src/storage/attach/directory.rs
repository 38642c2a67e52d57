//! Maps a host directory to its volume, and detects directories that are stale copies.
//!
//! A directory's mark names its volume. An unmarked directory is assumed to be the unused volume with the same path, so
//! that a job started on another node finds its data. If a job uses that volume, the directory becomes a separate
//! volume.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{ApiError, ErrorKind, RunRequest, User, unix_ms};
use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use volumes::{CopyState, Mark};

use super::{blocking, fetch, list, put, refuse_if_used, user_of};
use crate::ids;
use crate::migration::obstacles::quoted;
use crate::node::Node;
use crate::storage::copies;

/// Held while a directory is looked up and recorded, so that concurrent commands don't create two volumes for it.
static LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The volume for a new job's directory. If there is none, records a new one, and creates the directory for `user` if
/// necessary.
///
/// # Errors
/// If the directory overlaps another volume, is a stale copy of an unknown volume, or matches several volumes.
pub async fn find(
    node: &Arc<Node>,
    path: &str,
    allow_stale_ms: Option<u64>,
    user: Option<&User>,
) -> Result<StoredVolume, ApiError> {
    let _alone = LOCK.lock().await;
    let (mut same_path, mark) = look_up(node, path).await?;
    let stored = match take_own(node, &mut same_path, mark.as_ref()) {
        Some(stored) => stored,
        None => {
            let mut idle = Vec::new();
            for stored in same_path {
                if mark.is_none() && user_of(&node.store, &stored.record).await?.is_none() {
                    idle.push(stored);
                }
            }
            match idle.len() {
                0 => {
                    refuse_orphan(node, path, mark.as_ref(), allow_stale_ms)?;
                    put(&node.store, None, &new(node, path)?).await?
                }
                1 => idle.remove(0),
                _ => {
                    let places: Vec<_> = idle
                        .iter()
                        .map(|stored| format!("{} on node {}", &stored.record.id[..12], stored.record.node))
                        .collect();
                    let message = format!("several volumes have the path {path}: {}", places.join(", "));
                    return Err(ApiError::new(ErrorKind::Ambiguous, message)
                        .hint("start the job on one of those nodes, or forget the others: migd volume rm ID"));
                }
            }
        }
    };
    if stored.record.node == node.name && !Path::new(path).exists() {
        let (uid, gid) = (user.map(|user| user.uid), user.map(|user| user.gid));
        let created = std::fs::create_dir_all(path).and_then(|()| std::os::unix::fs::chown(path, uid, gid));
        created.map_err(|error| {
            ApiError::new(ErrorKind::Invalid, format!("can't create {path} on node {}: {error}", node.name))
        })?;
    }
    Ok(stored)
}

/// The volume that a directory becomes for a job that is using it already.
///
/// # Errors
/// If the directory is missing, overlaps another volume, or is a stale copy.
pub async fn of_running_job(node: &Arc<Node>, path: &str) -> Result<VolumeRecord, ApiError> {
    if !Path::new(path).is_dir() {
        return Err(ApiError::new(ErrorKind::Conflict, format!("{path} is not a directory on node {}", node.name)));
    }
    let (mut same_path, mark) = look_up(node, path).await?;
    let Some(stored) = take_own(node, &mut same_path, mark.as_ref()) else { return new(node, path) };
    refuse_if_used(&node.store, &stored.record).await?;
    if !stored.record.is_current_on(&node.name) {
        let message =
            format!("{path} on node {} is a stale copy of a volume that is on node {}", node.name, stored.record.node);
        return Err(
            ApiError::new(ErrorKind::Conflict, message).hint(format!("restart the job with: migd run -v {path}"))
        );
    }
    Ok(stored.record.moved_to(&node.name))
}

/// The stale copies on this node, which must be hidden from a new job.
///
/// # Errors
/// If the job's working directory or one of its arguments lies in one, or in any directory that is marked as stale.
pub async fn stale_copies(
    node: &Arc<Node>,
    request: &RunRequest,
    mounts: Vec<PathBuf>,
) -> Result<Vec<PathBuf>, ApiError> {
    let volumes = list(&node.store).await?;
    let words = request.argv.iter().flat_map(|argument| argument.split([' ', '=', '\'', '"', '\n', ';', '<', '>']));
    let named: Vec<PathBuf> =
        words.filter(|word| word.starts_with('/')).take(256).chain([&*request.cwd]).map(Into::into).collect();
    let (stale, used) = blocking(node, move |node| {
        let old = volumes.iter().filter(|stored| copies::has_old_directory(&node.storage, &node.name, &stored.record));
        let stale: Vec<PathBuf> = old.map(|stored| stored.record.name().into()).collect();
        let marked = |path: &Path| {
            let (depth, mark) = node.storage.look_up(path).ok()?.mark?;
            let root: PathBuf = path.components().take(depth + 1).collect();
            (root.is_dir() && (mark.state != CopyState::Complete || stale.contains(&root))).then_some(root)
        };
        // An argument on a file server that doesn't respond must not hang the start. A stale volume there is hidden all
        // the same.
        let remote = volumes::remote_mounts().unwrap_or_default();
        let local = named.into_iter().filter(|path| !remote.iter().any(|mount| path.starts_with(mount)));
        let named = local.filter_map(|path| path.ancestors().find_map(|above| above.canonicalize().ok()));
        let used =
            named.filter(|path| !mounts.iter().any(|mount| path.starts_with(mount))).find_map(|path| marked(&path));
        Ok((stale, used))
    })
    .await?;
    let Some(used) = used else { return Ok(stale) };
    let message = format!("{} on node {} is a stale copy of a volume", used.display(), node.name);
    Err(ApiError::new(ErrorKind::Conflict, message)
        .hint(format!("to get the current copy first, add: -v {}", quoted(&used))))
}

/// The volumes that have this path, and the directory's mark.
async fn look_up(node: &Arc<Node>, path: &str) -> Result<(Vec<StoredVolume>, Option<Mark>), ApiError> {
    let (owned, depth) = (PathBuf::from(path), Path::new(path).components().count() - 1);
    let mark = blocking(node, move |node| node.storage.look_up(&owned)).await?.mark;
    let (same_path, others): (Vec<_>, Vec<_>) =
        list(&node.store).await?.into_iter().partition(|stored| stored.record.directory() == Some(path));
    let overlaps = |StoredVolume { record, .. }: &&StoredVolume| {
        let is_here =
            record.is_current_on(&node.name) || mark.as_ref().is_some_and(|(_, mark)| mark.owner == record.id);
        is_here
            && record
                .directory()
                .is_some_and(|other| Path::new(other).starts_with(path) || Path::new(path).starts_with(other))
    };
    if let Some(StoredVolume { record, .. }) = others.iter().find(overlaps) {
        let message = format!("{path} overlaps the volume {} on node {}", record.name(), node.name);
        let hint = format!("use that volume, or forget it, which keeps its files: migd volume rm {}", &record.id[..12]);
        return Err(ApiError::new(ErrorKind::Conflict, message).hint(hint));
    }
    Ok((same_path, mark.filter(|(marked, _)| *marked == depth).map(|(_, mark)| mark)))
}

/// The volume that the mark names; without a mark, the one that is current on this node.
fn take_own(node: &Node, volumes: &mut Vec<StoredVolume>, mark: Option<&Mark>) -> Option<StoredVolume> {
    let marked = volumes.iter().position(|stored| mark.is_some_and(|mark| mark.owner == stored.record.id));
    let is_old = mark.is_some_and(|mark| mark.state != CopyState::Complete);
    let current = || volumes.iter().position(|stored| !is_old && stored.record.is_current_on(&node.name));
    marked.or_else(current).map(|index| volumes.swap_remove(index))
}

/// Refuses a stale or partial copy whose volume has no record, such as one left by a job of release 0.2.
fn refuse_orphan(node: &Node, path: &str, mark: Option<&Mark>, allow_stale_ms: Option<u64>) -> Result<(), ApiError> {
    let Some(mark) = mark.filter(|mark| mark.state != CopyState::Complete) else { return Ok(()) };
    let since_ms = mark.since.filter(|_| mark.state == CopyState::Stale).map(volumes::Time::unix_ms);
    fetch::allow_stale(&format!("{path} has moved to another node"), &node.name, since_ms, allow_stale_ms).map_err(
        |error| {
            if since_ms.is_some() {
                error
            } else {
                error.hint(format!("move it away: mv {0} {0}.old", quoted(Path::new(path))))
            }
        },
    )
}

fn new(node: &Node, path: &str) -> Result<VolumeRecord, ApiError> {
    let id = ids::new_volume().map_err(ApiError::internal)?;
    Ok(VolumeRecord::new(id, VolumeKind::Directory { path: path.to_owned() }, node.name.clone(), unix_ms()))
}
