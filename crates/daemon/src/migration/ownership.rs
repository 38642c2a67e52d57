//! Changes a job's owner at the request of its shims, and never guesses: an uncertain outcome is `Unknown`.
//!
//! The target of a move *claims* the job. The source *fences* it if it doesn't know what became of a move that it gives up.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, JobOwner, TransferReply};
use cluster_addr::directory::DirectoryError;
use cluster_addr::records::IN_FILE;
use cluster_addr::{Cluster, ClusterError, JobId, Owner, Transfer};

use super::rollback::{self, Begun};
use super::source::parse;
use crate::jobs::registry::LocalJob;
use crate::node::Node;
use crate::store::handle::Store;
use crate::store::lost_records::{self, Found};

/// How long to ask the directory whether an unanswered transfer was made, before the shim has to ask again.
const VERIFY: Duration = Duration::from_secs(1);
/// How long a fence waits for the target's word. The job stands still meanwhile, and the directory is enough if it was never put back.
const WORD: Duration = Duration::from_secs(1);

/// Makes `to` the owner of a job, if `from` still is.
///
/// # Errors
/// [`api::ErrorKind::Invalid`] when the id is none.
pub async fn transfer(
    node: &Arc<Node>,
    job: &str,
    from: Owner,
    to: &str,
    home: Option<&str>,
) -> Result<TransferReply, ApiError> {
    change(node, job, from, to, home, None).await
}

/// Makes this node the owner of a job that was here at this epoch, and that the target of its move has promised never to run.
///
/// # Errors
/// As [`transfer`].
pub async fn reclaim(node: &Arc<Node>, job: &str, epoch: u64, home: Option<&str>) -> Result<TransferReply, ApiError> {
    let here = Owner { node: node.name.clone(), epoch };
    change(node, job, here, &node.name, home, Some(Begun::Never)).await
}

async fn change(
    node: &Arc<Node>,
    job: &str,
    from: Owner,
    to: &str,
    home: Option<&str>,
    word: Option<Begun>,
) -> Result<TransferReply, ApiError> {
    let id = parse(job)?;
    let cluster = match node.store.cluster() {
        Ok(cluster) => cluster,
        Err(error) => return Ok(TransferReply::NotMade { reason: error.to_string() }),
    };
    let change = Change { node, cluster, id, from, to, home };
    let reply = match node.jobs.get(job) {
        _ if change.from.node == IN_FILE && to == IN_FILE => change.keep_in_file().await,
        Some(local) if change.from.node == to => change.fence(&local, word).await,
        _ => change.claim().await,
    };
    tracing::info!(job, from = ?change.from, to, ?reply, "transfer");
    Ok(reply)
}

