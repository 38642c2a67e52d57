//! Changes a job's owner at the request of its shims.
//!
//! During the pause, both nodes have a complete copy of the job, and exactly one may resume it. The store decides, with a
//! compare-and-swap of the ownership record from (source, epoch *n*) to (a node, *n* + 1). The target *commits*: it swaps
//! in its own name. A source that aborts *fences* the job: it swaps in its own name again.
//!
//! Reading the record would not do for the source. Suppose that the connection between the shims breaks after the image
//! was sent, and the source reads that it is still the owner. The target's request may be in flight, and succeed a moment
//! after the source has resumed the job. After a fence that request fails, because the epoch is no longer *n*.
//!
//! Three more cases follow from the same rule, that a node resumes the job only with a proof:
//!
//! * **A response of the store is lost.** The outcome is reported as `Unknown`, never guessed, and the shim asks again
//!   while the job stays paused. A repeated swap that finds its own result counts as won.
//! * **The store was restored from a backup**, and so would accept a fence although the job runs on the target. The source
//!   therefore first asks the target to [withdraw](rollback), and gives up if the job has begun there. With that promise
//!   it may even resume the job while the store is unreachable.
//! * **The target has won, but can't start the job.** Once it has promised never to run the job, the source swaps the
//!   record back, to epoch *n* + 2.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, JobOwner, TransferReply};
use cluster_addr::records::IN_FILE;
use cluster_addr::store::StoreError;
use cluster_addr::{Cluster, ClusterError, JobId, Owner, Transfer};
use daemon_jobs::recovery::lost_records::{self, Found};
use daemon_jobs::recovery::rollback;
use daemon_node::node::Node;
use daemon_node::node::registry::LocalJob;
use daemon_node::peer::protocol::Begun;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;

/// How long to spend checking whether an unacknowledged transfer was committed, before the shim has to retry.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a fence waits for the target to withdraw. It is short, because the job is paused, and the store alone
/// suffices unless it was restored from a backup.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes `to` the owner of a job, if `from` still is.
#[boxed]
pub async fn transfer(
    node: &Arc<Node>,
    job: JobId,
    from: Owner,
    to: &str,
    home: Option<&str>,
) -> Result<TransferReply, ApiError> {
    change(node, job, from, to, home, None).await
}

/// Takes back a job that this node owned at `epoch`, after the migration's target has promised never to run it.
#[boxed]
pub async fn reclaim(node: &Arc<Node>, job: JobId, epoch: u64, home: Option<&str>) -> Result<TransferReply, ApiError> {
    let here = Owner { node: node.name.clone(), epoch };
    change(node, job, here, &node.name, home, Some(Begun::Never)).await
}

async fn change(
    node: &Arc<Node>,
    id: JobId,
    from: Owner,
    to: &str,
    home: Option<&str>,
    begun: Option<Begun>,
) -> Result<TransferReply, ApiError> {
    let cluster = match node.store.cluster() {
        Ok(cluster) => cluster,
        Err(error) => return Ok(TransferReply::NotMade { reason: error.to_string() }),
    };
    let change = Change { node, cluster, id, from, to, home };
    let reply = match node.jobs.get(id) {
        _ if change.from.node == IN_FILE && to == IN_FILE => change.keep_in_file().await,
        Some(local) if change.from.node == to => change.fence(&local, begun).await,
        _ => change.commit().await,
    };
    tracing::info!(job = %id, from = ?change.from, to, ?reply, "transfer");
    Ok(reply)
}

/// A job's owner, for a home node that has lost its relay connection.
#[boxed]
pub async fn owner(store: &Store, job: JobId) -> Result<Option<JobOwner>, ApiError> {
    let record = store.cluster()?.job(&job).await.map_err(|error| store.report_error(error))?;
    Ok(record.map(|record| JobOwner { node: record.owner.node, epoch: record.owner.epoch }))
}

struct Change<'a> {
    node: &'a Arc<Node>,
    cluster: &'a Cluster,
    id: JobId,
    from: Owner,
    to: &'a str,
    home: Option<&'a str>,
}

