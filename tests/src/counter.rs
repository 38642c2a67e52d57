//! A redis connection on which client and server keep the same counter.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::fixture::Fixture;
use crate::pattern::Pattern;

/// A job can be paused for as long as the cluster store is unavailable during a migration.
const TIMEOUT: Duration = Duration::from_secs(60);

static KEYS: AtomicUsize = AtomicUsize::new(1);

/// A connection that increments a key in redis and verifies each result.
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
    /// When the connection fails.
    #[must_use]
    pub fn new(fixture: &Fixture, server: SocketAddr) -> Counter {
        Counter::over(fixture.connect(server).unwrap_or_else(|error| panic!("{server}: {error}")))
    }

    /// Counts over this connection.
    ///
    /// # Panics
    /// When it is closed.
    #[must_use]
    pub fn over(stream: TcpStream) -> Counter {
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        // The client port would not be unique: it can be reused, and clients can be in different namespaces.
        let key = KEYS.fetch_add(1, Ordering::Relaxed);
        Counter { stream: BufReader::new(stream), key, count: 0 }
    }

    /// Increments the counter `count` times.
    ///
    /// # Panics
    /// When the connection fails, or the server returns another count.
    pub fn steps(&mut self, count: usize) {
        for _ in 0..count {
            self.step().expect("the connection is open");
        }
    }

    /// Has the server echo `bytes` bytes, which differ after each step, and verifies them.
    ///
    /// # Errors
    /// When the connection fails, or a byte is wrong.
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

    /// Increments the counter once.
    ///
    /// # Errors
    /// When the connection fails.
    ///
    /// # Panics
    /// When the server returns another count.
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
