//! `migd volume import`.
//!
//! A managed volume is replaced by a new one with its name, which stopped jobs then use. That needs no copy of the old
//! one, so it also works after the loss of its node. The old data is kept under another name or path.

use std::fs;
use std::path::PathBuf;

use api::archive::{ArchiveEvent, ArchiveOutcome};
use api::{ApiError, ErrorKind};
use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::peer::request;
use volumes::StorageError;

use super::incoming::Incoming;
use super::session::Session;
use crate::attach::Size;
use crate::context::StorageContext;
use crate::copies::{self, records};
use crate::upkeep::replaced;
use crate::upkeep::users::Users;
use crate::{commands, deletion};

/// The node with the volume's current copy, or this one if there is none or it is down.
pub async fn node_for(node: &Node, selector: &str) -> Result<String, ApiError> {
    let Some(volume) = find(node, selector).await?.map(|stored| stored.record) else { return Ok(node.name.clone()) };
    let is_lost = match node.members.get(&volume.node) {
        _ if volume.node == node.name || volume.directory().is_some() => false,
        Some(holder) => node.peers.request(holder.peer, request::Ping).await.is_err(),
        None => true,
    };
    Ok(if is_lost { node.name.clone() } else { volume.node })
}

/// Handles [`api::archive::ArchiveRequest::Import`].
pub fn import(
    session: &Session,
    selector: &str,
    from: Option<&str>,
    size_bytes: Option<u64>,
    replace: bool,
) -> Result<ArchiveOutcome, ApiError> {
    let node = &session.node;
    let before = session.wait(find(node, selector))?;
    let old = before.as_ref().map(|stored| &stored.record);
    let name = old.map_or(selector, VolumeRecord::name);
    let (action, from) = (format!("import volume {name}"), (from.unwrap_or(name), from.is_some()));
    old.map_or(Ok(()), |old| check(session, &action, old, replace))?;
    if let Some(old) = old.filter(|old| old.directory().is_some()) {
        if size_bytes.is_some() {
            return Err(session.failed(&action, "a directory has no size").hint("omit --size"));
        }
        let incoming = Incoming::directory(session, &action, old.clone())?;
        incoming.fill(from, &[])?;
        let kept = PathBuf::from(format!("{name}.before-import-{}", api::unix_ms()));
        // Only an empty directory can be removed.
        if incoming.commit_directory(before.as_ref(), &kept)? && fs::remove_dir(&kept).is_err() {
            let place = format!("{} on node {}", kept.display(), node.name);
            session.tell(&ArchiveEvent::Note(format!("the previous data of volume {name} is kept in {place}")))?;
        }
        return Ok(session.outcome(vec![old.clone()]));
    }
    let old_bytes = old.and_then(|old| match old.kind {
        VolumeKind::Managed { size_bytes, .. } => Some(size_bytes),
        _ => None,
    });
    let size = Size { bytes: size_bytes.or(old_bytes), is_preallocated: old.is_some_and(|old| old.preallocated) };
    let mut incoming = Incoming::image(session, &action, name, size)?;
    incoming.fill(from, &[])?;
    incoming.volume.job = old.and_then(|old| old.job);
    let transaction = old.into_iter().fold(incoming.volume.replace(before.as_ref()), records::with_tombstone);
    // `migd cp` may have written to an empty volume meanwhile.
    let content = old.map(|old| (old, Content::of(node, old)));
    let has_data = |(_, content): &&(&VolumeRecord, Content)| !matches!(content, Content::Empty | Content::Missing);
    let kept = content.as_ref().filter(has_data).map(|(old, _)| replaced::record(old));
    let volume = incoming.commit_image(&kept.iter().fold(transaction, |all, kept| all.and(&kept.replace(None))))?;
    let mut notes = Vec::from_iter(kept.map(|kept| {
        let place = format!("volume {} on node {}", kept.name(), kept.node);
        format!("the previous data of volume {name} is kept as {place}; to delete it: migd volume rm {}", kept.name())
    }));
    // Without the current copy, one of the others may be the last.
    if let Some((old, content)) = content
        && (matches!(content, Content::Missing | Content::Unreachable) || !remove(session, old).unwrap_or(false))
    {
        notes.push("other nodes may have older copies of the previous data; to delete them: migd volume prune".into());
    }
    notes.into_iter().try_for_each(|note| session.tell(&ArchiveEvent::Note(note)))?;
    Ok(session.outcome(vec![volume]))
}

/// The state of the current copy of a volume that is to be replaced.
enum Content {
    Empty,
    Files,
    Missing,
    Unreadable(StorageError),
    /// It is on a node that doesn't respond.
    Unreachable,
}

impl Content {
    fn of(node: &StorageContext, volume: &VolumeRecord) -> Content {
        if volume.node != node.name {
            return Content::Unreachable;
        }
        let root = node.volumes.open(&copies::location(volume));
        match root.and_then(|root| root.map(|root| root.is_empty()).transpose()) {
            Ok(Some(true)) => Content::Empty,
            Ok(Some(false)) => Content::Files,
            Ok(None) => Content::Missing,
            Err(error) => Content::Unreadable(error),
        }
    }
}

/// Deletes the copies of a replaced volume, except the one that is kept. Returns whether all nodes have responded.
fn remove(session: &Session, old: &VolumeRecord) -> Result<bool, ApiError> {
    let node = &session.node;
    let lock = node.volumes.lock(&old.id).map_err(ApiError::internal)?;
    session.wait(replaced::keep(node, &old.id, false))?;
    drop(lock);
    let is_named = !session.wait(Users::read(node))?.of(old).is_empty();
    Ok(session.wait(deletion::finish_removal(node, old.clone(), is_named, false))?.unknown.is_empty())
}

/// The volume with this name or path. Only a directory is selected by its ID too, so that no new name is taken for one.
async fn find(node: &Node, selector: &str) -> Result<Option<StoredVolume>, ApiError> {
    match commands::select_one(&node.store, selector).await {
        Err(error) if error.kind == ErrorKind::NotFound && selector.contains('/') => {
            Err(error.hint("give a name to create a managed volume, or extract the archive with tar"))
        }
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        found => Ok(Some(found?).filter(|it| it.record.name() == selector || it.record.directory().is_some())),
    }
}

fn check(session: &Session, action: &str, volume: &VolumeRecord, replace: bool) -> Result<(), ApiError> {
    let node = &session.node;
    if let Some(job) = session.wait(records::user_of(&node.store, volume))?.filter(|job| !job.is_in_file()) {
        let cause = format!("it is in use by job {} on node {}", job.name, job.owner.node);
        return Err(session.failed(action, cause).hint(format!("stop the job first: migd stop {}", job.name)));
    }
    session.wait(records::refuse_if_used(&node.store, volume))?;
    if records::is_layer(volume) || volume.name().starts_with("anonymous-") {
        return Err(session
            .failed(action, "it is a container's own, which would start with an empty one instead")
            .hint("import under another name, and give that to migd run -v"));
    }
    if replace {
        return Ok(());
    }
    let cause = match Content::of(node, volume) {
        Content::Empty => return Ok(()),
        Content::Files => "it exists and is not empty".to_owned(),
        Content::Missing => "its current copy is missing, and other nodes may have older ones".to_owned(),
        Content::Unreadable(error) => format!("its files can't be read ({error})"),
        Content::Unreachable => format!("it exists on node {}, which doesn't respond", volume.node),
    };
    Err(session.failed(action, cause).hint("import under another name, or add --replace to set its data aside"))
}
