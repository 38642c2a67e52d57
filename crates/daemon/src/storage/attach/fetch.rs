//! Brings the current copy of a volume that no running job uses to this node, or falls back to a stale one.
//!
//! The node with the current copy sends it as in a migration, and then changes the volume's record.

use std::sync::Arc;

use api::{ApiError, CopyStatus, ErrorKind, JobStorage, Mount, NodeAddress, Obstacle, Source, unix_ms};
use cluster_addr::{StoredVolume, VolumeRecord};
use volumes::Time;
use volumes::transfer::Conflict;

use super::{adopt, blocking, list, put, user_of};
use crate::migration::obstacles::{self, Participants, Reason};
use crate::node::Node;
use crate::peer::protocol::{Arriving, PeerRequest, STORAGE};
use crate::storage::copies;
use crate::storage::plan::{Planner, Subject};
use crate::storage::send::{self, Departure};

/// Makes this node's copy of a volume the current one, and returns the record that says so.
///
/// # Errors
/// If the current copy can't be had, and this node has no stale one of at most the allowed age.
pub async fn make_current(
    node: &Arc<Node>,
    stored: StoredVolume,
    allow_stale_ms: Option<u64>,
) -> Result<StoredVolume, ApiError> {
    let (name, holder) = (stored.record.name().to_owned(), stored.record.node.clone());
    let missing = if holder == node.name {
        format!("the cluster store has the current copy of volume {name} on node {holder}, which doesn't have it")
    } else {
        match request(node, &stored.record).await {
            Ok(obstacles) if obstacles.is_empty() => {
                let now = list(&node.store)
                    .await?
                    .into_iter()
                    .find(|now| now.record.id == stored.record.id && now.record.node == node.name);
                return now.ok_or_else(|| {
                    ApiError::new(ErrorKind::Conflict, format!("volume {name} has left node {} again", node.name))
                });
            }
            Ok(obstacles) => {
                return Err(obstacles::into_error(&format!("can't copy volume {name} from node {holder}"), &obstacles));
            }
            Err(error) => {
                format!("the current copy of volume {name} is on node {holder} and is unavailable ({})", error.message)
            }
        }
    };
    let volume = stored.record.clone();
    let (copy, is_marked) = blocking(node, move |node| {
        let root = node.storage.open(&copies::location(&volume))?;
        let is_marked =
            root.map_or(Ok(false), |root| Ok(root.mark()?.is_some() || !root.supports_marks()? && !root.is_empty()?))?;
        Ok((copies::describe(&node.storage, &node.name, &volume)?, is_marked))
    })
    .await?;
    let mut record = stored.record.moved_to(&node.name);
    match copy {
        // Shared storage that isn't mounted shows as an empty directory.
        Some(copy) if copy.state == CopyStatus::Current && (holder == node.name || is_marked) => {}
        copy => {
            let since_ms = copy.filter(|copy| copy.state != CopyStatus::Current).and_then(|copy| copy.since_ms);
            allow_stale(&missing, &node.name, since_ms, allow_stale_ms)?;
            tracing::warn!(volume = name, holder, since_ms, "a stale copy becomes the current one");
            record.shared_with.clear();
        }
    }
    let stored = if record == stored.record { stored } else { put(&node.store, Some(&stored), &record).await? };
    adopt(node, &record).await?;
    Ok(stored)
}

/// Allows a stale copy on `node` that was current at `since_ms`, if the user has allowed its age.
///
/// # Errors
/// [`ErrorKind::Conflict`], with the `situation` and the copy's age.
pub fn allow_stale(
    situation: &str,
    node: &str,
    since_ms: Option<u64>,
    allowed_ms: Option<u64>,
) -> Result<(), ApiError> {
    let Some(age_ms) = since_ms.map(|since_ms| unix_ms().saturating_sub(since_ms)) else {
        return Err(ApiError::new(ErrorKind::Conflict, format!("{situation}, and node {node} has no complete copy"))
            .hint("`migd volume ls` shows which nodes have copies; `migd volume rm` removes the volume"));
    };
    if allowed_ms.is_some_and(|allowed_ms| age_ms <= allowed_ms) {
        return Ok(());
    }
    // With a margin for the time that it takes to repeat the command.
    let (age, enough) = match age_ms / 1000 {
        seconds @ ..120 => (format!("{seconds} s"), "5m".to_owned()),
        seconds @ ..7200 => (format!("{} min", seconds / 60), format!("{}m", seconds / 60 + 5)),
        seconds => (format!("{} h", seconds / 3600), format!("{}h", seconds / 3600 + 2)),
    };
    Err(ApiError::new(ErrorKind::Conflict, format!("{situation}, and the stale copy on node {node} is {age} old"))
        .hint(format!("to start on that copy and lose all later changes, add: --allow-stale {enough}")))
}

