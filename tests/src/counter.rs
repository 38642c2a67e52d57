//! One connection to a redis, over which both sides count.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::fixture::Fixture;
use crate::pattern::Pattern;

/// A job may stand still for as long as its directory is away in the middle of a move.
const PATIENCE: Duration = Duration::from_secs(60);

static KEYS: AtomicUsize = AtomicUsize::new(1);

/// A connection to redis that counts, and sees that the server counts the same.
#[derive(Debug)]
pub struct Counter {
    stream: BufReader<TcpStream>,
    key: usize,
    count: u64,
}

impl Counter {
    /// Connects from the client.
    ///
    /// # Panics
    /// When nobody serves there.
    #[must_use]
    pub fn new(fixture: &Fixture, server: SocketAddr) -> Counter {
        Counter::over(fixture.connect(server).unwrap_or_else(|error| panic!("{server}: {error}")))
    }

    /// Counts over this connection.
    ///
    /// # Panics
    /// When it has ended.
    #[must_use]
    pub fn over(stream: TcpStream) -> Counter {
        stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        // Not the port: several clients may have the same, one after the other or in different namespaces.
        let key = KEYS.fetch_add(1, Ordering::Relaxed);
        Counter { stream: BufReader::new(stream), key, count: 0 }
    }

    /// Counts on, so many times.
    ///
    /// # Panics
    /// When the connection ends, or the server has counted otherwise.
    pub fn steps(&mut self, count: usize) {
        for _ in 0..count {
            self.step().expect("the connection lives");
        }
    }

    /// Sends so many bytes there and back, other ones after each step, and compares them all.
    ///
    /// # Errors
    /// When the connection ends, or a byte is wrong.
    pub fn echo(&mut self, bytes: usize) -> io::Result<()> {
        let mut pattern = Pattern::new(self.count);
        let head = format!("*2\r\n$4\r\nECHO\r\n${bytes}\r\n");
        self.stream.get_mut().write_all(&[head.as_bytes(), &pattern.clone().take(bytes), b"\r\n"].concat())?;
        let mut frame = String::new();
        self.stream.read_line(&mut frame)?;
        pattern.check_from(&mut self.stream, bytes)?;
        self.stream.read_line(&mut frame)?;
        if frame == format!("${bytes}\r\n\r\n") {
            Ok(())
        } else {
            Err(io::Error::other(format!("an echo in {frame:?}")))
        }
    }

    /// Counts on by one.
    ///
    /// # Errors
    /// When the connection ends.
    ///
    /// # Panics
    /// When the server has counted otherwise.
    pub fn step(&mut self) -> io::Result<()> {
        let command = format!("INCR {}\r\n", self.key);
        self.stream.get_mut().write_all(command.as_bytes())?;
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.count += 1;
        assert_eq!(line.trim_end(), format!(":{}", self.count));
        Ok(())
    }
}
