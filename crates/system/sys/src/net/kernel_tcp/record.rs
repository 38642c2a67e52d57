//! The state of one socket, decoded from a copy of the kernel's structure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::layout::Layout;
use crate::btf::Field;

// include/net/tcp_states.h
const TCP_SYN_RECV: u8 = 3;
pub(super) const TCP_TIME_WAIT: u8 = 6;
pub(super) const TCP_CLOSE: u8 = 7;
pub(super) const TCP_LISTEN: u8 = 10;
pub(super) const TCP_NEW_SYN_RECV: u8 = 12;
// include/net/sock.h, include/net/tcp.h and include/uapi/linux/net.h
const SOCK_DEAD: u64 = 1;
const SOCK_DONE: u64 = 2;
const SOCK_URGINLINE: u64 = 4;
const RCV_SHUTDOWN: u64 = 1;
const SNDBUF_LOCK: u64 = 1;
const RCVBUF_LOCK: u64 = 2;
const BINDPORT_LOCK: u64 = 8;
const NAGLE_OFF_OR_CORK: u64 = 3;
const URG_VALID: u64 = 0x100;
const URG_READ: u64 = 0x400;
const SS_CONNECTING: u64 = 2;
const SS_CONNECTED: u64 = 3;

/// Identifies a socket for as long as it exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SocketAddress(pub(super) u64);

impl From<SocketAddress> for u64 {
    fn from(address: SocketAddress) -> u64 {
        address.0
    }
}

/// The holder of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A file with this inode.
    Open(u64),
    /// An accept queue.
    Queued,
    /// None: the program has closed it.
    Orphan,
    /// A SYN queue.
    Request,
    /// None, and the kernel keeps only a small record of it, in TIME-WAIT or FIN-WAIT-2.
    Remnant,
}

/// A connection's variables, with the names and meanings of `struct tcp_sock`. A request has those of the connection that it becomes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variables {
    pub snd_una: u32,
    pub snd_nxt: u32,
    pub snd_up: u32,
    pub snd_wnd: u32,
    pub write_seq: u32,
    pub copied_seq: u32,
    pub rcv_nxt: u32,
    pub rcv_wup: u32,
    pub rcv_wnd: u32,
    pub snd_wscale: u8,
    pub rcv_wscale: u8,
    pub mss_clamp: u16,
    pub user_mss: u16,
    pub path_mtu: u32,
    pub sack_ok: bool,
    pub wscale_ok: bool,
    /// The offset from CLOCK_MONOTONIC in milliseconds, and TS.Recent.
    pub timestamps: Option<(u32, u32)>,
    pub srtt_us: u32,
    pub segs_out: u32,
    pub bytes_acked: u64,
    pub bytes_received: u64,
    /// The sequence number of the urgent byte, if the program has yet to read it.
    pub urgent: Option<u32>,
    /// The sequence number of an urgent byte that was read out of band, and is still queued.
    pub skipped: Option<u32>,
    pub has_received_fin: bool,
    pub is_read_shut: bool,
    /// connect(2) was called, and hasn't reported the outcome.
    pub is_connecting: bool,
    /// connect(2) or accept(2) has succeeded.
    pub was_connected: bool,
    /// The socket keeps its port when it is closed.
    pub is_bound: bool,
    pub error: i32,
    pub backlog: u32,
    /// The length of the accept queue.
    pub waiting: u32,
}

/// A TCP socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The socket's identity.
    pub address: SocketAddress,
    /// The socket's holder.
    pub role: Role,
    /// As `tcpi_state`.
    pub state: u8,
    /// Whether its family is `AF_INET6`.
    pub is_v6: bool,
    /// IPv4 addresses are never in their mapped form.
    pub local: SocketAddr,
    /// Has port 0 if there is no peer.
    pub remote: SocketAddr,
    /// The state of its connection.
    pub variables: Variables,
    /// A digest of its options. Reading them from one socket is enough for all with the same digest.
    pub options: u128,
    /// A feature in use whose state can't be read.
    pub unsupported: Option<&'static str>,
}

impl Record {
    pub(super) fn decode(layout: &Layout, [address, inode, file_state]: [u64; 3], bytes: &[u8]) -> Record {
        let Layout { common, full, .. } = layout;
        let is_v6 = common.family.read(bytes) == libc::AF_INET6 as u64;
        let host = |v4: Field, v6: Field| match bytes[v6.offset()..].first_chunk::<16>().filter(|_| is_v6) {
            Some(octets) => Ipv6Addr::from(*octets).to_canonical(),
            None => IpAddr::V4(Ipv4Addr::from(u32::from_be(v4.read(bytes) as u32))),
        };
        let port = |field: Field| u16::from_be(field.read(bytes) as u16);
        let mut record = Record {
            address: SocketAddress(address),
            role: Role::Open(inode),
            state: common.state.read(bytes) as u8,
            is_v6,
            local: (host(common.local, common.local6), common.bound_port.read(bytes) as u16).into(),
            remote: (host(common.remote, common.remote6), port(common.remote_port)).into(),
            variables: Variables::default(),
            options: 0,
            unsupported: None,
        };
        match record.state {
            TCP_NEW_SYN_RECV => {
                (record.role, record.state, record.variables) = (Role::Request, TCP_SYN_RECV, request(layout, bytes));
            }
            TCP_TIME_WAIT => {
                record.state = layout.time_wait.substate.read(bytes) as u8;
                (record.role, record.variables) = (Role::Remnant, remnant(layout, bytes));
            }
            state => {
                if inode == 0 {
                    record.role = if full.flags.read(bytes) & SOCK_DEAD == 0 { Role::Queued } else { Role::Orphan };
                }
                record.variables = variables(layout, bytes, file_state);
                record.variables.is_bound |= state == TCP_CLOSE && record.local.port() != 0;
                record.local.set_port(port(full.local_port));
                record.options = digest_options(layout, bytes, state);
                record.unsupported = layout.features.iter().find(|(at, _)| at.read(bytes) != 0).map(|(_, name)| *name);
            }
        }
        record
    }
}

