//! Round-trip latency on one connection: one byte in each direction, like netperf's TCP_RR.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lab::demo::clients::Operation;
use lab_servers::echo;
use lab_servers::peer::ECHO;
use sys::namespaces::netns::NetNamespace;

use crate::statistics::quantile;
use crate::stream::connect;

/// How long bytes are exchanged before each measurement.
const WARM_UP: Duration = Duration::from_millis(200);

/// Round-trip times in microseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Latency {
    pub(crate) median_us: f64,
    pub(crate) p99_us: f64,
    /// Round trips per second.
    pub(crate) per_s: f64,
}

/// An open connection to an echoing peer.
#[derive(Debug)]
pub(crate) struct Exchange {
    socket: TcpStream,
}

impl Exchange {
    /// Connects.
    pub(crate) fn open(namespace: &NetNamespace, server: SocketAddr) -> std::io::Result<Exchange> {
        let mut socket = namespace.run(|| connect(server))?;
        socket.set_nodelay(true)?;
        // Fail instead of hanging if the peer stops responding.
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        socket.write_all(&[ECHO])?;
        Ok(Exchange { socket })
    }

    /// Uses an open connection to a server that only echoes.
    pub(crate) fn over(socket: TcpStream) -> std::io::Result<Exchange> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(Exchange { socket })
    }

    /// Runs round trips back to back on a new thread, and records their times.
    pub(crate) fn record(mut self) -> Sampler {
        let stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let (operations, result) = calls(|| self.once(), 0, &flag);
            result.map(|()| operations)
        });
        Sampler { stop, thread }
    }

    /// Measures round trips for `interval`.
    pub(crate) fn measure(&mut self, interval: Duration) -> std::io::Result<Latency> {
        let times_ns = echo::measure(&self.socket, WARM_UP, interval)?;
        let us = |share| f64::from(quantile(&times_ns, share)) / 1000.0;
        Ok(Latency { median_us: us(0.5), p99_us: us(0.99), per_s: times_ns.len() as f64 / interval.as_secs_f64() })
    }

    /// Sends one byte and waits for it to come back.
    pub(crate) fn once(&mut self) -> std::io::Result<()> {
        echo::once(&self.socket)
    }
}

/// The requests that a client completed, and the error that ended them.
pub(crate) type Requests = (Vec<Operation>, std::io::Result<()>);

/// Sends one request after another until `stop`, at most `rate` per second unless that is 0. Lost time is not made up.
pub(crate) fn calls(mut request: impl FnMut() -> std::io::Result<()>, rate: u32, stop: &AtomicBool) -> Requests {
    let interval = Duration::from_secs(1).checked_div(rate).unwrap_or_default();
    let mut operations = Vec::new();
    let mut due = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        if let Err(error) = request() {
            return (operations, Err(error));
        }
        let ended = Instant::now();
        operations.push(Operation { began, ended });
        due = ended.max(due + interval);
        if due > ended {
            std::thread::sleep(due - ended);
        }
    }
    (operations, Ok(()))
}

/// A running series of round trips.
#[derive(Debug)]
pub(crate) struct Sampler {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<Vec<Operation>>>,
}

impl Sampler {
    /// Stops, and returns the round trips.
    ///
    /// # Errors
    /// When the connection broke meanwhile.
    pub(crate) fn stop(self) -> std::io::Result<Vec<Operation>> {
        self.stop.store(true, Ordering::Relaxed);
        match self.thread.join() {
            Ok(operations) => operations,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}
