//! Calls of gRPC to one member, over a connection that is made when it is first needed and again when it broke.
//!
//! gRPC is HTTP/2 with a small frame around each message. `h2` speaks HTTP/2; the usual client on top of it comes with most of a
//! web server, which doubled what this crate takes to build.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{Ping, PingPong, RecvStream, SendStream};
use http::{HeaderMap, Request, Version};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use super::{Dial, Link};

/// How long a connection may take to be made.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// While a call waits, the member is asked for a sign of life this often (etcd refuses less than 5 s)...
const KEEP_ALIVE: Duration = Duration::from_secs(6);
/// ...and the connection is closed if none comes within this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// What a member may send before it has to wait for this side, in bytes.
const WINDOW: u32 = 4 << 20;
/// Longest message that is accepted, in bytes: a page of the longest entries.
const MESSAGE_MAX: usize = 64 << 20;
/// What stands before each message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// Why a call has no answer.
#[derive(Debug)]
pub(super) enum CallError {
    /// It was not sent.
    NotSent(String),
    /// The member's own words.
    Refused(String),
    /// It was sent, and what became of it is unknown.
    Unclear(String),
}

fn unclear(error: impl Display) -> CallError {
    CallError::Unclear(error.to_string())
}

fn not_sent(error: impl Display) -> CallError {
    CallError::NotSent(error.to_string())
}

/// How a member is reached.
#[derive(Clone)]
pub(super) enum Way {
    /// By TCP.
    Clear,
    /// By TCP, with TLS.
    Encrypted(TlsConnector),
    /// Through the daemon of a node.
    Through(SocketAddr, Arc<dyn Dial>),
}

/// A member, and the way to it.
pub(super) struct Connection {
    /// Host and port.
    authority: String,
    way: Way,
    open: Mutex<Option<Open>>,
}

struct Open {
    requests: SendRequest<Bytes>,
    /// Held by each call that waits for answers.
    calls: Arc<()>,
    task: JoinHandle<()>,
}

impl Connection {
    pub(super) fn new(endpoint: &str, way: Way) -> Self {
        let authority = endpoint.split_once("://").map_or(endpoint, |(_, authority)| authority);
        Self { authority: authority.to_owned(), way, open: Mutex::new(None) }
    }

    /// Sends one message. The stream lasts until the member ends it or it is dropped, which cancels the call.
    ///
    /// `more`: the member waits for further messages, as for a watch, which ends with them.
    pub(super) async fn call(&self, path: &str, message: &[u8], more: bool) -> Result<Answers, CallError> {
        let (mut requests, call) = match tokio::time::timeout(CONNECT_TIMEOUT, self.ready()).await {
            Ok(ready) => ready?,
            Err(_) => return Err(not_sent(format!("no connection within {} ms", CONNECT_TIMEOUT.as_millis()))),
        };
        let scheme = if matches!(self.way, Way::Encrypted(_)) { "https" } else { "http" };
        let request = Request::post(format!("{scheme}://{}{path}", self.authority))
            .version(Version::HTTP_2)
            .header("te", "trailers")
            .header("content-type", "application/grpc")
            // Makes a member that is cut off from the others refuse at once, instead of waiting for them.
            .header("hasleader", "true")
            .body(())
            .map_err(not_sent)?;
        let (response, mut request) = requests.send_request(request, false).map_err(not_sent)?;
        let length = u32::try_from(message.len()).map_err(not_sent)?;
        let frame = [&[0], &length.to_be_bytes()[..], message].concat();
        request.send_data(frame.into(), !more).map_err(unclear)?;
        let (head, body) = response.await.map_err(unclear)?.into_parts();
        if head.status != http::StatusCode::OK {
            return Err(unclear(format!("HTTP status {}", head.status)));
        }
        // A member that refuses at once says so in the head.
        check(&head.headers)?;
        Ok(Answers { body, received: BytesMut::new(), _request: request, _call: call })
    }

    async fn ready(&self) -> Result<(SendRequest<Bytes>, Arc<()>), CallError> {
        let mut open = self.open.lock().await;
        if let Some(open) = &*open
            && !open.task.is_finished()
            && let Ok(requests) = open.requests.clone().ready().await
        {
            return Ok((requests, Arc::clone(&open.calls)));
        }
        let made = open.insert(self.connect().await?);
        let requests = made.requests.clone().ready().await.map_err(not_sent)?;
        Ok((requests, Arc::clone(&made.calls)))
    }

