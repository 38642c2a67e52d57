//! The wire format of a relay connection.
//!
//! A frame has a 16-byte big-endian header and a payload. The header holds the payload length (4 bytes), the kind (1),
//! zeros (3), and a number (8) whose meaning depends on the kind, usually a socket ID. Frequent frames carry their
//! values in the header or as raw bytes; the others use MessagePack with field names.

use std::net::SocketAddr;

use netstack::{Reuse, Shutdown, SocketError, SocketId, State, Status, TcpInfo, TcpOption, TcpOptions};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sys::net::tun;

/// Length of a frame's header, in bytes.
pub(super) const HEADER_LEN: usize = 16;
/// The longest payload, in bytes. Longer data is sent in pieces.
pub(super) const PAYLOAD_MAX: usize = 1 << 20;
/// Maximum socket data in one frame, so that sockets share the relay connection fairly.
pub(super) const DATA_MAX: usize = 256 << 10;

/// A protocol violation by the other end of a relay connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    #[error("a frame of {0} bytes exceeds the maximum size")]
    TooLong(usize),
    #[error("unknown kind of frame {0}: the two nodes run incompatible releases")]
    Kind(u8),
    #[error("a frame of kind {0} is malformed")]
    Malformed(u8),
}

/// One frame. *To home* means from the process's node to the home node, *from home* the opposite.
#[derive(Debug)]
pub(super) enum Frame<'a> {
    /// Socket data. To home: written by the program. From home: a copy of received data, which the stack still holds.
    Data { id: SocketId, bytes: &'a [u8] },
    /// A non-TCP packet with its virtio-net header. Dropped if the connection is congested. From home, `number` is its
    /// sequence number among all such packets that the home has received.
    Packet { number: u64, header: [u8; tun::HEADER_LEN], packet: &'a [u8] },
    /// To home: `count` received bytes were delivered to the program, so the stack may drop them.
    Taken { id: SocketId, count: u64 },
    /// From home: send credit, as the total bytes that may be sent on the socket since this connection was activated.
    Room { id: SocketId, upto: u64 },
    /// From home: the socket's state, which applies after all data sent before this frame.
    SocketSnapshot { id: SocketId, look: SocketSnapshot },
    /// To home: `shutdown(2)`.
    Shutdown { id: SocketId, how: Shutdown },
    /// To home: the program closed the socket.
    Close { id: SocketId },
    /// To home: reset the connection after transmitting the data sent before this frame.
    Abort { id: SocketId },
    /// To home: the pending error was reported to the program.
    ErrorTaken { id: SocketId },
    /// To home: a request. The response is a [`Frame::Response`] with the same number.
    Call { number: u64, call: Call },
    /// From home: the response to a [`Frame::Call`].
    Response { number: u64, response: Box<Response> },
    /// From home: a chunk of the result of [`Call::Image`] or [`Call::Report`], sent before the response.
    Piece { bytes: &'a [u8] },
    /// From home: a chunk of the job's translated flows, sent before the response to [`Call::Image`] if the job uses gateways.
    Flows { bytes: &'a [u8] },
    /// To home: the process now runs on the sender's node under `epoch`, so close the previously active connection. The
    /// process's kernel has received all non-TCP packets numbered below `packet`.
    Activate { epoch: u64, packet: u64 },
    /// To home: the stack was thawed on the sender's node under `epoch`. The receiver stops being the job's home.
    Inherit { epoch: u64 },
    /// To home: the migration for which the stack was frozen was aborted.
    Resume,
}

/// A request to the home node that gets a response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Call {
    Open,
    Bind {
        id: SocketId,
        address: SocketAddr,
        reuse: Reuse,
    },
    Listen {
        id: SocketId,
        backlog: u32,
    },
    Connect {
        id: SocketId,
        remote: SocketAddr,
    },
    Accept {
        id: SocketId,
    },
    Set {
        id: SocketId,
        option: TcpOption,
    },
    /// Get a socket's `TCP_INFO` and its counts of unsent and unacknowledged bytes.
    Inform {
        id: SocketId,
    },
    /// Like `Inform` for all sockets. The result arrives in chunks that decode as a list of [`Report`].
    Report,
    /// A barrier: the response confirms that all earlier frames were handled.
    Settle,
    /// The job has exited. The home closes all sockets and sends their remaining data.
    Finish,
    /// Freeze the stack for the next owner, which will have `epoch`. Send its image, and the buffered non-TCP packets
    /// from number `packet` on.
    Image {
        epoch: u64,
        packet: u64,
    },
}

/// A socket's entry in the data for [`Call::Report`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) id: SocketId,
    pub(super) look: SocketSnapshot,
    pub(super) info: TcpInfo,
}

/// The response to any [`Call`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Response {
    pub(super) result: Result<(), SocketError>,
    /// The current state of the socket that the call used or created.
    pub(super) socket: Option<SocketImage>,
    pub(super) info: Option<TcpInfo>,
    pub(super) look: Option<SocketSnapshot>,
    /// Why the home refuses [`Call::Image`].
    pub(super) refusal: Option<String>,
}

