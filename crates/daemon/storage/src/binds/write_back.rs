//! Returns the copy of a writable file to its origin.
//!
//! While a job has the copy, the origin is marked as stale, so that no other run starts on it. When the run has ended,
//! the copy is *owed*: a file beside it names the origin. That outlives the job, and the copy is deleted only after the
//! origin has confirmed the write-back. If both have changed, the copy is saved beside the origin.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{ApiError, Bind, ErrorKind, JobStorage};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use volumes::{CopyState, Mark, Storage, StorageError, Time};

use super::crash::crash_point;
use super::{others, transfer};
use crate::bind_files::copies::{self, Name, OWED, Temporary, is_owed};
use crate::bind_files::loan::{Fingerprint, Loan, is_writable, mark_owner};
use crate::bind_files::{self, absence_in, at};
use crate::blocking;
use crate::context::StorageContext;
use crate::upkeep::staleness;

/// Makes the copies of a run that has ended owed, and tries to write them back.
///
/// # Errors
/// If that can't be saved.
#[boxed]
pub async fn owe(node: &Arc<StorageContext>, storage: &JobStorage) -> Result<(), ApiError> {
    note_owed(node, storage).await?;
    for (_, bind) in storage.binds().filter(|(_, bind)| is_writable(bind)) {
        let Some(name) = &bind.copy else { continue };
        if let Err(error) = send(node, name).await {
            tracing::warn!(%bind, %error, "can't write the job's file back yet");
        }
    }
    Ok(())
}

/// Makes the copies of a job's last run owed, without waiting for their origins.
///
/// # Errors
/// If that can't be saved.
pub(crate) async fn note_owed(node: &Arc<StorageContext>, storage: &JobStorage) -> Result<(), ApiError> {
    let binds = Vec::from_iter(storage.binds().map(|(_, bind)| bind.clone()).filter(is_writable));
    blocking(node, move |node| binds.iter().try_for_each(|bind| save(&node.volumes, bind))).await
}

/// Gives a new run the copy that the last one has left, if it can't be written back.
///
/// # Errors
/// If the disk fails.
pub(crate) async fn take_back(node: &Arc<StorageContext>, bind: &Bind) -> Result<Option<Bind>, ApiError> {
    let Some(name) = copies::of(&node.volumes, &bind.id).into_iter().find(|name| is_owed(&node.volumes, name)) else {
        return Ok(None);
    };
    if send(node, &name).await.is_ok() {
        return Ok(None);
    }
    let id = bind.id.clone();
    blocking(node, move |node| {
        let _lock = node.volumes.lock(&id)?;
        let Some(owed) = read(&node.volumes, &name)? else { return Ok(None) };
        clear(&node.volumes, &name).map(|()| Some(owed))
    })
    .await
}

/// Writes an owed copy back and deletes it, unless a job runs with it.
///
/// # Errors
/// If the origin's node doesn't confirm that.
pub(crate) async fn send(node: &Arc<StorageContext>, name: &str) -> Result<(), ApiError> {
    let (name, id) = (name.to_owned(), Name::parse(name).map(|name| name.bind.to_owned()).unwrap_or_default());
    let copy = name.clone();
    let (lock, owed) = blocking(node, move |node| Ok((node.volumes.lock(&id)?, read(&node.volumes, &copy)?))).await?;
    let is_used = |job: &Arc<LocalJob>| {
        !matches!(job.status().phase, Phase::Ended(_) | Phase::MovedAway { .. })
            && job.storage().binds().any(|(_, it)| it.copy.as_ref() == Some(&name))
    };
    let Some(bind) = owed.filter(|_| !node.jobs.all().iter().any(is_used)) else { return Ok(()) };
    if bind.is_on(&node.name) {
        store(node, bind.clone(), bind).await?;
    } else {
        let down = || ApiError::new(ErrorKind::Unavailable, format!("node {} doesn't respond", bind.node));
        let origin = others(node).into_iter().find(|other| other.name == bind.node).ok_or_else(down)?;
        let request = request::WriteBack { bind: Box::new(bind), from: node.name.clone() };
        node.peers.request_without_timeout(origin.peer, request).await?;
    }
    blocking(node, move |node| {
        let _lock = lock;
        discard(&node.volumes, &name)
    })
    .await
}