/// Records which other nodes see a directory volume on shared storage, so that its job can restart there after this
/// node is lost.
pub async fn find_sharing(node: &Arc<Node>, volume: &mut VolumeRecord) {
    let Some(path) = volume.directory().map(std::path::PathBuf::from) else { return };
    for member in node.members.all().into_iter().filter(|member| member.is_alive() && member.record.name != node.name) {
        let other = NodeAddress { name: member.record.name, peer: member.record.peer, hops: member.record.hops };
        let (path, storage) = (path.clone(), Arc::clone(&node.storage));
        let proof = async {
            if node.peers.revision(other.peer).await? < STORAGE {
                return Ok(false);
            }
            let (link, _) = send::open(&node.peers, &other, &PeerRequest::Storage(Arriving::default())).await?;
            blocking(node, move |_| {
                let mut transfer = volumes::transfer::Transfer::new(link, &storage);
                let (ours, theirs) = (storage.look_up(&path)?, transfer.look_up_one(&path)?);
                transfer.is_shared(&path, &ours, &theirs)
            })
            .await
        };
        volume.set_shared(&other.name, proof.await.unwrap_or(false));
    }
}

async fn request(node: &Node, volume: &VolumeRecord) -> Result<Vec<Obstacle>, ApiError> {
    let holder = node.members.find(&volume.node).await?;
    let request = PeerRequest::SendVolume { id: volume.id.clone(), to: node.address() };
    Ok(node.peers.request_without_timeout(holder.peer, &request).await?)
}

/// Sends this node's current copy of a volume to another node, whose copy then becomes the current one. Returns the
/// obstacles, if any.
///
/// # Errors
/// If this node doesn't have the current copy.
pub async fn send(node: &Arc<Node>, id: &str, target: &NodeAddress) -> Result<Vec<Obstacle>, ApiError> {
    let missing = || ApiError::new(ErrorKind::NotFound, format!("node {} doesn't have it", node.name));
    let stored = list(&node.store)
        .await?
        .into_iter()
        .find(|stored| stored.record.id == id && stored.record.node == node.name)
        .ok_or_else(missing)?;
    let (volume, name) = (stored.record.clone(), stored.record.name().to_owned());
    if let Some(job) = user_of(&node.store, &volume).await?.filter(|job| !job.is_in_file()) {
        return Ok(vec![Obstacle::new("volume_in_use", format!("job {} uses it", job.name))]);
    }
    let (copy, user) = blocking(node, move |node| {
        let root = node.storage.open(&copies::location(&volume))?;
        let user = root.map_or(Ok(None), |root| root.find_user())?;
        Ok((copies::describe(&node.storage, &node.name, &volume)?, user))
    })
    .await?;
    copy.filter(|copy| copy.state == CopyStatus::Current).ok_or_else(missing)?;
    let participants =
        |target: &str| Participants { job: String::new(), source: node.name.clone(), target: target.to_owned() };
    if let Some((path, user)) = user {
        return Ok(vec![
            participants(&node.name)
                .obstacle(Reason::Conflict { volume: name.into(), conflict: Conflict::InUse(path, Some(user)) }),
        ]);
    }
    let mut storage = JobStorage::default();
    storage.mounts.push(Mount::new(Source::Volume(stored.record.clone()), name));
    let subject = Subject { id: id.to_owned(), started: Time::now(), participants: participants(&target.name) };
    let departure = Departure::connect(node, target, Arriving::default(), subject, storage).await?;
    let (obstacles, storage) = departure
        .with(|planner| {
            let steps: [fn(&mut _) -> _; 3] =
                [Planner::lock, |planner| planner.plan(Vec::new()), |planner| planner.finish(Vec::new())];
            (
                steps.iter().map(|step| step(planner)).find(|obstacles| !obstacles.is_empty()).unwrap_or_default(),
                planner.storage.clone(),
            )
        })
        .await?;
    let Some(volume) = storage.volumes().next().filter(|_| obstacles.is_empty()) else {
        departure.abort().await;
        return Ok(obstacles);
    };
    match put(&node.store, Some(&stored), &volume.moved_to(&target.name)).await {
        Ok(_) => departure.commit().await,
        Err(error) => {
            // After any other error the write may have been made, and the target keeps its copy.
            if error.kind == ErrorKind::Conflict {
                departure.abort().await;
            }
            return Ok(vec![obstacles::of_error(&error)]);
        }
    }
    Ok(Vec::new())
}
