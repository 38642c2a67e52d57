//! Load generators: client threads in the client's namespace that verify every byte that they receive.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lab::demo::redis::{Connection, Reply};
use sys::namespaces::netns::NetNamespace;

use crate::pattern::Pattern;
use crate::signals::uninterrupted;

/// How long a worker may go without progress. Far longer than any migration.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);

/// The stop flag and the progress counter of one worker.
#[derive(Debug, Default)]
pub struct Shared {
    stop: AtomicBool,
    steps: AtomicU64,
}

impl Shared {
    /// Whether the worker should return after its current step.
    #[must_use]
    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Counts a verified piece of work.
    pub fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }
}

/// A set of running worker threads.
#[derive(Debug)]
pub struct Load {
    workers: Vec<(Arc<Shared>, JoinHandle<io::Result<()>>)>,
}

impl Load {
    /// Starts `count` workers in a namespace. `work` gets the worker's number and runs until [`Shared::stopped`].
    pub fn start(
        namespace: impl Fn() -> NetNamespace,
        count: u64,
        work: impl Fn(u64, &Shared) -> io::Result<()> + Clone + Send + 'static,
    ) -> Load {
        let start = |number| {
            let (shared, namespace, work) = (Arc::new(Shared::default()), namespace(), work.clone());
            let theirs = Arc::clone(&shared);
            let thread = std::thread::spawn(move || {
                namespace.enter()?;
                work(number, &theirs)
            });
            (shared, thread)
        };
        Load { workers: (0..count).map(start).collect() }
    }

    /// Merges two loads.
    #[must_use]
    pub fn and(mut self, mut other: Load) -> Load {
        self.workers.append(&mut other.workers);
        self
    }

