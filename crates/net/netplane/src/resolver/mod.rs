//! The job's end of its DNS resolver, which has the address [`RESOLVER`] on every node.
//!
//! Packets to that address never leave the plane. The queries in them go to another thread as [`DnsQuery`]s, because
//! this one is in the job's network namespace and must not block. A query stays here until it has its response, and
//! is part of the image. After a migration the target asks again, so the job never waits for a timeout.
//!
//! The resolver always runs on the node of the job's processes. A home node relays the TCP packets to it.
//!
//! * `datagrams` decodes and encodes UDP packets.
//! * `streams` is the TCP server.

mod datagrams;
mod streams;

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use crossbeam::channel::{Receiver, Sender, unbounded};
use netstack::{Instant, SocketId};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::fd::epoll::EventFd;
use tokio::sync::mpsc::UnboundedSender;

use self::streams::{Streams, StreamsImage};
use crate::error::NetError;

/// The address of a job's name server.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(169, 254, 70, 53);

const PORT: u16 = 53;
const TCP: u8 = 6;
/// Maximum number of queries that wait for their responses. Further datagrams are dropped.
const PENDING_MAX: usize = 1024;
/// Maximum size of a query, in bytes.
const QUERY_BYTES_MAX: usize = 4096;

/// Whether an IP packet is addressed to the resolver.
pub(crate) fn is_to_resolver(packet: &[u8]) -> bool {
    packet.get(16..20) == Some(&RESOLVER.octets()) && packet[0] >> 4 == 4
}

/// Whether an IP packet is a TCP segment from the resolver.
pub(crate) fn is_segment_of_resolver(packet: &[u8]) -> bool {
    packet.get(12..16) == Some(&RESOLVER.octets()) && packet[0] >> 4 == 4 && packet[9] == TCP
}

/// A DNS message from the job; see [`crate::NetPlane::resolve_with`]. Dropping it sends no response.
#[derive(Debug)]
pub struct DnsQuery {
    message: Vec<u8>,
    is_tcp: bool,
    number: u64,
    response: Option<Vec<u8>>,
    responses: Sender<(u64, Option<Vec<u8>>)>,
    wake: Arc<EventFd>,
}

impl DnsQuery {
    /// The message, which may be any bytes.
    pub fn message(&self) -> &[u8] {
        &self.message
    }

    /// Whether it came over TCP rather than UDP.
    pub fn is_tcp(&self) -> bool {
        self.is_tcp
    }

    /// Sends the response to the job.
    pub fn respond(mut self, response: Vec<u8>) {
        self.response = Some(response);
    }
}

impl Drop for DnsQuery {
    fn drop(&mut self) {
        // This fails after the job has migrated or exited.
        if self.responses.send((self.number, self.response.take())).is_ok() {
            self.wake.signal();
        }
    }
}

/// The saved state of the resolver.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ResolverImage {
    /// The packets that weren't handled yet, and the datagrams that have no response yet.
    packets: Vec<ByteBuf>,
    streams: Option<StreamsImage>,
}

impl ResolverImage {
    pub(crate) fn is_empty(&self) -> bool {
        self.packets.is_empty() && self.streams.is_none()
    }
}

/// The origin of a query that waits for its response.
enum Origin {
    Datagram { client: SocketAddrV4, packet: Vec<u8> },
    Stream(SocketId),
}

/// See the module documentation.
pub(crate) struct Resolver {
    /// Packets from the job that wait for [`Resolver::serve`].
    pub(crate) inbox: VecDeque<Vec<u8>>,
    /// `None` until the plane's owner serves queries.
    pub(crate) queries: Option<UnboundedSender<DnsQuery>>,
    pending: FxHashMap<u64, Origin>,
    next_number: u64,
    responses: Receiver<(u64, Option<Vec<u8>>)>,
    response_sender: Sender<(u64, Option<Vec<u8>>)>,
    wake: Arc<EventFd>,
    /// Exists only while there are TCP connections.
    streams: Option<Streams>,
    /// The connections of an image haven't been served yet.
    is_thawed: bool,
}

