//! The servers on smoltcp's sockets: the protocol of [`crate::peer`], and an HTTP server with a fixed response in place
//! of nginx.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use smoltcp::iface::{Config, Interface, PollIngressSingleResult, PollResult, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::time::Instant as Time;
use smoltcp::wire::{HardwareAddress, IpCidr};

use super::device::Device;
use crate::peer::{CHUNK, ECHO, REPORT_INTERVAL, SEND};
use crate::{HTTP_PORT, PEER_PORT};

/// Number of sockets for the peer protocol, and their buffer size per direction.
const STREAMS: usize = 16;
const STREAM_BUFFER: usize = 4 << 20;
/// Number of sockets for HTTP, and their buffer size. smoltcp has no accept queue, so each concurrent connection needs
/// its own listening socket; wrk opens 16.
const REQUESTS: usize = 32;
const REQUEST_BUFFER: usize = 4096;
/// Maximum number of receive or send steps before the loop switches to its next stage.
const BATCH: usize = 64;
/// Longest sleep.
const SLEEP: Duration = Duration::from_secs(1);

const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nServer: smoltcp\r\nContent-Type: text/plain\r\nContent-Length: 3\r\n\
    Connection: close\r\n\r\nok\n";

/// The mode that the client has selected.
#[derive(Debug)]
enum Mode {
    /// Nothing yet.
    None,
    Send,
    Receive {
        received: u64,
        reported: Instant,
    },
    Echo,
}

/// The protocol that a socket serves.
#[derive(Debug)]
enum Service {
    Peer(Mode),
    Http,
}

/// Serves until the device goes away.
pub(super) fn serve(mut device: Device, address: Ipv4Addr) -> io::Result<()> {
    let mut config = Config::new(HardwareAddress::Ip);
    config.random_seed = u64::from(std::process::id());
    let mut interface = Interface::new(config, &mut device, Time::now());
    interface.update_ip_addrs(|addresses| {
        // There is room for two addresses.
        let _ = addresses.push(IpCidr::new(address.into(), 32));
    });
    let mut sockets = SocketSet::new(Vec::new());
    let mut services: Vec<(SocketHandle, Service)> = Vec::new();
    for _ in 0..STREAMS {
        services.push((sockets.add(socket(STREAM_BUFFER)), Service::Peer(Mode::None)));
    }
    for _ in 0..REQUESTS {
        services.push((sockets.add(socket(REQUEST_BUFFER)), Service::Http));
    }
    let chunk = vec![0x5a; CHUNK];
    loop {
        let mut idle = true;
        for _ in 0..BATCH {
            match interface.poll_ingress_single(Time::now(), &mut device, &mut sockets) {
                PollIngressSingleResult::None => break,
                _ => idle = false,
            }
        }
        for (handle, service) in &mut services {
            service.advance(sockets.get_mut(*handle), &chunk);
        }
        for _ in 0..BATCH {
            match interface.poll_egress(Time::now(), &mut device, &mut sockets) {
                PollResult::None => break,
                PollResult::SocketStateChanged => idle = false,
            }
        }
        if idle {
            let delay = interface.poll_delay(Time::now(), &sockets).map_or(SLEEP, Duration::from);
            // In whole milliseconds. For shorter delays the loop polls without sleeping, because poll(2) can't express
            // them.
            let timeout = PollTimeout::try_from(delay.min(SLEEP)).unwrap_or(PollTimeout::ZERO);
            let mut watched = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
            poll(&mut watched, timeout)?;
        }
    }
}

fn socket(buffer: usize) -> Socket<'static> {
    let mut socket = Socket::new(SocketBuffer::new(vec![0; buffer]), SocketBuffer::new(vec![0; buffer]));
    socket.set_nagle_enabled(false);
    socket
}

impl Service {
    fn advance(&mut self, socket: &mut Socket<'_>, chunk: &[u8]) {
        match socket.state() {
            State::Closed => self.listen_again(socket),
            // The last ACK was sent in the previous batch. smoltcp would stay in TIME-WAIT for ten seconds, and there
            // are no spare sockets; the clients' sequence numbers and timestamps protect against old segments.
            State::TimeWait => {
                socket.abort();
                self.listen_again(socket);
            }
            State::CloseWait if !socket.can_recv() => socket.close(),
            _ => self.work(socket, chunk),
        }
    }

    fn listen_again(&mut self, socket: &mut Socket<'_>) {
        let port = match self {
            Service::Peer(mode) => {
                *mode = Mode::None;
                PEER_PORT
            }
            Service::Http => HTTP_PORT,
        };
        // Fails only for a socket that is open or a port of zero.
        let _ = socket.listen(port);
    }

    /// Errors are ignored: they mean that the connection is closing, which the next call sees in its state.
    fn work(&mut self, socket: &mut Socket<'_>, chunk: &[u8]) {
        match self {
            Service::Http => {
                // A request from wrk fits in one segment, so it is complete as soon as any of it is readable.
                if socket.can_recv() && socket.recv(|bytes| (bytes.len(), ())).is_ok() {
                    let _ = socket.send_slice(RESPONSE);
                    socket.close();
                }
            }
            Service::Peer(Mode::None) => {
                if !socket.can_recv() {
                    return;
                }
                let mut mode = [0];
                if socket.recv_slice(&mut mode) == Ok(1) {
                    let selected = match mode[0] {
                        SEND => Mode::Send,
                        ECHO => Mode::Echo,
                        _ => Mode::Receive { received: 0, reported: Instant::now() },
                    };
                    *self = Service::Peer(selected);
                    self.work(socket, chunk);
                }
            }
            Service::Peer(Mode::Send) => while socket.can_send() && socket.send_slice(chunk).is_ok() {},
            Service::Peer(Mode::Receive { received, reported }) => {
                while socket.can_recv() {
                    let Ok(count) = socket.recv(|bytes| (bytes.len(), bytes.len())) else { break };
                    *received += count as u64;
                }
                if reported.elapsed() >= REPORT_INTERVAL {
                    *reported = Instant::now();
                    let _ = socket.send_slice(&received.to_be_bytes());
                }
            }
            Service::Peer(Mode::Echo) => {
                while socket.can_recv() && socket.can_send() {
                    let room = socket.send_capacity() - socket.send_queue();
                    let taken = socket.recv(|bytes| {
                        let count = bytes.len().min(room);
                        (count, bytes[..count].to_vec())
                    });
                    let Ok(taken) = taken else { break };
                    let _ = socket.send_slice(&taken);
                }
            }
        }
    }
}
