//! Sends requests to other daemons.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use api::{ApiError, ErrorKind, Reply, frame};
use identity::credentials::explain;
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;
use sys::fds::sockets;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::protocol::{self, ForeignJob, Hello, MAGIC, PROTOCOL, PeerRequest, Welcome};
use super::stream::PeerStream;
use super::trust::{Acceptance, Trust};

/// How long a machine may take to answer at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long its daemon may take to say who it is. One that is busy, as while its machine boots, would only get more to do if others gave
/// up and began again.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another machine may be silent, which is asked for a sign of life every two seconds ([`set_options`]).
const GONE: Duration = Duration::from_secs(5);
/// Pause between two looks at that.
const STEP: Duration = Duration::from_millis(500);
/// How long an ordinary answer may take.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request may take that starts a job.
pub const LAUNCH_TIMEOUT: Duration = Duration::from_secs(40);
/// Most idle connections that are kept for each peer.
const IDLE_MAX: usize = 4;

/// Why another daemon did not answer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The request was not sent.
    #[error("{peer} can't be reached: {reason}")]
    Unreachable {
        /// The daemon's address.
        peer: SocketAddr,
        /// What failed.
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
    /// The request was sent, and no answer came.
    #[error("{peer} did not answer: {reason}")]
    NoAnswer {
        /// The daemon's address.
        peer: SocketAddr,
        /// What failed.
        reason: String,
    },
    /// The daemon refused the request.
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<PeerError> for ApiError {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Api(error) => error,
            other => ApiError::new(ErrorKind::Unavailable, other.to_string())
                .hint("is the daemon of that node running? Its jobs run on without it"),
        }
    }
}

/// A connection to another daemon after the hello.
#[derive(Debug)]
pub struct PeerConnection {
    /// The stream. No byte is read ahead, so that a shim can take the connection over.
    pub stream: PeerStream,
    /// The other daemon's answer to the hello.
    pub welcome: Welcome,
    peer: SocketAddr,
}

/// Makes and keeps connections to other daemons.
#[derive(Debug)]
pub struct Peers {
    node: String,
    cluster: OnceLock<String>,
    /// What this node shows, and what it accepts.
    pub trust: Trust,
    /// The nodes that should answer at these addresses.
    names: Mutex<HashMap<SocketAddr, String>>,
    idle: Mutex<HashMap<SocketAddr, Vec<PeerConnection>>>,
}

impl Peers {
    /// For the daemon of this node.
    pub fn new(node: &str, trust: Trust) -> Self {
        Self { node: node.to_owned(), cluster: OnceLock::new(), trust, names: Mutex::default(), idle: Mutex::default() }
    }

    /// Sets which node must answer at which address. At any other address any node of the cluster may.
    pub fn set_names(&self, names: HashMap<SocketAddr, String>) {
        *self.names.lock().unwrap_or_else(PoisonError::into_inner) = names;
    }

    /// Sets the cluster that hellos name from now on. Only the first call counts.
    pub fn set_cluster(&self, id: &str) {
        // A second call has the same value: a daemon never changes its cluster.
        let _ = self.cluster.set(id.to_owned());
    }

    /// Opens a new connection, for a stream or for a shim.
    ///
    /// # Errors
    /// [`PeerError::Unreachable`], [`PeerError::NotListening`]; [`PeerError::Api`] when the other side refuses this node.
    pub async fn connect(&self, peer: SocketAddr) -> Result<PeerConnection, PeerError> {
        self.greet(peer, Vec::new()).await
    }

