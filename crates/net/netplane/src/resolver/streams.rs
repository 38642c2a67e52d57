//! The resolver's TCP server, on a stack of its own, so that the job can bind port 53 itself.
//!
//! Each connection handles one query at a time. That query stays in the receive buffer until its response is queued,
//! so the stack's image is all that a migration needs.

use netstack::{Checksum, Instant, Offload, Reuse, RxPacket, Secrets, SocketId, Stack, StackImage, State};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use super::{PORT, QUERY_BYTES_MAX, RESOLVER};
use crate::error::NetError;
use crate::random::random;

/// Further connections are reset.
const CONNECTIONS_MAX: usize = 256;
const BACKLOG: u32 = 256;
/// The size of a message's length prefix (RFC 1035, 4.2.2).
const PREFIX_LEN: usize = 2;

/// The saved state of [`Streams`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StreamsImage {
    stack: Box<StackImage>,
    listener: SocketId,
    connections: Vec<SocketId>,
}

/// See the module documentation.
pub(super) struct Streams {
    stack: Box<Stack>,
    listener: SocketId,
    /// For each connection, the size of the query that waits for its response, with the prefix.
    connections: FxHashMap<SocketId, Option<usize>>,
}

/// The state of a connection that has no query waiting.
enum Next {
    Query(Vec<u8>),
    Wait,
    Close,
    Reset,
}

impl Streams {
    /// Starts to listen. `None` if the stack can't be created.
    pub(super) fn new(now: Instant) -> Option<Streams> {
        let mut stack = Box::new(Stack::new(config(), Secrets(random().ok()?), now));
        let listener = stack.tcp_open();
        stack.tcp_bind(listener, (RESOLVER, PORT).into(), Reuse { address: false, port: false }).ok()?;
        stack.tcp_set(now, listener, netstack::TcpOption::NoDelay(true)).ok()?;
        stack.tcp_listen(now, listener, BACKLOG).ok()?;
        Some(Streams { stack, listener, connections: FxHashMap::default() })
    }

    pub(super) fn freeze(&self, now: Instant) -> StreamsImage {
        let Streams { stack, listener, connections } = self;
        let connections = connections.keys().copied().collect();
        StreamsImage { stack: Box::new(stack.freeze(now)), listener: *listener, connections }
    }

    pub(super) fn thaw(image: StreamsImage, now: Instant) -> Result<Streams, NetError> {
        let StreamsImage { stack, listener, connections } = image;
        let stack = Box::new(Stack::thaw(*stack, now, config())?);
        Ok(Streams { stack, listener, connections: connections.into_iter().map(|id| (id, None)).collect() })
    }

    /// Whether any connection exists, in any state.
    pub(super) fn is_in_use(&self) -> bool {
        self.stack.sockets().any(|id| id != self.listener) || self.stack.connections_without_socket() != (0, 0)
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.stack.poll_timeout()
    }

    pub(super) fn handle_packet(&mut self, now: Instant, data: &[u8]) {
        self.stack.handle_packet(now, RxPacket { data, checksum: Checksum::Verified, gso_size: None });
    }

    /// Consumes a connection's query and sends its response. Without a response, resets the connection.
    pub(super) fn respond(&mut self, now: Instant, id: SocketId, response: Option<&[u8]>) {
        let Some(query_len) = self.connections.get_mut(&id).and_then(Option::take) else { return };
        let sent = response.and_then(|response| {
            let prefix = u16::try_from(response.len()).ok()?.to_be_bytes();
            self.stack.tcp_recv_with(now, id, |[first, second]| query_len.min(first.len() + second.len())).ok()?;
            self.stack.tcp_send_unbounded(now, id, &[&prefix, response].concat()).ok()
        });
        if sent.is_none() {
            self.connections.remove(&id);
            self.stack.tcp_abort(now, id);
        }
    }

    /// Advances all connections, and appends the packets for the job to `output`. Returns the new queries.
    pub(super) fn serve(&mut self, now: Instant, output: &mut Vec<Vec<u8>>) -> Vec<(SocketId, Vec<u8>)> {
        let Streams { stack, listener, connections } = self;
        stack.handle_timeout(now);
        while let Some(id) = stack.tcp_accept(now, *listener) {
            if connections.len() < CONNECTIONS_MAX {
                connections.insert(id, None);
            } else {
                stack.tcp_abort(now, id);
            }
        }
        // Transmit first, because a connection's next query waits until the previous response is sent.
        output.extend(std::iter::from_fn(|| stack.poll_transmit(now).map(|packet| packet.to_vec())));
        let mut queries = Vec::new();
        connections.retain(|&id, waiting| {
            match if waiting.is_some() { Next::Wait } else { next(stack, now, id) } {
                Next::Query(query) => {
                    *waiting = Some(PREFIX_LEN + query.len());
                    queries.push((id, query));
                    return true;
                }
                Next::Wait => return true,
                Next::Close => stack.tcp_close(now, id),
                Next::Reset => stack.tcp_abort(now, id),
            }
            false
        });
        output.extend(std::iter::from_fn(|| stack.poll_transmit(now).map(|packet| packet.to_vec())));
        while stack.poll_changed().is_some() {}
        queries
    }
}

fn next(stack: &mut Stack, now: Instant, id: SocketId) -> Next {
    let status = stack.status(id);
    if status.state == State::Closed {
        return Next::Reset;
    }
    // Otherwise responses would pile up for a client that doesn't read them.
    if status.unsent > 0 {
        return Next::Wait;
    }
    let mut received = Vec::new();
    let _ = stack.tcp_recv_with(now, id, |parts| {
        received.extend(parts.into_iter().flatten().take(PREFIX_LEN + QUERY_BYTES_MAX));
        0
    });
    match received.split_first_chunk().map(|(prefix, rest)| (usize::from(u16::from_be_bytes(*prefix)), rest)) {
        Some((length, _)) if length > QUERY_BYTES_MAX => Next::Reset,
        Some((length, rest)) if length <= rest.len() => Next::Query(rest[..length].to_vec()),
        _ if status.peer_closed => Next::Close,
        _ => Next::Wait,
    }
}

fn config() -> netstack::Config {
    netstack::Config { addresses: vec![RESOLVER.into()], offload: Offload::NONE, ..netstack::Config::default() }
}
