//! The requests of the control socket whose response is followed by a stream.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use api::{
    ApiError, AttachEvent, AttachInput, CheckpointBegun, Connection, DrainRequest, JobId, JobView, MigrationOptions,
    Reply, RestoreBegun, request,
};
use daemon_jobs::streams::attach::{self, Attachment};
use daemon_jobs::streams::capture;
use daemon_migration::migration::{self, checkpoints, drain};
use daemon_migration::monitor::operator;
use daemon_node::node::Node;
use daemon_node::node::containers::qualify;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::Registry;
use daemon_node::node::shim_link::Link;
use daemon_node::peer;
use daemon_node::task::boxed;

use super::{refuse, reply};
use crate::server::context::Daemon;
use crate::server::control_access::Access;

/// Maximum bytes of standard input that a client may send before the job has accepted them. `migd run` sends 256 KB.
const INPUT_BYTES: u64 = 16 << 20;

pub(super) async fn attach(
    node: &Arc<Daemon>,
    connection: Connection,
    access: Access,
    selector: &str,
    from_offset: u64,
    input: bool,
) -> io::Result<()> {
    let found = locate::find_part(node, selector).await;
    let begin = found.map(|(found, id)| (found, attach::Request { id, from_offset, follow: true, tail: None, input }));
    stream_job(node, connection, access, begin).await
}

pub(super) async fn logs(
    node: &Arc<Daemon>,
    connection: Connection,
    access: Access,
    selector: &str,
    follow: bool,
    tail: Option<u64>,
) -> io::Result<()> {
    stream_job(node, connection, access, find_log(node, selector, follow, tail).await).await
}

#[boxed]
async fn find_log(
    node: &Arc<Node>,
    selector: &str,
    follow: bool,
    tail: Option<u64>,
) -> Result<(Located, attach::Request), ApiError> {
    let (found, id) = locate::find_part(node, selector).await?;
    let from_offset = match tail {
        None => 0,
        Some(lines) if found.node == node.name => attach::tail_offset(&locate::local_part(&node.jobs, &id)?, lines)?,
        Some(lines) => {
            let owner = node.members.find(&found.node).await?;
            node.peers.request(owner.peer, peer::request::TailOffset { id: id.clone(), lines }).await?
        }
    };
    Ok((found, attach::Request { id, from_offset, follow, tail, input: false }))
}

/// The job's listing entry from its node or, failing that, from its cached record.
#[boxed]
async fn describe(node: &Arc<Node>, found: &Located) -> Result<JobView, ApiError> {
    let known = node.job_cache.get(found.id);
    let view = if found.node == node.name {
        inspect_view(&node.jobs, found.id).await
    } else {
        let owner = node.members.find(&found.node).await?;
        let asked = node.peers.request(owner.peer, peer::request::Inspect { id: found.id }).await;
        asked.map(|inspection| inspection.job).map_err(ApiError::from)
    };
    match (view, known) {
        (Ok(view), _) => Ok(view),
        // The job is migrating at this moment.
        (Err(_), Some(record)) => Ok(locate::from_record_only(&record)),
        (Err(error), None) => Err(error),
    }
}

async fn inspect_view(jobs: &Registry, id: JobId) -> Result<JobView, ApiError> {
    locate::local(jobs, id)?.view().await.ok_or_else(|| locate::not_found(id.as_str()))
}

/// Responds with the job's description, then streams its output until the job exits or the client disconnects.
#[boxed]
async fn stream_job(
    node: &Arc<Daemon>,
    mut connection: Connection,
    access: Access,
    begin: Result<(Located, attach::Request), ApiError>,
) -> io::Result<()> {
    let begin = match begin {
        Ok((found, request)) => {
            let described = async {
                daemon_jobs::commands::selectors::require(&node.lifecycle, &request.id).await?;
                describe(node, &found).await
            };
            described.await.map(|view| {
                // The client attaches again by this ID.
                let view =
                    JobView { id: request.id.clone(), name: qualify(&view.name, &request.id.to_string()), ..view };
                (found, request, view)
            })
        }
        Err(error) => Err(error),
    };
    let (found, request, view) = match begin {
        Ok(begin) => begin,
        Err(error) => return refuse(&mut connection, error).await,
    };
    reply::<request::Attach>(&mut connection, Ok(view)).await?;
    let Attachment { mut events, input } = attach::following(Arc::clone(node), found.node, request);
    let (mut receiver, mut sender) = connection.split();
    let accepted = AtomicU64::new(0);
    let output = async {
        while let Some(event) = events.recv().await {
            if let AttachEvent::Accepted { bytes, .. } = event {
                accepted.store(bytes, Relaxed);
            }
            sender.send(&event).await?;
        }
        Ok(())
    };
    let forward_input = async {
        let mut first = None;
        while let Some(message) = receiver.receive::<AttachInput>().await? {
            if access != Access::Full {
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, "a read-only client sends input"));
            }
            if let AttachInput::Stdin { offset, bytes } = &message
                // A client that reattaches continues at its previous offset.
                && let accepted = accepted.load(Relaxed).max(*first.get_or_insert(*offset))
                && offset.saturating_add(bytes.len() as u64).saturating_sub(accepted) > INPUT_BYTES
            {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the client sends input without waiting for the job",
                ));
            }
            // This fails only after the end of the output, when the job reads no more input.
            let _ = input.send(message);
        }
        Ok(())
    };
    let ended = tokio::select! {
        ended = output => ended,
        ended = forward_input => ended,
    };
    // A daemon that exits never gets here, so the job then keeps its output for the client's return.
    let _ = input.send(AttachInput::Detach);
    ended
}