impl Response {
    pub(super) fn of(result: Result<(), SocketError>) -> Response {
        Response { result, socket: None, info: None, look: None, refusal: None }
    }
}

/// The part of a socket's state that only calls change, so that the process's node can cache it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SocketImage {
    pub(super) id: SocketId,
    pub(super) state: State,
    pub(super) local: Option<SocketAddr>,
    pub(super) remote: Option<SocketAddr>,
    pub(super) options: TcpOptions,
    pub(super) acceptable: usize,
}

/// The part of a socket's state that can change asynchronously.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SocketSnapshot {
    pub(super) state: State,
    pub(super) peer_closed: bool,
    pub(super) acceptable: usize,
    pub(super) error: Option<SocketError>,
    pub(super) unsent: usize,
    pub(super) unacked: usize,
}

impl SocketSnapshot {
    pub(super) fn of(status: &Status) -> SocketSnapshot {
        let Status { state, readable: _, send_space: _, peer_closed, acceptable, error, unsent, unacked, urgent: _ } =
            *status;
        SocketSnapshot { state, peer_closed, acceptable, error, unsent, unacked }
    }

    /// Whether two snapshots are equal apart from the counts of unsent and unacknowledged bytes.
    pub(super) fn same_to_program(&self, other: &SocketSnapshot) -> bool {
        let SocketSnapshot { state, peer_closed, acceptable, error, unsent: _, unacked: _ } = other;
        (self.state, self.peer_closed, self.acceptable, self.error) == (*state, *peer_closed, *acceptable, *error)
    }
}

const DATA: u8 = 1;
const TAKEN: u8 = 2;
const ROOM: u8 = 3;
const LOOK: u8 = 4;
const SHUTDOWN: u8 = 5;
const CLOSE: u8 = 6;
const ABORT: u8 = 7;
const ERROR_TAKEN: u8 = 8;
const CALL: u8 = 9;
const RESPONSE: u8 = 10;
const PIECE: u8 = 11;
const ACTIVATE: u8 = 12;
const INHERIT: u8 = 13;
const RESUME: u8 = 14;
const PACKET: u8 = 15;
const FLOWS: u8 = 16;

/// A decoded header.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) length: usize,
    kind: u8,
    number: u64,
}

impl Header {
    pub(super) fn decode(bytes: &[u8; HEADER_LEN]) -> Result<Header, FrameError> {
        let [l0, l1, l2, l3, kind, _, _, _, number @ ..] = *bytes;
        let length = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        if length > PAYLOAD_MAX {
            return Err(FrameError::TooLong(length));
        }
        Ok(Header { length, kind, number: u64::from_be_bytes(number) })
    }

