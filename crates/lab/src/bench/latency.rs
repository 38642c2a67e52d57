//! Request and response over one connection: a byte to the peer and a byte back, as netperf's TCP_RR does it.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lab_servers::echo;
use lab_servers::peer::ECHO;
use sys::netns::NetNamespace;

use super::statistics::quantile;
use super::stream::connect;
use crate::demo::clients::Operation;

/// How long bytes are exchanged before each measurement.
const WARM_UP: Duration = Duration::from_millis(200);

/// Times of exchanges, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Latency {
    pub(super) median_us: f64,
    pub(super) p99_us: f64,
}

/// An open connection to an echoing peer.
#[derive(Debug)]
pub(super) struct Exchange {
    socket: TcpStream,
}

impl Exchange {
    /// Connects.
    pub(super) fn open(namespace: &NetNamespace, server: SocketAddr) -> std::io::Result<Exchange> {
        let mut socket = namespace.run(|| connect(server))?;
        socket.set_nodelay(true)?;
        // A peer that falls silent causes an error, not a hang.
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        socket.write_all(&[ECHO])?;
        Ok(Exchange { socket })
    }

    /// Uses an open connection to a server that only echoes.
    pub(super) fn over(socket: TcpStream) -> std::io::Result<Exchange> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(Exchange { socket })
    }

    /// Exchanges bytes without pause on a thread of its own, and records the time of each exchange.
    pub(super) fn record(mut self) -> Recording {
        let stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut operations = Vec::new();
            while !flag.load(Ordering::Relaxed) {
                let began = Instant::now();
                self.once()?;
                operations.push(Operation { began, ended: Instant::now() });
            }
            Ok(operations)
        });
        Recording { stop, thread }
    }

    /// Exchanges bytes for some time, and returns how long the exchanges took.
    pub(super) fn measure(&mut self, interval: Duration) -> std::io::Result<Latency> {
        let times_ns = echo::measure(&self.socket, WARM_UP, interval)?;
        let us = |share| f64::from(quantile(&times_ns, share)) / 1000.0;
        Ok(Latency { median_us: us(0.5), p99_us: us(0.99) })
    }

    /// Sends one byte and waits for it to come back.
    pub(super) fn once(&mut self) -> std::io::Result<()> {
        echo::once(&self.socket)
    }
}

/// Exchanges that continue until they are stopped.
#[derive(Debug)]
pub(super) struct Recording {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<Vec<Operation>>>,
}

impl Recording {
    /// Stops, and returns the exchanges.
    ///
    /// # Errors
    /// When the connection broke meanwhile.
    pub(super) fn stop(self) -> std::io::Result<Vec<Operation>> {
        self.stop.store(true, Ordering::Relaxed);
        match self.thread.join() {
            Ok(operations) => operations,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}
