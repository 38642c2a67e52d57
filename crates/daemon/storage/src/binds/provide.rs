//! Finds what a starting job mounts for a bind: the origin, a new copy of it, or else the latest copy on any node.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Bind, ContainerFile, ErrorKind};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use tokio::task::JoinSet;

use super::{others, spares, transfer, write_back};
use crate::bind_files::loan::is_writable;
use crate::bind_files::{self, copies};
use crate::blocking;
use crate::context::StorageContext;

/// How long a node may take to say whether it has a copy.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The job that needs a bind.
#[derive(Clone, Copy)]
pub struct Need<'a> {
    /// Its full ID.
    pub job: &'a str,
    /// The file's copy in its definition.
    pub spare: Option<&'a ContainerFile>,
    /// How long ago a writable file may have left its origin, if its copy is unavailable.
    pub allow_stale_ms: Option<u64>,
}

/// The bind as a new run of a job has it on this node. If the start fails, call [`write_back::owe`].
///
/// # Errors
/// If neither the origin nor a copy is available.
#[boxed]
pub async fn for_start<'a>(node: &'a Arc<StorageContext>, need: Need<'a>, bind: &Bind) -> Result<Bind, ApiError> {
    let provided = match is_writable(bind) {
        true => writable(node, need, bind).await,
        false => read_only(node, need, bind).await,
    };
    let provided = provided.map_err(|error| {
        let hint = error.hint.clone().unwrap_or_else(|| format!("make {bind} available, and repeat the command"));
        ApiError { message: format!("can't mount {bind}: {}", error.message), ..error }.hint(hint)
    })?;
    blocking(node, move |node| {
        copies::delete_others(&node.volumes, &provided);
        Ok(provided)
    })
    .await
}

/// As [`for_start`], for a checkpoint. It prefers the copy that the job had.
///
/// # Errors
/// As [`for_start`].
pub(crate) async fn for_restore(node: &Arc<StorageContext>, need: Need<'_>, bind: &Bind) -> Result<Bind, ApiError> {
    if bind.copy.is_some()
        && !is_writable(bind)
        && let Ok(Some(found)) = latest_copy(node, need.job, bind).await
    {
        return Ok(found);
    }
    for_start(node, need, bind).await
}

/// The origin, or a copy that has just been compared with it. That is `known` if it is unchanged.
///
/// # Errors
/// If the origin is unavailable.
#[boxed]
pub async fn from_origin(
    node: &Arc<StorageContext>,
    job: &str,
    bind: &Bind,
    known: Option<String>,
) -> Result<Bind, ApiError> {
    let mut bind = bind.origin();
    if bind.is_on(&node.name) {
        match super::resolve(node, &bind) {
            // The shared storage isn't mounted.
            Err(_) if bind.node != node.name => bind.shared_with.retain(|name| *name != node.name),
            resolved => {
                bind.resolved = resolved?;
                return Ok(bind);
            }
        }
    }
    transfer::fetch(node, job, &bind, &bind.node, known).await
}

async fn read_only(node: &Arc<StorageContext>, need: Need<'_>, bind: &Bind) -> Result<Bind, ApiError> {
    let known = transfer::find(node, bind.clone()).await?;
    // A failover doesn't wait for the lost node.
    let is_down = !bind.is_on(&node.name) && others(node).iter().all(|other| other.name != bind.node);
    let error = match known {
        Some(_) if is_down => ApiError::new(ErrorKind::Unavailable, format!("node {} doesn't respond", bind.node)),
        known => match from_origin(node, need.job, bind, known).await {
            Err(error) if !bind.resolved.is_empty() && error.kind != ErrorKind::Invalid => error,
            current => return current,
        },
    };
    let mut earlier = match (latest_copy(node, need.job, bind).await?, need.spare) {
        (Some(copy), _) => copy,
        (None, Some(spare)) => spares::to_copy(node, need.job, bind, spare).await?,
        // The user has made the path again, after the origin's node was forgotten.
        (None, None) if node.members.get(&bind.node).is_none() && has_content(node, bind) => {
            let mut own = bind.origin();
            (own.node, own.resolved) = (node.name.clone(), super::resolve(node, bind)?);
            return Ok(own);
        }
        (None, None) if node.members.get(&bind.node).is_none() => {
            return Err(error.hint(format!("create {} on node {}, and repeat the command", bind.path, node.name)));
        }
        (None, None) => return Err(error),
    };
    tracing::warn!(job = need.job, %bind, %error, "the job starts with an earlier copy");
    earlier.outdated = Some(error.message);
    Ok(earlier)
}

/// Whether this node has the bind's path, and not just as a mount point.
pub fn has_content(node: &StorageContext, bind: &Bind) -> bool {
    super::resolve(node, bind)
        .is_ok_and(|path| bind.is_file || std::fs::read_dir(path).is_ok_and(|mut it| it.next().is_some()))
}

/// Brings the latest copy that any node has to this one.
async fn latest_copy(node: &Arc<StorageContext>, job: &str, bind: &Bind) -> Result<Option<Bind>, ApiError> {
    let mut asked = JoinSet::new();
    for other in others(node) {
        let (node, request) = (Arc::clone(node), request::FindBind(Box::new(bind.origin())));
        asked.spawn(async move {
            Some((other.name, node.peers.request_within(other.peer, request, QUERY_TIMEOUT).await.ok()??))
        });
    }
    let own = transfer::find(node, bind.clone()).await?.map(|name| (node.name.clone(), name));
    match copies::newest(asked.join_all().await.into_iter().flatten().chain(own), |(_, name)| name) {
        Some((holder, name)) if holder == node.name => Ok(Some(bind.copied_to(&name))),
        Some((holder, name)) => transfer::fetch(node, job, &bind.copied_to(&name), &holder, None).await.map(Some),
        None => Ok(None),
    }
}

async fn writable(node: &Arc<StorageContext>, need: Need<'_>, bind: &Bind) -> Result<Bind, ApiError> {
    if let Some(own) = write_back::take_back(node, bind).await? {
        return Ok(own);
    }
    let request = request::ReclaimFile { bind: Box::new(bind.clone()), allow_stale_ms: need.allow_stale_ms };
    match node.members.get(&bind.node) {
        Some(origin) if !bind.is_on(&node.name) => node.peers.request_without_timeout(origin.peer, request).await?,
        _ => write_back::reclaim(node, request).await?,
    }
    let mut provided = from_origin(node, need.job, bind, None).await?;
    // A link that is changed later must not redirect the write-back.
    provided.path.clone_from(&provided.resolved);
    if provided.copy.is_some() {
        let file = bind_files::source(&node.volumes, &provided).unwrap_or_default();
        bind_files::lend(&mut provided, &file);
    }
    Ok(provided)
}
