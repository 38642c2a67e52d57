//! The second part of a drain: moves stopped jobs, exited jobs that have volumes, and unused volumes.
//!
//! The client requests them one by one after the running jobs have left, so they never delay a live migration.

use std::sync::Arc;

use api::{ApiError, ErrorKind, IdleItem, IdleRequest};
use cluster_addr::VolumeRecord;
use cluster_addr::records::IN_FILE;
use daemon_cluster::placement::search::{Planned, Search};
use daemon_jobs::commands::query;
use daemon_jobs::run::relocate;
use daemon_node::node::Node;
use daemon_node::node::locate::Located;
use daemon_node::peer::protocol::placement::Applicant;
use daemon_node::peer::request;
use daemon_node::task::boxed;
use daemon_storage::attach::fetch;
use daemon_storage::copies::records;
use daemon_storage::upkeep::users::Users;

use crate::migration::context::MigrationContext;
use crate::migration::preflight::targets;

/// See [`IdleItem`].
struct Item {
    id: String,
    job: Option<Located>,
    volumes: Vec<VolumeRecord>,
    /// The nodes that have the job's other volumes, or the volume's jobs.
    preferred: Vec<String>,
}

/// # Errors
/// If the store is unreachable, or a move is requested from a node that isn't drained.
#[boxed]
pub async fn handle(node: &Arc<MigrationContext>, request: IdleRequest) -> Result<Vec<IdleItem>, ApiError> {
    let (from, moved) = match request {
        IdleRequest::Plan(from) => (from, None),
        IdleRequest::Move { node, id } => (node, Some(id)),
        IdleRequest::MoveVolume { id, to } => return ask(node, &to, request::FetchVolume(id)).await,
        IdleRequest::RecoverVolume { id, on, allow_stale_ms } => {
            return ask(node, &on, request::RecoverVolume { id, allow_stale_ms }).await;
        }
        IdleRequest::MoveReplica { from, to } => return ask(node, &from, request::MoveReplica(to)).await,
    };
    let mut items = list(node, &from).await?;
    if let Some(id) = &moved {
        let mark = node.store.cluster()?.drain_mark(&from).await.map_err(|error| node.store.report_error(error))?;
        mark.ok_or_else(|| ApiError::new(ErrorKind::Conflict, format!("node {from} was undrained")))?;
        items.retain(|item| item.id == *id);
    }
    let mut views = Vec::new();
    for item in items {
        let mut view = IdleItem::default();
        match place(node, &item, &from, moved.is_some()).await {
            Ok(target) => view.to = Some(target),
            Err(error) => view.reason = Some(error.full_message()),
        }
        view.volumes = item.volumes.iter().map(|volume| volume.name().to_owned()).collect();
        (view.id, view.job) = (item.id, item.job.map(|job| job.name));
        views.push(view);
    }
    Ok(views)
}

/// Lets the node with this name, which may be this one, do the work.
async fn ask(
    node: &Node,
    name: &str,
    request: impl request::Request<Response = ()>,
) -> Result<Vec<IdleItem>, ApiError> {
    node.peers.request_without_timeout(node.members.find(name).await?.peer, request).await?;
    Ok(Vec::new())
}

async fn list(node: &Arc<Node>, from: &str) -> Result<Vec<Item>, ApiError> {
    let volumes = Vec::from_iter(records::list(&node.store).await?.into_iter().map(|stored| stored.record));
    let users = Users::read(node).await?;
    // A volume in use migrates with its job, and one on shared storage doesn't depend on the node.
    let is_left = |volume: &&VolumeRecord| {
        volume.node == from
            && volume.shared_with.is_empty()
            && users.of(volume).iter().all(|user| user.job.ended || user.job.node == IN_FILE)
    };
    let mut items = Vec::new();
    for user in users.jobs.iter().filter(|user| user.is_idle_on(from)) {
        let own = Vec::from_iter(volumes.iter().filter(|volume| user.has(volume)));
        if user.is_stopped || !own.is_empty() {
            let preferred = own.iter().map(|volume| volume.node.clone()).collect();
            let volumes = own.into_iter().filter(is_left).cloned().collect();
            items.push(Item { id: user.job.id.to_string(), job: Some(user.job.clone()), volumes, preferred });
        }
    }
    for volume in volumes.iter().filter(is_left) {
        if !items.iter().any(|item| item.volumes.contains(volume)) {
            let preferred = users.of(volume).iter().map(|user| user.job.node.clone()).collect();
            items.push(Item { id: volume.id.clone(), job: None, volumes: vec![volume.clone()], preferred });
        }
    }
    Ok(items)
}

/// Returns the best target. If it `moves` the item, that is the first one that accepts it.
async fn place(node: &Arc<MigrationContext>, item: &Item, from: &str, moves: bool) -> Result<String, ApiError> {
    let applicant = match &item.job {
        Some(job) => applicant(node, job).await?,
        None => Applicant::default(),
    };
    let mut failures = Vec::new();
    for is_preferred in [true, false].into_iter().skip(item.preferred.iter().all(|name| name == from).into()) {
        let is_allowed = |name: &str| name != from && item.preferred.iter().any(|it| it == name) == is_preferred;
        let mut search = Search::new(&node.placement, applicant.clone(), true, is_allowed).await;
        while let Some(target) = search.plan_next(&Planned::new()).await {
            match if moves { transfer(node, item, &target).await } else { Ok(()) } {
                Ok(()) => return Ok(target),
                Err(error) => failures.push(error.full_message()),
            }
        }
        failures.extend(search.into_obstacles().iter().map(ToString::to_string));
    }
    failures.dedup();
    let message = if failures.is_empty() { "no other node takes jobs".to_owned() } else { failures.join("; ") };
    Err(ApiError::new(ErrorKind::Conflict, message))
}

async fn applicant(node: &Arc<MigrationContext>, job: &Located) -> Result<Applicant, ApiError> {
    let applicant = targets::applicant(&query::inspect_located(&node.lifecycle, job).await?);
    if applicant.constraints.pin {
        let hint = format!("to let it move: migd update --unpin {}", job.name);
        return Err(ApiError::new(ErrorKind::Conflict, "the job is pinned").hint(hint));
    }
    Ok(applicant)
}

/// The volumes go first. If the job then stays, its next start fetches them.
async fn transfer(node: &Arc<MigrationContext>, item: &Item, target: &str) -> Result<(), ApiError> {
    for volume in &item.volumes {
        if target == node.name {
            fetch::take_over(&node.storage, &volume.id).await?;
        } else {
            let request = request::FetchVolume(volume.id.clone());
            node.peers.request_without_timeout(node.members.find(target).await?.peer, request).await?;
        }
    }
    match &item.job {
        Some(job) => relocate::between(&node.storage, job.id, &job.node, target).await,
        None => Ok(()),
    }
}
