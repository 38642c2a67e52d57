//! Serves the peer port, for other daemons.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobId, MigrationEvent, MigrationOptions, Reply};
use cluster_addr::store::StoreError;
use daemon_cluster::network::{entry, gateway, paths};
use daemon_cluster::pki::issue;
use daemon_cluster::replication::{founding, migrate, replicas};
use daemon_jobs::commands::query;
use daemon_jobs::recovery::{reassigned_addresses, resolve, rollback};
use daemon_jobs::run::{launch, relocate, signals};
use daemon_jobs::streams::{attach, capture, port_forward};
use daemon_migration::migration::checkpoints::{self, checkpoint_link};
use daemon_migration::migration::commands::upgrade_shim;
use daemon_migration::migration::links::{channels, relay};
use daemon_migration::migration::preflight::{self, link_probe, prediction};
use daemon_migration::migration::source::{self, Destination, cancel};
use daemon_migration::migration::target;
use daemon_node::node::description::StartOptions;
use daemon_node::node::registry::Registry;
use daemon_node::node::{Node, locate};
use daemon_node::peer::client::{describe_error, other_cluster, set_options};
use daemon_node::peer::protocol::{
    self, EtcdEndpoint, HELLO_MAX, Hello, MAGIC, PROTOCOL, REQUEST_MAX, StoreRequest, Welcome,
};
use daemon_node::peer::request::{self, BindRequest, JobRequest, MonitorRequest, PathRequest, PeerRequest};
use daemon_node::peer::{PeerStream, TlsMode};
use daemon_node::release::{self, Features};
use daemon_node::store::client::{self, Backend};
use daemon_node::store::handle::Store;
use daemon_node::task::{self, boxed};
use daemon_storage::attach::{fetch, for_restore};
use daemon_storage::containers::distribution;
use daemon_storage::transfer::idle_files;
use daemon_storage::transfer::receive;
use daemon_storage::upkeep::survey;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::connection_limits::{ConnectionLimits, Ticket};
use super::context::Daemon;
use super::join_requests;
use super::release_check::ReleaseCheck;
use crate::doctor::cluster;
use crate::membership::{foreign_jobs, heartbeat, key_sync};

/// How long a peer may take to identify itself.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a watcher of the store may stall before it is disconnected.
const WATCHER_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after accept(2) fails, for example because no file descriptors are left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The first byte of a TLS connection (a handshake record). An unencrypted hello begins with 0, the high byte of its
/// length.
const TLS_HANDSHAKE: u8 = 22;

/// Why a connection ended abnormally.
enum Ended {
    /// This node refused it, for this reason.
    Refused(String),
    /// The stream failed.
    Broken(io::Error),
}

