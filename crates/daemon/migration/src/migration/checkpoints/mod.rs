//! `migd checkpoint` and `migd restore`.
//!
//! A checkpoint is a migration to a file, and a restore is a migration from it. The `migd` command plays the role of
//! the other shim. In between, the store names the file as the job's owner ([`IN_FILE`]), so the job keeps its name and
//! addresses, and only one node can restore it.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`checkpoint_link`] | connects a job's shim to the client that writes the file |
//! | [`waiting_clients`] | the clients that wait for such a connection |

pub mod checkpoint_link;
pub(crate) mod waiting_clients;

use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, ErrorKind, HeldFile, JobStorage, MigrationEvent, NodeAddress, Obstacle, RestoreBegun, RestoreRequest,
    StorageSnapshot, unix_ms,
};
use balance::placement::Demand;
use cluster_addr::cluster::RestoreOutcome;
use cluster_addr::records::IN_FILE;
use cluster_addr::{JobId, JobRecord, Owner};
use daemon_cluster::placement::search::{self, Choice, Search};
use daemon_jobs::run::launch;
use daemon_node::node::Node;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::{LocalJob, Registry};
use daemon_node::node::shim_link::Link;
use daemon_node::obstacles;
use daemon_node::peer::protocol::MoveOffer;
use daemon_node::peer::protocol::placement::Applicant;
use daemon_node::peer::{Peers, request};
use daemon_node::store::handle::Store;
use daemon_node::store::job_cache::JobCache;
use daemon_node::store::manifests::Records;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::task::boxed;
use daemon_storage::files::job_root::JobRoot;
use daemon_storage::transfer::idle_files;
use daemon_storage::{attach, snapshot};
use tokio::sync::mpsc;

use self::waiting_clients::ClientLink;
use super::context::MigrationContext;
use super::source::{self, Destination};

/// How long the job's node may take to connect to the node that writes the file.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// A checkpoint that has begun.
pub struct Begun {
    pub record: JobRecord,
    /// The connection to the job's shim; `None` if the checkpoint has already ended.
    pub link: Option<ClientLink>,
    /// Progress events.
    pub events: mpsc::UnboundedReceiver<MigrationEvent>,
}

/// Begins to checkpoint a job to a file that a client of this daemon writes.
///
/// # Errors
/// If the checkpoint can't begin. The job is then unaffected.
#[boxed]
pub async fn begin(node: &Arc<MigrationContext>, job: &Located, ignore_file_identity: bool) -> Result<Begun, ApiError> {
    if job.ended {
        return Err(source::has_ended(&job.label()));
    }
    let record = node.store.cluster()?.job(&job.id).await.map_err(|error| node.store.report_error(error))?;
    let record = record.ok_or_else(|| locate::not_found(job.id.as_str()))?;
    let (ticket, mut arrival) = node.waiting_clients().expect()?;
    let mut events = if job.node == node.name {
        let to = Destination::File { at: node.address(), ticket, ignore_file_identity };
        source::depart(node, &locate::local(&node.jobs, job.id)?, to).await?
    } else {
        let request = request::Checkpoint { id: job.id, to: node.address(), ticket, ignore_file_identity };
        super::links::forward::request(&node.members, &node.peers, job, request).await?
    };
    let (sender, receiver) = mpsc::unbounded_channel();
    let link = tokio::select! {
        link = tokio::time::timeout(ARRIVAL_TIMEOUT, &mut arrival) => {
            let late = || ApiError::new(ErrorKind::Unavailable, format!("node {} did not connect", job.node));
            Some(link.ok().and_then(Result::ok).ok_or_else(late)?)
        }
        // The only event that can precede the connection is the final one.
        event = events.recv() => {
            let lost = || MigrationEvent::Failed(ApiError::internal("the migration ended without a result"));
            // This can't fail, because the receiver is still in scope.
            let _ = sender.send(event.unwrap_or_else(lost));
            None
        }
    };
    let events = if link.is_some() { events } else { receiver };
    Ok(Begun { record, link, events })
}

