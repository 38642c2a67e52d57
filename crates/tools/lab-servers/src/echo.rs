//! The client of an echo server. It is in this optimized crate because its own overhead is part of each measurement.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Sends one byte and waits for it to come back.
pub fn once(mut socket: &TcpStream) -> io::Result<()> {
    let mut byte = [0x5a];
    socket.write_all(&byte)?;
    socket.read_exact(&mut byte)
}

/// Measures round trips for `interval`, after `warm_up`. Returns their durations in nanoseconds, sorted.
pub fn measure(socket: &TcpStream, warm_up: Duration, interval: Duration) -> io::Result<Vec<u32>> {
    let begin = Instant::now() + warm_up;
    let mut times_ns = Vec::new();
    loop {
        let before = Instant::now();
        once(socket)?;
        let after = Instant::now();
        if before >= begin {
            times_ns.push(u32::try_from((after - before).as_nanos()).unwrap_or(u32::MAX));
            if after >= begin + interval {
                times_ns.sort_unstable();
                return Ok(times_ns);
            }
        }
    }
}
