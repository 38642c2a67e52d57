//! Maps a host directory to its volume, and detects directories that are stale copies.
//!
//! A directory's mark names its volume. An unmarked directory is assumed to be the unused volume with the same path, so
//! that a job started on another node finds its data. If a job uses that volume, the directory becomes a separate
//! volume.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use api::{ApiError, ErrorKind, RunRequest, User, unix_ms};
use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::task::boxed;
use daemon_node::{ids, obstacles};
use host::text::ShellWord;
use tokio::sync::watch;
use volumes::{CopyState, Mark};

use crate::context::StorageContext;
use crate::copies::records::{list, refuse_if_used, user_of};
use crate::files::paths;
use crate::upkeep::retirement::overlap;
use crate::upkeep::{staleness, unclaimed};
use crate::{blocking, copies};

static RESERVED: LazyLock<watch::Sender<Vec<String>>> = LazyLock::new(watch::Sender::default);

/// Held from the lookup of directories until they are recorded, so that concurrent commands don't create two volumes
/// for one.
#[derive(Debug)]
pub(crate) struct Reservation(Vec<String>);

impl Reservation {
    /// Waits until no other reservation overlaps these paths.
    pub(crate) async fn new(paths: Vec<String>) -> Reservation {
        let mut changes = RESERVED.subscribe();
        let reserve = |reserved: &mut Vec<String>| {
            let is_free = !reserved.iter().any(|other| paths.iter().any(|path| overlap(path, other)));
            reserved.extend(paths.iter().filter(|_| is_free).cloned());
            is_free
        };
        while !RESERVED.send_if_modified(reserve) {
            changes.changed().await.expect("the sender is static");
        }
        Reservation(paths)
    }

    /// Whether it covers this directory or a part of it.
    pub(crate) fn overlaps(&self, path: &str) -> bool {
        self.0.iter().any(|own| overlap(own, path))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        RESERVED.send_modify(|reserved| reserved.retain(|path| !self.0.contains(path)));
    }
}

/// The volume for a new job's directory; `None` if the directory is to become a new one.
///
/// # Errors
/// If the directory overlaps another volume, is a stale copy of an unknown volume, or matches several volumes.
pub(crate) async fn find(
    node: &Arc<StorageContext>,
    path: &str,
    allow_stale_ms: Option<u64>,
) -> Result<Option<StoredVolume>, ApiError> {
    let (mut same_path, mark) = look_up(node, path).await?;
    if let Some(stored) = take_own(node, &mut same_path, mark.as_ref()) {
        return Ok(Some(stored));
    }
    refuse_orphan(node, path, mark.as_ref(), allow_stale_ms)?;
    let mut idle = Vec::new();
    for stored in same_path {
        if mark.is_none() && user_of(&node.store, &stored.record).await?.is_none() {
            idle.push(stored);
        }
    }
    if idle.len() < 2 {
        return Ok(idle.pop());
    }
    let places = Vec::from_iter(idle.iter().map(|it| format!("{:.12} on node {}", it.record.id, it.record.node)));
    let message = format!("several volumes have the path {path}: {}", places.join(", "));
    Err(ApiError::new(ErrorKind::Ambiguous, message)
        .hint("start the job on one of those nodes, or forget the others: migd volume rm ID"))
}

/// Creates the directory of a volume for `user` if it is missing, and marks it unless it has a mark. Returns the
/// directories that it has created, innermost first.
///
/// # Errors
/// As mkdir(2).
pub(crate) async fn create(
    node: &Arc<StorageContext>,
    volume: &VolumeRecord,
    user: Option<&User>,
) -> Result<Vec<PathBuf>, ApiError> {
    let (path, volume) = (volume.name(), volume.clone());
    let missing = Vec::from_iter(Path::new(path).ancestors().take_while(|it| !it.exists()).map(Path::to_owned));
    let is_created = !missing.is_empty();
    if is_created {
        let (uid, gid) = (user.map(|user| user.uid), user.map(|user| user.gid));
        let created = std::fs::create_dir_all(path).and_then(|()| std::os::unix::fs::chown(path, uid, gid));
        created.map_err(|error| {
            ApiError::new(ErrorKind::Invalid, format!("can't create {path} on node {}: {error}", node.name))
        })?;
    }
    blocking(node, move |node| {
        if let Some(root) = node.volumes.open(&copies::location(&volume))?
            && root.mark()?.is_none()
        {
            node.volumes.set_created(&volume.id, is_created.then_some(&root));
            copies::adopt(&node.volumes, &volume, &root)?;
        }
        Ok(missing)
    })
    .await
}

/// Refuses to put an empty volume in the place of a surviving copy.
///
/// # Errors
/// If the directory is marked, or overlaps a volume.
pub(crate) async fn require_unmarked(node: &Arc<StorageContext>, path: &str) -> Result<(), ApiError> {
    if look_up(node, path).await?.1.is_none() {
        return Ok(());
    }
    let message = format!("{path} on node {} holds a copy of a volume, which an empty one doesn't replace", node.name);
    Err(ApiError::new(ErrorKind::Conflict, message).hint(move_away(node, path)))
}

/// The volume that a directory becomes for a job that is using it already.
///
/// # Errors
/// If the directory is missing, overlaps another volume, or is a stale copy.
pub(crate) async fn of_running_job(node: &Arc<StorageContext>, path: &str) -> Result<VolumeRecord, ApiError> {
    if !Path::new(path).is_dir() {
        return Err(ApiError::new(ErrorKind::Conflict, format!("{path} is not a directory on node {}", node.name)));
    }
    let (mut same_path, mark) = look_up(node, path).await?;
    let Some(stored) = take_own(node, &mut same_path, mark.as_ref()) else { return new(node, path) };
    refuse_if_used(&node.store, &stored.record).await?;
    if !stored.record.is_current_on(&node.name) {
        let message =
            format!("{path} on node {} is a stale copy of a volume that is on node {}", node.name, stored.record.node);
        return Err(ApiError::new(ErrorKind::Conflict, message)
            .hint(format!("restart the job with: migd run -v {}", ShellWord(&path))));
    }
    Ok(stored.record.moved_to(&node.name))
}

