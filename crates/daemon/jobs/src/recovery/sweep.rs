//! Compares this node's jobs with the store, whenever the node has reconnected to it.
//!
//! The drivers correct the records of the jobs that the node has. The sweep corrects those of the jobs that it lacks,
//! and then enters the node in the [census].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use api::ApiError;
use daemon_node::machine::RunningShim;
use daemon_node::node::Node;
use daemon_node::node::handle::Status as JobStatus;
use daemon_node::node::registry::Phase;
use daemon_node::store::census::{self, Census};
use daemon_node::store::manifests::{self, Records, Status};
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::task::{self, Backoff, boxed};
use lifecycle::{Custody, Event, Orphan, Ownership};

use super::{receipts, tombstones};
use crate::context::JobContext;

/// Interval between checks whether a job without files still runs.
const STRAY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Sweeps at the start, and then on request.
#[boxed]
pub async fn run(node: Arc<JobContext>) -> ! {
    loop {
        let mut backoff = Backoff::default();
        while !sweep(&node).await.inspect_err(|error| tracing::debug!(%error, "can't sweep yet")).unwrap_or(false) {
            backoff.wait().await;
        }
        node.jobs.sweep_requested().await;
    }
}

/// Returns whether the store has all jobs of this node.
async fn sweep(node: &Arc<JobContext>) -> Result<bool, ApiError> {
    let census = Census::read(&node.store).await?;
    let handles = node.jobs.handles();
    let mut is_registered = handles.iter().all(|(id, handle)| {
        let is_home = node.jobs.get(*id).is_some_and(|job| matches!(job.status().phase, Phase::Home { .. }));
        let status = handle.status();
        is_home || status.state.is_retired || status.registered_in == census.restore
    });
    let all = Records::list(&node.store).await?;
    let by_id: HashMap<_, _> = all.iter().map(|records| (records.id.as_str(), records)).collect();
    for (id, handle) in &handles {
        if !by_id.get(id.as_str()).is_some_and(|it| agrees(&handle.status(), it, &node.name, census.restore)) {
            handle.notify(Event::StoreChanged);
        }
    }
    // A backup may list a job that was replaced since, and whose driver no longer uses the store.
    let is_retired = |records: &Records| node.jobs.handle(records.id).is_some_and(|it| it.state().is_retired);
    for records in all.iter().filter(|records| !node.jobs.is_here(records.id) || is_retired(records)) {
        let is_from_backup = census.awaits(&node.name) && !is_older_than_disk(node, records);
        if let Some(orphan) = Orphan::of(&records.seen_from(&node.name), is_from_backup) {
            let orphan = if is_retired(records) && orphan != Orphan::Outdated { Orphan::Removed } else { orphan };
            // Once the node is in the census, the job would count as lost when its shim exits, and be restarted.
            if orphan == Orphan::Missing
                && let Some(shim) = node.machine.shims().iter().find(|shim| shim.job == records.id)
            {
                tracing::warn!(
                    job = %shim.job,
                    process = shim.process,
                    "waiting for the shim of a job without files to exit"
                );
                is_registered = false;
                continue;
            }
            correct(node, records, orphan).await?;
        }
    }
    for records in all.iter().filter(|records| tombstones::was_buried(node, records)) {
        tombstones::bury(node, records).await?;
    }
    for records in all.iter().filter(|_| census.awaits(&node.name)) {
        tombstones::release_ended_checkpoint(node, records).await?;
    }
    if census.awaits(&node.name) {
        receipts::apply_all(node).await?;
    }
    daemon_storage::upkeep::registration::register(&node.storage, &census).await?;
    if is_registered && census.absent.iter().any(|absent| absent.name == node.name) {
        census::set(&node.store, &node.name, Some(census.restore)).await?;
        if census.awaits(&node.name) && Census::read(&node.store).await?.absent.is_empty() {
            daemon_storage::upkeep::registration::remove_superseded(&node.storage).await?;
        }
    }
    Ok(is_registered)
}

/// Whether a driver has nothing to learn from these records.
fn agrees(status: &JobStatus, records: &Records, node: &str, restore: u64) -> bool {
    let (stored, version) = (records.seen_from(node), status.state.version);
    stored.manifest.is_some_and(|entry| entry.is_own && entry.custody == Custody::Held && entry.version == version)
        && stored.ownership == (!status.is_released).then_some(Ownership::Own(version.epoch))
        && status.state.restore == restore
        && status.restart_at_ms.is_none()
}

/// Whether the node was reinstalled since a job was recorded on it. The job is then lost, even if the store was restored.
fn is_older_than_disk(node: &Node, records: &Records) -> bool {
    let created = node.paths.jobs().metadata().and_then(|directory| directory.created()).unwrap_or(UNIX_EPOCH);
    let recorded_ms = records.manifest().map(|it| it.updated_ms).or(records.job().map(|job| job.started_ms));
    recorded_ms.is_some_and(|recorded_ms| UNIX_EPOCH + Duration::from_millis(recorded_ms) < created)
}

async fn correct(node: &Arc<Node>, records: &Records, orphan: Orphan) -> Result<(), ApiError> {
    let (store, id) = (&*node.store, &records.id);
    let has_claim = records.claim().is_some_and(|claim| claim.owner.node == node.name);
    let may_serve = has_claim && orphan != Orphan::Removed;
    if let Some(shim) = node.machine.shims().iter().find(|shim| may_serve && shim.job == *id) {
        hold_until_exit(node, shim);
        return Ok(());
    }
    // Another node's claim is older than the manifest, and that node releases it.
    let own = Records { claim: records.claim.clone().filter(|_| has_claim), ..records.clone() };
    let mut transaction = match orphan {
        Orphan::Lost => {
            let stored = StoredDefinition::read(store, id).await?;
            own.lose(stored.is_some_and(|stored| stored.definition.restart_policy().is_local()))
        }
        Orphan::Missing => own.mark(Status::Missing, |_| {}),
        Orphan::Removed => own.bury(),
        Orphan::Outdated => own.unchanged(),
    };
    transaction.conditions = records.unchanged().conditions;
    match has_claim {
        true => records.release_with(store, &transaction).await?,
        false => manifests::commit(store, &transaction).await.map_err(|error| store.report_error(error))?,
    }
    tracing::warn!(job = %id, ?orphan, "the store listed a job on this node that isn't here");
    Ok(())
}

/// Keeps the addresses of a running job whose files are gone, for example because the state directory was emptied,
/// until the job exits. Its shim's socket is gone too.
fn hold_until_exit(node: &Arc<Node>, shim: &RunningShim) {
    tracing::error!(
        job = %shim.job,
        process = shim.process,
        "the job is still running, but its files in {} are gone, so it can't be controlled or migrated; to stop it, \
         kill this process",
        shim.directory.display()
    );
    let (node, id) = (Arc::clone(node), shim.job);
    node.jobs.add_stray(id);
    task::spawn(async move {
        while node.machine.shims().iter().any(|shim| shim.job == id) {
            tokio::time::sleep(STRAY_POLL_INTERVAL).await;
        }
        node.jobs.remove_stray(id);
        node.jobs.request_sweep();
    });
}
