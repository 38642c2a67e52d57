//! The client of a server that echoes. Its own time is a part of each that it measures.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Sends one byte and waits for it to come back.
pub fn once(mut socket: &TcpStream) -> io::Result<()> {
    let mut byte = [0x5a];
    socket.write_all(&byte)?;
    socket.read_exact(&mut byte)
}

/// The nanoseconds of each exchange in an interval, ascending.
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
