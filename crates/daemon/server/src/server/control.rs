//! Serves `control.sock`, for the command line and the shims.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use api::{
    ApiError, AttachEvent, AttachInput, CheckpointBegun, Connection, DaemonRequest, DaemonStatus, DrainRequest,
    ErrorKind, JobResponse, JobView, MigrationEvent, MigrationOptions, PlacementRequest, Reply, Request, RestoreBegun,
    ShimRequest, SocketListing, request,
};
use cluster_addr::Owner;
use cluster_addr::records::IN_FILE;
use daemon_cluster::network::gateway;
use daemon_cluster::placement::{labels, returns};
use daemon_cluster::replication::migrate;
use daemon_jobs::attach::{self, Attachment};
use daemon_jobs::{capture, launch, port_forward, query, resolve, signals};
use daemon_migration::migration::{self, cancel, channels, checkpoints, drain, ownership};
use daemon_migration::monitor::{cluster_events, cluster_history, operator};
use daemon_node::node::Node;
use daemon_node::node::containers::qualify;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::Registry;
use daemon_node::node::shim_link::Link;
use daemon_node::peer;
use daemon_node::task::{self, boxed};
use daemon_storage::{commands, send};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::context::Daemon;
use super::control_access::{self, Access};
use crate::doctor::cluster;
use crate::membership::{self, addresses, backup, heartbeat};

/// Delay after accept(2) fails, for example because no file descriptors are left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of concurrent connections. Each foreground `migd run` and each `migd logs -f` keeps one open.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of concurrent connections of users other than root. They count against no other limit, so that they
/// can't delay root or the shims.
const READERS_MAX: usize = 128;
/// Maximum size of a request of such a user, in bytes.
const READER_REQUEST_BYTES: usize = 64 << 10;
/// Maximum number of requests that are being read at once. Further clients wait.
const ARRIVING_MAX: usize = 32;
/// How long a request may take to arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request, in bytes. The largest requests start jobs: the kernel allows 6 MB of arguments and
/// environment.
const REQUEST_BYTES: usize = 16 << 20;
/// Maximum bytes of standard input that a client may send before the job has accepted them. `migd run` sends 256 KB.
const INPUT_BYTES: u64 = 16 << 20;

