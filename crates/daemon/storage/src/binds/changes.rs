//! Brings the changes of a read-only origin to a copy that a job uses.
//!
//! The job's node asks, and passes the [`OriginState`] of the previous response. If the origin is no longer in that state, it
//! sends the entries that differ to a new scratch directory, from which they are [merged](super::merge). So neither node
//! keeps anything that a restart of its daemon or a migration could lose.

use std::collections::HashSet;
use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{ApiError, Bind, ErrorKind, FilePath, unix_ms};
use daemon_node::peer::protocol::Arriving;
use daemon_node::peer::protocol::storage::{BindChanges, OriginState};
use daemon_node::peer::request;
use daemon_node::release::Feature;
use daemon_node::task::boxed;
use volumes::transfer::Transfer;
use volumes::{Item, Location, Status, Storage, StorageError, Time};

use super::merge;
use crate::bind_files::copies::{self, Temporary};
use crate::bind_files::{self, at};
use crate::blocking;
use crate::context::StorageContext;
use crate::link::connection;

/// A change that a walk has missed has a `ctime` that is at most this much before the walk.
const CLOCK_MARGIN_MS: u64 = 3000;

/// Entries that have arrived for a copy. Dropping this deletes them.
pub struct Changes {
    arrived: Temporary,
    removed: Vec<FilePath>,
}

impl Changes {
    /// Updates the copy of `bind`, except for the job's `mount_points` in it, which are relative. It blocks.
    ///
    /// # Errors
    /// As rename(2).
    pub fn apply(self, bind: &Bind, mount_points: &[PathBuf]) -> Result<(), StorageError> {
        let Changes { arrived: Temporary(storage, name), removed } = &self;
        let place = |name: &str| storage.path(&Location::Scratch(name.to_owned()));
        let (from, to) = (place(name)?, place(bind.copy.as_deref().unwrap_or_default())?);
        let mount_points = Vec::from_iter(mount_points.iter().map(|point| to.join(point)));
        let removed = HashSet::<_>::from_iter(removed.iter().map(|path| to.join(&**path)));
        merge::merge(&from, &to, &mount_points, &|path| bind.is_file || removed.contains(path)).map_err(at(&to))
    }
}

/// Gets what has changed at the origin of a bind of the job with this ID, if anything.
///
/// # Errors
/// If the origin is unavailable, or its node runs release 0.5.
#[boxed]
pub async fn fetch(
    node: &Arc<StorageContext>,
    job: &str,
    bind: &Bind,
    known: Option<OriginState>,
) -> Result<(OriginState, Option<Changes>), ApiError> {
    let unavailable = |why| ApiError::new(ErrorKind::Unavailable, format!("node {} {why}", bind.node));
    let origin = super::others(node).into_iter().chain([node.address()]).find(|it| it.name == bind.node);
    let peer = origin.ok_or_else(|| unavailable("doesn't respond"))?.peer;
    if !node.peers.features(peer).await?.has(Feature::BindChanges) {
        return Err(unavailable("runs an earlier release"));
    }
    let (copy, own) = (copies::new_name(job, bind), bind.clone());
    let modified_ms = blocking(node, move |node| {
        let path = bind_files::source(&node.volumes, &own)?;
        // An origin loses the copy's entries after that time. A mount point may have been made in the same clock tick.
        let has_entries = path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        let earliest = |status: Status| status.modified.unix_ms().saturating_add(has_entries.into());
        node.volumes.look_up(&path).map(|found| found.status.map_or(0, earliest))
    })
    .await?;
    let request = request::SendBindChanges {
        bind: Box::new(bind.clone()),
        to: node.address(),
        copy: copy.clone(),
        known,
        modified_ms,
    };
    let BindChanges { state, removed } = node.peers.request_without_timeout(peer, request).await?;
    Ok((state, removed.map(|removed| Changes { arrived: Temporary(Arc::clone(&node.volumes), copy), removed })))
}