/// The owner of a job, for a home that has lost its connection to the process.
///
/// # Errors
/// When the directory does not answer.
pub async fn owner(store: &Store, job: &str) -> Result<Option<JobOwner>, ApiError> {
    let record = store.cluster()?.job(&parse(job)?).await.map_err(|error| store.report_error(error))?;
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
        let known = self.node.job_cache.get(self.id.as_str()).filter(|_| *from == self.from);
        // A job that goes into a file leaves its volumes where they are.
        let local = self.node.jobs.get(self.id.as_str()).filter(|_| self.to == self.node.name);
        let volumes: Vec<_> = local.map(|job| job.storage().volumes().cloned().collect()).unwrap_or_default();
        self.cluster.transfer_with_volumes(&self.id, from, self.to, self.home, known.as_ref(), &volumes).await
    }

    async fn claim(&self) -> TransferReply {
        if rollback::has_begun(&self.node.jobs, self.id.as_str(), self.next_epoch()) == Begun::Never {
            return lost(Some(self.from.clone()));
        }
        self.conclude(self.swap(&self.from).await).await
    }

    /// `word` is what the target has said, if that is known already.
    async fn fence(&self, local: &LocalJob, mut word: Option<Begun>) -> TransferReply {
        if let Some(decision) = local.decision(self.from.epoch) {
            return decision;
        }
        // The target's word comes first: a directory that was put back from an older copy may have forgotten that the job runs there.
        let target = local.destination().filter(|target| *target != self.node.name);
        if let (Some(target), None) = (&target, word) {
            let asked = rollback::withdraw_at(
                &self.node.members,
                &self.node.peers,
                target,
                self.id.as_str(),
                self.next_epoch(),
            );
            word = tokio::time::timeout(WORD, asked).await.ok().and_then(Result::ok);
            if word == Some(Begun::Yes) {
                return lost(Some(Owner { node: target.clone(), epoch: self.next_epoch() }));
            }
        }
        match self.swap(&self.from).await {
            Ok(Transfer::Lost(owner)) if owner.as_ref().is_none_or(|owner| owner.epoch < self.from.epoch) => {
                self.find_without_record(local).await
            }
            Ok(Transfer::Lost(Some(owner))) if owner.epoch == self.next_epoch() && owner.node != self.to => {
                self.take_back(&owner, word).await
            }
            // It was taken back by a request whose answer was lost. As long as this node has the job as it was before the move, nobody
            // else can make it the owner.
            Ok(Transfer::Lost(Some(owner))) if owner.epoch > self.next_epoch() && owner.node == self.to => {
                TransferReply::Won { epoch: owner.epoch }
            }
            change => match self.conclude(change).await {
                // The target never runs it, whatever the directory says once it answers: then it gets the job's present owner (see
                // `lost_records`), whose epoch is beyond that of any change which may still be on its way there.
                TransferReply::NotMade { reason } | TransferReply::Unknown { reason } if word == Some(Begun::Never) => {
                    tracing::warn!(job = %self.id, reason, "the job runs on here without the directory's word: the target has given it up");
                    let decision = TransferReply::Won { epoch: self.from.epoch + 2 };
                    local.decide(self.from.epoch, decision.clone());
                    decision
                }
                reply => reply,
            },
        }
    }

    /// A fence for a job that was to come out of a file. Nothing of it runs, so the directory is enough.
    async fn keep_in_file(&self) -> TransferReply {
        match self.swap(&self.from).await {
            Ok(Transfer::Lost(Some(owner))) if owner.epoch == self.next_epoch() && owner.node != self.to => {
                self.take_back(&owner, None).await
            }
            change => self.conclude(change).await,
        }
    }

    /// The directory has no record of the job, or one of an earlier time.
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

    /// The target has won the job: it stays there, unless the target could not start it.
    async fn take_back(&self, target: &Owner, word: Option<Begun>) -> TransferReply {
        let word = match word {
            Some(Begun::Never) => Begun::Never,
            _ => rollback::ask(&self.node.members, &self.node.peers, self.id.as_str(), target).await,
        };
        match word {
            Begun::Yes | Begun::Unknown => lost(Some(target.clone())),
            Begun::NotYet => TransferReply::Unknown { reason: format!("node {} is about to start it", target.node) },
            Begun::Never => {
                tracing::warn!(job = %self.id, node = target.node, "that node can't start the job, which stays here");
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
            // An earlier request, whose answer was lost, has made the change.
            Ok(Transfer::Lost(Some(owner))) if owner == wanted => TransferReply::Won { epoch: owner.epoch },
            Ok(Transfer::Lost(owner)) => lost(owner),
            Err(ClusterError::Directory(error @ (DirectoryError::Storage(_) | DirectoryError::Unreachable(_)))) => {
                TransferReply::NotMade { reason: error.to_string() }
            }
            Err(ClusterError::Directory(error)) => {
                tracing::warn!(job = %self.id, %error, "the directory did not answer a transfer");
                let asked = tokio::time::timeout(VERIFY, self.cluster.job(&self.id)).await;
                match asked {
                    Ok(Ok(Some(record))) if record.owner == wanted => TransferReply::Won { epoch: wanted.epoch },
                    // The request may still be on its way to the directory.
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
