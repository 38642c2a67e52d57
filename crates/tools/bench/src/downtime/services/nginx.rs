//! nginx with slow downloads of a file, or as the proxy of slow uploads. Every byte that arrives is compared.
//!
//! The uploads end at a backend in the client's namespace. Half of them have a slow client. The others have a slow
//! backend, so that their data waits in both of the job's sockets.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::net::sockopt::{self, Timeout};

use super::{Request, Service, echo, random_bytes};
use crate::programs::Program;
use crate::stack::Stack;
use crate::stream::Direction;
use crate::testbed::{Server, Testbed};

/// More than all buffers of a transfer hold.
static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| random_bytes(1, 16 << 20));
/// A slow end transfers this much in each step, and a fast end at most [`FAST_BYTES`].
const SLOW_BYTES: usize = 1000;
const FAST_BYTES: usize = 256 << 10;
const STEP: Duration = Duration::from_millis(100);
/// The time in which the buffers of new transfers fill.
const WARM_UP: Duration = Duration::from_secs(4);
/// After a migration, this many transfers run to their end, which verifies the data that was queued.
const FINISHED_TRANSFERS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(60);

struct Nginx<'testbed> {
    testbed: &'testbed Testbed,
    address: SocketAddr,
    /// `None` for downloads.
    backend: Option<TcpListener>,
    clients: usize,
    running: Option<Running>,
}

pub(super) fn start<'testbed>(
    testbed: &'testbed Testbed,
    name: &str,
    direction: Direction,
    clients: u32,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    std::fs::write(testbed.files().join("download"), &*CONTENT)?;
    let server = testbed.start(Stack::Migd, name, Program::NginxTransfers)?;
    let address = server.address();
    testbed.wait_until_listening(address)?;
    let listen = || {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))?;
        sockopt::set_socket_timeout(&listener, Timeout::Recv, Some(TIMEOUT))?;
        Ok(listener)
    };
    let backend = testbed.client()?.run(|| (direction == Direction::Receive).then(listen).transpose())?;
    Ok((server, Box::new(Nginx { testbed, address, backend, clients: clients as usize, running: None })))
}

impl Service for Nginx<'_> {
    fn connect(&self) -> anyhow::Result<Request> {
        let mut socket = self.testbed.client()?.run(|| echo::open(self.address))?;
        Ok(Box::new(move || {
            socket.write_all(b"GET / HTTP/1.1\r\nHost: bench\r\n\r\n")?;
            skip_past(&socket, b"\r\n\r\nok\n", &mut [0; 512])
        }))
    }

    fn work_done(&mut self) -> anyhow::Result<Option<u64>> {
        Ok(None)
    }

    fn prepare(&mut self, _node: &str) -> anyhow::Result<()> {
        let mut transfers = self.running.take().map_or(Ok(Vec::new()), Running::stop)?;
        let (server, backend, missing) = (self.address, self.backend.as_ref(), transfers.len()..self.clients);
        let open = |number: usize| match backend {
            None => Transfer::download(server),
            Some(backend) => Transfer::upload(server, backend, number.is_multiple_of(2)),
        };
        let opened = self.testbed.client()?.run(|| missing.map(open).collect::<io::Result<Vec<_>>>());
        transfers.extend(opened.context("can't start the transfers")?);
        self.running = Some(Running::start(transfers));
        self.testbed.sleep(WARM_UP)
    }

    fn verify(&mut self, _node: &str) -> anyhow::Result<()> {
        let mut transfers = self.running.take().context("no transfers are running")?.stop()?;
        transfers.drain(..FINISHED_TRANSFERS.min(self.clients)).try_for_each(Transfer::finish)?;
        self.running = Some(Running::start(transfers));
        Ok(())
    }
}

/// A thread that advances transfers until this value is dropped.
struct Running {
    alive: Sender<()>,
    thread: JoinHandle<anyhow::Result<Vec<Transfer>>>,
}