fn variables(Layout { full, .. }: &Layout, bytes: &[u8], file_state: u64) -> Variables {
    let word = |field: Field| field.read(bytes) as u32;
    let (flags, urgent) = (full.flags.read(bytes), full.urg_data.read(bytes));
    Variables {
        snd_una: word(full.snd_una),
        snd_nxt: word(full.snd_nxt),
        snd_up: word(full.snd_up),
        snd_wnd: word(full.snd_wnd),
        write_seq: word(full.write_seq),
        copied_seq: word(full.copied_seq),
        rcv_nxt: word(full.rcv_nxt),
        rcv_wup: word(full.rcv_wup),
        rcv_wnd: word(full.rcv_wnd),
        snd_wscale: word(full.snd_wscale) as u8,
        rcv_wscale: word(full.rcv_wscale) as u8,
        mss_clamp: word(full.mss) as u16,
        user_mss: word(full.user_mss) as u16,
        path_mtu: word(full.path_mtu),
        sack_ok: word(full.sack) != 0,
        wscale_ok: word(full.snd_wscale) + word(full.rcv_wscale) != 0,
        timestamps: (word(full.timestamps) != 0).then(|| (word(full.ts_offset), word(full.ts_recent))),
        srtt_us: word(full.srtt) >> 3,
        segs_out: word(full.segs_out),
        bytes_acked: full.bytes_acked.read(bytes),
        bytes_received: full.bytes_received.read(bytes),
        urgent: (urgent & URG_VALID != 0).then(|| word(full.urg_seq)),
        skipped: (urgent == URG_READ && flags & SOCK_URGINLINE == 0).then(|| word(full.urg_seq)),
        has_received_fin: flags & SOCK_DONE != 0,
        is_read_shut: full.shutdown.read(bytes) & RCV_SHUTDOWN != 0,
        is_connecting: file_state == SS_CONNECTING,
        was_connected: file_state >= SS_CONNECTED,
        is_bound: full.locks.read(bytes) & BINDPORT_LOCK != 0,
        error: word(full.error).cast_signed(),
        backlog: word(full.backlog),
        waiting: word(full.waiting),
    }
}

/// The variables of a connection without data.
fn empty(snd_nxt: u32, rcv_nxt: u32) -> Variables {
    let sender = Variables { snd_una: snd_nxt, snd_nxt, snd_up: snd_nxt, write_seq: snd_nxt, ..Variables::default() };
    Variables { copied_seq: rcv_nxt, rcv_nxt, rcv_wup: rcv_nxt, ..sender }
}

fn request(Layout { request, .. }: &Layout, bytes: &[u8]) -> Variables {
    let word = |field: Field| field.read(bytes) as u32;
    Variables {
        rcv_wnd: word(request.rcv_wnd),
        snd_wscale: word(request.snd_wscale) as u8,
        rcv_wscale: word(request.rcv_wscale) as u8,
        mss_clamp: word(request.mss) as u16,
        sack_ok: word(request.sack) != 0,
        wscale_ok: word(request.scaling) != 0,
        timestamps: (word(request.timestamps) != 0).then(|| (word(request.ts_offset), word(request.ts_recent))),
        ..empty(word(request.iss).wrapping_add(1), word(request.irs).wrapping_add(1))
    }
}

fn remnant(Layout { time_wait: at, .. }: &Layout, bytes: &[u8]) -> Variables {
    let word = |field: Field| field.read(bytes) as u32;
    Variables {
        rcv_wnd: word(at.rcv_wnd),
        rcv_wscale: word(at.rcv_wscale) as u8,
        wscale_ok: true,
        timestamps: (word(at.ts_recent_stamp) != 0).then(|| (word(at.ts_offset), word(at.ts_recent))),
        ..empty(word(at.snd_nxt), word(at.rcv_nxt))
    }
}

fn digest_options(layout: &Layout, bytes: &[u8], state: u8) -> u128 {
    let full = &layout.full;
    let locks = full.locks.read(bytes);
    let only_if = |is_option: bool, field: Field| if is_option { field.read(bytes) } else { 0 };
    // These members also change without a call.
    let mixed = [
        full.flags.read(bytes) & !(SOCK_DEAD | SOCK_DONE),
        full.nonagle.read(bytes) & NAGLE_OFF_OR_CORK,
        only_if(locks & SNDBUF_LOCK != 0, full.send_buffer),
        only_if(locks & RCVBUF_LOCK != 0, full.receive_buffer),
        only_if(matches!(state, TCP_LISTEN | TCP_CLOSE), full.window_clamp),
        u64::from(state == TCP_CLOSE),
    ];
    let values = layout.options.iter().map(|field| field.read(bytes)).chain(mixed);
    xxhash_rust::xxh3::xxh3_128(values.map(u64::to_ne_bytes).collect::<Vec<_>>().as_flattened())
}
