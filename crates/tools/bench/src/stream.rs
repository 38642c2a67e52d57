//! The client side of bulk streams, which runs in the client's namespace.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lab_servers::peer::{CHUNK, RECEIVE, RECEIVE_FINE_GRAINED, SEND};
use sys::namespaces::netns::NetNamespace;

/// The direction of the bytes, as seen from the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Direction {
    /// From the server to the client.
    Send,
    /// From the client to the server.
    Receive,
}

/// The number of bytes received by a point in time.
#[derive(Debug, Clone, Copy)]
struct Sample {
    time: Instant,
    bytes: u64,
}

/// Running streams, all in one direction.
#[derive(Debug)]
pub(crate) struct Bulk(Vec<Stream>);

impl Bulk {
    /// Connects, and starts the streams.
    pub(crate) fn start(
        namespace: &NetNamespace,
        server: SocketAddr,
        direction: Direction,
        streams: u32,
    ) -> io::Result<Bulk> {
        let start = |_| Stream::start(namespace, server, direction, RECEIVE);
        (0..streams).map(start).collect::<io::Result<_>>().map(Bulk)
    }

    /// As [`Bulk::start`], with one stream whose throughput can be sampled every few milliseconds.
    pub(crate) fn start_fine_grained(
        namespace: &NetNamespace,
        server: SocketAddr,
        direction: Direction,
    ) -> io::Result<Bulk> {
        Stream::start(namespace, server, direction, RECEIVE_FINE_GRAINED).map(|stream| Bulk(vec![stream]))
    }

    /// Measures the total throughput over the next `interval`, in Gbit/s, using the timestamps of the samples.
    ///
    /// # Errors
    /// When a stream broke or no byte arrived.
    pub(crate) fn measure(&self, interval: Duration) -> anyhow::Result<f64> {
        let before = self.samples();
        std::thread::sleep(interval);
        let after = self.samples();
        anyhow::ensure!(!self.0.iter().any(Stream::has_ended), "a measured stream broke");
        // One stream of many may get nothing for a while; its rate is then zero.
        let rate = |(before, after): (&Sample, &Sample)| {
            let seconds = (after.time - before.time).as_secs_f64();
            // Exact up to 2^53 bytes.
            #[allow(clippy::cast_precision_loss)]
            let bits = (after.bytes - before.bytes) as f64 * 8.0;
            if seconds > 0.0 { bits / seconds / 1e9 } else { 0.0 }
        };
        let total = before.iter().zip(&after).map(rate).sum();
        anyhow::ensure!(total > 0.0, "no data arrived in {interval:?}");
        Ok(total)
    }

    /// Waits until data arrives, which may take a while after a migration.
    ///
    /// # Errors
    /// When no byte arrives for a long time.
    pub(crate) fn wait_for_data(&self) -> anyhow::Result<()> {
        let before = self.bytes();
        let deadline = Instant::now() + Duration::from_secs(20);
        while self.bytes() == before {
            anyhow::ensure!(Instant::now() < deadline, "no data arrived for 20 s");
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Bytes received so far over all streams.
    pub(crate) fn bytes(&self) -> u64 {
        self.samples().iter().map(|sample| sample.bytes).sum()
    }

    /// The client's address in the first stream.
    pub(crate) fn local_address(&self) -> io::Result<SocketAddr> {
        self.0.first().map_or_else(|| Err(io::ErrorKind::NotConnected.into()), |stream| stream.socket.local_addr())
    }

    fn samples(&self) -> Vec<Sample> {
        self.0.iter().map(Stream::sample).collect()
    }
}

/// A running stream.
#[derive(Debug)]
struct Stream {
    socket: TcpStream,
    latest: Arc<Mutex<Sample>>,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

impl Stream {
    /// Connects and starts the stream. `receive` is the peer's mode byte for [`Direction::Receive`].
    fn start(namespace: &NetNamespace, server: SocketAddr, direction: Direction, receive: u8) -> io::Result<Stream> {
        let mut socket = namespace.run(|| connect(server))?;
        let latest = Arc::new(Mutex::new(Sample { time: Instant::now(), bytes: 0 }));
        let seen = Arc::clone(&latest);
        let mut reader = socket.try_clone()?;
        let mut threads = Vec::new();
        match direction {
            Direction::Send => {
                socket.write_all(&[SEND])?;
                threads.push(std::thread::spawn(move || {
                    let mut chunk = vec![0; CHUNK];
                    let mut bytes = 0;
                    loop {
                        let count = reader.read(&mut chunk)?;
                        if count == 0 {
                            return Err(io::ErrorKind::UnexpectedEof.into());
                        }
                        bytes += count as u64;
                        update(&seen, bytes);
                    }
                }));
            }
            Direction::Receive => {
                socket.write_all(&[receive])?;
                let mut writer = socket.try_clone()?;
                threads.push(std::thread::spawn(move || {
                    let chunk = vec![0xa5; CHUNK];
                    loop {
                        writer.write_all(&chunk)?;
                    }
                }));
                threads.push(std::thread::spawn(move || {
                    loop {
                        let mut report = [0; 8];
                        reader.read_exact(&mut report)?;
                        update(&seen, u64::from_be_bytes(report));
                    }
                }));
            }
        }
        Ok(Stream { socket, latest, threads })
    }

    fn sample(&self) -> Sample {
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn has_ended(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // Fails only when the stream is broken already; the threads end either way.
        let _ = self.socket.shutdown(Shutdown::Both);
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }
}

fn update(latest: &Mutex<Sample>, bytes: u64) {
    *latest.lock().unwrap_or_else(PoisonError::into_inner) = Sample { time: Instant::now(), bytes };
}

/// Connects, retrying until the server listens.
pub(crate) fn connect(server: SocketAddr) -> io::Result<TcpStream> {
    connect_within(server, Duration::from_secs(10))
}

/// Connects, retrying for at most `timeout` until the server listens.
pub(crate) fn connect_within(server: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let deadline = Instant::now() + timeout;
    loop {
        match TcpStream::connect_timeout(&server, Duration::from_secs(3)) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(10)),
            other => return other,
        }
    }
}
