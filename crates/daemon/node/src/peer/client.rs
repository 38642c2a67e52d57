//! Sends requests to other daemons.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, Reply, frame};
use identity::credentials::describe_handshake_error;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;
use sys::socket;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{self, JoinHandle};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::liveness::wait_until_dead;
use super::protocol::{self, ForeignJob, Hello, Welcome};
use super::request::{PeerRequest, Request};
use super::stream::PeerStream;
use super::trust::{TlsMode, Trust};
use crate::release::{Feature, Features, OutdatedNode};
use crate::task::boxed;

/// Timeout of the TCP handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the whole connection setup. It is generous, because retries would only add load to a busy daemon.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of an ordinary request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request that starts a job.
pub const LAUNCH_TIMEOUT: Duration = Duration::from_secs(40);
/// Most idle connections that are kept for each peer. The most recent is used first, so those of a burst soon expire.
const IDLE_MAX: usize = 64;
/// Most connections to one peer that are being set up. A peer refuses more than 32 from one address.
const HANDSHAKES_MAX: usize = 16;

/// Why a request to another daemon failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The request was not sent.
    #[error("{peer} can't be reached: {reason}")]
    Unreachable {
        /// The daemon's address.
        peer: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// The request was not sent: the machine is up, and no daemon listens there.
    #[error("{peer} can't be reached: {reason}")]
    NotListening {
        /// The daemon's address.
        peer: SocketAddr,
        /// The error.
        reason: String,
    },
    /// The request was sent, and no response came.
    #[error("{peer} did not respond: {reason}")]
    NoAnswer {
        /// The daemon's address.
        peer: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// The request was not sent, because the daemon's release is too old.
    #[error(transparent)]
    Outdated(#[from] OutdatedNode),
    /// The daemon refused the request.
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<PeerError> for ApiError {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Api(error) => error,
            PeerError::Outdated(node) => ApiError::new(ErrorKind::Unavailable, node.to_string()),
            PeerError::Unreachable { .. } | PeerError::NotListening { .. } | PeerError::NoAnswer { .. } => {
                ApiError::new(ErrorKind::Unavailable, error.to_string()).hint(
                    "check that node's daemon; its jobs keep running without it, unless they have --failover auto",
                )
            }
        }
    }
}

/// A connection to another daemon after the hello.
#[derive(Debug)]
pub struct PeerConnection {
    /// The stream. It is never read ahead, so that a shim can take over the connection.
    pub stream: PeerStream,
    /// The other daemon's response to the hello.
    pub welcome: Welcome,
    peer: SocketAddr,
}

/// Opens and pools connections to other daemons.
#[derive(Debug)]
pub struct Peers {
    node: String,
    cluster: OnceLock<String>,
    /// This node's credentials, and the peers that it accepts.
    pub trust: Trust,
    /// The node name to expect in the certificate at each address.
    names: Mutex<HashMap<SocketAddr, String>>,
    /// The version in the latest welcome of each node.
    versions: Mutex<HashMap<String, String>>,
    /// The pooled connections with the time of their last use, the most recent last.
    idle: Mutex<HashMap<SocketAddr, Vec<(PeerConnection, Instant)>>>,
    /// The turns to set up a connection to each peer.
    handshakes: Mutex<HashMap<SocketAddr, Arc<Semaphore>>>,
    /// The connections that were opened for a later [`Peers::connect`], the oldest first.
    spare: Mutex<Vec<(SocketAddr, JoinHandle<Option<PeerConnection>>)>>,
}

/// Closes a connection from [`Peers::connect_ahead`] when dropped, unless it has been taken.
#[derive(Debug)]
pub struct Spare<'a>(&'a Peers, task::Id);

impl Drop for Spare<'_> {
    fn drop(&mut self) {
        let mut spare = self.0.spare.lock();
        spare.retain(|(_, connecting)| connecting.id() != self.1);
    }
}

