//! Brings the current copy of a volume that no running job uses to this node.
//!
//! The node with the current copy sends it as in a migration, and then changes the volume's record. On both nodes, a
//! request waits for the earlier ones, and then reads the record, so that none copies over the result of another.

use std::sync::Arc;

use api::{ApiError, CopyStatus, ErrorKind, JobStorage, Mount, NodeAddress, Obstacle, Source};
use cluster_addr::{StoredVolume, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::obstacles::{self, Participants, Reason};
use daemon_node::peer::protocol::Arriving;
use daemon_node::peer::request;
use daemon_node::store::manifests;
use daemon_node::task::boxed;
use volumes::Time;
use volumes::transfer::Conflict;

use super::adopt;
use super::fallback::Absence;
use super::turns::Turns;
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::records::{self, list, put, user_of};
use crate::copies::{self, inventory};
use crate::link::connection;
use crate::plan::{Planner, Subject};
use crate::transfer::send::FileTransfer;
use crate::transfer::standby::receiver;
use crate::upkeep::leaving::Leaving;
use crate::upkeep::own_copy::{self, Scan};
use crate::upkeep::registration;

static FETCHING: Turns = Turns::new();
static SENDING: Turns = Turns::new();

/// The result of [`fetch`].
pub(crate) struct Fetched {
    /// The volume's record in the store.
    pub stored: StoredVolume,
    /// The record that names this node, which has the current copy.
    pub current: Result<VolumeRecord, Absence>,
}

/// Where [`fetch`] looks for the current copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FetchScope {
    AnyNode,
    /// Only this node's disks and shared storage.
    ThisNode,
}

/// Brings the current copy of a volume to this node, if it is within reach.
///
/// # Errors
/// If it is available but can't be copied, or the store doesn't respond.
pub(crate) async fn fetch(
    node: &Arc<StorageContext>,
    stored: StoredVolume,
    reach: FetchScope,
) -> Result<Fetched, ApiError> {
    let turn = FETCHING.take(&stored.record.id).await;
    let stored = match turn.has_waited {
        true => records::find(&node.store, &stored.record.id).await?.ok_or_else(|| {
            ApiError::new(ErrorKind::Conflict, format!("volume {} was removed meanwhile", stored.record.name()))
        })?,
        false => stored,
    };
    let (name, holder) = (stored.record.name().to_owned(), stored.record.node.clone());
    receiver::end(node, &stored.record.id).await;
    let (mut situation, mut is_lost) = (
        format!("the cluster store has the current copy of volume {name} on node {holder}, which doesn't have it"),
        true,
    );
    if holder != node.name {
        let nodes = node.store.cluster()?.nodes().await.map_err(|error| node.store.report_error(error))?;
        let sent = match nodes.iter().find(|member| member.name == holder) {
            Some(_) if reach == FetchScope::ThisNode => {
                Err(ApiError::new(ErrorKind::Unavailable, "the job was lost with that node"))
            }
            Some(member) => request(node, member.peer, &stored.record).await,
            None => Err(ApiError::new(ErrorKind::NotFound, "that node has left the cluster")),
        };
        let error = match sent {
            Ok(obstacles) if !obstacles.is_empty() => {
                return Err(obstacles::into_error(&format!("can't copy volume {name} from node {holder}"), &obstacles));
            }
            sent => sent.err(),
        };
        // The transfer may have committed although its response was lost.
        match (records::find(&node.store, &stored.record.id).await?, error) {
            (Some(stored), _) if stored.record.node == node.name => {
                let volume = stored.record.clone();
                let noted = blocking(node, move |node| {
                    inventory::note(&node.volumes, &volume);
                    Ok(volume)
                });
                return Ok(Fetched { stored, current: Ok(noted.await?) });
            }
            (Some(now), Some(error)) if now.record.node == holder => {
                situation =
                    format!("the current copy of volume {name} is on node {holder} and is unavailable ({error})");
                let is_shared =
                    nodes.iter().any(|it| it.name != node.name && now.record.shared_with.contains(&it.name));
                is_lost = error.kind == ErrorKind::NotFound && !is_shared;
            }
            _ => {
                let message = format!("another command has taken volume {name} on its way to node {}", node.name);
                return Err(ApiError::new(ErrorKind::Conflict, message).hint("repeat the command"));
            }
        }
    }
    let volume = stored.record.clone();
    let current = blocking(node, move |node| {
        let mut absence = Absence { situation, is_lost, copy: None, gap: None };
        if volume.is_current_on(&node.name)
            && let Some(gap) = copies::gap(&node.volumes, &volume)?
        {
            return Ok(Err(Absence { situation: gap.message(&node.name, &volume), gap: Some(gap), ..absence }));
        }
        let root = node.volumes.open(&copies::location(&volume))?;
        let is_marked = root
            .as_ref()
            .map_or(Ok(false), |root| Ok(root.mark()?.is_some() || !root.supports_marks()? && !root.is_empty()?))?;
        match own_copy::examine(node, &volume, Scan::UnlessCurrent)? {
            Some(copy) if copy.is_current(&copies::seen_from(&node.name, &volume)) => {
                // Shared storage that isn't mounted shows as an empty directory.
                if holder == node.name || is_marked {
                    return Ok(Ok(volume.moved_to(&node.name)));
                }
            }
            copy => absence.copy = copy,
        }
        Ok(Err(absence))
    });
    Ok(Fetched { stored, current: current.await? })
}