    /// As [`Peers::connect`], with jobs that a node of another cluster is to learn of.
    ///
    /// # Errors
    /// As [`Peers::connect`].
    pub async fn greet(&self, peer: SocketAddr, jobs: Vec<ForeignJob>) -> Result<PeerConnection, PeerError> {
        let unreachable = |reason: String| PeerError::Unreachable { peer, reason };
        let greet = async {
            let mut stream = self.open(peer).await?;
            let hello = Hello {
                magic: MAGIC.into(),
                protocol: PROTOCOL,
                cluster: self.cluster.get().cloned(),
                node: self.node.clone(),
                jobs,
            };
            protocol::write(&mut stream, &hello).await?;
            let reply = protocol::read::<Reply<Welcome>>(&mut stream).await?;
            Ok::<_, io::Error>((stream, reply.ok_or(io::ErrorKind::UnexpectedEof)?))
        };
        let (stream, reply) = match timeout(GREETING_TIMEOUT, greet).await {
            Ok(Ok(greeted)) => greeted,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return Err(PeerError::NotListening { peer, reason: error.to_string() });
            }
            Ok(Err(error)) => return Err(unreachable(in_words(&error))),
            Err(_) => return Err(unreachable(format!("no answer within {} s", GREETING_TIMEOUT.as_secs()))),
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
            return Err(unreachable(format!("node {} calls itself {}", subject.node, welcome.node)));
        }
        Ok(PeerConnection { stream, welcome, peer })
    }

    /// Opens the connection, encrypted if this node has a certificate.
    async fn open(&self, peer: SocketAddr) -> io::Result<PeerStream> {
        let Some(credentials) = self.trust.credentials() else { return connect(peer).await.map(PeerStream::Plain) };
        let expected = self.names.lock().unwrap_or_else(PoisonError::into_inner).get(&peer).cloned();
        let connector = TlsConnector::from(credentials.client_config(expected.as_deref()));
        match connector.connect(ServerName::from(peer.ip()), connect(peer).await?).await {
            Ok(stream) => Ok(PeerStream::Client(Box::new(stream))),
            // A node without a certificate closes the connection. Only while the cluster gets its certificates, that is
            // no reason to refuse it.
            Err(error) if self.trust.acceptance() == Acceptance::Both && tls_error(&error).is_none() => {
                connect(peer).await.map(PeerStream::Plain)
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(io::Error::new(error.kind(), "it ended the connection; has that node a certificate?"))
            }
            Err(error) => Err(error),
        }
    }

    /// Opens a new connection for questions to the directory. Until a node has joined its cluster, the directory that
    /// it serves may be that of another.
    ///
    /// # Errors
    /// As [`Peers::connect`].
    pub async fn connect_to_directory(&self, peer: SocketAddr) -> Result<PeerConnection, PeerError> {
        let connection = self.connect(peer).await?;
        if self.cluster.get().is_some() && connection.welcome.cluster.is_none() {
            let reason = format!("node {} has not joined its cluster yet", connection.welcome.node);
            return Err(PeerError::Unreachable { peer, reason });
        }
        Ok(connection)
    }

    /// The revision of the protocol that a node supports.
    ///
    /// # Errors
    /// As [`Peers::connect`].
    pub async fn revision(&self, peer: SocketAddr) -> Result<u32, PeerError> {
        let connection = match self.take_idle(peer) {
            Some(connection) => connection,
            None => self.connect(peer).await?,
        };
        let revision = connection.welcome.revision;
        self.put_idle(connection);
        Ok(revision)
    }

    /// Sends a request and waits up to [`ANSWER_TIMEOUT`] for the answer.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub fn ask<R: DeserializeOwned>(
        &self,
        peer: SocketAddr,
        request: &PeerRequest,
    ) -> impl Future<Output = Result<R, PeerError>> {
        self.ask_within(peer, request, ANSWER_TIMEOUT)
    }

    /// Sends a request and waits up to `limit` for the answer.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub async fn ask_within<R: DeserializeOwned>(
        &self,
        peer: SocketAddr,
        request: &PeerRequest,
        limit: Duration,
    ) -> Result<R, PeerError> {
        let reply: Reply<R> = self.exchange(peer, request, limit).await?;
        Ok(Result::from(reply)?)
    }

    /// Sends a request whose work may take any time, such as copying a volume. It fails as soon as the other machine is gone.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub async fn ask_patiently<R: DeserializeOwned>(
        &self,
        peer: SocketAddr,
        request: &PeerRequest,
    ) -> Result<R, PeerError> {
        let reply = self.connect(peer).await?.exchange_with_patience::<Reply<R>>(request).await;
        Ok(Result::from(reply.map_err(|error| PeerError::NoAnswer { peer, reason: error.to_string() })?)?)
    }

    /// Sends a request and reads the one frame that answers it, over an idle connection if there is one.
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
        let mut connection = match (self.take_idle(peer), request) {
            (Some(connection), _) => connection,
            (None, PeerRequest::Directory(_) | PeerRequest::SharedDirectory(_)) => {
                self.connect_to_directory(peer).await?
            }
            (None, _) => self.connect(peer).await?,
        };
        let answer = match timeout(limit, connection.exchange_frames(request)).await {
            Ok(answer) => answer.map_err(|error| PeerError::NoAnswer { peer, reason: error.to_string() })?,
            Err(_) => {
                return Err(PeerError::NoAnswer { peer, reason: format!("nothing within {} s", limit.as_secs()) });
            }
        };
        self.put_idle(connection);
        Ok(answer)
    }

    fn take_idle(&self, peer: SocketAddr) -> Option<PeerConnection> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = idle.get_mut(&peer)?;
        while let Some(connection) = kept.pop() {
            // The cluster may have got certificates meanwhile, or the node may have been expelled.
            let fits = match connection.stream.subject() {
                Some(subject) => !self.trust.expelled().contains(&subject.key),
                None => self.trust.acceptance() == Acceptance::Open,
            };
            // Between two requests nothing can be read, unless the connection has ended.
            if fits && connection.stream.is_quiet() {
                return Some(connection);
            }
        }
        None
    }

    fn put_idle(&self, connection: PeerConnection) {
        // The next hello will tell which cluster that node has joined.
        if connection.welcome.cluster.is_none() {
            return;
        }
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = idle.entry(connection.peer).or_default();
        if kept.len() < IDLE_MAX {
            kept.push(connection);
        }
    }
}

