//! A job that this node got from another and could not start. Its source still has it as it was and takes it back, because no
//! instruction of it has run here.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind};
use cluster_addr::{JobRecord, Owner};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::jobs::locate;
use crate::jobs::registry::{LocalJob, Phase, Registry};
use crate::membership::view::Members;
use crate::node::Node;
use crate::peer::Peers;
use crate::peer::protocol::{BEGUN, PeerRequest};

/// How long the source has to take the job back. It asks within seconds, unless its machine is gone.
const HOLD: Duration = Duration::from_secs(30);
/// What the file says that a shim otherwise makes when a job begins.
const WITHDRAWN: &[u8] = b"withdrawn";
/// Pause between two looks at the job's record.
const STEP: Duration = Duration::from_millis(200);

/// Whether a job that moved to a node has run there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Begun {
    /// It runs there, or has run.
    Yes,
    /// It may begin at any moment.
    NotYet,
    /// Not one instruction has run, and none ever will.
    Never,
    /// Nothing is known of it.
    Unknown,
}

/// Whether a job that was to move to this node and be its at this epoch has run here.
pub fn has_begun(jobs: &Registry, id: &str, epoch: u64) -> Begun {
    let Some(job) = jobs.get(id) else { return Begun::Unknown };
    let standing = job.standing();
    match std::fs::read(job.paths.begun(epoch)) {
        Ok(word) if word == WITHDRAWN => Begun::Never,
        Ok(_) => Begun::Yes,
        Err(error) if error.kind() != io::ErrorKind::NotFound => Begun::Unknown,
        Err(_) => match standing.phase {
            Phase::Starting | Phase::Receiving | Phase::Home { .. } => Begun::NotYet,
            Phase::Unstarted => Begun::Never,
            _ if standing.epoch >= epoch => Begun::Yes,
            _ => Begun::Unknown,
        },
    }
}

/// Prevents that a job on its way to this node ever runs here, unless it has begun to.
///
/// # Errors
/// When the job's directory can't be written.
pub fn withdraw(jobs: &Registry, id: &str, epoch: u64) -> io::Result<Begun> {
    if has_begun(jobs, id, epoch) == Begun::NotYet
        && let Some(job) = jobs.get(id)
    {
        // Whoever makes the file first decides: the shim, which then runs the job, or this.
        let word = job.paths.begun(epoch).with_extension("withdrawn");
        std::fs::write(&word, WITHDRAWN)?;
        match std::fs::hard_link(&word, job.paths.begun(epoch)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(has_begun(jobs, id, epoch))
}

/// Has a node promise that a job never runs there, unless it does already.
///
/// # Errors
/// When the node doesn't answer.
pub async fn withdraw_at(members: &Members, peers: &Peers, at: &str, id: &str, epoch: u64) -> Result<Begun, ApiError> {
    let peer = members.find(at).await?.peer;
    if peers.revision(peer).await? < BEGUN {
        let message = format!("node {at} runs a release that can't take a move back");
        return Err(ApiError::new(ErrorKind::Invalid, message).hint("upgrade it; its jobs run on meanwhile"));
    }
    Ok(peers.ask(peer, &PeerRequest::Withdraw { id: id.to_owned(), epoch }).await?)
}

/// Whether a job whose shim has ended was to move here and never ran.
pub fn never_ran(job: &LocalJob) -> bool {
    match std::fs::read(job.paths.begun(job.file.epoch.saturating_add(1))) {
        Ok(word) => word == WITHDRAWN,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Leaves the job to its source, if this node owns it and never ran it. `true` if the source didn't take it back.
pub async fn leave_to_source(node: &Arc<Node>, job: &LocalJob) -> bool {
    job.set(Phase::Unstarted, None);
    let here = Owner { node: node.name.clone(), epoch: job.file.epoch.saturating_add(1) };
    let is_here = |record: Option<JobRecord>| record.is_some_and(|record| record.owner == here);
    let until = Instant::now() + HOLD;
    while is_here(locate::ask_record(&node.store, job.id()).await) {
        if Instant::now() >= until {
            tracing::error!(
                job = job.label(),
                "the job could not be started here, and its source has not taken it back"
            );
            return true;
        }
        tokio::time::sleep(STEP).await;
    }
    false
}

/// Asks a job's new owner whether it has run there.
pub async fn ask(members: &Members, peers: &Peers, id: &str, owner: &Owner) -> Begun {
    let request = PeerRequest::Begun { id: id.to_owned(), epoch: owner.epoch };
    let Ok(found) = members.find(&owner.node).await else { return Begun::Unknown };
    match peers.revision(found.peer).await {
        Ok(BEGUN..) => peers.ask(found.peer, &request).await.unwrap_or(Begun::Unknown),
        _ => Begun::Unknown,
    }
}