impl Running {
    fn start(mut transfers: Vec<Transfer>) -> Running {
        let (alive, dropped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let (mut due, mut buffer) = (Instant::now(), vec![0; FAST_BYTES]);
            while dropped.recv_timeout(due.saturating_duration_since(Instant::now())) == Err(RecvTimeoutError::Timeout)
            {
                transfers.iter_mut().try_for_each(|transfer| transfer.step(&mut buffer))?;
                due += STEP;
            }
            Ok(transfers)
        });
        Running { alive, thread }
    }

    fn stop(self) -> anyhow::Result<Vec<Transfer>> {
        drop(self.alive);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// One transfer of [`CONTENT`].
struct Transfer {
    /// `None` if nginx sends its file.
    sender: Option<End>,
    receiver: End,
}

impl Transfer {
    fn download(server: SocketAddr) -> io::Result<Transfer> {
        let mut client = echo::open(server)?;
        client.write_all(b"GET /download HTTP/1.0\r\n\r\n")?;
        skip_past(&client, b"\r\n\r\n", &mut [0])?;
        Ok(Transfer { sender: None, receiver: End::new(client, true)? })
    }

    fn upload(server: SocketAddr, backend: &TcpListener, has_slow_client: bool) -> io::Result<Transfer> {
        let mut client = echo::open(server)?;
        // The clients share the machine's `tcp_mem` with the nodes.
        sockopt::set_socket_send_buffer_size(&client, FAST_BYTES / 2)?;
        write!(client, "PUT /upload HTTP/1.0\r\nContent-Length: {}\r\n\r\n", CONTENT.len())?;
        let (backend, _) = backend.accept()?;
        skip_past(&backend, b"\r\n\r\n", &mut [0])?;
        Ok(Transfer {
            sender: Some(End::new(client, has_slow_client)?),
            receiver: End::new(backend, !has_slow_client)?,
        })
    }

    fn step(&mut self, buffer: &mut [u8]) -> anyhow::Result<()> {
        if let Some(sender) = &mut self.sender {
            sender.advance(|socket, next| socket.write(next))?;
        }
        let position = self.receiver.position;
        let expected = self.receiver.advance(|socket, next| socket.read(&mut buffer[..next.len()]))?;
        ensure!(buffer.starts_with(expected), "a transfer has wrong data after byte {position}");
        Ok(())
    }

    /// Transfers the rest at full speed.
    fn finish(mut self) -> anyhow::Result<()> {
        self.sender.iter_mut().chain([&mut self.receiver]).for_each(|end| end.is_slow = false);
        let (began, mut buffer) = (Instant::now(), vec![0; FAST_BYTES]);
        while self.receiver.position < CONTENT.len() {
            ensure!(began.elapsed() < TIMEOUT, "a transfer is stuck at byte {}", self.receiver.position);
            self.step(&mut buffer)?;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

/// The sending or the receiving end of a transfer.
struct End {
    socket: TcpStream,
    position: usize,
    is_slow: bool,
}

impl End {
    fn new(socket: TcpStream, is_slow: bool) -> io::Result<End> {
        socket.set_nonblocking(true)?;
        Ok(End { socket, position: 0, is_slow })
    }

    /// Offers one step's content to a read or a write, and returns the part that it transferred.
    fn advance(
        &mut self,
        call: impl FnOnce(&mut TcpStream, &[u8]) -> io::Result<usize>,
    ) -> anyhow::Result<&'static [u8]> {
        let rest = &CONTENT[self.position..];
        let next = &rest[..rest.len().min(if self.is_slow { SLOW_BYTES } else { FAST_BYTES })];
        let count = match call(&mut self.socket, next) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(&[]),
            result => result.with_context(|| format!("a transfer broke at byte {}", self.position))?,
        };
        ensure!(count > 0 || rest.is_empty(), "a transfer ended at byte {}", self.position);
        self.position += count;
        Ok(&next[..count])
    }
}

/// Reads until the data ends with `end`. If more data follows, `buffer` must have one byte.
fn skip_past(mut socket: &TcpStream, end: &[u8], buffer: &mut [u8]) -> io::Result<()> {
    let mut received = Vec::new();
    while !received.ends_with(end) {
        match socket.read(buffer) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            count => received.extend_from_slice(&buffer[..count?]),
        }
    }
    Ok(())
}