    /// Waits until every worker has completed another step.
    ///
    /// # Panics
    /// When a worker hangs or has exited.
    pub fn must_progress(&self) {
        let before: Vec<u64> = self.workers.iter().map(|(shared, _)| shared.steps.load(Ordering::Relaxed)).collect();
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        for (number, ((shared, thread), before)) in self.workers.iter().zip(before).enumerate() {
            while shared.steps.load(Ordering::Relaxed) <= before {
                assert!(!thread.is_finished(), "worker {number} has ended after {before} steps; stop() tells why");
                assert!(Instant::now() < deadline, "worker {number} hangs after {before} steps");
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    /// Stops the workers; returns how many steps they did together.
    ///
    /// # Errors
    /// The errors of the workers that failed.
    ///
    /// # Panics
    /// When a worker panicked.
    pub fn stop(self) -> Result<u64, String> {
        for (shared, _) in &self.workers {
            shared.stop.store(true, Ordering::Relaxed);
        }
        let mut steps = 0;
        let mut errors = Vec::new();
        for (number, (shared, thread)) in self.workers.into_iter().enumerate() {
            match thread.join() {
                Ok(Ok(())) => steps += shared.steps.load(Ordering::Relaxed),
                Ok(Err(error)) => {
                    let done = shared.steps.load(Ordering::Relaxed);
                    errors.push(format!("worker {number} after {done} steps: {error}"));
                }
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        if errors.is_empty() { Ok(steps) } else { Err(errors.join("\n")) }
    }
}

/// Connects with `TCP_NODELAY` and the workers' timeouts.
///
/// # Errors
/// As connect(2).
pub fn connect(server: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, Duration::from_secs(10))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PROGRESS_TIMEOUT))?;
    stream.set_write_timeout(Some(PROGRESS_TIMEOUT))?;
    Ok(stream)
}

/// Streams bytes through an echo server without pause: one thread writes, this one reads and compares.
///
/// # Errors
/// When the connection broke or a byte was wrong.
///
/// # Panics
/// When the writing thread panicked.
pub fn echo(server: SocketAddr, seed: u64, shared: &Shared) -> io::Result<()> {
    let stream = connect(server)?;
    verify_echo(&stream, &stream, seed, shared)
}

fn verify_echo(stream: &TcpStream, mut reader: impl Read, seed: u64, shared: &Shared) -> io::Result<()> {
    const PIECE: usize = 16 << 10;
    let mut writer = stream.try_clone()?;
    std::thread::scope(|scope| {
        let writing = scope.spawn(move || {
            let mut pattern = Pattern::new(seed);
            let mut piece = vec![0; PIECE];
            let mut sent = 0;
            while !shared.stopped() {
                pattern.fill(&mut piece);
                writer.write_all(&piece)?;
                sent += PIECE;
            }
            writer.shutdown(std::net::Shutdown::Write)?;
            io::Result::Ok(sent)
        });
        let mut pattern = Pattern::new(seed);
        let mut piece = vec![0; PIECE];
        let mut received = 0;
        let outcome = loop {
            match uninterrupted(|| reader.read(&mut piece)) {
                Ok(0) => break Ok(received),
                Ok(count) => {
                    if let Err(error) = pattern.check(&piece[..count]) {
                        break Err(error);
                    }
                    received += count;
                    shared.step();
                }
                Err(error) => break Err(error),
            }
        };
        if outcome.is_err() {
            // Unblocks the writer. This fails only if the connection is already closed.
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
        let sent = match writing.join() {
            Ok(sent) => sent,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        let (received, sent) = (outcome?, sent?);
        if received == sent { Ok(()) } else { Err(io::Error::other(format!("{sent} bytes sent, {received} echoed"))) }
    })
}

/// Counts in redis and writes and reads back values; the counter must be exact and each value the one written.
///
/// # Errors
/// When the connection broke or a response was wrong.
pub fn redis(server: SocketAddr, seed: u64, shared: &Shared) -> io::Result<()> {
    let mut connection = Connection::open(server)?;
    let (counter, key) = (format!("counter:{seed}"), format!("value:{seed}"));
    let mut pattern = Pattern::new(seed);
    let mut count = 0;
    while !shared.stopped() {
        count += 1;
        let value = connection.increment(&counter)?;
        if value != count {
            return Err(io::Error::other(format!("the counter is {value} after {count} increments")));
        }
        let written = pattern.take(1 + usize::try_from(count % 7).unwrap_or(0) * 5000);
        connection.command(&[b"SET", key.as_bytes(), &written])?;
        if connection.command(&[b"GET", key.as_bytes()])? != Reply::Bulk(Some(written)) {
            return Err(io::Error::other("redis returned another value than was written"));
        }
        shared.step();
    }
    Ok(())
}

/// Writes and reads back values in memcached.
///
/// # Errors
/// When the connection broke or a response was wrong.
pub fn memcached(server: SocketAddr, seed: u64, shared: &Shared) -> io::Result<()> {
    let mut connection = BufReader::new(connect(server)?);
    let mut pattern = Pattern::new(seed);
    let mut count = 0;
    while !shared.stopped() {
        count += 1;
        let value = pattern.take(1 + (count % 5) * 20_000);
        let mut request = format!("set key{seed} 0 0 {}\r\n", value.len()).into_bytes();
        request.extend_from_slice(&value);
        request.extend_from_slice(format!("\r\nget key{seed}\r\n").as_bytes());
        connection.get_mut().write_all(&request)?;
        expect_line(&mut connection, "STORED")?;
        expect_line(&mut connection, &format!("VALUE key{seed} 0 {}", value.len()))?;
        let mut read = vec![0; value.len()];
        connection.read_exact(&mut read)?;
        if read != value {
            return Err(io::Error::other("memcached returned another value than was written"));
        }
        expect_line(&mut connection, "")?;
        expect_line(&mut connection, "END")?;
        shared.step();
    }
    Ok(())
}

fn expect_line(reader: &mut impl BufRead, expected: &str) -> io::Result<()> {
    let mut line = String::new();
    reader.read_line(&mut line)?;
    if line.trim_end() == expected {
        Ok(())
    } else {
        Err(io::Error::other(format!("{line:?} instead of {expected:?}")))
    }
}

/// Downloads a file again and again, each time over a new connection, and compares every byte with the pattern of
/// `seed`.
///
/// # Errors
/// When a connection broke or a byte was wrong.
pub fn http(server: SocketAddr, path: &str, seed: u64, size: usize, shared: &Shared) -> io::Result<()> {
    while !shared.stopped() {
        let stream = request(connect(server)?, path)?;
        verify_download(stream, seed, size, 256 << 10, shared)?;
    }
    Ok(())
}

/// As [`http`] through a [`SlowReader`], so that a response waits in the server's send queue.
///
/// # Errors
/// As [`http`].
pub fn slow_http(server: SocketAddr, path: &str, seed: u64, size: usize, shared: &Shared) -> io::Result<()> {
    while !shared.stopped() {
        let stream = request(connect_slowly(server)?, path)?;
        verify_download(SlowReader::new(stream, shared), seed, size, 4 << 10, shared)?;
    }
    Ok(())
}

fn request(mut stream: TcpStream, path: &str) -> io::Result<TcpStream> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", stream.peer_addr()?);
    stream.write_all(request.as_bytes())?;
    Ok(stream)
}

fn verify_download(response: impl Read, seed: u64, size: usize, step_bytes: usize, shared: &Shared) -> io::Result<()> {
    let mut connection = BufReader::with_capacity(64 << 10, response);
    let mut status = String::new();
    connection.read_line(&mut status)?;
    if status.split(' ').nth(1) != Some("200") {
        return Err(io::Error::other(format!("the server returned {status:?}")));
    }
    let mut header = String::new();
    while {
        header.clear();
        connection.read_line(&mut header)?
    } > 2
    {}
    // In steps, so that a slow download shows progress.
    let mut pattern = Pattern::new(seed);
    let mut left = size;
    while left > 0 {
        let part = left.min(step_bytes);
        pattern.check_from(&mut connection, part)?;
        left -= part;
        shared.step();
    }
    // Read up to the server's FIN: closing with unread data would send a reset.
    if uninterrupted(|| connection.read(&mut [0]))? != 0 {
        return Err(io::Error::other("more bytes than the file has"));
    }
    Ok(())
}

/// Sends to an echo server as fast as it can, but reads only about 50 kB/s until it is stopped. So both directions stay
/// full, and the client's window is mostly closed.
///
/// # Errors
/// As [`echo`].
pub fn slow_echo(server: SocketAddr, seed: u64, shared: &Shared) -> io::Result<()> {
    let stream = connect_slowly(server)?;
    // The writer may wait for long, and the reader notices a connection that is stuck.
    stream.set_write_timeout(None)?;
    verify_echo(&stream, SlowReader::new(&stream, shared), seed, shared)
}

/// Connects with small buffers, so that the data of a slow client waits on the server.
///
/// # Errors
/// As connect(2).
pub(crate) fn connect_slowly(server: SocketAddr) -> io::Result<TcpStream> {
    const BUFFER_BYTES: usize = 32 << 10;
    let stream = connect(server)?;
    let socket = socket2::SockRef::from(&stream);
    socket.set_recv_buffer_size(BUFFER_BYTES).and_then(|()| socket.set_send_buffer_size(BUFFER_BYTES))?;
    Ok(stream)
}

/// Reads about 50 kB/s, and at full speed once its worker is stopped.
#[derive(Debug)]
pub struct SlowReader<'a, R> {
    inner: R,
    shared: &'a Shared,
}

impl<'a, R> SlowReader<'a, R> {
    /// Slows `inner` down.
    pub fn new(inner: R, shared: &'a Shared) -> Self {
        SlowReader { inner, shared }
    }
}

impl<R: Read> Read for SlowReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.shared.stopped() {
            return self.inner.read(buffer);
        }
        std::thread::sleep(Duration::from_millis(20));
        self.inner.by_ref().take(1000).read(buffer)
    }
}