    async fn connect(&self) -> Result<Open, CallError> {
        let tcp = async || {
            let stream = TcpStream::connect(&self.authority).await.map_err(not_sent)?;
            stream.set_nodelay(true).map_err(not_sent)?;
            Ok(stream)
        };
        let link: Box<dyn Link> = match &self.way {
            Way::Clear => Box::new(tcp().await?),
            Way::Encrypted(tls) => {
                let host = self.authority.rsplit_once(':').map_or(self.authority.as_str(), |(host, _)| host);
                let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
                let name = ServerName::try_from(host).map_err(not_sent)?;
                Box::new(tls.connect(name, tcp().await?).await.map_err(not_sent)?)
            }
            Way::Through(node, dial) => dial.dial(*node).await.map_err(not_sent)?,
        };
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW).enable_push(false);
        let (requests, connection) = builder.handshake(link).await.map_err(not_sent)?;
        let calls = Arc::new(());
        let task = tokio::spawn(serve(connection, Arc::clone(&calls)));
        Ok(Open { requests, calls, task })
    }
}

/// Passes on what is sent and received, until the member is gone or nobody needs it any more.
async fn serve(mut connection: h2::client::Connection<Box<dyn Link>, Bytes>, calls: Arc<()>) {
    let Some(mut pings) = connection.ping_pong() else { return };
    loop {
        tokio::select! {
            _ = &mut connection => return,
            alive = is_alive(&mut pings, &calls) => if !alive { return },
        }
    }
}

/// Waits for a while, and asks for a sign of life if a call waits then. etcd closes connections that ask without need.
async fn is_alive(pings: &mut PingPong, calls: &Arc<()>) -> bool {
    tokio::time::sleep(KEEP_ALIVE).await;
    // The connection itself and its task hold one each.
    Arc::strong_count(calls) <= 2
        || matches!(tokio::time::timeout(KEEP_ALIVE_TIMEOUT, pings.ping(Ping::opaque())).await, Ok(Ok(_)))
}

/// What a member answers to a call: messages, one after the other.
pub(super) struct Answers {
    body: RecvStream,
    received: BytesMut,
    /// Without it the call would be cancelled.
    _request: SendStream<Bytes>,
    _call: Arc<()>,
}

impl Answers {
    /// The next message, or nothing at the end of the call. No message is lost if this is dropped while it waits.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if let Some(message) = self.cut()? {
                return Ok(Some(message));
            }
            match self.body.data().await {
                Some(part) => {
                    let part = part.map_err(unclear)?;
                    self.body.flow_control().release_capacity(part.len()).map_err(unclear)?;
                    self.received.extend_from_slice(&part);
                }
                None => {
                    let trailers = self.body.trailers().await.map_err(unclear)?;
                    check(&trailers.unwrap_or_default())?;
                    return if self.received.is_empty() { Ok(None) } else { Err(unclear("half a message")) };
                }
            }
        }
    }

    /// Takes a message off what was received, if a whole one is there.
    fn cut(&mut self) -> Result<Option<Bytes>, CallError> {
        let Some((&[compressed, ref length @ ..], rest)) = self.received.split_first_chunk::<PREFIX>() else {
            return Ok(None);
        };
        let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if compressed != 0 || length > MESSAGE_MAX {
            return Err(unclear("a message that is compressed or too long"));
        }
        if rest.len() < length {
            return Ok(None);
        }
        self.received.advance(PREFIX);
        Ok(Some(self.received.split_to(length).freeze()))
    }
}

/// Fails if these headers, or what stands for them at the end of a call, say that the call failed.
fn check(headers: &HeaderMap) -> Result<(), CallError> {
    let text = |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
    match text("grpc-status") {
        None => Ok(()),
        Some(status) if status == "0" => Ok(()),
        Some(status) => Err(CallError::Refused(match text("grpc-message") {
            Some(message) if !message.is_empty() => message.into_owned(),
            _ => format!("status {status} of gRPC"),
        })),
    }
}
