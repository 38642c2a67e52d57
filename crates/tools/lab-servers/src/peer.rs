//! The server side of the throughput and latency benchmarks. The same program runs on kernel TCP and under migd.
//!
//! The client's first byte selects the mode:
//!
//! - [`SEND`]: the peer sends until the client disconnects.
//! - [`RECEIVE`]: the peer receives and periodically reports its byte count as a big-endian `u64`, so that throughput
//!   is always measured at the receiver.
//! - [`RECEIVE_FINE_GRAINED`]: the same, with more frequent reports.
//! - [`ECHO`]: the peer sends back what it receives.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;

/// Mode: send continuously.
pub const SEND: u8 = b's';
/// Mode: receive.
pub const RECEIVE: u8 = b'r';
/// Mode: receive, and report often enough to measure throughput in intervals of a few milliseconds.
pub const RECEIVE_FINE_GRAINED: u8 = b'c';
/// Mode: echo.
pub const ECHO: u8 = b'e';
/// Size of each read and write.
pub const CHUNK: usize = 256 << 10;
/// Interval between reports of the byte count, long enough not to disturb the stream.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between reports in mode [`RECEIVE_FINE_GRAINED`].
const FINE_REPORT_INTERVAL: Duration = Duration::from_millis(1);

/// Serves until it is killed.
///
/// `congestion` names the congestion control algorithm; `None` means the system default.
///
/// # Errors
/// When it can't listen or accept.
pub fn main(port: u16, congestion: Option<&str>) -> anyhow::Result<ExitCode> {
    let listener =
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).with_context(|| format!("can't listen on {port}"))?;
    if let Some(name) = congestion {
        // Connections inherit it.
        rustix::net::sockopt::set_tcp_congestion(&listener, name)
            .with_context(|| format!("can't set the congestion control {name}"))?;
    }
    loop {
        let (stream, _) = listener.accept().context("can't accept")?;
        // Every stream ends with an error when its client disconnects.
        std::thread::spawn(move || drop(serve(stream)));
    }
}

fn serve(mut stream: TcpStream) -> io::Result<()> {
    let mut mode = [0];
    stream.read_exact(&mut mode)?;
    let mut chunk = vec![0x5a; CHUNK];
    if mode[0] == SEND {
        loop {
            stream.write_all(&chunk)?;
        }
    }
    stream.set_nodelay(true)?;
    if mode[0] == ECHO {
        loop {
            let count = stream.read(&mut chunk)?;
            if count == 0 {
                return Ok(());
            }
            stream.write_all(&chunk[..count])?;
        }
    }
    let interval = if mode[0] == RECEIVE_FINE_GRAINED { FINE_REPORT_INTERVAL } else { REPORT_INTERVAL };
    let mut received: u64 = 0;
    let mut reported = Instant::now();
    loop {
        let count = stream.read(&mut chunk)?;
        if count == 0 {
            return Ok(());
        }
        received += count as u64;
        if reported.elapsed() >= interval {
            reported = Instant::now();
            stream.write_all(&received.to_be_bytes())?;
        }
    }
}