/// The origin's side of [`send`].
///
/// # Errors
/// If the copy can't be had, or the file written.
#[boxed]
pub async fn receive(node: &Arc<StorageContext>, bind: Bind, from: &str) -> Result<(), ApiError> {
    let job = bind.copy.as_deref().and_then(Name::parse).map(|name| name.job).unwrap_or_default();
    let id = bind.id.clone();
    // This keeps the sweep from the new copy, whose job may have been removed.
    let _lock = blocking(node, move |node| node.volumes.lock(&id)).await?;
    let fetched = transfer::fetch(node, job, &bind, from, None).await?;
    let _fetched = fetched.copy.clone().map(|name| Temporary(Arc::clone(&node.volumes), name));
    store(node, bind, fetched).await
}

/// Makes sure that an origin on this node is current, by asking all nodes for the copy if it isn't.
///
/// # Errors
/// If no node returns it.
#[boxed]
pub async fn reclaim(node: &Arc<StorageContext>, request: request::ReclaimFile) -> Result<(), ApiError> {
    let request::ReclaimFile { bind, allow_stale_ms } = request;
    let path = PathBuf::from(super::resolve(node, &bind)?);
    let absent = || {
        let path = path.clone();
        blocking(node, move |node| absence(&node.volumes, &path))
    };
    let Some(mark) = absent().await? else { return Ok(()) };
    let id = mark.owner.split('-').next().unwrap_or_default().to_owned();
    let request = request::ReturnFile { id, saved: Some(bind).filter(|bind| bind.copy.is_some()) };
    // The mark tells whether any of these has succeeded.
    let _ = give_back(node, request.clone()).await;
    for other in others(node) {
        let _ = node.peers.request_without_timeout(other.peer, request.clone()).await;
    }
    let Some(mark) = absent().await? else { return Ok(()) };
    let since_ms = mark.current_at().filter(|_| mark.state == CopyState::Stale).map(Time::unix_ms);
    if staleness::is_allowed(since_ms, allow_stale_ms) {
        let unmark = move |node: &StorageContext| {
            File::open(&path).and_then(|it| node.volumes.mark_file(&it, None)).map_err(at(&path))
        };
        return blocking(node, unmark).await;
    }
    let last_resort = match since_ms.map(staleness::age) {
        Some((age, enough)) => format!("to start on the file as it was {age} ago, add: --allow-stale {enough}"),
        None => "the file is incomplete, so replace it".to_owned(),
    };
    Err(ApiError::new(ErrorKind::Conflict, "a job has taken the file to another node, and has not returned it")
        .hint(format!("stop that job, or bring its node back; or else {last_resort}")))
}

/// Writes back this node's copies of the bind with this ID, unless a job has them.
///
/// # Errors
/// As [`send`].
#[boxed]
pub async fn give_back(node: &Arc<StorageContext>, request: request::ReturnFile) -> Result<(), ApiError> {
    let is_left = |bind: &Bind| bind.copy.as_ref().is_some_and(|name| !super::copies_in_use(node).contains(name));
    if let Some(saved) = request.saved.filter(|bind| bind.id == request.id && is_left(bind)) {
        blocking(node, move |node| save(&node.volumes, &saved)).await?;
    }
    for name in copies::of(&node.volumes, &request.id) {
        send(node, &name).await?;
    }
    Ok(())
}

/// The mark of a file that has left, unless the file was changed since.
pub(crate) fn absence(storage: &Storage, path: &Path) -> Result<Option<Mark>, StorageError> {
    Ok(absence_in(path, &storage.look_up(path)?))
}