impl Change<'_> {
    fn next_epoch(&self) -> u64 {
        self.from.epoch.saturating_add(1)
    }

    async fn swap(&self, from: &Owner) -> Result<Transfer, ClusterError> {
        let known = self.node.job_cache.get(self.id).filter(|_| *from == self.from);
        // A checkpointed job leaves its volumes where they are.
        let local = self.node.jobs.get(self.id).filter(|_| self.to == self.node.name);
        let volumes: Vec<_> = local.map(|job| job.storage().volumes().cloned().collect()).unwrap_or_default();
        self.cluster.transfer_with_volumes(&self.id, from, self.to, self.home, known.as_ref(), &volumes).await
    }

    async fn commit(&self) -> TransferReply {
        if rollback::has_begun(&self.node.jobs, self.id, self.next_epoch()) == Begun::Never {
            return lost(Some(self.from.clone()));
        }
        self.conclude(self.swap(&self.from).await).await
    }

    /// Transfers the job to its source. `begun` is whether the target has started the job, if that is already known.
    async fn fence(&self, local: &LocalJob, mut begun: Option<Begun>) -> TransferReply {
        if let Some(decision) = local.decision(self.from.epoch) {
            return decision;
        }
        // Ask the target first: a store restored from an older backup may not know that the job runs there.
        let target = local.destination().filter(|target| *target != self.node.name);
        if let (Some(target), None) = (&target, begun) {
            let asked = rollback::withdraw_at(&self.node.members, &self.node.peers, target, self.id, self.next_epoch());
            begun = tokio::time::timeout(WITHDRAW_TIMEOUT, asked).await.ok().and_then(Result::ok);
            if begun == Some(Begun::Yes) {
                return lost(Some(Owner { node: target.clone(), epoch: self.next_epoch() }));
            }
        }
        match self.swap(&self.from).await {
            Ok(Transfer::Lost(owner)) if owner.as_ref().is_none_or(|owner| owner.epoch < self.from.epoch) => {
                self.find_without_record(local).await
            }
            Ok(Transfer::Lost(Some(owner))) if owner.epoch == self.next_epoch() && owner.node != self.to => {
                self.take_back(&owner, begun).await
            }
            // An earlier request, whose response was lost, took the job back. While this node still has the paused job,
            // no other node can have made it the owner.
            Ok(Transfer::Lost(Some(owner))) if owner.epoch > self.next_epoch() && owner.node == self.to => {
                TransferReply::Won { epoch: owner.epoch }
            }
            change => match self.conclude(change).await {
                // The target will never run the job. When the store returns, `lost_records` writes this owner, whose
                // epoch exceeds that of any transfer still in flight.
                TransferReply::NotMade { reason } | TransferReply::Unknown { reason }
                    if begun == Some(Begun::Never) =>
                {
                    tracing::warn!(job = %self.id, reason, "resuming the job without confirmation from the store, because the target has withdrawn");
                    let decision = TransferReply::Won { epoch: self.from.epoch + 2 };
                    local.decide(self.from.epoch, decision.clone());
                    decision
                }
                reply => reply,
            },
        }
    }

    /// Fences a job whose restore from a checkpoint was aborted. It runs nowhere, so the store alone suffices.
    async fn keep_in_file(&self) -> TransferReply {
        match self.swap(&self.from).await {
            Ok(Transfer::Lost(Some(owner))) if owner.epoch == self.next_epoch() && owner.node != self.to => {
                self.take_back(&owner, None).await
            }
            change => self.conclude(change).await,
        }
    }

    /// Handles a fence for a job whose record is missing or outdated.
    async fn find_without_record(&self, local: &LocalJob) -> TransferReply {
        match lost_records::find(self.node, local, self.from.epoch).await {
            Ok(Found::Ended) => lost(None),
            Ok(Found::At(owner)) => lost(Some(owner)),
            Ok(Found::Here) => self.conclude(self.swap(&self.from).await).await,
            Err(reason) => {
                tracing::warn!(job = %self.id, reason, "the job has no record, and it is not certain yet where it is");
                TransferReply::Unknown { reason }
            }
        }
    }

    /// Handles a fence after the target has won the job. The job returns only if the target could not start it.
    async fn take_back(&self, target: &Owner, begun: Option<Begun>) -> TransferReply {
        let begun = match begun {
            Some(Begun::Never) => Begun::Never,
            _ => rollback::query_target(&self.node.members, &self.node.peers, self.id, target).await,
        };
        match begun {
            Begun::Yes | Begun::Unknown => lost(Some(target.clone())),
            Begun::NotYet => TransferReply::Unknown { reason: format!("node {} is about to start it", target.node) },
            Begun::Never => {
                tracing::warn!(job = %self.id, node = target.node, "the target can't start the job; rolling back");
                match self.swap(target).await {
                    Ok(Transfer::Won(owner)) => TransferReply::Won { epoch: owner.epoch },
                    Ok(Transfer::Lost(owner)) => lost(owner),
                    Err(error) => TransferReply::Unknown { reason: error.to_string() },
                }
            }
        }
    }

    async fn conclude(&self, change: Result<Transfer, ClusterError>) -> TransferReply {
        let unknown = |error: &dyn std::fmt::Display| TransferReply::Unknown { reason: error.to_string() };
        let wanted = Owner { node: self.to.to_owned(), epoch: self.next_epoch() };
        match change {
            Ok(Transfer::Won(owner)) => TransferReply::Won { epoch: owner.epoch },
            // An earlier request, whose response was lost, made the change.
            Ok(Transfer::Lost(Some(owner))) if owner == wanted => TransferReply::Won { epoch: owner.epoch },
            Ok(Transfer::Lost(owner)) => lost(owner),
            Err(ClusterError::Directory(error @ (StoreError::Storage(_) | StoreError::Unreachable(_)))) => {
                TransferReply::NotMade { reason: error.to_string() }
            }
            Err(ClusterError::Directory(error)) => {
                tracing::warn!(job = %self.id, %error, "the store did not acknowledge a transfer");
                let asked = tokio::time::timeout(VERIFY_TIMEOUT, self.cluster.job(&self.id)).await;
                match asked {
                    Ok(Ok(Some(record))) if record.owner == wanted => TransferReply::Won { epoch: wanted.epoch },
                    // The request may still be in flight.
                    Ok(Ok(Some(record))) if record.owner == self.from => unknown(&error),
                    Ok(Ok(record)) => lost(record.map(|record| record.owner)),
                    Ok(Err(_)) | Err(_) => unknown(&error),
                }
            }
            Err(error) => unknown(&error),
        }
    }
}

fn lost(owner: Option<Owner>) -> TransferReply {
    match owner {
        Some(owner) => TransferReply::Lost { owner: Some(owner.node), epoch: owner.epoch },
        None => TransferReply::Lost { owner: None, epoch: 0 },
    }
}