/// The stale copies on this node, which must be hidden from a new job.
///
/// # Errors
/// If the job's working directory or one of its arguments lies in one, or in any directory that is marked as stale.
#[boxed]
pub async fn stale_copies(
    node: &Arc<StorageContext>,
    request: &RunRequest,
    storage: &api::JobStorage,
) -> Result<Vec<PathBuf>, ApiError> {
    let mut volumes = list(&node.store).await?;
    // The job's own copies are about to become current.
    volumes.retain(|stored| storage.volumes().all(|own| own.id != stored.record.id));
    let targets = storage.mounts.iter().map(|mount| mount.target.as_str());
    let mounts =
        Vec::from_iter(targets.chain(storage.volumes().filter_map(VolumeRecord::directory)).map(PathBuf::from));
    let words = request.argv.iter().flat_map(|argument| argument.split([' ', '=', '\'', '"', '\n', ';', '<', '>']));
    let named: Vec<PathBuf> =
        words.filter(|word| word.starts_with('/')).take(256).chain([&*request.cwd]).map(Into::into).collect();
    let (stale, used) = blocking(node, move |node| {
        let old = volumes.iter().filter(|stored| copies::has_old_directory(&node.volumes, &node.name, &stored.record));
        let stale: Vec<PathBuf> = old.map(|stored| stored.record.name().into()).collect();
        let marked = |path: &Path| {
            let (depth, mark) = node.volumes.look_up(path).ok()?.mark?;
            let root: PathBuf = path.components().take(depth + 1).collect();
            (node.volumes.place_of(&root).is_dir() && (mark.state != CopyState::Complete || stale.contains(&root)))
                .then_some(root)
        };
        // An argument on a file server that doesn't respond must not hang the start. A stale volume there is hidden all
        // the same.
        let remote = volumes::remote_mounts().unwrap_or_default();
        let local = named.into_iter().filter(|path| !remote.iter().any(|mount| path.starts_with(mount)));
        let named = local.filter_map(|path| paths::canonical(path.to_str()?).ok().map(PathBuf::from));
        let used =
            named.filter(|path| !mounts.iter().any(|mount| path.starts_with(mount))).find_map(|path| marked(&path));
        Ok((stale, used))
    })
    .await?;
    let Some(used) = used else { return Ok(stale) };
    let message = format!("{} on node {} is a stale copy of a volume", used.display(), node.name);
    Err(ApiError::new(ErrorKind::Conflict, message)
        .hint(format!("a job gets the current copy if it is created with: migd run -v {}", ShellWord(&used))))
}

/// The volumes that have this path, and the directory's mark.
async fn look_up(node: &Arc<StorageContext>, path: &str) -> Result<(Vec<StoredVolume>, Option<Mark>), ApiError> {
    unclaimed::settle(node).await;
    let (owned, depth) = (PathBuf::from(path), Path::new(path).components().count() - 1);
    let mark = blocking(node, move |node| node.volumes.look_up(&owned)).await?.mark;
    let (same_path, others): (Vec<_>, Vec<_>) =
        list(&node.store).await?.into_iter().partition(|stored| stored.record.directory() == Some(path));
    let overlaps = |StoredVolume { record, .. }: &&StoredVolume| {
        let is_here =
            record.is_current_on(&node.name) || mark.as_ref().is_some_and(|(_, mark)| mark.owner == record.id);
        is_here && record.directory().is_some_and(|other| overlap(path, other))
    };
    if let Some(StoredVolume { record, .. }) = others.iter().find(overlaps) {
        let message = format!("{path} overlaps the volume {} on node {}", record.name(), node.name);
        let hint = format!(
            "use that volume, or forget it, which keeps its files on node {}: migd volume rm {:.12}",
            record.node, record.id
        );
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
fn refuse_orphan(
    node: &StorageContext,
    path: &str,
    mark: Option<&Mark>,
    allow_stale_ms: Option<u64>,
) -> Result<(), ApiError> {
    let Some(mark) = mark.filter(|mark| mark.state != CopyState::Complete) else { return Ok(()) };
    let since_ms = mark.current_at().filter(|_| mark.state == CopyState::Stale).map(volumes::Time::unix_ms);
    if staleness::is_allowed(since_ms, allow_stale_ms) {
        return Ok(());
    }
    let (state, hint) = match since_ms.map(staleness::age) {
        Some((age, enough)) => (
            format!("the stale copy on node {} is {age} old", node.name),
            format!("to start on that copy and lose all later changes, add: --allow-stale {enough}"),
        ),
        None => (format!("node {} has no complete copy", node.name), move_away(node, path)),
    };
    Err(ApiError::new(ErrorKind::Conflict, format!("{path} has moved to another node, and {state}")).hint(hint))
}

pub(crate) fn move_away(node: &StorageContext, path: &str) -> String {
    format!("move it away on node {}: {}", node.name, obstacles::move_away(&node.volumes.place_of(Path::new(path))))
}

/// The record of a new volume, which the store doesn't have yet.
///
/// # Errors
/// Without entropy.
pub(crate) fn new(node: &Node, path: &str) -> Result<VolumeRecord, ApiError> {
    let id = ids::new_volume().map_err(ApiError::internal)?;
    Ok(VolumeRecord::new(id, VolumeKind::Directory { path: path.to_owned() }, node.name.clone(), unix_ms()))
}