/// The origin's side of [`fetch`].
///
/// # Errors
/// [`ErrorKind::NotFound`] if the origin is missing.
#[boxed]
pub async fn send(node: &Arc<StorageContext>, request: request::SendBindChanges) -> Result<BindChanges, ApiError> {
    let request::SendBindChanges { bind, to, copy, known, modified_ms } = request;
    // As for a bind mount, a symbolic link in the path counts only when the job starts.
    let own = Bind { path: bind.resolved.clone(), ..(*bind).clone() };
    let source = PathBuf::from(super::resolve(node, &own)?);
    let walked = source.clone();
    let (state, empty) = blocking(node, move |node| state_of(&node.volumes, &own, &walked)).await?;
    let is_same_file = known.is_some_and(|known| known.top == state.top);
    // The directory that was copied had been created by then, and emptying it has changed it since.
    let was_copied =
        |it: Status| it.born.is_some_and(|born| (born.unix_ms()..=it.modified.unix_ms()).contains(&modified_ms));
    if empty.is_some_and(|empty| !is_same_file && !was_copied(empty)) {
        // A job on this node would keep its files, too.
        let message = format!("{bind} is empty, and may be the mount point of a missing disk");
        return Err(ApiError::new(ErrorKind::NotFound, message));
    }
    if known.is_some_and(|known| known.fingerprint.is_some() && known.fingerprint == state.fingerprint) {
        return Ok(BindChanges { state, removed: None });
    }
    // A file can change without its size and mtime, and so can all files of a directory that was replaced.
    let since = known.map(|known| Time::from_unix_ms(if is_same_file { known.since_ms } else { 0 }));
    let (link, _) = connection::open(&node.peers, &to, request::Storage(Arriving::default())).await?;
    let removed = blocking(node, move |node| {
        let mut transfer = Transfer::new(link, &node.volumes);
        let sent = copy_changes(&mut transfer, &bind, &source, &copy, since);
        if sent.is_ok() {
            transfer.commit()
        } else {
            transfer.abort()
        }
        sent
    });
    Ok(BindChanges { state, removed: removed.await? })
}

fn copy_changes(
    transfer: &mut Transfer,
    bind: &Bind,
    source: &Path,
    copy: &str,
    since: Option<Time>,
) -> Result<Option<Vec<FilePath>>, StorageError> {
    let (base, is_recent) =
        (bind.copy.as_deref().unwrap_or_default(), |it: &Status| since.is_some_and(|since| it.changed >= since));
    let Some(removed) = transfer.plan_changes(&bind.id, bind_files::tree(bind, source), (base, copy), is_recent)?
    else {
        return Ok(None);
    };
    if !transfer.shortages().is_empty() {
        return Err(at(source)(std::io::ErrorKind::StorageFull.into()));
    }
    transfer.disable_tracking();
    // A file that vanishes meanwhile fails this, and the next request finds the new state.
    transfer.last_round()?;
    Ok(Some(removed.into_iter().map(|path| FilePath(OsString::from_vec(path).into())).collect()))
}

/// The state of an origin, and its status if it is an empty directory.
fn state_of(storage: &Storage, bind: &Bind, source: &Path) -> Result<(OriginState, Option<Status>), StorageError> {
    let ((directory, selection), now, since_ms) = (bind_files::tree(bind, source), Time::now(), unix_ms());
    let root = storage.open(&Location::directory(directory))?;
    let root = root.ok_or_else(|| at(source)(std::io::ErrorKind::NotFound.into()))?;
    let (mut hasher, mut top, mut count, mut is_settled) = (DefaultHasher::new(), None, 0, true);
    root.walk(&selection, |Item { path, status }| {
        (path, status.device, status.inode, status.size, status.changed).hash(&mut hasher);
        top.get_or_insert(status);
        (count, is_settled) = (count + 1, is_settled && (status.is_settled(now) || status.changed > Time::now()));
        Ok(())
    })?;
    let (fingerprint, since_ms) = (is_settled.then(|| hasher.finish()), since_ms.saturating_sub(CLOCK_MARGIN_MS));
    let state = OriginState { fingerprint, top: top.map_or((0, 0), |it| (it.device, it.inode)), since_ms };
    Ok((state, top.filter(|_| count == 1 && !bind.is_file)))
}
