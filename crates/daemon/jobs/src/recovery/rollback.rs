//! Rolls back a migration whose target won the job but could not start it.
//!
//! The commit makes the target the owner, but the target may still fail before the job's first instruction, for example
//! because its shim is killed. The source then has the only intact copy of the paused job. It may resume that copy only if
//! the job has never run on the target: after one instruction there, a client may have seen a response that the source's
//! copy would contradict.
//!
//! Asking the target is not enough, because its shim may start the job just after the answer. So the answer is a file,
//! `begun-EPOCH`, which only one of two processes can create. The shim creates it before it resumes the job, and the daemon
//! creates it, with the content `withdrawn`, when the source asks for the job back. A shim that finds the file never runs
//! the job, and a daemon that finds the shim's reports that the job has begun.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::ApiError;
use cluster_addr::{JobId, JobRecord, Owner};
use daemon_node::node::members::Members;
use daemon_node::node::phase::Detail;
use daemon_node::node::registry::{LocalJob, Phase, Registry};
use daemon_node::node::{Node, locate};
use daemon_node::peer::protocol::Begun;
use daemon_node::peer::{Peers, request};
use daemon_node::task::boxed;
use tokio::time::Instant;

/// How long the source has to take the job back. It does so within seconds, unless its machine is down.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(30);
/// The content of `begun-EPOCH` if the daemon created it. Otherwise the shim creates the file before it runs the job.
const WITHDRAWN: &[u8] = b"withdrawn";
/// Polling interval for the job's record.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether a job that migrates to this node, which would own it at `epoch`, has started running.
pub fn has_begun(jobs: &Registry, id: JobId, epoch: u64) -> Begun {
    let Some(job) = jobs.get(id) else { return Begun::Unknown };
    let status = job.status();
    match std::fs::read(job.paths.begun(epoch)) {
        Ok(marker) if marker == WITHDRAWN => Begun::Never,
        Ok(_) => Begun::Yes,
        Err(error) if error.kind() != io::ErrorKind::NotFound => Begun::Unknown,
        Err(_) => match status.phase {
            Phase::Starting | Phase::Receiving | Phase::Home { .. } => Begun::NotYet,
            Phase::Unstarted => Begun::Never,
            _ if status.epoch >= epoch => Begun::Yes,
            _ => Begun::Unknown,
        },
    }
}

/// Ensures that an arriving job never runs on this node, unless it has already started.
///
/// # Errors
/// If the job's directory can't be written.
pub fn withdraw(jobs: &Registry, id: JobId, epoch: u64) -> io::Result<Begun> {
    if has_begun(jobs, id, epoch) == Begun::NotYet
        && let Some(job) = jobs.get(id)
    {
        // The shim and the daemon race to create the file. If the shim wins, it runs the job.
        let marker = job.paths.begun(epoch).with_extension("withdrawn");
        std::fs::write(&marker, WITHDRAWN)?;
        match std::fs::hard_link(&marker, job.paths.begun(epoch)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(has_begun(jobs, id, epoch))
}

/// Asks node `at` to promise never to run a job, unless it has already started there.
///
/// # Errors
/// If the node doesn't respond.
#[boxed]
pub async fn withdraw_at(members: &Members, peers: &Peers, at: &str, id: JobId, epoch: u64) -> Result<Begun, ApiError> {
    let peer = members.find(at).await?.peer;
    Ok(peers.request(peer, request::Withdraw { id, epoch }).await?)
}

/// Whether a job whose shim has exited was migrating to this node and never ran.
pub(crate) fn never_ran(job: &LocalJob) -> bool {
    match std::fs::read(job.paths.begun(job.file.epoch.saturating_add(1))) {
        Ok(marker) => marker == WITHDRAWN,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Whether this node has promised never to run a job that was migrating to it.
pub(crate) fn has_withdrawn(job: &LocalJob) -> bool {
    std::fs::read(job.paths.begun(job.file.epoch.saturating_add(1))).is_ok_and(|marker| marker == WITHDRAWN)
}

/// Waits for the source to take back a job that this node owns but never ran. Returns `true` if the source didn't.
pub(crate) async fn leave_to_source(node: &Arc<Node>, job: &LocalJob) -> bool {
    job.explain(Detail::NeverRan);
    let here = Owner { node: node.name.clone(), epoch: job.file.epoch.saturating_add(1) };
    let is_here = |record: Option<JobRecord>| record.is_some_and(|record| record.owner == here);
    let until = Instant::now() + RECLAIM_TIMEOUT;
    while is_here(locate::record_with_retry(&node.store, job.id()).await) {
        if Instant::now() >= until {
            tracing::error!(
                job = job.label(),
                "the job could not be started here, and its source has not taken it back"
            );
            return true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}

/// Asks a job's new owner whether it has run there.
#[boxed]
pub async fn query_target(members: &Members, peers: &Peers, id: JobId, owner: &Owner) -> Begun {
    let request = request::HasBegun { id, epoch: owner.epoch };
    let Ok(found) = members.find(&owner.node).await else { return Begun::Unknown };
    peers.request(found.peer, request).await.unwrap_or(Begun::Unknown)
}
