//! Sockets in the terms of RFC 9293, for handing them to another TCP implementation and back.
//!
//! They have the state on which the peers and the program depend. Congestion state, ECN and out-of-order data are left out: the
//! first is measured again, and the peer retransmits the last.

use std::net::SocketAddr;
use std::time::Duration;

use crate::tcp::segment::{Flags, Header, Segment};
use crate::tcp::{Agreed, default_mss};
use crate::tuple::Tuple;
use crate::{SocketError, State, ip};

/// The role of a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Endpoint {
    /// Neither listening nor connected; perhaps bound.
    Idle(Option<SocketAddr>),
    /// A listener's address, backlog and accept queue.
    Listener(SocketAddr, u32, Vec<Connection>),
    /// A connection in any state.
    Connection(Connection),
}

/// Buffered data of one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Buffered {
    /// The data.
    pub bytes: Vec<u8>,
    /// The index of the urgent byte.
    pub urgent: Option<usize>,
    /// Instead of `bytes`, the length of data that [`crate::StackImage::fill`] adds later.
    pub omitted: usize,
}

impl Buffered {
    /// Appends data. Its urgent byte supersedes an earlier one.
    pub fn append(&mut self, bytes: &[u8], urgent: Option<usize>) {
        self.urgent = urgent.filter(|at| *at < bytes.len()).map(|at| self.bytes.len() + at).or(self.urgent);
        self.bytes.extend_from_slice(bytes);
    }
}

/// A connection. In SYN-SENT only its addresses matter, because the handshake starts again. In SYN-RECEIVED it has the values
/// that follow the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Connection {
    /// This host's end.
    pub local: SocketAddr,
    /// The peer's end.
    pub remote: SocketAddr,
    /// The state.
    pub state: State,
    /// The reason for the state CLOSED, if that is an error.
    pub error: Option<SocketError>,
    /// SND.UNA
    pub snd_una: u32,
    /// SND.NXT minus SND.UNA.
    pub outstanding: usize,
    /// SND.WND in bytes.
    pub snd_wnd: u32,
    /// The data from SND.UNA on.
    pub written: Buffered,
    /// RCV.NXT
    pub rcv_nxt: u32,
    /// RCV.WND in bytes.
    pub rcv_wnd: u32,
    /// The data that the program hasn't read.
    pub unread: Buffered,
    /// RCV.NXT follows the peer's FIN.
    pub has_received_fin: bool,
    /// RCV.NXT hasn't been acknowledged.
    pub owes_ack: bool,
    /// The peer's MSS.
    pub mss: u16,
    /// The window scales of the peer and of this host.
    pub scales: Option<(u8, u8)>,
    /// Whether SACK is permitted.
    pub sack: bool,
    /// TS.Recent, and the present value of this host's timestamp clock, which counts milliseconds.
    pub timestamps: Option<(u32, u32)>,
    /// The smoothed round-trip time.
    pub rtt: Option<Duration>,
}

/// The content of a segment for [`Connection::peer_segment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum Content<'a> {
    Syn,
    SynAck,
    Ack,
    Data(&'a [u8]),
    Urgent(u8),
    Fin,
    Reset,
}

impl Connection {
    /// A connection without data or options.
    #[must_use]
    pub fn new(local: SocketAddr, remote: SocketAddr, state: State) -> Connection {
        Connection {
            local,
            remote,
            state,
            error: None,
            snd_una: 0,
            outstanding: 0,
            snd_wnd: 0,
            written: Buffered::default(),
            rcv_nxt: 0,
            rcv_wnd: 0,
            unread: Buffered::default(),
            has_received_fin: false,
            owes_ack: false,
            mss: default_mss(local.ip()),
            scales: None,
            sack: false,
            timestamps: None,
            rtt: None,
        }
    }

    /// Whether this host has queued its FIN.
    #[must_use]
    pub const fn is_write_shut(&self) -> bool {
        matches!(self.state, State::FinWait1 | State::FinWait2 | State::Closing | State::LastAck)
    }

    /// The sequence number of the first unread byte.
    #[must_use]
    pub fn first_unread(&self) -> u32 {
        self.rcv_nxt
            .wrapping_sub((self.unread.bytes.len() + self.unread.omitted) as u32 + u32::from(self.has_received_fin))
    }

    /// An IP packet as the peer would send it, with a window of this many bytes. Its timestamp echo is one round trip old.
    #[must_use]
    pub fn peer_segment(&self, content: Content<'_>, seq: u32, ack: u32, window: u32) -> Vec<u8> {
        let (flags, payload) = match &content {
            Content::Syn | Content::SynAck => (Flags::SYN, &[][..]),
            Content::Ack => (Flags::NONE, &[][..]),
            Content::Data(data) => (Flags::PSH, *data),
            Content::Urgent(byte) => (Flags::URG, std::slice::from_ref(byte)),
            Content::Fin => (Flags::FIN, &[][..]),
            Content::Reset => (Flags::RST, &[][..]),
        };
        let (is_syn, scale) = (matches!(content, Content::Syn | Content::SynAck), self.scales.map(|(peer, _)| peer));
        let echo =
            |own: u32| if is_syn { 0 } else { own.wrapping_sub(self.rtt.unwrap_or_default().as_millis() as u32) };
        let header = Header {
            source_port: self.remote.port(),
            destination_port: self.local.port(),
            seq,
            ack,
            flags: if content == Content::Syn { flags } else { flags.with(Flags::ACK) },
            window: u16::try_from(window.unbounded_shr(scale.unwrap_or(0).into())).unwrap_or(u16::MAX),
            urgent: flags.has(Flags::URG).into(),
            mss: is_syn.then_some(self.mss),
            window_scale: scale.filter(|_| is_syn),
            sack_permitted: is_syn && self.sack,
            timestamps: self.timestamps.map(|(recent, own)| (recent, echo(own))),
            ..Header::default()
        };
        let (source, destination, protocol) = (self.remote.ip(), self.local.ip(), ip::protocol::TCP);
        let ip_header = ip::Header {
            source,
            destination,
            protocol,
            hop_limit: 255,
            traffic_class: 0,
            identification: 0,
            flow_label: 0,
        };
        header.packet(&ip_header, payload)
    }

    pub(crate) const fn tuple(&self) -> Tuple {
        let Connection { local, remote, .. } = self;
        Tuple { local: local.ip(), local_port: local.port(), remote: remote.ip(), remote_port: remote.port() }
    }

    pub(crate) const fn agreed(&self) -> Agreed {
        Agreed { timestamps: self.timestamps.is_some(), sack: self.sack, scaling: self.scales.is_some(), ecn: false }
    }

    /// TS.Recent, and the offset with which a stack's clock continues the timestamps. It rounds up, so that they never go back.
    pub(crate) fn timestamps_at(&self, now: crate::Instant) -> (u32, u32) {
        let (recent, own) = self.timestamps.unwrap_or_default();
        (recent, own.wrapping_sub(crate::tcp::timestamp(now, 0)).wrapping_add(1))
    }
}

/// Parses a packet that this host sends.
pub(crate) fn parse_outgoing(packet: &[u8]) -> Option<(Tuple, Segment<'_>)> {
    let datagram = ip::parse(packet, false).filter(|found| found.protocol == ip::protocol::TCP)?;
    let (local, remote) = (datagram.source, datagram.destination);
    let segment = Segment::parse(local, remote, datagram.payload, false, None, false)?;
    Some((Tuple { local, local_port: segment.source_port, remote, remote_port: segment.destination_port }, segment))
}
