//! The sending state and the pacing of a kernel TCP socket.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use super::{option, set_option};

/// Offsets in `struct tcp_info`.
const SND_MSS: usize = 16;
const SACKED: usize = 28;
const BYTES_ACKED: usize = 120;
const BYTES_RECEIVED: usize = 128;
const MIN_RTT: usize = 148;
const SND_WND: usize = 228;

/// A part of `TCP_INFO`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SenderInfo {
    /// The bytes that the peer has acknowledged so far.
    pub bytes_acked: u64,
    /// The shortest round-trip time seen; zero before the first sample.
    pub min_rtt: Duration,
    /// The peer's receive window in bytes.
    pub peer_window: usize,
    /// An estimate of the bytes that have reached the peer, including those behind a lost segment. Unlike
    /// `bytes_acked`, it grows evenly during loss recovery.
    pub bytes_delivered: u64,
    /// The bytes that have arrived from the peer in order, whether or not they were read.
    pub bytes_received: u64,
}

impl SenderInfo {
    /// Whether the round trip is longer than within a data center, so that slow start takes tens of milliseconds.
    pub fn is_distant(&self) -> bool {
        self.min_rtt >= Duration::from_millis(4)
    }
}

/// Reads the sending state. It needs Linux 5.4.
pub fn sender_info(fd: BorrowedFd<'_>) -> io::Result<SenderInfo> {
    fn field<const N: usize>(info: &[u8], at: usize) -> io::Result<[u8; N]> {
        info.get(at..).and_then(<[u8]>::first_chunk).copied().ok_or_else(|| io::ErrorKind::Unsupported.into())
    }
    let info = option(fd, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    let min_rtt_us = Some(u32::from_ne_bytes(field(&info, MIN_RTT)?)).filter(|rtt| *rtt != u32::MAX);
    let word = |at| field(&info, at).map(|bytes| u64::from(u32::from_ne_bytes(bytes)));
    let bytes_acked = u64::from_ne_bytes(field(&info, BYTES_ACKED)?);
    Ok(SenderInfo {
        bytes_acked,
        bytes_delivered: bytes_acked + word(SACKED)? * word(SND_MSS)?,
        bytes_received: u64::from_ne_bytes(field(&info, BYTES_RECEIVED)?),
        min_rtt: Duration::from_micros(min_rtt_us.unwrap_or(0).into()),
        peer_window: u32::from_ne_bytes(field(&info, SND_WND)?) as usize,
    })
}

/// Makes the kernel send at most this many bytes per second (`SO_MAX_PACING_RATE`). `None` removes the limit.
pub fn limit_rate(fd: BorrowedFd<'_>, bytes_per_second: Option<u64>) -> io::Result<()> {
    set_option(fd, libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE, &bytes_per_second.unwrap_or(u64::MAX).to_ne_bytes())
}