impl From<io::Error> for Ended {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// The kind of peer that has connected.
enum Caller {
    /// A node, with its hello.
    Node(PeerStream, Hello, ReleaseCheck),
    /// A machine that has no certificate, over an encrypted connection.
    Newcomer(PeerStream),
    /// The peer closed the connection without identifying itself.
    Absent,
}

/// Accepts and serves connections.
pub async fn serve(node: Arc<Daemon>, listener: TcpListener) -> ! {
    let limits = Arc::new(ConnectionLimits::default());
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let Some(ticket) = limits.enter(from.ip()) else {
                    limits.log_refusal(from.ip(), "a connection limit is reached");
                    continue;
                };
                let (node, limits) = (Arc::clone(&node), Arc::clone(&limits));
                task::spawn(async move {
                    match serve_connection(&node, stream, ticket).await {
                        Ok(()) => {}
                        Err(Ended::Refused(reason)) => limits.log_refusal(from.ip(), &reason),
                        Err(Ended::Broken(error)) => tracing::debug!(%from, %error, "a peer connection broke"),
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "can't accept a peer connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve_connection(node: &Arc<Daemon>, socket: TcpStream, mut ticket: Ticket) -> Result<(), Ended> {
    set_options(&socket)?;
    let late = |_| Ended::Refused(format!("it did not identify itself within {} s", HELLO_TIMEOUT.as_secs()));
    let (stream, hello, check) = match timeout(HELLO_TIMEOUT, identify(node, socket)).await.map_err(late)?? {
        Caller::Node(stream, hello, check) => (stream, hello, check),
        Caller::Newcomer(stream) => {
            return join_requests::serve(node, stream).await?.map_or(Ok(()), |reason| Err(Ended::Refused(reason)));
        }
        Caller::Absent => return Ok(()),
    };
    ticket.mark_identified();
    let Some(subject) = stream.subject() else { return Ok(serve_requests(node, stream, &hello, check).await?) };
    // An expelled node must lose its connections, whatever they are used for at that moment.
    let socket = stream.socket().as_fd().try_clone_to_owned()?;
    let expelled = node.peers.trust.expelled();
    let conversation = serve_requests(node, stream, &hello, check);
    tokio::pin!(conversation);
    tokio::select! {
        ended = &mut conversation => Ok(ended?),
        () = expelled.wait_for(&subject.key) => {
            rustix::net::shutdown(&socket, rustix::net::Shutdown::Both).map_err(io::Error::from)?;
            let _ = conversation.await;
            Err(Ended::Refused(format!("node {} was expelled from the cluster", subject.node)))
        }
    }
}

/// Authenticates the peer and responds to its hello.
#[boxed]
async fn identify(node: &Arc<Daemon>, socket: TcpStream) -> Result<Caller, Ended> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 {
        return Ok(Caller::Absent);
    }
    let trust = &node.peers.trust;
    let mut stream = match (first == [TLS_HANDSHAKE], trust.credentials()) {
        (false, _) => PeerStream::Plain(socket),
        (true, None) => return Err(Ended::Refused("it has a certificate, and this node has none".into())),
        (true, Some(credentials)) => {
            let accepted = TlsAcceptor::from(credentials.server_config()).accept(socket).await;
            let stream = accepted.map_err(|error| Ended::Refused(describe_error(&error)))?;
            PeerStream::Server(Box::new(stream))
        }
    };
    let subject = stream.subject();
    if stream.is_encrypted() && subject.is_none() {
        return Ok(Caller::Newcomer(stream));
    }
    if let Some(subject) = &subject
        && !key_sync::is_registered(&node.store, &node.peers, subject).await
    {
        return Err(Ended::Refused(format!("this key is not registered for node {}", subject.node)));
    }
    let Some(hello) = protocol::read_within::<Hello>(&mut stream, HELLO_MAX).await? else { return Ok(Caller::Absent) };
    if !stream.is_encrypted() && trust.tls_mode() == TlsMode::Secured {
        return Err(Ended::Refused(join_requests::refuse(&node.store, &mut stream, &hello).await?));
    }
    let welcome = match &subject {
        Some(subject) if subject.node != hello.node => {
            let message =
                format!("the certificate of node {} doesn't allow it to act as node {}", subject.node, hello.node);
            Err(ApiError::new(ErrorKind::Conflict, message))
        }
        _ => greet(node, &hello),
    };
    let mut check = ReleaseCheck::default();
    if welcome.is_ok()
        && let Err(refusal) = check.run(node, &hello).await
    {
        // After a conflict, a daemon that has jobs keeps running and retrying.
        stream.refuse(ApiError::new(ErrorKind::Conflict, refusal.to_string())).await?;
        return Err(Ended::Refused(refusal.to_string()));
    }
    let refused = welcome.as_ref().err().map(|error| error.message.clone());
    protocol::write(&mut stream, &Reply::from(welcome)).await?;
    match refused {
        Some(reason) => {
            foreign_jobs::reserve(&node.store, &node.network, &hello).await;
            Err(Ended::Refused(reason))
        }
        None => Ok(Caller::Node(stream, hello, check)),
    }
}

#[boxed]
async fn serve_requests(
    node: &Arc<Daemon>,
    mut stream: PeerStream,
    hello: &Hello,
    mut check: ReleaseCheck,
) -> io::Result<()> {
    let certified = stream.subject().map(|subject| subject.node);
    while let Some(request) = protocol::read_within::<PeerRequest>(&mut stream, REQUEST_MAX).await? {
        if check.run(node, hello).await.is_err() {
            // The sender connects again, and gets the reason in response to its hello.
            return Ok(());
        }
        tracing::trace!(from = hello.node, ?request, "peer");
        if !stream.is_encrypted() && node.peers.trust.tls_mode() == TlsMode::Secured {
            // The cluster was secured since the hello.
            return Ok(());
        }
        // At the hello this node may not have known its cluster.
        let is_store_request = matches!(
            request,
            PeerRequest::Store(_)
                | PeerRequest::ReplicatedStore(_)
                | PeerRequest::Watch { .. }
                | PeerRequest::ReplicatedWatch { .. }
        );
        if is_store_request && let Err(error) = refuse_other(&node.store, &node.name, hello) {
            protocol::write(&mut stream, &Err::<(), _>(error)).await?;
            continue;
        }
        if let Some(certified) = &certified
            && let Err(error) = refuse_impostor(certified, &request)
        {
            tracing::warn!(node = certified, %error, "refused a request");
            stream.refuse(error).await?;
            continue;
        }
        // The etcd members must reach each other before any node can join.
        let is_early = matches!(request, PeerRequest::Ping | PeerRequest::Replica { endpoint: EtcdEndpoint::Members });
        if certified.is_some() && node.store.cluster_id().is_none() && !is_early {
            // This node doesn't know yet which nodes were expelled while it was down.
            let message = format!("node {} has not joined its cluster yet", node.name);
            stream.refuse(ApiError::new(ErrorKind::Unavailable, message)).await?;
            continue;
        }
        match request {
            PeerRequest::Replica { endpoint } => return node.store.etcd_member().serve(stream, endpoint).await,
            PeerRequest::Watch { prefix, after } => return watch(node, stream, false, &prefix, after).await,
            PeerRequest::ReplicatedWatch { prefix, after } => return watch(node, stream, true, &prefix, after).await,
            PeerRequest::Attach { id, from_offset, follow, tail, input } => {
                let request = attach::Request { id, from_offset, follow, tail, input };
                return serve_attach(&node.jobs, stream, request).await;
            }
            PeerRequest::Capture { id, number, snap_length } => {
                let request = capture::Request { id, number, snap_length };
                return serve_capture(&node.jobs, stream, request).await;
            }
            PeerRequest::Exec { id, request } => {
                return daemon_jobs::streams::exec::serve_peer(&node.lifecycle, stream, &id, request).await;
            }
            PeerRequest::PortForward { id, port } => return port_forward::serve_peer(node, stream, id, port).await,
            PeerRequest::Migrate { id, node: to, options } => {
                return serve_move(node, stream, id, &to, &options).await;
            }
            PeerRequest::Relay { id, from, epoch } => {
                return relay::serve_relay(&node.jobs, stream, id, from, epoch).await;
            }
            PeerRequest::Checkpoint { id, to, ticket, ignore_file_identity } => {
                let file = Destination::File { at: to, ticket, ignore_file_identity };
                return serve_checkpoint(node, stream, id, file).await;
            }
            PeerRequest::Storage(arriving) => return receive::take(&node.storage, stream, arriving).await,
            PeerRequest::Standby { id, from, volumes, records } => {
                let link = request::Standby { id, from, volumes, records };
                return daemon_storage::transfer::standby::receiver::serve(&node.storage, stream, link).await;
            }
            PeerRequest::Archive(request) => {
                return daemon_storage::archives::serve_peer(&node.storage, stream, *request).await;
            }
            PeerRequest::Image => return distribution::take(&node.storage, stream).await,
            PeerRequest::File { ticket } => return checkpoint_link::take(&node.migrations, stream, ticket).await,
            PeerRequest::Offer(offer) => return target::take(&node.migrations, stream, *offer).await,
            PeerRequest::Channel { id, from, channel } => {
                return channels::accept(&node.jobs, stream, id, from, channel).await;
            }
            PeerRequest::Probe => return link_probe::serve(stream).await,
            other => handle(node, &mut stream, other).await?,
        }
    }
    Ok(())
}

/// Refuses a request whose stated sender differs from the node in the certificate.
fn refuse_impostor(certified: &str, request: &PeerRequest) -> Result<(), ApiError> {
    let named = match request {
        // Any node may restore a checkpoint; the store's transfer decides which one wins.
        PeerRequest::Offer(offer) if offer.source.name == certified && offer.record.is_in_file() => return Ok(()),
        PeerRequest::Offer(offer) if offer.source.name == certified => &offer.record.owner.node,
        PeerRequest::Offer(offer) => &offer.source.name,
        PeerRequest::Relay { from, .. }
        | PeerRequest::SendVolume { to: from, .. }
        | PeerRequest::SendRecorded { to: from, .. }
        | PeerRequest::SendResults { to: from, .. }
        | PeerRequest::Bind(BindRequest::SendBind { to: from, .. } | BindRequest::SendBindChanges { to: from, .. })
        | PeerRequest::SendImage { to: from, .. }
        | PeerRequest::Compare { from, .. }
        | PeerRequest::Checkpoint { to: from, .. } => &from.name,
        PeerRequest::StoreBackup(query) => &query.from,
        PeerRequest::Channel { from, .. } | PeerRequest::Standby { from, .. } => from,
        PeerRequest::Bind(BindRequest::KeepBinds { from, .. } | BindRequest::WriteBack { from, .. }) => from,
        PeerRequest::Job(JobRequest::Receive(offer)) => &offer.job.owner.node,
        PeerRequest::Job(
            JobRequest::Enlist { from } | JobRequest::Renew { from, .. } | JobRequest::RenewAll { from, .. },
        ) => from,
        PeerRequest::Monitor(MonitorRequest::KeepRecord(record)) => &record.source,
        PeerRequest::Path(request) => request.sender(),
        _ => return Ok(()),
    };
    if named == certified {
        return Ok(());
    }
    let message = format!("the certificate of node {certified} doesn't allow it to act as node {named}");
    Err(ApiError::new(ErrorKind::Conflict, message))
}

/// Refuses to serve the store to a node of another cluster, for example after this node was reinstalled.
fn refuse_other(store: &Store, node_name: &str, hello: &Hello) -> Result<(), StoreError> {
    match (store.cluster_id(), &hello.cluster) {
        (None, _) => Err(StoreError::Unreachable(format!("node {} has not joined its cluster yet", node_name))),
        (Some(own), Some(theirs)) if own != *theirs => {
            Err(StoreError::Unreachable(other_cluster(node_name, &own, &hello.node, theirs).to_string()))
        }
        _ => Ok(()),
    }
}

fn greet(node: &Node, hello: &Hello) -> Result<Welcome, ApiError> {
    if hello.magic != MAGIC {
        return Err(ApiError::new(ErrorKind::Invalid, "this is the peer port of a migd daemon"));
    }
    if hello.protocol != PROTOCOL {
        let message = format!("node {} speaks protocol {PROTOCOL}, not {}", node.name, hello.protocol);
        return Err(ApiError::new(ErrorKind::Conflict, message).hint("run the same version of migd on all nodes"));
    }
    let own = node.store.cluster_id();
    if let (Some(own), Some(theirs)) = (&own, &hello.cluster)
        && own != theirs
    {
        return Err(other_cluster(&node.name, own, &hello.node, theirs));
    }
    Ok(Welcome {
        protocol: PROTOCOL,
        features: Features::OWN,
        version: release::VERSION.into(),
        cluster: own,
        node: node.name.clone(),
        directory: node.store.server_address(),
        etcd: match node.store.backend() {
            Some(Backend::Etcd(etcd)) => Some(etcd.location().clone()),
            _ => None,
        },
    })
}

/// Forwards a request to the shim of a local job.
async fn query_shim(jobs: &Registry, id: JobId, query: &serde_json::Value) -> Result<serde_json::Value, ApiError> {
    locate::local(jobs, id)?.shim().forward(query).await
}

/// Handles a request that leaves the connection reusable.
#[boxed]
async fn handle(node: &Arc<Daemon>, stream: &mut PeerStream, request: PeerRequest) -> io::Result<()> {
    match request {
        PeerRequest::Ping => stream.reply::<request::Ping>(Ok(heartbeat::pong(&node.membership))).await,
        PeerRequest::Gossip(request) => {
            let response = node.load.gossip.table().handle_request(&request);
            stream.reply::<request::Gossip>(Ok(response)).await
        }
        PeerRequest::Store(request) => handle_store_request(&node.store, &node.name, stream, false, request).await,
        PeerRequest::ReplicatedStore(request) => {
            handle_store_request(&node.store, &node.name, stream, true, request).await
        }
        PeerRequest::Certify(request) => stream.reply::<request::Certify>(issue::handle(node, &request).await).await,
        PeerRequest::MigrateStore { to } => {
            stream.reply::<request::MigrateStore>(migrate::migrate_here(node, &to).await).await
        }
        PeerRequest::Run(definition, former) => {
            let options = StartOptions { former: former.map(Box::new), ..StartOptions::default() };
            stream.reply::<request::Run>(launch::run_here(&node.lifecycle, *definition, options).await).await
        }
        PeerRequest::Job(JobRequest::Replace(definition, recovery)) => {
            let options = StartOptions { recovery, ..StartOptions::default() };
            stream.reply::<request::Replace>(launch::run_here(&node.lifecycle, *definition, options).await).await
        }
        PeerRequest::Job(JobRequest::FailOver(definition)) => {
            let options = StartOptions { is_failover: true, ..StartOptions::default() };
            stream.reply::<request::FailOver>(launch::run_here(&node.lifecycle, *definition, options).await).await
        }
        PeerRequest::Job(JobRequest::CheckFailover(definition)) => {
            let checked = daemon_jobs::failover::readiness::check_here(&node.lifecycle, *definition).await;
            stream.reply::<request::CheckFailover>(checked).await
        }
        PeerRequest::Job(JobRequest::Enlist { from }) => {
            stream.reply::<request::Enlist>(Ok(daemon_jobs::failover::witness::enlist(&node.lifecycle, from))).await
        }
        PeerRequest::Job(JobRequest::Renew { from, term }) => {
            stream
                .reply::<request::Renew>(Ok(daemon_jobs::failover::witness::renew(&node.lifecycle, &from, term)))
                .await
        }
        PeerRequest::Job(JobRequest::RenewAll { from, terms }) => {
            let grants =
                terms.into_iter().map(|term| daemon_jobs::failover::witness::renew(&node.lifecycle, &from, term));
            stream.reply::<request::RenewAll>(Ok(grants.collect())).await
        }
        PeerRequest::Job(JobRequest::Relocate { id, to }) => {
            stream.reply::<request::Relocate>(relocate::between(&node.storage, id, &node.name, &to).await).await
        }
        PeerRequest::Job(JobRequest::Receive(offer)) => {
            stream.reply::<request::Receive>(relocate::receive(&node.lifecycle, *offer).await).await
        }
        PeerRequest::Job(JobRequest::ReadLog(id)) => {
            stream.reply::<request::ReadLog>(relocate::read_log(&node.jobs, id).await).await
        }
        PeerRequest::Lifecycle { id, request } => {
            stream
                .reply::<request::Lifecycle>(daemon_jobs::commands::handle_here(&node.lifecycle, id, request).await)
                .await
        }
        PeerRequest::Upgrade { id, options } => {
            stream
                .reply::<request::Upgrade>(
                    daemon_jobs::commands::upgrade::begin_here(&node.lifecycle, id, *options).await,
                )
                .await
        }
        PeerRequest::AwaitRelease { id } => {
            locate::await_release(&node.jobs, id).await;
            stream.reply::<request::AwaitRelease>(Ok(())).await
        }
        PeerRequest::WatchEcho(probe) => {
            let has_seen = tokio::task::spawn_blocking(move || probe.watch()).await?;
            stream.reply::<request::WatchEcho>(has_seen.map_err(ApiError::internal)).await
        }
        PeerRequest::Balancer(request) => {
            daemon_migration::balancer::commands::serve_peer(&node.balancer, stream, request).await
        }
        PeerRequest::SyncGateway => stream.reply::<request::SyncGateway>(gateway::sync(&node.network).await).await,
        PeerRequest::CheckMigration { id, node: to, options } => {
            let checked = async {
                preflight::dry_run(
                    &node.migrations,
                    &locate::Located::of_local(&*locate::local(&node.jobs, id)?),
                    &to,
                    &options,
                )
                .await
            };
            stream.reply::<request::CheckMigration>(checked.await).await
        }
        PeerRequest::PredictMigration { id, node: to, options } => {
            stream
                .reply::<request::PredictMigration>(prediction::dry_run_here(&node.migrations, id, &to, &options).await)
                .await
        }
        PeerRequest::CancelMigration { id } => {
            stream.reply::<request::CancelMigration>(cancel::cancel_here(node, id).await).await
        }
        PeerRequest::Admit(offer, needs) => {
            stream.reply::<request::Admit>(target::admit(&node.migrations, &offer, needs.into_vec()).await).await
        }
        PeerRequest::Placement(query) => {
            stream
                .reply::<request::Placement>(
                    daemon_cluster::placement::admission::respond(&node.placement, query).await,
                )
                .await
        }
        PeerRequest::SendVolume { id, to } => {
            stream.reply::<request::SendVolume>(fetch::send(&node.storage, &id, &to).await).await
        }
        PeerRequest::SendRecorded { id, storage, record, to } => {
            let request = request::SendRecorded { id, storage, record, to };
            stream.reply::<request::SendRecorded>(idle_files::send_recorded(&node.storage, request).await).await
        }
        PeerRequest::SendResults { id, to } => {
            stream.reply::<request::SendResults>(idle_files::send_results(&node.storage, id, &to).await).await
        }
        PeerRequest::SendImage { image, to } => {
            stream.reply::<request::SendImage>(distribution::send(&node.storage, &image, &to, |_| Ok(())).await).await
        }
        PeerRequest::Copies { volumes } => {
            stream.reply::<request::Copies>(Ok(survey::here(&node.storage, volumes).await)).await
        }
        PeerRequest::Copy(request) => super::copy_requests::serve(&node.storage, stream, request).await,
        PeerRequest::Bind(request) => super::bind_requests::serve(&node.storage, stream, request).await,
        PeerRequest::CheckpointStorage { id } => {
            stream.reply::<request::CheckpointStorage>(checkpoints::snapshot_here(&node.jobs, &node.name, id)).await
        }
        PeerRequest::PrepareRestore { id, snapshot, allow_stale_ms } => {
            stream
                .reply::<request::PrepareRestore>(for_restore(&node.storage, &id, snapshot, allow_stale_ms).await)
                .await
        }
        PeerRequest::LocalJobs => stream.reply::<request::LocalJobs>(Ok(locate::local_views(&node.jobs).await)).await,
        PeerRequest::LocalStats => {
            stream.reply::<request::LocalStats>(Ok(daemon_cluster::load::stats::of_node(&node.load).await)).await
        }
        PeerRequest::Inspect { id } => {
            stream.reply::<request::Inspect>(query::inspect_here(&node.lifecycle, id).await).await
        }
        PeerRequest::Ask { id, question: query } => {
            stream.reply::<request::Ask>(query_shim(&node.jobs, id, &query).await).await
        }
        PeerRequest::HasBegun { id, epoch } => {
            stream.reply::<request::HasBegun>(Ok(rollback::has_begun(&node.jobs, id, epoch))).await
        }
        PeerRequest::Withdraw { id, epoch } => {
            stream
                .reply::<request::Withdraw>(rollback::withdraw(&node.jobs, id, epoch).map_err(ApiError::internal))
                .await
        }
        PeerRequest::ResolveMove { id, gone } => {
            let result = match locate::local(&node.jobs, id) {
                Ok(job) => resolve::resolve_here(node, &job, gone.as_deref()).await,
                Err(error) => Err(error),
            };
            stream.reply::<request::ResolveMove>(result).await
        }
        PeerRequest::FoundStore => {
            let requester = stream.subject();
            stream.reply::<request::FoundStore>(founding::found(node, requester).await).await
        }
        PeerRequest::StoreBackup(query) => {
            let response = node.membership.backup_source.respond(node, stream.subject(), query).await;
            stream.reply::<request::StoreBackup>(response).await
        }
        PeerRequest::ProbeStore => {
            stream.reply::<request::ProbeStore>(Ok(crate::membership::takeover::probe(node).await)).await
        }
        PeerRequest::LastRestore { key } => {
            stream
                .reply::<request::LastRestore>(daemon_cluster::replication::restore::report_to_expelled(node, &key))
                .await
        }
        PeerRequest::CaKey => {
            let requester = stream.subject();
            stream.reply::<request::CaKey>(replicas::ca_key_file(&node.store, &node.peers, requester).await).await
        }
        PeerRequest::Released { key, jobs } => {
            stream.reply::<request::Released>(reassigned_addresses::released_jobs(&node.store, &key, jobs).await).await
        }
        PeerRequest::Path(PathRequest::ProbePath { from, kind, nonce }) => {
            stream.reply::<request::ProbePath>(paths::send_probe(node, &from, kind, nonce).await).await
        }
        PeerRequest::Path(PathRequest::Announce { from, links }) => {
            stream.reply::<request::Announce>(paths::take_announcement(&node.network, &from, links).await).await
        }
        PeerRequest::Path(PathRequest::TakeEntry { .. }) => {
            stream.reply::<request::TakeEntry>(entry::take(&node.network).await).await
        }
        PeerRequest::Doctor => stream.reply::<request::Doctor>(Ok(cluster::examine(&node.lifecycle).await)).await,
        PeerRequest::Compare { from, padding } => {
            stream.reply::<request::Compare>(Ok(cluster::properties(&node.network, from, padding).await)).await
        }
        PeerRequest::Kill { id, signal } => {
            let result = match locate::local_part(&node.jobs, &id) {
                Ok(job) => signals::kill_part(node, &job, signal).await,
                Err(error) => Err(error),
            };
            stream.reply::<request::Kill>(result).await
        }
        PeerRequest::Monitor(request) => daemon_migration::monitor::peers::serve(&node.monitor, stream, request).await,
        PeerRequest::Sweep => {
            node.jobs.request_sweep();
            stream.reply::<request::Sweep>(Ok(())).await
        }
        PeerRequest::Remove { id } => {
            stream.reply::<request::Remove>(daemon_jobs::commands::remove_here(node, id).await).await
        }
        PeerRequest::LogTimes { id, from } => {
            stream.reply::<request::LogTimes>(daemon_jobs::streams::log_times::local(&node.jobs, &id, from).await).await
        }
        PeerRequest::TailOffset { id, lines } => {
            let result = locate::local_part(&node.jobs, &id).and_then(|part| attach::tail_offset(&part, lines));
            stream.reply::<request::TailOffset>(result).await
        }
        _ => stream.refuse(ApiError::internal(format!("node {} has no handler for the request", node.name))).await,
    }
}

async fn handle_store_request(
    store: &Store,
    node_name: &str,
    stream: &mut PeerStream,
    is_replicated: bool,
    request: StoreRequest,
) -> io::Result<()> {
    let response = match store.served_backend(is_replicated) {
        Some(backend) => client::serve(&*backend, stream.subject(), request).await,
        None => Err(not_served(store, node_name)),
    };
    protocol::write(stream, &response).await
}

fn not_served(store: &Store, node_name: &str) -> StoreError {
    match store.backend() {
        Some(Backend::Etcd(etcd)) => StoreError::Moved(etcd.location().to_string()),
        _ => StoreError::Unreachable(format!("node {} doesn't serve the cluster store", node_name)),
    }
}

#[boxed]
async fn watch(node: &Node, mut stream: PeerStream, is_replicated: bool, prefix: &str, after: u64) -> io::Result<()> {
    let watch = match node.store.served_backend(is_replicated) {
        Some(backend) => backend.watch(prefix, after).await,
        None => Err(not_served(&node.store, &node.name)),
    };
    let mut watch = match watch {
        Ok(watch) => watch,
        Err(error) => return protocol::write(&mut stream, &Err::<(), _>(error)).await,
    };
    protocol::write(&mut stream, &Ok::<(), StoreError>(())).await?;
    let is_unencrypted = !stream.is_encrypted();
    let (mut read_half, mut write_half) = tokio::io::split(stream);
    loop {
        tokio::select! {
            () = node.peers.trust.wait_until_secured(), if is_unencrypted => return Ok(()),
            change = watch.next() => match change {
                // Changes queue up for a stalled watcher. After the timeout it has to start a new watch.
                Some(change) => timeout(WATCHER_TIMEOUT, protocol::write(&mut write_half, &change)).await??,
                None => return Ok(()),
            },
            // The other side sends nothing more; this notices when it disconnects.
            _ = protocol::read::<()>(&mut read_half) => return Ok(()),
        }
    }
}

#[boxed]
async fn serve_attach(jobs: &Registry, mut stream: PeerStream, request: attach::Request) -> io::Result<()> {
    match locate::local_part(jobs, &request.id) {
        Ok(part) => {
            stream.reply::<request::Attach>(Ok(())).await?;
            attach::serve_peer(stream, attach::local(part, request)).await
        }
        Err(error) => stream.refuse(error).await,
    }
}

#[boxed]
async fn serve_capture(jobs: &Registry, mut stream: PeerStream, request: capture::Request) -> io::Result<()> {
    let job = match locate::local(jobs, request.id) {
        Ok(job) => job,
        Err(error) => return stream.refuse(error).await,
    };
    stream.reply::<request::Capture>(Ok(())).await?;
    let mut events = capture::local(job, request);
    while let Some(event) = events.recv().await {
        protocol::write(&mut stream, &event).await?;
    }
    Ok(())
}

#[boxed]
async fn serve_move(
    node: &Arc<Daemon>,
    stream: PeerStream,
    id: JobId,
    to: &str,
    options: &MigrationOptions,
) -> io::Result<()> {
    let begin = async {
        let job = locate::local(&node.jobs, id)?;
        let found = locate::Located::of_local(&job);
        upgrade_shim::begin(&node.migrations, &found, to, options).await
    };
    serve_progress(stream, begin.await).await
}

#[boxed]
async fn serve_checkpoint(node: &Arc<Daemon>, stream: PeerStream, id: JobId, file: Destination) -> io::Result<()> {
    let begun = match locate::local(&node.jobs, id) {
        Ok(job) => source::depart(&node.migrations, &job, file).await,
        Err(error) => Err(error),
    };
    serve_progress(stream, begun).await
}

/// Responds with whether the migration has begun, then streams its progress.
async fn serve_progress(
    mut stream: PeerStream,
    begun: Result<UnboundedReceiver<MigrationEvent>, ApiError>,
) -> io::Result<()> {
    match begun {
        Ok(mut events) => {
            stream.reply::<request::Migrate>(Ok(())).await?;
            while let Some(event) = events.recv().await {
                protocol::write(&mut stream, &event).await?;
            }
            Ok(())
        }
        Err(error) => stream.refuse(error).await,
    }
}
