//! Socket descriptions for `migd inspect --sockets`, modelled on ss(8).

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use netstack::TcpInfo;
use serde::{Deserialize, Serialize};

/// How many bytes of socket data a migration's target takes. The job's memory needs the other half of what is available.
#[must_use]
pub const fn memory_max(available_bytes: u64) -> u64 {
    available_bytes / 2
}

/// The bridge's identifier for one of a job's sockets. It is preserved by migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SocketKey(pub u64);

impl fmt::Display for SocketKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0)
    }
}

/// The protocol of a socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP, implemented by the job's own stack.
    #[default]
    Tcp,
    /// UDP, implemented by a kernel socket.
    Udp,
}

impl Protocol {
    /// The protocol's name in ss(8).
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

/// A socket of the job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SocketDescription {
    /// The socket's protocol.
    #[serde(default)]
    pub protocol: Protocol,
    /// The socket's key in the bridge; `None` when no program holds the socket (yet, or any more).
    pub key: Option<SocketKey>,
    /// The inode of the program's end of the socket pair, as shown in `/proc/PID/fd`.
    pub inode: Option<u64>,
    /// State, with the names of ss(8).
    pub state: String,
    /// The socket's own address.
    pub local: Option<SocketAddr>,
    /// The address of the socket's peer.
    pub remote: Option<SocketAddr>,
    /// Bytes received and not yet passed to the program's descriptor; for a listener, connections that wait to be
    /// accepted; for UDP, memory of the datagrams that wait, as ss(8) shows it.
    pub receive_queue: usize,
    /// Bytes that the peer hasn't acknowledged; for a listener the backlog.
    pub send_queue: usize,
    /// `TCP_INFO` of a TCP connection.
    pub tcp: Option<TcpDetail>,
}

impl SocketDescription {
    /// An unconnected TCP socket.
    pub fn closed(local: Option<SocketAddr>, remote: Option<SocketAddr>) -> SocketDescription {
        let state = "UNCONN".to_owned();
        SocketDescription {
            protocol: Protocol::Tcp,
            key: None,
            inode: None,
            state,
            local,
            remote,
            receive_queue: 0,
            send_queue: 0,
            tcp: None,
        }
    }
}

/// The most useful fields of `struct tcp_info`. Units are in the names; counts are in segments.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TcpDetail {
    /// Options agreed with the peer: `ts`, `sack`, `ecn`, `wscale:THEIRS,OURS`.
    pub options: Vec<String>,
    /// Retransmission timeout.
    pub rto_ms: f64,
    /// Consecutive timeouts.
    pub backoff: u8,
    /// Smoothed round-trip time.
    pub rtt_ms: f64,
    /// Variation of the round-trip time.
    pub rtt_var_ms: f64,
    /// Smallest round-trip time measured.
    pub min_rtt_ms: f64,
    /// Largest segment to send, bytes.
    pub mss: u32,
    /// Path MTU, bytes.
    pub pmtu: u32,
    /// Largest segment received, bytes.
    pub rcv_mss: u32,
    /// The MSS advertised to the peer, in bytes.
    pub adv_mss: u32,
    /// `open`, `disorder`, `cwr`, `recovery` or `loss`.
    pub congestion_state: String,
    /// Congestion window.
    pub cwnd: u32,
    /// Slow-start threshold; `None` before the first loss.
    pub ssthresh: Option<u32>,
    /// The rate that window and round-trip time allow: `cwnd * mss / rtt`.
    pub send_bits_per_second: u64,
    /// Bytes sent, retransmissions included.
    pub bytes_sent: u64,
    /// Bytes retransmitted.
    pub bytes_retransmitted: u64,
    /// Bytes that the peer acknowledged.
    pub bytes_acked: u64,
    /// Bytes received in order.
    pub bytes_received: u64,
    /// Segments sent.
    pub segs_out: u32,
    /// Segments received.
    pub segs_in: u32,
    /// Segments sent and neither acknowledged nor known to be lost.
    pub unacked: u32,
    /// Segments that the peer has selectively acknowledged.
    pub sacked: u32,
    /// Segments thought to be lost.
    pub lost: u32,
    /// Retransmitted segments still in flight.
    pub retrans: u32,
    /// All segments retransmitted so far.
    pub total_retrans: u32,
    /// Duplicate segments that the peer reported with D-SACK.
    pub dsack_dups: u32,
    /// Reordering events detected among sent segments.
    pub reord_seen: u32,
    /// Segments received out of order.
    pub rcv_ooopack: u32,
    /// Bytes that the program wrote and that have not been sent.
    pub notsent_bytes: u32,
    /// The peer's window, bytes.
    pub snd_wnd: u32,
    /// The window offered to the peer, bytes.
    pub rcv_wnd: u32,
    /// Time since data was last sent.
    pub last_send_ms: u64,
    /// Time since data last arrived.
    pub last_receive_ms: u64,
    /// Time since an acknowledgement last arrived.
    pub last_ack_ms: u64,
}

