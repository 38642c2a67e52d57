//! Copies a bind to another node for a start, a refresh or a standby copy. The node that wants it asks for it.

use std::path::Path;
use std::sync::Arc;

use api::{ApiError, Bind, ErrorKind, JobId, JobStorage, NodeAddress};
use daemon_node::obstacles::{self, Participants, Reason};
use daemon_node::peer::protocol::Arriving;
use daemon_node::peer::protocol::storage::{BindOutcome, SentBind};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use volumes::transfer::Transfer;
use volumes::{Storage, StorageError};

use crate::bind_files::loan::is_writable;
use crate::bind_files::{self, copies, plan};
use crate::blocking;
use crate::context::StorageContext;
use crate::link::connection;

/// Gets a new copy for the job with this ID from node `from`: of the copy that `bind` names, or else of the origin.
/// Returns the bind as this node then has it. The copy `known` is returned instead if it has the same fingerprint.
///
/// # Errors
/// [`ErrorKind::NotFound`] if that node lacks it.
pub(crate) async fn fetch(
    node: &Arc<StorageContext>,
    job: &str,
    bind: &Bind,
    from: &str,
    known: Option<String>,
) -> Result<Bind, ApiError> {
    let left = || ApiError::new(ErrorKind::NotFound, format!("node {from} has left the cluster"));
    let peer = node.members.get(from).ok_or_else(left)?.peer;
    let (copy, known) = (copies::new_name(job, bind), known.map(|name| bind.copied_to(&name)));
    let had = known.clone();
    let fingerprint =
        blocking(node, move |node| Ok(had.and_then(|had| copies::fingerprint(&node.volumes, &had)))).await?;
    let request =
        request::SendBind { bind: Box::new(bind.clone()), to: node.address(), copy: copy.clone(), fingerprint };
    let SentBind { resolved, outcome } = node.peers.request_without_timeout(peer, request).await.map_err(|error| {
        let error = ApiError::from(error);
        match error.kind {
            ErrorKind::Unavailable => ApiError { message: format!("node {from}: {}", error.message), ..error },
            _ => error,
        }
    })?;
    let mut bind = match (outcome, known) {
        (BindOutcome::Unchanged, Some(known)) => known,
        (BindOutcome::Shared, _) => bind.origin(),
        _ => bind.copied_to(&copy),
    };
    bind.shared_with.extend(bind.copy.is_none().then(|| node.name.clone()));
    bind.resolved = resolved;
    Ok(bind)
}

/// Gets copies of the read-only binds as the job has them on node `from`, and returns its storage with those.
///
/// # Errors
/// If a transfer fails.
#[boxed]
pub async fn fetch_all(
    node: &Arc<StorageContext>,
    job: JobId,
    mut storage: JobStorage,
    from: &str,
) -> Result<JobStorage, ApiError> {
    for mount in &mut storage.mounts {
        let api::Source::Bind(bind) = &mut mount.source else { continue };
        if is_writable(bind) || bind.is_on(&node.name) {
            *bind = bind.origin();
            continue;
        }
        let known = find(node, bind.clone()).await?;
        let fetched = match fetch(node, job.as_str(), bind, from, known).await {
            Err(error) if error.kind == ErrorKind::NotFound => continue,
            fetched => fetched?,
        };
        *bind = fetched.clone();
        // A migration to this node may have a copy of its own.
        if node.jobs.handle(job).is_none() && node.jobs.arrivals() == 0 {
            blocking(node, move |node| {
                copies::delete_others(&node.volumes, &fetched);
                Ok(())
            })
            .await?;
        }
    }
    Ok(storage)
}

/// The name of this node's latest copy.
///
/// # Errors
/// If the search panics.
#[boxed]
pub async fn find(node: &Arc<StorageContext>, bind: Bind) -> Result<Option<String>, ApiError> {
    blocking(node, move |node| Ok(copies::latest(&node.volumes, &bind))).await
}

/// The sender's side of [`fetch`]. A writable origin is marked as stale.
///
/// # Errors
/// As [`fetch`].
#[boxed]
pub async fn send(node: &Arc<StorageContext>, request: request::SendBind) -> Result<SentBind, ApiError> {
    let request::SendBind { mut bind, to, copy, fingerprint } = request;
    if bind.copy.is_none() {
        bind.resolved = super::resolve(node, &bind)?;
    }
    let (resolved, own) = (bind.resolved.clone(), bind.clone());
    let found = blocking(node, move |node| {
        let source = bind_files::source(&node.volumes, &own).ok().and_then(|source| source.canonicalize().ok());
        Ok((source, fingerprint.is_some() && copies::fingerprint(&node.volumes, &own) == fingerprint))
    });
    let source = match found.await? {
        (_, true) => return Ok(SentBind { resolved, outcome: BindOutcome::Unchanged }),
        (Some(source), false) => source,
        (None, _) => {
            return Err(ApiError::new(ErrorKind::NotFound, format!("node {} has no copy of {bind}", node.name)));
        }
    };
    let (link, _) = connection::open(&node.peers, &to, request::Storage(Arriving::default())).await?;
    let (NodeAddress { name: target, .. }, context) = (to, format!("can't copy {bind}"));
    let participants = Participants { job: String::new(), source: node.name.clone(), target };
    let sent = blocking(node, move |node| {
        let mut transfer = Transfer::new(link, &node.volumes);
        let sent = copy_to(&mut transfer, &node.volumes, &bind, &source, &copy)
            .unwrap_or_else(|error| Err(Reason::Storage(error)));
        if sent.is_ok() {
            transfer.commit()
        } else {
            transfer.abort()
        }
        Ok(sent)
    });
    let outcome = sent.await?.map_err(|reason| obstacles::into_error(&context, &[participants.obstacle(reason)]))?;
    Ok(SentBind { resolved, outcome })
}

pub(super) fn copy_to(
    transfer: &mut Transfer,
    storage: &Storage,
    bind: &Bind,
    source: &Path,
    copy: &str,
) -> Result<Result<BindOutcome, Reason>, StorageError> {
    if bind.copy.is_none() {
        let (ours, theirs) = (storage.look_up(source)?, transfer.look_up_one(source)?);
        if transfer.is_shared(source, &ours, &theirs)? {
            return Ok(Ok(BindOutcome::Shared));
        }
    }
    plan(transfer, bind, source, copy)?;
    if let Some(conflict) = transfer.shortages().pop() {
        return Ok(Err(Reason::Conflict { volume: source.to_owned(), conflict }));
    }
    // The first round tolerates changes, and leaves few for the last.
    transfer.disable_tracking();
    transfer.round()?;
    transfer.last_round().map(|_| Ok(BindOutcome::Copied))
}