/// Prepares a node to receive a job from a checkpoint file.
///
/// # Errors
/// If the job is running, its name or addresses are taken, or the node refuses it.
#[boxed]
pub async fn restore(
    node: &Arc<MigrationContext>,
    request: RestoreRequest,
    mut snapshot: StorageSnapshot,
    allow_stale_ms: Option<u64>,
) -> Result<(RestoreBegun, Link), ApiError> {
    let RestoreRequest { record, cluster, spec, node: target } = request;
    let own = node.store.cluster()?.record().id.clone();
    if cluster != own {
        let message =
            format!("the checkpoint is from cluster {cluster}, but node {} belongs to cluster {own}", node.name);
        return Err(ApiError::new(ErrorKind::Conflict, message)
            .hint("restore it on a node of its own cluster, where its address is reserved"));
    }
    if spec.id != record.id {
        return Err(ApiError::new(ErrorKind::Invalid, "the checkpoint file has records of two different jobs"));
    }
    let definition = match snapshot.definition.take() {
        Some(definition) => Some(*definition),
        None => stored_definition(&node.store, &record).await?,
    };
    let choice = match &target {
        Some(name) if search::means_best(&node.placement, name) => {
            Some(Box::pin(choose_target(node, &record, definition.as_ref())).await?)
        }
        _ => None,
    };
    let target = choice.as_ref().map(|choice| choice.name.clone()).or(target);
    let target = node.members.find(target.as_ref().unwrap_or(&node.name)).await?;
    let (record, is_new) = ensure_record(node, &record).await?;
    let target = NodeAddress { name: target.name, peer: target.peer, hops: target.hops };
    let needs = std::mem::take(&mut snapshot.offer);
    let offered = async {
        let storage = prepare_files(&node.peers, &target, &record, snapshot, allow_stale_ms).await?;
        let (record, source) = (record.clone(), node.address());
        let offer = MoveOffer {
            spec,
            record: record.clone(),
            source,
            relay_to: None,
            migration: None,
            storage,
            definition,
            restarts: 0,
            state: None,
            // A restored job is no guest on its node.
            trail: balance::balancer::trail::Trail::started_on(&target.name),
        };
        let refused = |found: Vec<Obstacle>| {
            obstacles::into_error(&format!("node {} refuses job {}", target.name, record.name), &found)
        };
        if !needs.is_empty() && !offer.storage.ignore_file_identity {
            let request = request::Admit(Box::new(offer.clone()), needs.into());
            if let Some(found) = super::preflight::check_copy(node, &target, request).await?.pop() {
                let remedy = "restore the job on another node, or accept the risk: add --ignore-file-identity";
                return Err(refused(vec![found.remedy(remedy.to_owned())]));
            }
        }
        source::offer(&node.peers, &target, offer).await?.map_err(refused)
    };
    match offered.await {
        Ok(link) => Ok((RestoreBegun { record, node: target.name, is_new, key: None }, link)),
        Err(error) => {
            if is_new && let Err(error) = release(&node.store, &node.job_cache, record.id).await {
                tracing::warn!(job = %record.id, %error, "the job stays listed as checkpointed");
            }
            Err(error)
        }
    }
}

/// A checkpoint file of an earlier release has no definition, but the store has that of a job with a restart policy.
async fn stored_definition(store: &Store, job: &JobRecord) -> Result<Option<api::JobDefinition>, ApiError> {
    let stored = StoredDefinition::read(store, &job.id).await?;
    Ok(stored.map(|stored| stored.definition).filter(|definition| definition.request.restart))
}

async fn choose_target(
    node: &Arc<MigrationContext>,
    job: &JobRecord,
    definition: Option<&api::JobDefinition>,
) -> Result<Choice, ApiError> {
    let search = match definition {
        Some(definition) => launch::search(&node.lifecycle, definition, |_| true).await,
        None => {
            let applicant = Applicant { name: job.name.clone(), demand: Demand::UNKNOWN, ..Applicant::default() };
            Search::new(&node.placement, applicant, false, |_| true).await
        }
    };
    search.reserve_best().await
}

/// Tells the target to fetch the job's volumes and to verify that its files are unchanged.
async fn prepare_files(
    peers: &Peers,
    target: &NodeAddress,
    record: &JobRecord,
    snapshot: StorageSnapshot,
    allow_stale_ms: Option<u64>,
) -> Result<JobStorage, ApiError> {
    if snapshot == StorageSnapshot::default() {
        return Ok(JobStorage::default());
    }
    Ok(peers
        .request_without_timeout(target.peer, request::PrepareRestore { id: record.id, snapshot, allow_stale_ms })
        .await?)
}

/// Records the state of the volumes and `files` of a job that is paused for a checkpoint.
///
/// # Errors
/// If a file can't be read.
#[boxed]
pub async fn take_snapshot(node: &Arc<MigrationContext>, job: &LocalJob, files: Vec<HeldFile>) -> Result<(), ApiError> {
    let (storage, root) = (job.storage(), JobRoot::of(job).await?);
    node.storage.checkpoint_pauses.announce(job.id(), &storage, &files).await?;
    let recorded = idle_files::describe(&node.storage, locate::local(&node.jobs, job.id())?, files.clone()).await?;
    let taken = attach::blocking(&node.storage, |node| snapshot::take(&node.volumes, storage, root, files)).await?;
    *job.snapshot() = Some(StorageSnapshot { recorded, ..taken });
    Ok(())
}

/// The state of a job's files when it was last paused for a checkpoint, with its definition.
///
/// # Errors
/// If the job's node doesn't respond, or the job has volumes that weren't recorded.
#[boxed]
pub async fn snapshot_of(node: &Arc<Node>, id: JobId) -> Result<Option<StorageSnapshot>, ApiError> {
    let found = locate::find(node, id.as_str()).await?;
    if found.node == node.name {
        return snapshot_here(&node.jobs, &node.name, id);
    }
    let owner = node.members.find(&found.node).await?;
    Ok(node.peers.request(owner.peer, request::CheckpointStorage { id: found.id }).await?)
}

