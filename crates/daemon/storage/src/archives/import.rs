//! `migd volume import`.
//!
//! A managed volume is replaced by a new one with its name, which stopped jobs then use. That needs no copy of the old
//! one, so it also works after the loss of its node.

use api::archive::{ArchiveEvent, ArchiveOutcome};
use api::{ApiError, ErrorKind};
use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::peer::request;

use super::incoming::Incoming;
use super::session::Session;
use crate::attach::Size;
use crate::users::Users;
use crate::{commands, copies, deletion, records};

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
        incoming.commit_directory(before.as_ref(), None)?;
        return Ok(session.outcome(vec![old.clone()]));
    }
    let old_bytes = old.and_then(|old| match old.kind {
        VolumeKind::Managed { size_bytes, .. } => Some(size_bytes),
        _ => None,
    });
    let size = Size { bytes: size_bytes.or(old_bytes), is_preallocated: old.is_some_and(|old| old.preallocated) };
    let mut incoming = Incoming::image(session, &action, name, size)?;
    incoming.fill(from, &[])?;
    incoming.volume.job = old.and_then(|old| old.job.clone());
    let transaction = incoming.volume.replace(before.as_ref());
    let volume = incoming.commit_image(&old.into_iter().fold(transaction, records::with_tombstone))?;
    if let Some(old) = old {
        let deleted = session.wait(async {
            let is_named = !Users::read(node).await?.of(old).is_empty();
            deletion::finish_removal(node, old.clone(), is_named, false).await
        });
        if !deleted.is_ok_and(|found| found.unknown.is_empty()) {
            let note =
                "a node that doesn't respond may have a copy of the old data; to delete it later: migd volume prune";
            session.tell(&ArchiveEvent::Note(note.into()))?;
        }
    }
    Ok(session.outcome(vec![volume]))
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
    let cause = if volume.node == node.name {
        let root = node.volumes.open(&copies::location(volume));
        match root.and_then(|root| root.map(|root| root.is_empty()).transpose()) {
            Ok(Some(true)) => return Ok(()),
            Ok(Some(false)) => "it exists and is not empty".to_owned(),
            Ok(None) => "its current copy is missing, and other nodes may have older ones".to_owned(),
            Err(error) => format!("its files can't be read ({error})"),
        }
    } else {
        format!("it exists on node {}, which doesn't respond", volume.node)
    };
    match replace {
        true => Ok(()),
        false => {
            Err(session.failed(action, cause).hint("import under another name, or add --replace to delete its data"))
        }
    }
}
