//! `migd volume revert`: restarts a job on the copies that a node has set aside after a failover.
//!
//! The data that the job has now is set aside in turn, so the same command undoes this one.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{ApiError, ErrorKind};
use cluster_addr::NodeRecord;
use daemon_node::node::registry::LocalJob;
use daemon_node::peer::protocol::storage::KeptCopy;
use daemon_node::peer::request;
use daemon_storage::upkeep::superseded;
use lifecycle::{Definition, Operation, Request};

use crate::context::JobContext;

/// The copies that one run has left on one node.
struct Candidate {
    node: NodeRecord,
    copies: Vec<KeptCopy>,
}

/// A stopped job whose volumes were reverted.
pub struct Reverted {
    /// The node that has their current copies now.
    pub node: String,
    /// Where the replaced data is.
    pub notes: Vec<String>,
}

/// Stops a job of this node, and gives it the volumes of the run that has left the copy `name`, or of the only one.
///
/// # Errors
/// If there is no such run, or its node can't make the copies current.
pub async fn switch(node: &Arc<JobContext>, job: &LocalJob, name: Option<String>) -> Result<Reverted, ApiError> {
    let (description, job_name) = (job.handle.description(), &job.file.spec.name);
    if description.require_definition("reverted")?.lifecycle.remove_after_ms.is_some() {
        return Err(ApiError::new(ErrorKind::Conflict, "stopping a job with --rm removes it"));
    }
    let Candidate { node: holder, copies } = choose(find(node, job).await?, job_name, name.as_deref())?;
    let target = holder.name.clone();
    // Another node may just have begun or undone a drain.
    node.members.refresh().await;
    if node.members.member(&target).is_some_and(|member| member.drained) {
        return Err(ApiError::new(ErrorKind::Conflict, format!("node {target}, which has the copy, is drained"))
            .hint(format!("let it take jobs again: migd undrain {target}")));
    }
    job.handle.request(Request::Stop(description.termination()), "stopped").await?;
    // The job can't start while it is reserved.
    let reservation = job.handle.request(Request::Begin(Operation::Update), "reverted").await?;
    let volumes = Vec::from_iter(copies.iter().map(|copy| copy.volume.clone()));
    let switched = async {
        if target == node.name {
            return daemon_storage::commands::revert::revert(&node.storage, copies).await;
        }
        Ok(node.peers.request_without_timeout(holder.peer, request::Revert(copies)).await?)
    };
    let on_target = switched
        .await
        .map_err(|error| ApiError { message: format!("{}; the job is stopped", error.message), ..error })?;
    let kept = superseded::set_aside_all(&node.storage, &volumes).await;
    drop(reservation);
    let own = &node.name;
    let note = |holder: &str, name: String| format!("node {holder} keeps the replaced data as {name}");
    let mut notes = Vec::from_iter(on_target.into_iter().map(|name| note(&target, name)));
    notes.extend(match kept {
        Ok(kept) => Vec::from_iter(kept.into_iter().map(|name| note(own, name))),
        Err(error) => vec![format!("the replaced data stays on node {own} as a diverged copy: {}", error.message)],
    });
    Ok(Reverted { node: target, notes })
}

/// Asks the nodes that are up.
async fn find(node: &Arc<JobContext>, job: &LocalJob) -> Result<Vec<Candidate>, ApiError> {
    let (volumes, mut candidates) = (job.handle.description().volumes(), Vec::new());
    for member in node.members.all().into_iter().filter(|it| it.is_alive() || it.record.name == node.name) {
        let holder = member.record;
        let copies = if holder.name == node.name {
            daemon_storage::commands::revert::find(&node.storage, volumes.clone()).await?
        } else {
            node.peers.request(holder.peer, request::FindKept(volumes.clone())).await?
        };
        let mut runs = BTreeMap::<_, Vec<_>>::new();
        copies.into_iter().for_each(|copy| runs.entry(copy.run.clone()).or_default().push(copy));
        candidates.extend(runs.into_values().map(|copies| Candidate { node: holder.clone(), copies }));
    }
    Ok(candidates)
}

fn choose(mut candidates: Vec<Candidate>, job: &str, name: Option<&str>) -> Result<Candidate, ApiError> {
    let places = candidates.iter().map(|it| format!("{} on node {}", it.copies[0].name, it.node.name));
    let all = Vec::from_iter(places).join(", ");
    candidates.retain(|it| name.is_none_or(|name| it.copies.iter().any(|copy| copy.name == name)));
    match (candidates.pop(), name) {
        (Some(only), _) if candidates.is_empty() => Ok(only),
        (Some(_), _) => Err(ApiError::new(ErrorKind::Ambiguous, format!("several runs have left copies: {all}"))
            .hint(format!("name one: migd volume revert {job} COPY"))),
        (None, Some(name)) if !all.is_empty() => {
            Err(ApiError::new(ErrorKind::NotFound, format!("{name} is none of its superseded copies, which are {all}")))
        }
        (None, _) => Err(ApiError::new(ErrorKind::NotFound, "no node that is up has a superseded copy of its volumes")
            .hint("a node sets its copies aside when it returns from a failover; `migd nodes` shows which are down")),
    }
}