fn milliseconds(time: Duration) -> f64 {
    // ss(8) shows microsecond precision; an f64 represents centuries of microseconds exactly.
    (time.as_micros() as f64) / 1000.0
}

fn whole_milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl From<&TcpInfo> for TcpDetail {
    fn from(info: &TcpInfo) -> TcpDetail {
        let agreed = [(info.timestamps, "ts"), (info.sack, "sack"), (info.ecn, "ecn")];
        let mut options: Vec<String> =
            agreed.into_iter().filter(|(on, _)| *on).map(|(_, name)| name.to_owned()).collect();
        if info.window_scaling {
            options.push(format!("wscale:{},{}", info.snd_wscale, info.rcv_wscale));
        }
        let congestion_state = match info.ca_state {
            0 => "open",
            1 => "disorder",
            2 => "cwr",
            3 => "recovery",
            _ => "loss",
        };
        let window_bits = u64::from(info.snd_cwnd) * u64::from(info.snd_mss) * 8;
        let rtt_us = u64::try_from(info.rtt.as_micros()).unwrap_or(u64::MAX);
        TcpDetail {
            options,
            rto_ms: milliseconds(info.rto),
            backoff: info.backoff,
            rtt_ms: milliseconds(info.rtt),
            rtt_var_ms: milliseconds(info.rttvar),
            min_rtt_ms: milliseconds(info.min_rtt),
            mss: info.snd_mss,
            pmtu: info.pmtu,
            rcv_mss: info.rcv_mss,
            adv_mss: info.advmss,
            congestion_state: congestion_state.to_owned(),
            cwnd: info.snd_cwnd,
            // Linux reports an unset threshold as `TCP_INFINITE_SSTHRESH`.
            ssthresh: (info.snd_ssthresh < 0x7fff_ffff).then_some(info.snd_ssthresh),
            send_bits_per_second: window_bits.saturating_mul(1_000_000).checked_div(rtt_us).unwrap_or(0),
            bytes_sent: info.bytes_sent,
            bytes_retransmitted: info.bytes_retrans,
            bytes_acked: info.bytes_acked,
            bytes_received: info.bytes_received,
            segs_out: info.segs_out,
            segs_in: info.segs_in,
            unacked: info.unacked,
            sacked: info.sacked,
            lost: info.lost,
            retrans: info.retrans,
            total_retrans: info.total_retrans,
            dsack_dups: info.dsack_dups,
            reord_seen: info.reord_seen,
            rcv_ooopack: info.rcv_ooopack,
            notsent_bytes: info.notsent_bytes,
            snd_wnd: info.snd_wnd,
            rcv_wnd: info.rcv_wnd,
            last_send_ms: whole_milliseconds(info.last_data_sent),
            last_receive_ms: whole_milliseconds(info.last_data_recv),
            last_ack_ms: whole_milliseconds(info.last_ack_recv),
        }
    }
}