    pub(super) fn open(self, payload: &[u8]) -> Result<Frame<'_>, FrameError> {
        let id = SocketId::from_u64(self.number);
        let number = self.number;
        let value = || -> Result<u64, FrameError> {
            let bytes = payload.first_chunk().ok_or(FrameError::Malformed(self.kind))?;
            Ok(u64::from_be_bytes(*bytes))
        };
        Ok(match self.kind {
            DATA => Frame::Data { id, bytes: payload },
            TAKEN => Frame::Taken { id, count: value()? },
            ROOM => Frame::Room { id, upto: value()? },
            LOOK => Frame::SocketSnapshot { id, look: self.unpack(payload)? },
            SHUTDOWN => {
                let how = match payload {
                    [0] => Shutdown::Read,
                    [1] => Shutdown::Write,
                    [2] => Shutdown::Both,
                    _ => return Err(FrameError::Malformed(self.kind)),
                };
                Frame::Shutdown { id, how }
            }
            CLOSE => Frame::Close { id },
            ABORT => Frame::Abort { id },
            ERROR_TAKEN => Frame::ErrorTaken { id },
            CALL => Frame::Call { number, call: self.unpack(payload)? },
            RESPONSE => Frame::Response { number, response: self.unpack(payload)? },
            PIECE => Frame::Piece { bytes: payload },
            FLOWS => Frame::Flows { bytes: payload },
            ACTIVATE => Frame::Activate { epoch: number, packet: value()? },
            INHERIT => Frame::Inherit { epoch: number },
            RESUME => Frame::Resume,
            PACKET => {
                let (header, packet) = payload.split_first_chunk().ok_or(FrameError::Malformed(self.kind))?;
                Frame::Packet { number, header: *header, packet }
            }
            kind => return Err(FrameError::Kind(kind)),
        })
    }

    fn unpack<T: DeserializeOwned>(self, payload: &[u8]) -> Result<T, FrameError> {
        rmp_serde::from_slice(payload).map_err(|_| FrameError::Malformed(self.kind))
    }
}

impl Frame<'_> {
    /// Appends the encoded frame to `out`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Frame::Data { id, bytes } => append(out, DATA, id.as_u64(), bytes),
            Frame::Taken { id, count } => append(out, TAKEN, id.as_u64(), &count.to_be_bytes()),
            Frame::Room { id, upto } => append(out, ROOM, id.as_u64(), &upto.to_be_bytes()),
            Frame::SocketSnapshot { id, look } => append(out, LOOK, id.as_u64(), &pack(look)),
            Frame::Shutdown { id, how } => {
                let how = match how {
                    Shutdown::Read => 0,
                    Shutdown::Write => 1,
                    Shutdown::Both => 2,
                };
                append(out, SHUTDOWN, id.as_u64(), &[how]);
            }
            Frame::Close { id } => append(out, CLOSE, id.as_u64(), &[]),
            Frame::Abort { id } => append(out, ABORT, id.as_u64(), &[]),
            Frame::ErrorTaken { id } => append(out, ERROR_TAKEN, id.as_u64(), &[]),
            Frame::Call { number, call } => append(out, CALL, *number, &pack(call)),
            Frame::Response { number, response } => append(out, RESPONSE, *number, &pack(response)),
            Frame::Piece { bytes } => append(out, PIECE, 0, bytes),
            Frame::Flows { bytes } => append(out, FLOWS, 0, bytes),
            Frame::Activate { epoch, packet } => append(out, ACTIVATE, *epoch, &packet.to_be_bytes()),
            Frame::Inherit { epoch } => append(out, INHERIT, *epoch, &[]),
            Frame::Resume => append(out, RESUME, 0, &[]),
            Frame::Packet { number, header, packet } => {
                self::header(out, PACKET, *number, header.len() + packet.len());
                out.extend_from_slice(header);
                out.extend_from_slice(packet);
            }
        }
    }
}

/// Appends the header of a data frame whose payload follows.
pub(super) fn data_header(out: &mut Vec<u8>, id: SocketId, length: usize) {
    header(out, DATA, id.as_u64(), length);
}

fn header(out: &mut Vec<u8>, kind: u8, number: u64, length: usize) {
    debug_assert!(length <= PAYLOAD_MAX);
    let length = u32::try_from(length).expect("payloads are at most a megabyte");
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&number.to_be_bytes());
}

fn append(out: &mut Vec<u8>, kind: u8, number: u64, payload: &[u8]) {
    header(out, kind, number, payload.len());
    out.extend_from_slice(payload);
}

fn pack<T: Serialize>(value: &T) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("plain data into memory always encodes")
}