impl Peers {
    /// Creates the client for the node with this name.
    pub fn new(node: &str, trust: Trust) -> Self {
        Self {
            node: node.to_owned(),
            cluster: OnceLock::new(),
            trust,
            names: Mutex::default(),
            versions: Mutex::default(),
            idle: Mutex::default(),
            handshakes: Mutex::default(),
            spare: Mutex::default(),
        }
    }

    /// Sets the node name to expect at each address. At other addresses, any node of the cluster is accepted.
    pub(crate) fn set_names(&self, names: HashMap<SocketAddr, String>) {
        *self.names.lock() = names;
    }

    /// Sets the cluster ID to send in hellos. Later calls have no effect.
    pub fn set_cluster(&self, id: &str) {
        // A second call has the same value: a daemon never changes its cluster.
        let _ = self.cluster.set(id.to_owned());
    }

    /// Opens a new connection, for a stream or for a shim.
    ///
    /// # Errors
    /// [`PeerError::Unreachable`], [`PeerError::NotListening`]; [`PeerError::Api`] when the other side refuses this
    /// node.
    #[boxed]
    pub async fn connect(&self, peer: SocketAddr) -> Result<PeerConnection, PeerError> {
        if let Some(connecting) = self.take_spare(peer)
            && let Ok(Some(connection)) = connecting.await
            && self.is_usable(&connection)
        {
            return Ok(connection);
        }
        self.greet(peer, Vec::new()).await
    }

