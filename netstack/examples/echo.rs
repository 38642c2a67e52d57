//! An echo server on a TUN device that hands its live connections to another process.
//!
//! ```text
//! cargo run -p netstack --example echo
//! ```
//!
//! The program creates a network namespace with a TUN device, so it needs no root and changes nothing on the machine.
//! Its clients use the kernel's TCP. Each server echoes some megabytes, freezes its stack in the middle of the traffic,
//! passes the image and the device to a new process, and exits. The clients check every byte.

use std::error::Error;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{self, Command};
use std::sync::Barrier;
use std::{env, thread, time};

use netstack::{Checksum, Config, Instant, Offload, Reuse, RxPacket, Secrets, SocketId, Stack, State};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The kernel's end of the device.
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 2), 7);
const MTU: u16 = 1500;
const CLIENTS: usize = 3;
const BYTES_PER_CLIENT: usize = 6_000_000;
const BYTES_PER_SERVER: usize = 5_000_000;

fn main() -> Result<()> {
    if env::args().any(|argument| argument == "--resume") { resume() } else { demonstrate() }
}

fn demonstrate() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET)
        .map_err(|error| format!("can't create a user and a network namespace ({error}); try it as root"))?;
    let device = tun_rs::DeviceBuilder::new().ipv4(CLIENT, 24, None).mtu(MTU).build_sync()?;
    device.set_nonblocking(true)?;

    let mut secrets = Secrets([0; 32]);
    File::open("/dev/urandom")?.read_exact(&mut secrets.0)?;
    let clock = Clock::start();
    let mut stack = Stack::new(config(), secrets, clock.now());
    let listener = stack.tcp_open();
    stack.tcp_bind(listener, SERVER.into(), Reuse::default())?;
    stack.tcp_listen(clock.now(), listener, 16)?;
    let server = Server { stack, clock, device: device.as_fd().try_clone_to_owned()?.into(), echoed: 0 };
    server.hand_over()?;

    let connected = Barrier::new(CLIENTS);
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(|| client(&connected))).collect();
        clients.into_iter().try_for_each(|client| client.join().expect("the client doesn't panic"))
    })?;
    println!("{CLIENTS} clients have each received their {BYTES_PER_CLIENT} bytes back, on one connection");
    Ok(())
}

/// Sends numbers, and checks that the same ones come back.
fn client(connected: &Barrier) -> Result<()> {
    let stream = TcpStream::connect(SocketAddr::from(SERVER));
    connected.wait();
    let stream = &stream?;
    let sent: Vec<u8> = (0_u32..).flat_map(u32::to_be_bytes).take(BYTES_PER_CLIENT).collect();
    let mut received = Vec::new();
    thread::scope(|scope| {
        let writer = scope.spawn(|| { stream }.write_all(&sent).and_then(|()| stream.shutdown(Shutdown::Write)));
        { stream }.read_to_end(&mut received).and(writer.join().expect("the writer doesn't panic"))
    })?;
    if received == sent { Ok(()) } else { Err("the echo differs from the data sent".into()) }
}

/// Continues the work of another process. The standard input is the device, and the standard output has the image.
fn resume() -> Result<()> {
    let device = io::stdin().as_fd().try_clone_to_owned()?.into();
    let mut image = Vec::new();
    UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?).read_to_end(&mut image)?;
    let clock = Clock::start();
    let stack = Stack::thaw(rmp_serde::from_slice(&image)?, clock.now(), config())?;
    let (pid, connections) = (process::id(), stack.connection_count());
    eprintln!("process {pid} takes over {connections} connections, from an image of {} bytes", image.len());
    Server { stack, clock, device, echoed: 0 }.serve()
}

fn config() -> Config {
    // This device carries plain IP packets. One with `IFF_VNET_HDR` could use `Offload::FULL`, which is much faster.
    Config { addresses: vec![(*SERVER.ip()).into()], mtu: MTU.into(), offload: Offload::NONE, ..Config::default() }
}

/// A stack needs any monotonic clock. Its images have only durations, so each process can have its own.
struct Clock(time::Instant);

impl Clock {
    fn start() -> Clock {
        Clock(time::Instant::now())
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.0.elapsed()
    }
}

/// The stack's driver. All state of the connections is in the stack.
struct Server {
    stack: Stack,
    clock: Clock,
    device: File,
    echoed: usize,
}

impl Server {
    /// Runs until it is time for the next process, or the last client has left.
    fn serve(mut self) -> Result<()> {
        let mut changed: Vec<_> = self.stack.sockets().collect();
        let mut has_served = false;
        loop {
            while let Some(socket) = changed.pop().or_else(|| self.stack.poll_changed()) {
                match self.stack.status(socket).state {
                    State::Listen => {
                        changed.extend(std::iter::from_fn(|| self.stack.tcp_accept(self.clock.now(), socket)));
                    }
                    _ => self.echo(socket)?,
                }
            }
            while let Some(packet) = self.stack.poll_transmit(self.clock.now()) {
                self.device.write_all(&packet.to_vec())?;
            }
            has_served |= self.stack.connection_count() > 0;
            if self.echoed >= BYTES_PER_SERVER {
                return self.hand_over();
            }
            if has_served && self.stack.connection_count() == 0 {
                return Ok(());
            }
            self.receive()?;
        }
    }

    /// Sends back as much as the send buffer takes, and closes the socket after the peer has.
    fn echo(&mut self, socket: SocketId) -> Result<()> {
        let (now, status) = (self.clock.now(), self.stack.status(socket));
        let count = status.readable.min(status.send_space);
        if status.error.is_none() && count > 0 {
            let mut data = Vec::with_capacity(count);
            self.stack.tcp_recv_with(now, socket, |[first, second]| {
                data.extend(first.iter().chain(second).take(count));
                data.len()
            })?;
            self.stack.tcp_send_unbounded(now, socket, &data)?;
            self.echoed += count;
        }
        if status.error.is_some() || status.peer_closed && status.readable == count {
            self.stack.tcp_close(now, socket);
        }
        Ok(())
    }

    /// Waits for packets or the stack's next deadline, and passes them to the stack.
    fn receive(&mut self) -> Result<()> {
        let wait = self.stack.poll_timeout().map(|deadline| deadline.since(self.clock.now()));
        let millis = wait.map(|wait| u16::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u16::MAX));
        poll(&mut [PollFd::new(self.device.as_fd(), PollFlags::POLLIN)], PollTimeout::from(millis))?;
        let mut buffer = [0; MTU as usize];
        // A limited batch lets the stack respond in between.
        for _ in 0..64 {
            let length = match self.device.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                length => length?,
            };
            let packet = RxPacket { data: &buffer[..length], checksum: Checksum::Verify, gso_size: None };
            self.stack.handle_packet(self.clock.now(), packet);
        }
        self.stack.handle_timeout(self.clock.now());
        Ok(())
    }

    /// Starts a new process with the device and the stack's image. Meanwhile, packets wait in the device.
    fn hand_over(self) -> Result<()> {
        let image = rmp_serde::to_vec_named(&self.stack.freeze(self.clock.now()))?;
        let (mut ours, theirs) = UnixStream::pair()?;
        Command::new(env::current_exe()?).arg("--resume").stdin(self.device).stdout(OwnedFd::from(theirs)).spawn()?;
        Ok(ours.write_all(&image)?)
    }
}