/// Accepts and serves connections.
pub async fn serve(node: Arc<Daemon>, listener: UnixListener) -> ! {
    let (connections, arriving) = (Semaphore::new(CONNECTIONS_MAX), Semaphore::new(ARRIVING_MAX));
    let (connections, arriving) = (Arc::new(connections), Arc::new(arriving));
    let readers = Arc::new(Semaphore::new(READERS_MAX));
    let mut spare = None;
    loop {
        let arriving = Arc::clone(&arriving).acquire_owned().await.expect("it is never closed");
        match control_access::accept(&listener, &mut spare).await {
            Ok((stream, _)) => {
                let node = Arc::clone(&node);
                let arriving = control_access::is_privileged(&stream).then_some(arriving);
                let slots = if arriving.is_some() { &connections } else { &readers };
                let connection = Arc::clone(slots).try_acquire_owned().ok();
                if connection.is_none() && arriving.is_none() {
                    // Waiting for the request in order to respond would take a descriptor for each such client.
                    continue;
                }
                task::spawn(async move {
                    if let Err(error) = handle(&node, stream, connection, arriving).await {
                        tracing::debug!(%error, "a control connection broke");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "can't accept a control connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Handles one request. `slot` is `None` if the connection limit is reached. `arriving` is released once the request
/// has been read; only root has one.
async fn handle(
    node: &Arc<Daemon>,
    stream: UnixStream,
    slot: Option<OwnedSemaphorePermit>,
    arriving: Option<OwnedSemaphorePermit>,
) -> io::Result<()> {
    let access = match slot {
        Some(_) => control_access::admit(&stream),
        None => Err(ApiError::new(ErrorKind::Unavailable, format!("the daemon has {CONNECTIONS_MAX} clients already"))
            .hint("stop some of them: pgrep -af 'migd (run|logs)'")),
    };
    let mut connection = Connection::from(stream);
    connection.accept_up_to(REQUEST_BYTES);
    if arriving.is_none() {
        connection.accept_up_to(READER_REQUEST_BYTES);
        connection.discard_descriptors();
    }
    let request = tokio::time::timeout(ARRIVAL_TIMEOUT, receive(&mut connection)).await;
    drop(arriving);
    let request = match request.unwrap_or_else(|late| Err(late.into())) {
        Ok(Some(request)) => request,
        Ok(None) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            let message = format!("the request did not arrive within {} s", ARRIVAL_TIMEOUT.as_secs());
            return refuse(&mut connection, ApiError::new(ErrorKind::Unavailable, message)).await;
        }
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            let error = ApiError::new(ErrorKind::Invalid, format!("the request is too long: {error}"))
                .hint("shorten the job's arguments and environment: the kernel allows at most 6 MB");
            return refuse(&mut connection, error).await;
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            let message =
                format!("the daemon (version {}) can't decode the request: {error}", env!("CARGO_PKG_VERSION"));
            let error = ApiError::new(ErrorKind::Invalid, message)
                .hint("use the same version of migd for the command and the daemon");
            return refuse(&mut connection, error).await;
        }
        Err(error) => return Err(error),
    };
    // Refuse only after reading the request: closing a socket with unread data would discard the response.
    let access = match access.and_then(|access| access.check(&request).map(|()| access)) {
        Ok(access) => access,
        Err(error) => return refuse(&mut connection, error).await,
    };
    let request = match request {
        DaemonRequest::Hold => match receive(&mut connection).await? {
            Some(request) => request,
            None => return Ok(()),
        },
        request => request,
    };
    tracing::trace!(?request, "control");
    match request.into_current() {
        DaemonRequest::Hold => Err(io::ErrorKind::InvalidData.into()),
        DaemonRequest::CancelMigration { job } => {
            reply::<request::CancelMigration>(&mut connection, cancel::cancel(node, &job).await).await
        }
        DaemonRequest::Status => reply::<request::Status>(&mut connection, status(node)).await,
        DaemonRequest::RunDefined(definition) => {
            reply::<request::Run>(&mut connection, launch::run(&node.lifecycle, *definition).await).await
        }
        DaemonRequest::Upgrade { job, options } => {
            reply::<request::Upgrade>(
                &mut connection,
                daemon_jobs::upgrade::begin(&node.lifecycle, &job, *options).await,
            )
            .await
        }
        DaemonRequest::Upgraded { job, change } => {
            reply::<request::Upgraded>(
                &mut connection,
                daemon_jobs::upgrade::record(&node.lifecycle, &job, change).await,
            )
            .await
        }
        DaemonRequest::Lifecycle { job, request } => {
            reply::<request::Lifecycle>(
                &mut connection,
                daemon_jobs::selectors::handle(&node.lifecycle, &job, request).await,
            )
            .await
        }
        DaemonRequest::Gateways(request) => {
            connection.send(&Reply::from(gateway::commands::handle(&node.network, request).await)).await
        }
        DaemonRequest::Balance(request) => {
            connection
                .send(&Reply::from(daemon_migration::balancer::commands::handle(&node.balancer, *request).await))
                .await
        }
        DaemonRequest::Volumes(api::VolumeRequest::Progress { job }) => {
            reply::<request::FilesProgress>(&mut connection, send::carried_bytes(&node.storage.transfers, &job)).await
        }
        DaemonRequest::Volumes(request) => {
            reply::<request::Volumes>(&mut connection, commands::handle(&node.storage, request).await).await
        }
        DaemonRequest::Archive(request) => {
            daemon_storage::archives::serve_client(&node.storage, connection, *request).await
        }
        DaemonRequest::Placement(PlacementRequest::Idle(request)) => {
            reply::<request::Idle>(
                &mut connection,
                daemon_migration::migration::idle::handle(&node.migrations, request).await,
            )
            .await
        }
        DaemonRequest::Images(request) => {
            daemon_storage::containers::image_store::serve(&node.storage, connection, request).await
        }
        DaemonRequest::Jobs { all } => reply::<request::Jobs>(&mut connection, Ok(locate::list(node, all).await)).await,
        DaemonRequest::Nodes => {
            reply::<request::Nodes>(&mut connection, Ok(heartbeat::list(&node.membership).await)).await
        }
        DaemonRequest::Stats => {
            reply::<request::Stats>(&mut connection, Ok(daemon_cluster::load::stats::of_cluster(&node.load).await))
                .await
        }
        DaemonRequest::Inspect { job } => {
            reply::<request::Inspect>(&mut connection, migration::commands::inspect(&node.migrations, &job).await).await
        }
        DaemonRequest::History(query) => {
            reply::<request::History>(&mut connection, cluster_history::list(&node.monitor, query).await).await
        }
        DaemonRequest::Events(query) => cluster_events::serve(node, connection, query, access == Access::Full).await,
        DaemonRequest::Sockets { job } => connection.send(&Reply::from(sockets(node, &job).await)).await,
        DaemonRequest::Ask { job, question: query } => {
            reply::<request::Ask>(&mut connection, query::forward(node, &job, query).await).await
        }
        DaemonRequest::Capture { job, number, snap_length } => {
            let begin = async {
                let found = locate::find(node, &job).await?;
                Ok((describe(node, &found).await?, found))
            };
            stream_packets(node, connection, begin.await, number, snap_length).await
        }
        DaemonRequest::Exec { job, request } => {
            daemon_jobs::exec::serve_client(&node.lifecycle, connection, &job, request).await
        }
        DaemonRequest::PortForward { job, port } => port_forward::serve_client(node, connection, &job, port).await,
        DaemonRequest::Kill { job, signal } => {
            let result = async {
                let (_, id) = locate::find_part(node, &job).await?;
                daemon_jobs::selectors::require(&node.lifecycle, &id).await?;
                signals::kill(node, &id, signal).await
            };
            reply::<request::Kill>(&mut connection, result.await).await
        }
        DaemonRequest::Remove { job } => {
            reply::<request::Remove>(&mut connection, daemon_jobs::selectors::remove(&node.lifecycle, &job).await).await
        }
        DaemonRequest::Attach { job, from_offset, input } => {
            let begin = async {
                let (found, id) = locate::find_part(node, &job).await?;
                Ok((found, attach::Request { id, from_offset, follow: true, tail: None, input }))
            };
            stream_job(node, connection, access, begin.await).await
        }
        DaemonRequest::LogTimes { job, from } => {
            reply::<request::LogTimes>(&mut connection, daemon_jobs::log_times::find(node, &job, from).await).await
        }
        DaemonRequest::Logs { job, follow, tail } => {
            stream_job(node, connection, access, logs(node, &job, follow, tail).await).await
        }
        DaemonRequest::Migrate { job, node: to, options } => move_job(node, &mut connection, &job, &to, &options).await,
        DaemonRequest::CheckMigration { job, node: to, options } => {
            let checked = async {
                migration::commands::dry_run(&node.migrations, &locate::find(node, &job).await?, &to, &options).await
            };
            reply::<request::CheckMigration>(&mut connection, checked.await).await
        }
        DaemonRequest::OpenChannel { job, node: to, channel } => {
            channels::open(node, connection, &job, &to, channel).await
        }
        DaemonRequest::MoreFiles { job } => {
            reply::<request::MoreFiles>(&mut connection, send::catch_up(&node.storage.transfers, &job).await.map(Some))
                .await
        }
        DaemonRequest::LastFiles { job } => {
            if let Some(job) = node.jobs.get(&job) {
                job.departure_state().send_modify(|state| state.is_paused = true);
            }
            reply::<request::LastFiles>(&mut connection, send::last_round(&node.storage.transfers, &job).await).await
        }
        DaemonRequest::LateFiles { job, files } => {
            let obstacles = match node.jobs.get(&job).filter(|job| job.destination().as_deref() == Some(IN_FILE)) {
                Some(job) => checkpoints::take_snapshot(&node.migrations, &job, files).await.map(|()| Vec::new()),
                None => send::finish(&node.storage.transfers, &job, files).await,
            };
            reply::<request::LateFiles>(&mut connection, obstacles).await
        }
        DaemonRequest::Checkpoint { job } => checkpoint(node, connection, &job).await,
        DaemonRequest::CheckpointStorage { job } => {
            reply::<request::CheckpointStorage>(&mut connection, checkpoints::snapshot_of(node, &job).await).await
        }
        DaemonRequest::RestoreWithStorage { request, snapshot, allow_stale_ms } => {
            send_restore(connection, checkpoints::restore(&node.migrations, *request, snapshot, allow_stale_ms).await)
                .await
        }
        DaemonRequest::GiveUpRestore { job } => {
            reply::<request::ReleaseCheckpoint>(
                &mut connection,
                checkpoints::release(&node.store, &node.job_cache, &job).await,
            )
            .await
        }
        DaemonRequest::ResolveMove { job, gone } => {
            reply::<request::ResolveMove>(&mut connection, resolve::find_and_resolve(node, &job, gone).await).await
        }
        DaemonRequest::DrainWithOptions(request, options) => drain_node(node, connection, request, options).await,
        DaemonRequest::Undrain { node: name } => {
            reply::<request::Undrain>(&mut connection, drain::undo(node, name).await).await
        }
        DaemonRequest::Placement(PlacementRequest::CheckKernelTcp { node: name }) => {
            let obstacle = daemon_cluster::placement::search::check_kernel_tcp(
                &node.placement,
                name.as_ref().unwrap_or(&node.name),
            )
            .await;
            reply::<request::CheckKernelTcp>(&mut connection, obstacle).await
        }
        DaemonRequest::Placement(PlacementRequest::Labels) => {
            reply::<request::ListLabels>(&mut connection, Ok(node.placement.all_labels())).await
        }
        DaemonRequest::Placement(PlacementRequest::Label { node: name, add, remove }) => {
            reply::<request::ChangeLabels>(&mut connection, labels::change(&node.placement, &name, &add, &remove).await)
                .await
        }
        DaemonRequest::Placement(PlacementRequest::Displaced { node: name }) => {
            reply::<request::Displaced>(&mut connection, returns::displaced(&node.store, &name).await).await
        }
        DaemonRequest::Doctor { node: name } => {
            reply::<request::Doctor>(&mut connection, cluster::report(&node.lifecycle, name).await).await
        }
        DaemonRequest::Owner { job } => {
            reply::<request::Owner>(&mut connection, ownership::owner(&node.store, &job).await).await
        }
        DaemonRequest::Transfer { job, from_epoch, from_node, to_node, home } => {
            let from = Owner { node: from_node, epoch: from_epoch };
            reply::<request::Transfer>(
                &mut connection,
                ownership::transfer(node, &job, from, &to_node, home.as_deref()).await,
            )
            .await
        }
        DaemonRequest::Reclaim { job, from_epoch, home } => {
            reply::<request::Reclaim>(
                &mut connection,
                ownership::reclaim(node, &job, from_epoch, home.as_deref()).await,
            )
            .await
        }
        DaemonRequest::Addresses(request) => {
            connection.send(&Reply::from(addresses::handle(&node.membership, request).await)).await
        }
        DaemonRequest::Membership(request) => {
            connection.send(&Reply::from(membership::commands::handle(node, request).await)).await
        }
        DaemonRequest::MigrateDirectory { to } => {
            reply::<request::MigrateStore>(&mut connection, migrate::migrate(node, &to).await).await
        }
        DaemonRequest::Placement(PlacementRequest::TakeOverStore { from }) => {
            let taken = membership::takeover::take_over(node, from).await;
            reply::<request::TakeOverStore>(&mut connection, taken).await
        }
        DaemonRequest::Placement(PlacementRequest::SinglePoints) => {
            let forbids_backup = node.membership.backup_source.is_disabled();
            let points = crate::doctor::single_points::list(node, forbids_backup).await;
            reply::<request::SinglePoints>(&mut connection, Ok(points)).await
        }
        DaemonRequest::Backup => {
            reply::<request::BackUp>(&mut connection, backup::create(&node.store, &node.peers).await).await
        }
        DaemonRequest::JobExited { job, exit } => {
            tracing::debug!(job, %exit, "a shim reports that its job exited");
            reply::<request::JobExited>(&mut connection, Ok(())).await
        }
        _ => {
            refuse(&mut connection, ApiError::new(ErrorKind::Invalid, "the daemon doesn't support this request")).await
        }
    }
}

async fn receive(connection: &mut Connection) -> io::Result<Option<DaemonRequest>> {
    connection.receive_body().await?.map(|body| DaemonRequest::decode(&body)).transpose()
}

fn reply<Q: Request>(
    connection: &mut Connection,
    result: Result<Q::Response, ApiError>,
) -> impl Future<Output = io::Result<()>> {
    connection.send(&Reply::from(result))
}

async fn refuse(connection: &mut Connection, error: ApiError) -> io::Result<()> {
    connection.send(&Reply::<()>::Error(error)).await
}

fn status(node: &Node) -> Result<DaemonStatus, ApiError> {
    let prefix = node.store.cluster().map(|cluster| cluster.record().format_prefixes());
    Ok(DaemonStatus {
        node: node.name.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        cluster: node.store.cluster_id(),
        prefix: prefix.ok(),
        peer: node.peer,
        pid: std::process::id(),
        directory: node.store.health(),
    })
}

/// Handles [`DaemonRequest::Sockets`], which clients of release 0.1.0 send.
#[boxed]
async fn sockets(node: &Arc<Node>, selector: &str) -> Result<SocketListing, ApiError> {
    let query = host::json::to_value(ShimRequest::Sockets).map_err(ApiError::internal)?;
    let JobResponse { job, node, answer: response } = query::forward(node, selector, query).await?;
    Ok(SocketListing { job, node, sockets: serde_json::from_value(response).map_err(ApiError::internal)? })
}

#[boxed]
async fn logs(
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
    let known = node.job_cache.all().into_iter().find(|record| record.id.as_str() == found.id);
    let view = if found.node == node.name {
        inspect_view(&node.jobs, &found.id).await
    } else {
        let owner = node.members.find(&found.node).await?;
        let asked = node.peers.request(owner.peer, peer::request::Inspect { id: found.id.clone() }).await;
        asked.map(|inspection| inspection.base.job).map_err(ApiError::from)
    };
    match (view, known) {
        (Ok(view), _) => Ok(view),
        // The job is migrating at this moment.
        (Err(_), Some(record)) => Ok(locate::from_record_only(&record)),
        (Err(error), None) => Err(error),
    }
}

async fn inspect_view(jobs: &Registry, id: &str) -> Result<JobView, ApiError> {
    locate::local(jobs, id)?.view().await.ok_or_else(|| locate::not_found(id))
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
                daemon_jobs::selectors::require(&node.lifecycle, &request.id).await?;
                describe(node, &found).await
            };
            described.await.map(|view| {
                // The client attaches again by this ID.
                let view = JobView { id: request.id.clone(), name: qualify(&view.name, &request.id), ..view };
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
async fn stream_packets(
    node: &Arc<Node>,
    mut connection: Connection,
    begin: Result<(JobView, Located), ApiError>,
    number: u64,
    snap_length: u32,
) -> io::Result<()> {
    let (view, found) = match begin {
        Ok(begin) => begin,
        Err(error) => return refuse(&mut connection, error).await,
    };
    reply::<request::Capture>(&mut connection, Ok(view)).await?;
    let request = capture::Request { id: found.id, number, snap_length };
    let mut events = capture::following(Arc::clone(node), found.node, request);
    let (mut receiver, mut sender) = connection.split();
    let output = async {
        while let Some(event) = events.recv().await {
            sender.send(&event).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = output => ended,
        // The client sends nothing more; this notices when it disconnects.
        _ = receiver.receive::<serde_json::Value>() => Ok(()),
    }
}

/// Responds with the jobs to migrate, then streams their progress. When the client disconnects, no further migration
/// begins.
#[boxed]
async fn drain_node(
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
    let (mut receiver, mut sender) = connection.split();
    let output = async {
        while let Some(event) = events.recv().await {
            sender.send(&event).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = output => ended,
        // The client sends nothing more; this notices when it disconnects.
        _ = receiver.receive::<serde_json::Value>() => Ok(()),
    }
}

#[boxed]
async fn move_job(
    node: &Arc<Daemon>,
    connection: &mut Connection,
    selector: &str,
    to: &str,
    options: &MigrationOptions,
) -> io::Result<()> {
    let options = &operator::attribute(connection, options.clone()).await;
    let begin = async {
        let found = locate::find(node, selector).await?;
        let view = describe(node, &found).await?;
        Ok((view, migration::commands::migrate(&node.migrations, &found, to, options).await?))
    };
    stream_move(connection, begin.await).await
}

/// Responds with the job's description, then streams the progress of its migration.
async fn stream_move(
    connection: &mut Connection,
    begun: Result<(JobView, UnboundedReceiver<MigrationEvent>), ApiError>,
) -> io::Result<()> {
    let (view, mut events) = match begun {
        Ok(begun) => begun,
        Err(error) => return refuse(connection, error).await,
    };
    reply::<request::Migrate>(connection, Ok(view)).await?;
    while let Some(event) = events.recv().await {
        connection.send(&event).await?;
    }
    Ok(())
}

async fn send_restore(mut connection: Connection, begun: Result<(RestoreBegun, Link), ApiError>) -> io::Result<()> {
    match begun {
        Ok((begun, link)) => {
            let (socket, key) = link.into_parts();
            connection.send_with(&Reply::Ok(RestoreBegun { key, ..begun }), &[socket.as_fd()]).await
        }
        Err(error) => refuse(&mut connection, error).await,
    }
}

#[boxed]
async fn checkpoint(node: &Arc<Daemon>, mut connection: Connection, selector: &str) -> io::Result<()> {
    let begin = async {
        let found = locate::find(node, selector).await?;
        let view = describe(node, &found).await?;
        let cluster = node.store.cluster()?.record().id.clone();
        Ok((view, cluster, checkpoints::begin(&node.migrations, &found).await?))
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
