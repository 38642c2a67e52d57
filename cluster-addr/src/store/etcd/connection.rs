//! The HTTP/2 connection to one etcd member, opened on first use and again after it has closed.
//!
//! tonic's `Channel` is not used, because it connects as part of a call: after a timeout, the caller couldn't tell
//! whether a write had been sent. Here connecting is a separate step, and no layer retries a request.

use std::error::Error;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::client::Grpc;

use super::failure::CallError;
use super::{Dial, Link};

/// How long a call waits for a connection, before it tries the next member.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long an attempt to connect continues. It outlives its call, or a distant or busy member would never be reached.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between HTTP/2 pings while a call is open. etcd closes connections that ping more often than every 5 s, or
/// without an open call.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(6);
/// The connection is closed if a ping isn't acknowledged within this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The HTTP/2 receive window of the connection and of each stream.
const WINDOW_BYTES: u32 = 4 << 20;
/// The largest response accepted; enough for a full page of the largest entries.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// How to connect to a member.
#[derive(Clone)]
pub(super) enum Transport {
    Tcp,
    Tls(TlsConnector),
    /// Through the daemon at this address, which proxies to its member's Unix socket.
    Proxied(SocketAddr, Arc<dyn Dial>),
}

pub(super) struct Connection {
    /// `HOST:PORT`.
    authority: String,
    transport: Transport,
    sender: Arc<Mutex<Option<SendRequest<Body>>>>,
}

impl Connection {
    pub(super) fn new(endpoint: &str, transport: Transport) -> Self {
        let authority = endpoint.split_once("://").map_or(endpoint, |(_, authority)| authority);
        Self { authority: authority.to_owned(), transport, sender: Arc::default() }
    }

    /// Returns a gRPC client on an open connection. The only error is [`CallError::NotSent`].
    pub(super) async fn grpc(self: &Arc<Self>) -> Result<Grpc<Sender>, CallError> {
        let scheme = if matches!(self.transport, Transport::Tls(_)) { "https" } else { "http" };
        let origin: Uri = format!("{scheme}://{}", self.authority).parse().map_err(not_sent)?;
        let Ok(sender) = tokio::time::timeout(CONNECT_TIMEOUT, self.sender()).await else {
            return Err(CallError::NotSent(format!("no connection within {} ms", CONNECT_TIMEOUT.as_millis())));
        };
        Ok(Grpc::with_origin(Sender(sender?), origin).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    async fn sender(self: &Arc<Self>) -> Result<SendRequest<Body>, CallError> {
        let mut current = Arc::clone(&self.sender).lock_owned().await;
        if let Some(sender) = current.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let connection = Arc::clone(self);
        let attempt = tokio::spawn(async move {
            let sender = tokio::time::timeout(ATTEMPT_TIMEOUT, connection.connect()).await.map_err(not_sent)??;
            Ok(current.insert(sender).clone())
        });
        attempt.await.map_err(not_sent)?
    }

    async fn connect(&self) -> Result<SendRequest<Body>, CallError> {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(false)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        let link = TokioIo::new(self.open_link().await?);
        let (sender, connection) = builder.handshake(link).await.map_err(not_sent)?;
        // The task ends when the connection fails, or when its last sender is dropped.
        tokio::spawn(connection);
        Ok(sender)
    }

    async fn open_link(&self) -> Result<Box<dyn Link>, CallError> {
        Ok(match &self.transport {
            Transport::Tcp => Box::new(self.open_tcp().await?),
            Transport::Tls(tls) => {
                let host = self.authority.rsplit_once(':').map_or(self.authority.as_str(), |(host, _)| host);
                let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
                let name = ServerName::try_from(host).map_err(not_sent)?;
                Box::new(tls.connect(name, self.open_tcp().await?).await.map_err(not_sent)?)
            }
            Transport::Proxied(node, dial) => dial.dial(*node).await.map_err(not_sent)?,
        })
    }

    async fn open_tcp(&self) -> Result<TcpStream, CallError> {
        let stream = TcpStream::connect(&self.authority).await.map_err(not_sent)?;
        stream.set_nodelay(true).map_err(not_sent)?;
        Ok(stream)
    }
}

/// Passes tonic's requests to an open connection.
pub(super) struct Sender(SendRequest<Body>);

impl tower_service::Service<hyper::Request<Body>> for Sender {
    type Response = hyper::Response<Incoming>;
    type Error = CallError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, CallError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        self.0.poll_ready(context).map_err(not_sent)
    }

    fn call(&mut self, request: hyper::Request<Body>) -> Self::Future {
        let response = self.0.try_send_request(request);
        Box::pin(async move {
            // hyper returns the request only if none of it was written to the connection.
            response.await.map_err(|mut error| match error.take_message() {
                Some(_) => not_sent(error.into_error()),
                None => CallError::Unknown(error_chain(&error.into_error())),
            })
        })
    }
}

fn not_sent(error: impl Error) -> CallError {
    CallError::NotSent(error_chain(&error))
}

/// Joins an error and its sources; hyper's own messages omit the cause.
fn error_chain(error: &dyn Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", error_chain(source)),
        None => error.to_string(),
    }
}