/// Responds with the job's description, then streams its packets until the job exits or the client disconnects.
#[boxed]
pub(super) async fn capture(
    node: &Arc<Node>,
    mut connection: Connection,
    selector: &str,
    number: u64,
    snap_length: u32,
) -> io::Result<()> {
    let begin = async {
        let found = locate::find(node, selector).await?;
        Ok((describe(node, &found).await?, found))
    };
    let (view, found) = match begin.await {
        Ok(begin) => begin,
        Err(error) => return refuse(&mut connection, error).await,
    };
    reply::<request::Capture>(&mut connection, Ok(view)).await?;
    let request = capture::Request { id: found.id, number, snap_length };
    let mut events = capture::following(Arc::clone(node), found.node, request);
    forward(connection, |context| events.poll_recv(context)).await
}

/// Sends events to a client that sends nothing more, until they end or it disconnects.
async fn forward<E: serde::Serialize>(
    connection: Connection,
    mut poll_event: impl FnMut(&mut Context<'_>) -> Poll<Option<E>>,
) -> io::Result<()> {
    let (mut receiver, mut sender) = connection.split();
    let output = async {
        while let Some(event) = std::future::poll_fn(&mut poll_event).await {
            sender.send(&event).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = output => ended,
        _ = receiver.receive::<serde_json::Value>() => Ok(()),
    }
}

/// Responds with the jobs to migrate, then streams their progress. When the client disconnects, no further migration
/// begins.
#[boxed]
pub(super) async fn drain(
    node: &Arc<Daemon>,
    mut connection: Connection,
    request: DrainRequest,
    options: MigrationOptions,
) -> io::Result<()> {
    let options = operator::attribute(&connection, options).await;
    let (report, events) = match drain::begin(&node.migrations, request, options).await {
        Ok(begun) => begun,
        Err(error) => return refuse(&mut connection, error).await,
    };
    reply::<request::Drain>(&mut connection, Ok(report)).await?;
    let Some(mut events) = events else { return Ok(()) };
    forward(connection, |context| events.poll_recv(context)).await
}

/// Responds with the job's description, then streams the progress of its migration.
#[boxed]
pub(super) async fn migrate(
    node: &Arc<Daemon>,
    mut connection: Connection,
    selector: &str,
    to: &str,
    options: MigrationOptions,
) -> io::Result<()> {
    let options = &operator::attribute(&connection, options).await;
    let begin = async {
        let found = locate::find(node, selector).await?;
        let view = describe(node, &found).await?;
        Ok((view, migration::commands::migrate(&node.migrations, &found, to, options).await?))
    };
    let (view, mut events) = match begin.await {
        Ok(begun) => begun,
        Err(error) => return refuse(&mut connection, error).await,
    };
    reply::<request::Migrate>(&mut connection, Ok(view)).await?;
    while let Some(event) = events.recv().await {
        connection.send(&event).await?;
    }
    Ok(())
}

pub(super) async fn restore(
    mut connection: Connection,
    begun: Result<(RestoreBegun, Link), ApiError>,
) -> io::Result<()> {
    match begun {
        Ok((begun, link)) => {
            let (socket, key) = link.into_parts();
            connection.send_with(&Reply::Ok(RestoreBegun { key, ..begun }), &[socket.as_fd()]).await
        }
        Err(error) => refuse(&mut connection, error).await,
    }
}

#[boxed]
pub(super) async fn checkpoint(
    node: &Arc<Daemon>,
    mut connection: Connection,
    selector: &str,
    ignores_identity: bool,
) -> io::Result<()> {
    let begin = async {
        let found = locate::find(node, selector).await?;
        let view = describe(node, &found).await?;
        let cluster = node.store.cluster()?.record().id.clone();
        Ok((view, cluster, checkpoints::begin(&node.migrations, &found, ignores_identity).await?))
    };
    let (job, cluster, begun) = match begin.await {
        Ok(begun) => begun,
        Err(error) => return refuse(&mut connection, error).await,
    };
    let checkpoints::Begun { record, link, mut events } = begun;
    let (socket, key) = link.unzip();
    let begun = CheckpointBegun { job, record, cluster, key: key.flatten() };
    let descriptors: Vec<_> = socket.iter().map(AsFd::as_fd).collect();
    connection.send_with(&Reply::Ok(begun), &descriptors).await?;
    // Close this copy, so that the shim notices when the client closes its own.
    drop(socket);
    while let Some(event) = events.recv().await {
        connection.send(&event).await?;
    }
    Ok(())
}