    /// Begins to open the connection that the next [`Peers::connect`] returns, so that its handshakes overlap with
    /// other work.
    pub fn connect_ahead(self: &Arc<Self>, peer: SocketAddr) -> Spare<'_> {
        let peers = Arc::clone(self);
        let connecting = tokio::spawn(async move { peers.greet(peer, Vec::new()).await.ok() });
        let spare = Spare(self, connecting.id());
        self.spare.lock().push((peer, connecting));
        spare
    }

    fn take_spare(&self, peer: SocketAddr) -> Option<JoinHandle<Option<PeerConnection>>> {
        let mut spare = self.spare.lock();
        let position = spare.iter().position(|(address, _)| *address == peer)?;
        Some(spare.remove(position).1)
    }

    /// As [`Peers::connect`], and reports `jobs` in the hello, for a node of another cluster.
    ///
    /// # Errors
    /// As [`Peers::connect`].
    #[boxed]
    pub async fn greet(&self, peer: SocketAddr, jobs: Vec<ForeignJob>) -> Result<PeerConnection, PeerError> {
        let _turn = self.await_turn(peer).await?;
        self.shake_hands(peer, jobs).await
    }

    /// Takes a connection from the pool, or opens one. In a burst of requests, most get one that another has returned.
    async fn pooled(&self, peer: SocketAddr) -> Result<PeerConnection, PeerError> {
        if let Some(connection) = self.take_idle(peer) {
            return Ok(connection);
        }
        let _turn = self.await_turn(peer).await?;
        match self.take_idle(peer) {
            Some(connection) => Ok(connection),
            None => self.shake_hands(peer, Vec::new()).await,
        }
    }

    async fn await_turn(&self, peer: SocketAddr) -> Result<OwnedSemaphorePermit, PeerError> {
        let new = || Arc::new(Semaphore::new(HANDSHAKES_MAX));
        let turns = Arc::clone(self.handshakes.lock().entry(peer).or_insert_with(new));
        let turn = timeout(GREETING_TIMEOUT, turns.acquire_owned()).await;
        turn.ok().and_then(Result::ok).ok_or_else(|| no_greeting(peer))
    }

    /// The caller holds a [turn](Peers::await_turn).
    #[boxed]
    async fn shake_hands(&self, peer: SocketAddr, jobs: Vec<ForeignJob>) -> Result<PeerConnection, PeerError> {
        let unreachable = |reason: String| PeerError::Unreachable { peer, reason };
        let greet = async {
            let mut stream = self.open(peer).await?;
            let hello = Hello::new(&self.node, self.cluster.get().cloned(), jobs);
            protocol::write(&mut stream, &hello).await?;
            let reply = protocol::read::<Reply<Welcome>>(&mut stream).await?;
            Ok::<_, io::Error>((stream, reply.ok_or(io::ErrorKind::UnexpectedEof)?))
        };
        let (stream, reply) = match timeout(GREETING_TIMEOUT, greet).await {
            Ok(Ok(greeted)) => greeted,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return Err(PeerError::NotListening { peer, reason: error.to_string() });
            }
            Ok(Err(error)) => return Err(unreachable(describe_error(&error))),
            Err(_) => return Err(no_greeting(peer)),
        };
        let welcome: Welcome = Result::from(reply)?;
        if let (Some(own), Some(theirs)) = (self.cluster.get(), &welcome.cluster)
            && own != theirs
        {
            return Err(other_cluster(&welcome.node, theirs, &self.node, own).into());
        }
        if let Some(subject) = stream.subject()
            && subject.node != welcome.node
        {
            return Err(unreachable(format!("node {} claims to be node {}", subject.node, welcome.node)));
        }
        self.check_release(&welcome)?;
        Ok(PeerConnection { stream, welcome, peer })
    }

    /// Refuses an outdated node. Heartbeats meet it again and again, so only the first refusal is logged.
    fn check_release(&self, Welcome { node, version, .. }: &Welcome) -> Result<(), OutdatedNode> {
        let former = self.versions.lock().insert(node.clone(), version.clone());
        OutdatedNode::check(node, version).inspect_err(|refusal| {
            if former.as_ref() != Some(version) {
                tracing::error!("{refusal}; until then it counts as down");
            }
        })
    }

    /// The version of a node when this daemon last connected to it.
    pub fn last_version(&self, node: &str) -> Option<String> {
        self.versions.lock().get(node).cloned()
    }

    /// Opens the connection, encrypted if this node has a certificate.
    async fn open(&self, peer: SocketAddr) -> io::Result<PeerStream> {
        let Some(credentials) = self.trust.credentials() else { return connect(peer).await.map(PeerStream::Plain) };
        let expected = self.names.lock().get(&peer).cloned();
        let connector = TlsConnector::from(credentials.client_config(expected.as_deref()));
        match connector.connect(ServerName::from(peer.ip()), connect(peer).await?).await {
            Ok(stream) => Ok(PeerStream::Client(Box::new(stream))),
            // A node without a certificate closes a TLS connection. Fall back only while the cluster is being secured.
            Err(error) if self.trust.tls_mode() == TlsMode::Both && tls_error(&error).is_none() => {
                connect(peer).await.map(PeerStream::Plain)
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                let reason = "it closed the connection; that node may be overloaded or have no certificate";
                Err(io::Error::new(error.kind(), reason))
            }
            Err(error) => Err(error),
        }
    }

    /// Opens a new connection for store requests. Refuses a node that has not joined yet, whose store may belong to
    /// another cluster.
    ///
    /// # Errors
    /// As [`Peers::connect`].
    pub(crate) async fn connect_to_store(&self, peer: SocketAddr) -> Result<PeerConnection, PeerError> {
        self.check_joined(self.connect(peer).await?)
    }

    fn check_joined(&self, connection: PeerConnection) -> Result<PeerConnection, PeerError> {
        if self.cluster.get().is_some() && connection.welcome.cluster.is_none() {
            let reason = format!("node {} has not joined its cluster yet", connection.welcome.node);
            return Err(PeerError::Unreachable { peer: connection.peer, reason });
        }
        Ok(connection)
    }

    /// A node's features. Leaves a connection to it in the pool.
    #[boxed]
    pub async fn features(&self, peer: SocketAddr) -> Result<Features, PeerError> {
        let connection = self.pooled(peer).await?;
        let features = connection.welcome.features;
        self.put_idle(connection);
        Ok(features)
    }

    #[boxed]
    pub async fn supports(&self, peer: SocketAddr, feature: Feature) -> Result<bool, PeerError> {
        Ok(self.features(peer).await?.has(feature))
    }

    /// Sends a request and waits up to [`REQUEST_TIMEOUT`] for the response.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub fn request<Q: Request>(
        &self,
        peer: SocketAddr,
        request: Q,
    ) -> impl Future<Output = Result<Q::Response, PeerError>> {
        self.request_within(peer, request, REQUEST_TIMEOUT)
    }

    /// Sends a request and waits up to `limit` for the response.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub async fn request_within<Q: Request>(
        &self,
        peer: SocketAddr,
        request: Q,
        limit: Duration,
    ) -> Result<Q::Response, PeerError> {
        let reply: Reply<Q::Response> = self.exchange(peer, &request.into(), limit).await?;
        Ok(Result::from(reply)?)
    }

    /// Sends a request without a timeout, for work such as copying a volume. Fails if the peer's machine goes silent.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub async fn request_without_timeout<Q: Request>(
        &self,
        peer: SocketAddr,
        request: Q,
    ) -> Result<Q::Response, PeerError> {
        let request: PeerRequest = request.into();
        // Only reports use the pool. If the peer has just failed, a new connection shows that nothing was sent.
        let is_pooled = request.is_job_report();
        let mut connection = if is_pooled { self.pooled(peer).await? } else { self.connect(peer).await? };
        let body = connection.exchange_while_alive(&request).await;
        let reply = body.and_then(|body| protocol::decode::<Reply<Q::Response>>(&body));
        let reply = reply.map_err(|error| PeerError::NoAnswer { peer, reason: error.to_string() })?;
        if is_pooled {
            self.put_idle(connection);
        }
        Ok(Result::from(reply)?)
    }

    /// Sends a request and reads its response frame, over a pooled connection if there is one.
    ///
    /// # Errors
    /// [`PeerError::NoAnswer`] when the request may have been carried out.
    pub async fn exchange<A: DeserializeOwned>(
        &self,
        peer: SocketAddr,
        request: &PeerRequest,
        limit: Duration,
    ) -> Result<A, PeerError> {
        let body = self.exchange_frames(peer, request, limit).await?;
        protocol::decode(&body).map_err(|error| PeerError::NoAnswer { peer, reason: error.to_string() })
    }

    async fn exchange_frames(
        &self,
        peer: SocketAddr,
        request: &PeerRequest,
        limit: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let mut connection = self.pooled(peer).await?;
        if matches!(request, PeerRequest::Store(_) | PeerRequest::ReplicatedStore(_)) {
            connection = self.check_joined(connection)?;
        }
        let response = match timeout(limit, connection.exchange_frames(request)).await {
            Ok(response) => response.map_err(|error| PeerError::NoAnswer { peer, reason: error.to_string() })?,
            Err(_) => {
                return Err(PeerError::NoAnswer { peer, reason: format!("no response within {} s", limit.as_secs()) });
            }
        };
        self.put_idle(connection);
        Ok(response)
    }

    /// Closes the pooled connections that have not been used for this long.
    pub fn close_idle(&self, limit: Duration) {
        self.idle.lock().retain(|_, kept| {
            kept.retain(|(_, used)| used.elapsed() < limit);
            !kept.is_empty()
        });
    }

    fn take_idle(&self, peer: SocketAddr) -> Option<PeerConnection> {
        let mut idle = self.idle.lock();
        let kept = idle.get_mut(&peer)?;
        std::iter::from_fn(|| kept.pop())
            .map(|(connection, _)| connection)
            .find(|connection| self.is_usable(connection))
    }

    /// Whether a connection that has been idle can still be used.
    fn is_usable(&self, connection: &PeerConnection) -> bool {
        // The cluster may have been secured meanwhile, or the node expelled.
        let fits = match connection.stream.subject() {
            Some(subject) => !self.trust.expelled().contains(&subject.key),
            None => self.trust.tls_mode() == TlsMode::Open,
        };
        // An idle connection is readable only if it was closed.
        fits && connection.stream.is_quiet()
    }

    fn put_idle(&self, connection: PeerConnection) {
        // Don't pool it: a new hello will show which cluster that node has joined.
        if connection.welcome.cluster.is_none() {
            return;
        }
        let mut idle = self.idle.lock();
        let kept = idle.entry(connection.peer).or_default();
        if kept.len() < IDLE_MAX {
            kept.push((connection, Instant::now()));
        }
    }
}