/// [`snapshot_of`] a job of this node.
///
/// # Errors
/// As [`snapshot_of`].
pub fn snapshot_here(jobs: &Registry, node_name: &str, id: JobId) -> Result<Option<StorageSnapshot>, ApiError> {
    let job = locate::local(jobs, id)?;
    let snapshot = job.snapshot().clone();
    if snapshot.is_none() && !job.storage().mounts.is_empty() {
        let message = format!("node {node_name} has not recorded the volumes of job {} for a checkpoint", job.label());
        return Err(ApiError::new(ErrorKind::Conflict, message));
    }
    let mut snapshot = snapshot.unwrap_or_default();
    snapshot.definition = job.definition().map(Box::new);
    Ok(Some(snapshot))
}

/// Ensures that the store lists the job as checkpointed. Returns the job's record, and whether it had to be created.
async fn ensure_record(node: &Arc<Node>, filed: &JobRecord) -> Result<(JobRecord, bool), ApiError> {
    let cluster = node.store.cluster()?;
    let label = format!("{} ({})", filed.name, filed.id.short());
    let conflict = |message: String| ApiError::new(ErrorKind::Conflict, message);
    loop {
        let (jobs, _) = cluster.jobs().await.map_err(|error| node.store.report_error(error))?;
        match jobs.iter().find(|job| job.id == filed.id) {
            Some(record) if record.is_in_file() => return Ok((record.clone(), false)),
            Some(record) => {
                let owner = &record.owner.node;
                let is_alive = *owner == node.name
                    || node.members.all().iter().any(|member| member.record.name == *owner && member.is_alive());
                let hint = match is_alive {
                    true => {
                        format!("to return to the checkpoint, kill the job first: migd kill -s KILL {}", record.name)
                    }
                    false => {
                        format!("node {owner} doesn't respond; if it is permanently down: migd node forget {owner}")
                    }
                };
                return Err(conflict(format!("job {label} runs on node {owner}")).hint(hint));
            }
            None => {}
        }
        if let Some(other) = jobs.iter().find(|job| job.name == filed.name) {
            let message = format!("job {label} can't be restored: job {} now has its name", other.id.short());
            return Err(conflict(message).hint(format!("kill that job first: migd kill {}", other.name)));
        }
        if let Some(address) = filed.addresses().find(|address| cluster.prefix_of(*address).is_none()) {
            return Err(conflict(format!(
                "the address {address} of job {label} is no longer in the cluster's prefixes"
            )));
        }
        let owner = Owner { node: IN_FILE.to_owned(), epoch: next_epoch(&node.store, filed).await? };
        let wanted = JobRecord { owner, home: None, reservation: None, ..filed.clone() };
        match cluster.restore_job(&wanted).await.map_err(|error| node.store.report_error(error))? {
            RestoreOutcome::Recorded(record) if record.name == filed.name => {
                cluster.forget_lost(&record.id).await.map_err(|error| node.store.report_error(error))?;
                return Ok((record, true));
            }
            // Since the jobs were listed, another job took the name or another restore took the job.
            RestoreOutcome::Recorded(record) => release(&node.store, &node.job_cache, record.id).await?,
            RestoreOutcome::Known(_) => {}
            RestoreOutcome::Taken { address, job } => {
                let message =
                    format!("job {label} can't be restored: job {} now has its address {address}", job.short());
                return Err(conflict(message).hint(format!("kill that job first: migd kill {}", job.short())));
            }
        }
    }
}

/// An epoch above all that a job without a claim has had. A claim with a lower one would be deleted as outdated.
async fn next_epoch(store: &Store, filed: &JobRecord) -> Result<u64, ApiError> {
    let records = Records::read(store, &filed.id).await?;
    let recorded = [records.manifest().map(|it| it.version.epoch), records.lost().map(|it| it.job.owner.epoch)];
    let last = recorded.into_iter().flatten().fold(filed.owner.epoch, u64::max);
    // The time in seconds covers the runs that the store no longer knows.
    Ok(last.saturating_add(1).max(unix_ms() / 1000))
}

/// Releases the name and addresses of a checkpointed job. The file can still be restored until they are reassigned.
///
/// # Errors
/// [`ErrorKind::Conflict`] if the job is not checkpointed.
#[boxed]
pub async fn release(store: &Store, job_cache: &JobCache, id: JobId) -> Result<(), ApiError> {
    let record = store.cluster()?.job(&id).await.map_err(|error| store.report_error(error))?;
    match record {
        Some(record) if record.is_in_file() => {
            store.cluster()?.release(&record).await.map_err(|error| store.report_error(error))?;
            job_cache.update(id, None);
            Ok(())
        }
        Some(record) => {
            Err(ApiError::new(ErrorKind::Conflict, format!("job {} runs on node {}", record.name, record.owner.node)))
        }
        None => Ok(()),
    }
}
