//! Finds the copies of volumes on all nodes.

use std::sync::Arc;

use api::{ApiError, CopyStatus, CopyView, ErrorKind, Reply};
use cluster_addr::{NodeRecord, VolumeRecord};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use lifecycle::copies::{Mark, Relation, Surveyed, VolumeCopy};
use tokio::task::JoinSet;

use super::{leaving, own_copy};
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, inventory};

/// The nodes' responses about one volume.
#[derive(Debug, Clone)]
pub(crate) struct Found<T = CopyView> {
    pub record: VolumeRecord,
    pub copies: Vec<T>,
    /// The nodes that could not tell, each with a warning.
    pub unknown: Vec<(String, String)>,
}

impl Found {
    pub(crate) fn has_current(&self) -> bool {
        self.copies.iter().any(|copy| copy.state == CopyStatus::Current)
    }

    /// Whether every node of the cluster has confirmed that it has no copy.
    pub(crate) fn is_nowhere(&self) -> bool {
        self.copies.is_empty() && self.unknown.is_empty()
    }

    pub(crate) fn surveyed(&self) -> Vec<Surveyed<&str>> {
        let copies = self.copies.iter().map(|copy| {
            let relation = match copy.state {
                CopyStatus::Current => Relation::Current,
                CopyStatus::Stale => Relation::Stale,
                CopyStatus::Diverged => Relation::Diverged,
                CopyStatus::Partial => Relation::Partial,
            };
            Surveyed { node: copy.node.as_str(), relation, complete_until_ms: copy.since_ms }
        });
        copies.collect()
    }

    /// The newest of the old copies on which a job can start.
    pub(crate) fn newest_stale(&self) -> Option<&CopyView> {
        self.copies.iter().filter(|copy| copy.since_ms.is_some()).max_by_key(|copy| copy.since_ms)
    }
}

/// The copies of these volumes, in the same order.
pub(crate) async fn all(node: &Arc<StorageContext>, volumes: Vec<VolumeRecord>) -> Vec<Found> {
    gather(node, volumes, |node, member, volumes| async move { on(&node, &member, volumes).await }).await
}

/// As [`all`], without waiting for the nodes that are down.
pub(crate) async fn of_live_nodes(node: &Arc<StorageContext>, volumes: Vec<VolumeRecord>) -> Vec<Found> {
    let ask = |node: Arc<StorageContext>, member: NodeRecord, volumes| async move {
        let is_up = member.name == node.name || node.members.member(&member.name).is_some_and(|it| it.is_alive());
        if is_up { on(&node, &member, volumes).await } else { Err(ApiError::new(ErrorKind::Unavailable, "it is down")) }
    };
    gather(node, volumes, ask).await
}

pub(crate) async fn one(node: &Arc<StorageContext>, volume: &VolumeRecord) -> Found {
    all(node, vec![volume.clone()]).await.pop().expect("each volume has a result")
}

/// One node's copy of each volume.
///
/// # Errors
/// If it doesn't respond.
#[boxed]
pub async fn on(
    node: &Arc<StorageContext>,
    member: &NodeRecord,
    volumes: Vec<VolumeRecord>,
) -> Result<Vec<Reply<Option<CopyView>>>, ApiError> {
    if member.name == node.name {
        return Ok(here(node, volumes).await);
    }
    Ok(node.peers.request_without_timeout(member.peer, request::Copies { volumes }).await?)
}

/// This node's copy of each volume.
#[boxed]
pub async fn here(node: &Arc<StorageContext>, volumes: Vec<VolumeRecord>) -> Vec<Reply<Option<CopyView>>> {
    for incoming in volumes.iter().filter_map(|volume| node.transfers.incoming(&volume.id)) {
        incoming.await_end_if_closed().await;
    }
    leaving::settle(node).await;
    let mut copies = Vec::new();
    for volume in volumes {
        let standby = node
            .transfers
            .incoming(&volume.id)
            .map(|link| link.since_ms())
            .filter(|_| !volume.is_current_on(&node.name));
        let described = blocking(node, move |node| {
            let mut copy = match standby.flatten() {
                // Its mark says "partial" while a committed refresh is applied.
                Some(as_of_ms) if node.volumes.path(&copies::location(&volume))?.exists() => {
                    let lineage = inventory::entry(&node.volumes, &volume.id).map(|it| copies::lineage(&it.record));
                    let copy = VolumeCopy { mark: Mark::Stale(as_of_ms), lineage, ..VolumeCopy::default() };
                    Some(own_copy::view(node, &volume, &copy)?)
                }
                _ => match leaving::committed_copy(node, &volume)? {
                    Some(copy) => Some(own_copy::view(node, &volume, &copy)?),
                    None => own_copy::describe(node, &volume)?,
                },
            };
            copy.iter_mut().for_each(|copy| copy.standby = standby.is_some());
            Ok(copy)
        });
        copies.push(described.await.into());
    }
    copies
}

/// Runs `ask` for all nodes at once, and groups the responses by volume.
pub(crate) async fn gather<T, F>(
    node: &Arc<StorageContext>,
    volumes: Vec<VolumeRecord>,
    ask: impl Fn(Arc<StorageContext>, NodeRecord, Vec<VolumeRecord>) -> F,
) -> Vec<Found<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<Vec<Reply<Option<T>>>, ApiError>> + Send + 'static,
{
    // A node may just have joined, or been forgotten.
    node.members.refresh().await;
    let mut asked = JoinSet::new();
    for member in node.members.all() {
        let response = ask(Arc::clone(node), member.record.clone(), volumes.clone());
        asked.spawn(async move { (member.record.name, response.await) });
    }
    let mut responses = asked.join_all().await;
    responses.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut all =
        Vec::from_iter(volumes.into_iter().map(|record| Found { record, copies: Vec::new(), unknown: Vec::new() }));
    for (name, response) in responses {
        let replies = response.unwrap_or_else(|error| {
            let warning = format!("copies on node {name} are left out: {}", error.message);
            all.iter_mut().for_each(|found| found.unknown.push((name.clone(), warning.clone())));
            Vec::new()
        });
        for (found, reply) in all.iter_mut().zip(replies) {
            match reply {
                Reply::Ok(copy) => found.copies.extend(copy),
                Reply::Error(error) => {
                    found.unknown.push((name.clone(), format!("volume {}: {error}", found.record.name())))
                }
            }
        }
    }
    all
}