impl PeerConnection {
    /// Sends a request and reads its response, however long that takes.
    ///
    /// # Errors
    /// If the stream fails; [`io::ErrorKind::TimedOut`] if the peer's machine goes silent.
    pub async fn request<Q: Request>(&mut self, request: Q) -> io::Result<Reply<Q::Response>> {
        protocol::decode(&self.exchange_while_alive(&request.into()).await?)
    }

    /// Sends a request to the store, whose response is no [`Reply`].
    ///
    /// # Errors
    /// If the stream fails.
    pub(crate) async fn exchange<A: DeserializeOwned>(&mut self, request: &PeerRequest) -> io::Result<A> {
        protocol::decode(&self.exchange_frames(request).await?)
    }

    async fn exchange_frames(&mut self, request: &PeerRequest) -> io::Result<Vec<u8>> {
        protocol::write(&mut self.stream, request).await?;
        Ok(frame::read_body(&mut self.stream).await?.ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    async fn exchange_while_alive(&mut self, request: &PeerRequest) -> io::Result<Vec<u8>> {
        protocol::write(&mut self.stream, request).await?;
        let socket = self.stream.socket().as_fd().try_clone_to_owned()?;
        let body = tokio::select! {
            body = frame::read_body(&mut self.stream) => body?,
            () = wait_until_dead(&socket) => return Err(io::Error::new(io::ErrorKind::TimedOut, "its machine has stopped responding")),
        };
        Ok(body.ok_or(io::ErrorKind::UnexpectedEof)?)
    }
}

async fn connect(peer: SocketAddr) -> io::Result<TcpStream> {
    let late =
        |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", CONNECT_TIMEOUT.as_secs()));
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(peer)).await.map_err(late)??;
    set_options(&stream)?;
    Ok(stream)
}

fn no_greeting(peer: SocketAddr) -> PeerError {
    PeerError::Unreachable { peer, reason: format!("no response within {} s", GREETING_TIMEOUT.as_secs()) }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes a connection error, with an explanation if it is a TLS error.
pub fn describe_error(error: &io::Error) -> String {
    tls_error(error).map_or_else(|| error.to_string(), describe_handshake_error)
}

/// The error for two nodes that belong to different clusters.
pub fn other_cluster(one: &str, its_cluster: &str, other: &str, cluster_of_other: &str) -> ApiError {
    let message = format!("node {one} belongs to cluster {its_cluster}, node {other} to cluster {cluster_of_other}");
    ApiError::new(ErrorKind::Conflict, message)
        .hint("to move a node to another cluster, kill its jobs and start its daemon with an empty state directory")
}

/// Sets TCP_NODELAY, and enables keepalive so that a read from a machine that lost power fails. TCP_USER_TIMEOUT is not
/// used, because it also closes connections whose reader merely pauses. Selects BBR for a distant node.
pub fn set_options(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(2))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, 5)?;
    if socket::tcp::sender_info(stream.as_fd()).is_ok_and(|info| info.is_distant()) {
        prefer_bbr(stream);
    }
    Ok(())
}

/// Selects BBR if the kernel has it. With other congestion controls, Linux shrinks the window of a connection that
/// sends little (`tcp_slow_start_after_idle`), so a migration's pause would begin with slow start. BBR also keeps the
/// link's queue short.
fn prefer_bbr(stream: &TcpStream) {
    // Each failed attempt makes the kernel run modprobe.
    static FAILED: std::sync::OnceLock<()> = std::sync::OnceLock::new();
    if FAILED.get().is_none()
        && let Err(error) = rustix::net::sockopt::set_tcp_congestion(stream, "bbr")
    {
        FAILED.get_or_init(|| tracing::warn!(%error, "can't use BBR; migrations to distant nodes may pause longer"));
    }
}