/// Makes a copy owed, if it exists.
pub(super) fn save(storage: &Storage, bind: &Bind) -> Result<(), StorageError> {
    let (Some(name), Ok(file)) = (&bind.copy, bind_files::source(storage, bind)) else { return Ok(()) };
    let path = storage.own_file(name, OWED)?;
    let saved = File::open(file).and_then(|file| file.sync_all()).and_then(|()| Ok(host::json::to_vec(bind)?));
    saved.and_then(|json| host::durable::replace(&path, &json)).map_err(at(&path))
}

pub(super) fn read(storage: &Storage, name: &str) -> Result<Option<Bind>, StorageError> {
    let path = storage.own_file(name, OWED)?;
    match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        json => json.and_then(|json| Ok(serde_json::from_slice(&json)?)).map_err(at(&path)),
    }
}

/// Makes a copy no longer owed.
pub(super) fn clear(storage: &Storage, name: &str) -> Result<(), StorageError> {
    let path = storage.own_file(name, OWED)?;
    fs::remove_file(&path).and_then(|()| host::durable::sync_entry(&path)).map_err(at(&path))
}

/// Deletes an owed copy whose write-back the origin has confirmed.
pub(super) fn discard(storage: &Storage, name: &str) -> Result<(), StorageError> {
    clear(storage, name)?;
    // A copy that is left after a crash here is not owed, and so is never used.
    crash_point().map_err(at(storage.directory()))?;
    copies::delete(storage, name);
    Ok(())
}

/// Writes the content of `local`, a copy on this node, to the origin of `bind`.
async fn store(node: &Arc<StorageContext>, bind: Bind, local: Bind) -> Result<(), ApiError> {
    let beside = blocking(node, move |node| apply(&node.volumes, &bind, &local));
    if let Some(beside) = beside.await? {
        tracing::warn!(path = %beside.display(), "a job and the node have both changed a file; this is the job's version");
        node.events.emit(api::Event::of_node("set_aside", &node.name).with("path", beside.display()));
    }
    Ok(())
}

/// The file operations of [`store`]. Returns the file beside the origin, if the content is saved there.
pub(super) fn apply(storage: &Storage, bind: &Bind, local: &Bind) -> Result<Option<PathBuf>, StorageError> {
    let (origin, owner) = (PathBuf::from(&bind.resolved), mark_owner(bind));
    let copy = bind_files::source(storage, local)?;
    if absence(storage, &origin)?.is_some_and(|mark| mark.owner == owner) {
        // In place, because other containers may have the file mounted.
        let overwrite = || {
            let file = File::options().write(true).open(&origin)?;
            storage.mark_file(&file, Some((&owner, CopyState::Partial)))?;
            write(&copy, &file)?;
            crash_point()?;
            storage.mark_file(&file, None)
        };
        return overwrite().map(|()| None).map_err(at(&origin));
    }
    let is_unchanged = Loan::of(bind).and_then(|loan| loan.base).is_some_and(|it| Fingerprint::of(&copy) == Some(it));
    if is_unchanged || storage.digest(&origin)? == storage.digest(&copy)? {
        return Ok(None);
    }
    let time = bind.copy.as_deref().and_then(Name::parse).map(|name| name.time).unwrap_or_default();
    let beside = PathBuf::from(format!("{}.migd-{time}", bind.resolved));
    let mut options = File::options();
    let options = options.write(true).create(true).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);
    let saved = options.open(&beside).and_then(|file| write(&copy, &file));
    saved.and_then(|()| host::durable::sync_entry(&beside)).map_err(at(&beside))?;
    Ok(Some(beside))
}

/// Durably gives `file` the content and attributes of the file at `from`.
fn write(from: &Path, mut file: &File) -> io::Result<()> {
    crash_point()?;
    let mut from = File::open(from)?;
    let model = from.metadata()?;
    let length = io::copy(&mut from, &mut file)?;
    crash_point()?;
    file.set_len(length)?;
    fchown(file, Some(model.uid()), Some(model.gid()))?;
    file.set_permissions(model.permissions())?;
    file.set_modified(model.modified()?)?;
    file.sync_all()
}
