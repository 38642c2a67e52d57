//! The driver's view of sockets: IDs, states and errors.

use serde::{Deserialize, Serialize};

/// Identifies a socket within a stack. The ID survives freeze and thaw, and is not reused after the socket is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SocketId(u64);

/// The position of the stack number in an ID, above the slot index.
const STACK_SHIFT: u32 = 24;
const STACK_MASK: u64 = 0xff << STACK_SHIFT;

impl SocketId {
    /// Tags this ID with a stack number, for drivers that run several stacks. A stack accepts only IDs tagged 0.
    #[must_use]
    pub const fn of_stack(self, number: u8) -> Self {
        SocketId(self.0 & !STACK_MASK | (number as u64) << STACK_SHIFT)
    }

    /// The stack number set by [`SocketId::of_stack`].
    #[must_use]
    pub const fn stack(self) -> u8 {
        ((self.0 & STACK_MASK) >> STACK_SHIFT) as u8
    }

    pub(crate) const fn new(index: u32, generation: u32) -> Self {
        SocketId((generation as u64) << 32 | index as u64)
    }

    pub(crate) const fn index(self) -> u32 {
        (self.0 & 0xffff_ffff) as u32
    }

    pub(crate) const fn generation(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// The ID as an integer, unique within its stack.
    #[must_use]
    pub const fn as_u64(self) -> u64 {
        self.0
    }

    /// The inverse of [`SocketId::as_u64`]. Any integer is safe: an unknown one refers to no socket.
    #[must_use]
    pub const fn from_u64(number: u64) -> Self {
        SocketId(number)
    }
}

/// State of a TCP socket, with Linux's names (`enum` in `include/net/tcp_states.h`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum State {
    /// Not connected, or no longer connected.
    Closed,
    /// Waiting for connections.
    Listen,
    /// SYN sent.
    SynSent,
    /// SYN received and SYN-ACK sent in a simultaneous open. A listener's half-open connections have no socket.
    SynReceived,
    /// Data can flow in both directions.
    Established,
    /// This side has sent its FIN.
    FinWait1,
    /// This side's FIN is acknowledged; the peer still sends.
    FinWait2,
    /// The peer has sent its FIN; this side still sends.
    CloseWait,
    /// Both sides have sent FINs and this side's is not acknowledged.
    Closing,
    /// The peer closed first, and this side's FIN is not acknowledged.
    LastAck,
    /// Closed; the 4-tuple stays reserved for a while.
    TimeWait,
}

impl State {
    /// The number Linux gives the state in `tcp_info.tcpi_state`.
    #[must_use]
    pub const fn linux_number(self) -> u8 {
        match self {
            State::Established => 1,
            State::SynSent => 2,
            State::SynReceived => 3,
            State::FinWait1 => 4,
            State::FinWait2 => 5,
            State::TimeWait => 6,
            State::Closed => 7,
            State::CloseWait => 8,
            State::LastAck => 9,
            State::Listen => 10,
            State::Closing => 11,
        }
    }
}

/// A snapshot of a socket's state and readiness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// State of the connection.
    pub state: State,
    /// The number of bytes that can be read now.
    pub readable: usize,
    /// The free space in the send buffer, in bytes.
    pub send_space: usize,
    /// The peer's FIN and all data before it have arrived: the stream ends after `readable` bytes.
    pub peer_closed: bool,
    /// The length of a listener's accept queue.
    pub acceptable: usize,
    /// The pending error, which [`crate::Stack::take_error`] clears.
    pub error: Option<SocketError>,
    /// Bytes queued and not yet sent.
    pub unsent: usize,
    /// Bytes sent and not yet acknowledged.
    pub unacked: usize,
    /// Urgent data that the program has not read past.
    pub urgent: Option<Urgent>,
}

impl Status {
    /// The status of a socket that doesn't exist, or is neither listening nor connected.
    pub const CLOSED: Status = Status {
        state: State::Closed,
        readable: 0,
        send_space: 0,
        peer_closed: false,
        acceptable: 0,
        error: None,
        unsent: 0,
        unacked: 0,
        urgent: None,
    };
}

/// Urgent data from the peer that the program has not read past (RFC 9293, 3.8.5). The driver should notify the program
/// with `SIGURG` or `POLLPRI`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Urgent {
    /// Bytes of the stream before the mark; at zero the stream is at the mark (`SIOCATMARK`).
    pub ahead: usize,
    /// The urgent byte has arrived, and [`crate::Stack::tcp_recv_urgent`] would return it.
    pub available: bool,
}

/// Why a socket call or a connection failed. The variants are named after the errno a program gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum SocketError {
    /// EADDRINUSE
    #[error("address already in use")]
    AddressInUse,
    /// EADDRNOTAVAIL
    #[error("cannot assign requested address")]
    AddressNotAvailable,
    /// ECONNREFUSED
    #[error("connection refused")]
    ConnectionRefused,
    /// ECONNRESET
    #[error("connection reset by peer")]
    ConnectionReset,
    /// ETIMEDOUT
    #[error("connection timed out")]
    TimedOut,
    /// EHOSTUNREACH
    #[error("no route to host")]
    HostUnreachable,
    /// ENETUNREACH
    #[error("network is unreachable")]
    NetworkUnreachable,
    /// EPIPE: sending after shutdown or after the connection ended
    #[error("broken pipe")]
    BrokenPipe,
    /// ENOTCONN
    #[error("transport endpoint is not connected")]
    NotConnected,
    /// EISCONN
    #[error("transport endpoint is already connected")]
    IsConnected,
    /// EALREADY
    #[error("operation already in progress")]
    AlreadyInProgress,
    /// EINVAL
    #[error("invalid argument")]
    InvalidArgument,
    /// EMSGSIZE
    #[error("message too long")]
    MessageTooLong,
    /// EPROTO: the peer broke the protocol, or an ICMP parameter problem
    #[error("protocol error")]
    Protocol,
    /// ENOPROTOOPT
    #[error("protocol not available")]
    ProtocolNotAvailable,
    /// EAFNOSUPPORT
    #[error("address family not supported")]
    AddressFamily,
    /// EBADF: there is no such socket (any more)
    #[error("no such socket")]
    NoSuchSocket,
    /// ENOBUFS
    #[error("no buffer space available")]
    NoBuffers,
}

/// Whether addresses may be shared: `SO_REUSEADDR` and `SO_REUSEPORT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reuse {
    /// `SO_REUSEADDR`
    pub address: bool,
    /// `SO_REUSEPORT`
    pub port: bool,
}

/// The directions that `shutdown(2)` closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shutdown {
    /// `SHUT_RD`
    Read,
    /// `SHUT_WR`: sends a FIN after the queued data
    Write,
    /// `SHUT_RDWR`
    Both,
}

/// One of the two queues of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Direction {
    /// The data that the peer hasn't acknowledged.
    Send,
    /// The data that the program hasn't read.
    Receive,
}