impl Resolver {
    /// A resolver that signals `wake` when a response arrives.
    pub(crate) fn new(wake: Arc<EventFd>) -> Resolver {
        let (response_sender, responses) = unbounded();
        Resolver {
            inbox: VecDeque::new(),
            queries: None,
            pending: FxHashMap::default(),
            next_number: 0,
            responses,
            response_sender,
            wake,
            streams: None,
            is_thawed: false,
        }
    }

    /// Forgets all queries and connections, because they have migrated.
    pub(crate) fn leave(&mut self) {
        *self = Resolver::new(Arc::clone(&self.wake));
    }

    pub(crate) fn freeze(&self, now: Instant) -> ResolverImage {
        let datagrams = self.pending.values().filter_map(|origin| match origin {
            Origin::Datagram { packet, .. } => Some(packet),
            Origin::Stream(_) => None,
        });
        ResolverImage {
            packets: datagrams.chain(&self.inbox).cloned().map(ByteBuf::from).collect(),
            streams: self.streams.as_ref().map(|streams| streams.freeze(now)),
        }
    }

    pub(crate) fn thaw(&mut self, image: ResolverImage, now: Instant) -> Result<(), NetError> {
        let ResolverImage { packets, streams } = image;
        self.inbox = packets.into_iter().map(ByteBuf::into_vec).collect();
        self.streams = streams.map(|streams| Streams::thaw(streams, now)).transpose()?;
        self.is_thawed = self.streams.is_some();
        Ok(())
    }

    /// When [`Resolver::serve`] must be called next. The time may have passed.
    pub(crate) fn due(&self) -> Option<Instant> {
        if self.is_thawed || !self.inbox.is_empty() || !self.responses.is_empty() {
            return Some(Instant::ZERO);
        }
        self.streams.as_ref()?.due()
    }

    /// Handles the packets, responses and timers. Returns the IP packets for the job.
    pub(crate) fn serve(&mut self, now: Instant) -> Vec<Vec<u8>> {
        let mut output = Vec::new();
        self.is_thawed = false;
        for (number, response) in self.responses.try_iter() {
            match (self.pending.remove(&number), &mut self.streams) {
                (Some(Origin::Datagram { client, .. }), _) => {
                    output.extend(response.and_then(|response| datagrams::encode(client, &response)));
                }
                (Some(Origin::Stream(id)), Some(streams)) => streams.respond(now, id, response.as_deref()),
                _ => {}
            }
        }
        while let Some(packet) = self.inbox.pop_front() {
            if packet.get(9) == Some(&TCP) {
                self.streams = self.streams.take().or_else(|| Streams::new(now));
                self.streams.iter_mut().for_each(|streams| streams.handle_packet(now, &packet));
            } else if let Some((client, message)) = datagrams::decode(&packet)
                && self.pending.len() < PENDING_MAX
            {
                let message = message.to_vec();
                self.ask(Origin::Datagram { client, packet }, message);
            }
        }
        if let Some(mut streams) = self.streams.take() {
            for (id, message) in streams.serve(now, &mut output) {
                self.ask(Origin::Stream(id), message);
            }
            self.streams = Some(streams).filter(Streams::is_in_use);
        }
        output
    }

    fn ask(&mut self, origin: Origin, message: Vec<u8>) {
        self.next_number += 1;
        let query = DnsQuery {
            message,
            is_tcp: matches!(origin, Origin::Stream(_)),
            number: self.next_number,
            response: None,
            responses: self.response_sender.clone(),
            wake: Arc::clone(&self.wake),
        };
        self.pending.insert(query.number, origin);
        // A query that can't be sent is dropped, which removes it from `pending` again.
        if let Some(queries) = &self.queries {
            let _ = queries.send(query);
        }
    }
}