/// Fetches the volume with this ID from a drained node.
///
/// # Errors
/// If this node is drained too, or the current copy can't be had.
#[boxed]
pub async fn take_over(node: &Arc<StorageContext>, id: &str) -> Result<(), ApiError> {
    node.members.refuse_if_drained().await?;
    bring(node, id).await
}

/// Makes this node's copy of the volume with this ID the current one.
pub(crate) async fn bring(node: &Arc<StorageContext>, id: &str) -> Result<(), ApiError> {
    let Some(stored) = records::find(&node.store, id).await? else { return Ok(()) };
    match fetch(node, stored, FetchScope::AnyNode).await?.current {
        Ok(volume) => adopt(node, &volume).await,
        Err(absence) => Err(ApiError::new(ErrorKind::Conflict, absence.situation)),
    }
}

/// Makes this node's stale copy of the volume with this ID the current one, as a start with `--allow-stale` would.
///
/// # Errors
/// If a job has the volume, its node is merely down, or the copy is missing or too old.
#[boxed]
pub async fn recover(node: &Arc<StorageContext>, id: &str, allow_stale_ms: u64) -> Result<(), ApiError> {
    let Some(stored) = records::find(&node.store, id).await? else { return Ok(()) };
    records::refuse_if_used(&node.store, &stored.record).await?;
    let Fetched { stored, current } = fetch(node, stored, FetchScope::AnyNode).await?;
    let absence = match current {
        Ok(volume) => return adopt(node, &volume).await,
        Err(absence) => absence,
    };
    let Some(volume) = absence.use_stale(node, &stored.record, absence.is_lost.then_some(allow_stale_ms)).await? else {
        return Err(absence.explain(node, &stored.record, None).await);
    };
    let replaced = manifests::commit(&node.store, &volume.replace(Some(&stored))).await;
    replaced.map_err(|error| node.store.report_error(error))?;
    adopt(node, &volume).await
}

/// Finds for each other node whether it sees a path on shared storage, so that a job can restart there after this node
/// is lost.
pub(crate) async fn find_sharing(node: &Arc<StorageContext>, path: Option<&str>) -> Vec<(String, bool)> {
    let Some(path) = path.map(std::path::PathBuf::from) else { return Vec::new() };
    let mut found = Vec::new();
    for member in node.members.all().into_iter().filter(|member| member.is_alive() && member.record.name != node.name) {
        let other = NodeAddress { name: member.record.name, peer: member.record.peer, hops: member.record.hops };
        let (path, storage) = (path.clone(), Arc::clone(&node.volumes));
        let proof = async {
            let (link, _) = connection::open(&node.peers, &other, request::Storage(Arriving::default())).await?;
            blocking(node, move |_| {
                let mut transfer = volumes::transfer::Transfer::new(link, &storage);
                let (ours, theirs) = (storage.look_up(&path)?, transfer.look_up_one(&path)?);
                transfer.is_shared(&path, &ours, &theirs)
            })
            .await
        };
        found.push((other.name.clone(), proof.await.unwrap_or(false)));
    }
    found
}

async fn request(node: &Node, holder: std::net::SocketAddr, volume: &VolumeRecord) -> Result<Vec<Obstacle>, ApiError> {
    let request = request::SendVolume { id: volume.id.clone(), to: node.address() };
    Ok(node.peers.request_without_timeout(holder, request).await?)
}

/// Sends this node's current copy of a volume to another node, whose copy then becomes the current one. Returns the
/// obstacles, if any.
///
/// # Errors
/// If this node doesn't have the current copy.
#[boxed]
pub async fn send(node: &Arc<StorageContext>, id: &str, target: &NodeAddress) -> Result<Vec<Obstacle>, ApiError> {
    let missing = || ApiError::new(ErrorKind::NotFound, format!("node {} doesn't have it", node.name));
    let _turn = SENDING.take(id).await;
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
        let root = node.volumes.open(&copies::location(&volume))?;
        let user = root.map_or(Ok(None), |root| root.find_user())?;
        Ok((own_copy::describe(node, &volume)?, user))
    })
    .await?;
    copy.filter(|copy| copy.state == CopyStatus::Current).ok_or_else(missing)?;
    if let Err(error) = registration::confirm(node, &stored.record, None).await {
        return Ok(vec![obstacles::of_error(&error)]);
    }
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
    let subject = Subject {
        id: id.to_owned(),
        started: Time::now(),
        participants: participants(&target.name),
        root: None,
        ignores_identity: false,
    };
    let departure = match FileTransfer::connect(node, target, Arriving::default(), subject, storage).await? {
        Ok(departure) => departure,
        Err(obstacle) => return Ok(vec![obstacle]),
    };
    let progress = node.transfers.track(id, &target.name);
    let (obstacles, storage) = departure
        .with(|planner| {
            planner.on_progress(progress);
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
    let leaving = Leaving::begin(node, &storage).await;
    match put(&node.store, Some(&stored), &volume.moved_to(&target.name)).await {
        Ok(_) => departure.commit().await,
        Err(error) => {
            // After any other error the write may have been made, and the target keeps its copy.
            if error.kind == ErrorKind::Conflict {
                departure.abort().await;
                leaving.end().await;
            }
            return Ok(vec![obstacles::of_error(&error)]);
        }
    }
    leaving.end().await;
    Ok(Vec::new())
}