impl PeerConnection {
    /// Sends a request and reads the one frame that answers it.
    ///
    /// # Errors
    /// When the stream fails.
    pub async fn exchange<A: DeserializeOwned>(&mut self, request: &PeerRequest) -> io::Result<A> {
        protocol::decode(&self.exchange_frames(request).await?)
    }

    async fn exchange_frames(&mut self, request: &PeerRequest) -> io::Result<Vec<u8>> {
        protocol::write(&mut self.stream, request).await?;
        Ok(frame::read_body(&mut self.stream).await?.ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    /// As [`PeerConnection::exchange`], for an answer that may take long: it fails as soon as the other machine is gone.
    ///
    /// # Errors
    /// As [`PeerConnection::exchange`]; [`io::ErrorKind::TimedOut`].
    pub async fn exchange_with_patience<A: DeserializeOwned>(&mut self, request: &PeerRequest) -> io::Result<A> {
        protocol::write(&mut self.stream, request).await?;
        let socket = self.stream.socket().as_fd().try_clone_to_owned()?;
        let body = tokio::select! {
            body = frame::read_body(&mut self.stream) => body?,
            () = gone(&socket) => return Err(io::Error::new(io::ErrorKind::TimedOut, "its machine doesn't answer any more")),
        };
        protocol::decode(&body.ok_or(io::ErrorKind::UnexpectedEof)?)
    }
}

/// Waits until the machine at the other end has been silent for so long that it must be gone.
pub async fn gone(socket: &OwnedFd) {
    while sockets::silence(socket.as_fd()).is_ok_and(|silence| silence < GONE) {
        tokio::time::sleep(STEP).await;
    }
}

async fn connect(peer: SocketAddr) -> io::Result<TcpStream> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} s", CONNECT_TIMEOUT.as_secs()));
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(peer)).await.map_err(late)??;
    set_options(&stream)?;
    Ok(stream)
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// An error of a connection, which may be one of TLS.
pub fn in_words(error: &io::Error) -> String {
    tls_error(error).map_or_else(|| error.to_string(), explain)
}

/// The error for two nodes that don't belong together.
pub fn other_cluster(one: &str, its_cluster: &str, other: &str, cluster_of_other: &str) -> ApiError {
    let message = format!("node {one} belongs to cluster {its_cluster}, node {other} to cluster {cluster_of_other}");
    ApiError::new(ErrorKind::Conflict, message)
        .hint("to let a node join another cluster, end its jobs and start its daemon with an empty state directory")
}

/// Sends small messages at once, and enables keepalive, so that a read from a machine that lost its power ends. (No
/// TCP_USER_TIMEOUT, which also ends connections whose reader merely pauses.)
pub fn set_options(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(2))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, 5)?;
    Ok(())
}
