//! The relay process, which copies between the proxy's TCP clients and their jobs.
//!
//! It is a process of its own, so that its connections outlive the daemon. A daemon starts one for its first client, and
//! passes it each client's socket. It exits once that daemon has exited and the last connection has closed.
//!
//! Invariant: closing either socket of a connection resets it, until both streams are complete. So a stream that is cut
//! never looks complete, even if this process is killed.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use api::Connection;
use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;

/// The subcommand with which the process is started. The program must dispatch it to [`main`].
pub const COMMAND: &str = "relay";
/// The most clients that one port relays at once.
pub(super) const CLIENTS_MAX: usize = 16384;
const BUFFER_BYTES: usize = 64 << 10;

/// The daemon's connection to its relay process, once there is one.
#[derive(Debug, Default)]
pub(super) struct Relay(Mutex<Option<Connection>>);

impl Relay {
    /// Has a client connected to `target`. Starts a process if the last one is gone.
    pub async fn take(&self, client: &TcpStream, target: SocketAddr) -> io::Result<()> {
        let (mut process, client) = (self.0.lock().await, [client.as_fd()]);
        if let Some(connection) = &mut *process
            && connection.send_with(&target, &client).await.is_ok()
        {
            return Ok(());
        }
        process.insert(spawn()?).send_with(&target, &client).await
    }
}

fn spawn() -> io::Result<Connection> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("migd").arg(COMMAND).current_dir("/");
    command.stdin(OwnedFd::from(theirs.into_std()?)).stdout(Stdio::null()).stderr(Stdio::null());
    let mut process = command.spawn()?;
    std::thread::Builder::new().name("relay".into()).spawn(move || process.wait())?;
    Ok(ours.into())
}

/// Runs the relay process. Its standard input is the daemon's connection.
pub fn main() -> ExitCode {
    let run = || -> io::Result<()> {
        // Signals to the daemon's terminal or session must not end the connections.
        nix::unistd::setsid()?;
        sys::process::raise_descriptor_limit()?;
        tokio::runtime::Runtime::new()?.block_on(serve(io::stdin().as_fd().try_clone_to_owned()?))
    };
    if run().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

async fn serve(daemon: OwnedFd) -> io::Result<()> {
    let mut daemon = Connection::from(UnixStream::from_std(daemon.into())?);
    let (mut relays, mut places) = (JoinSet::new(), HashMap::new());
    while let Ok(Some(target)) = daemon.receive::<SocketAddr>().await {
        while relays.try_join_next().is_some() {}
        let places = places.entry(target).or_insert_with(|| Arc::new(Semaphore::new(CLIENTS_MAX)));
        if let Some(client) = daemon.take_descriptor()
            && let Ok(place) = Arc::clone(places).try_acquire_owned()
        {
            relays.spawn(async move { drop((relay(client, target).await, place)) });
        }
    }
    // The daemon must notice if this process takes no more clients.
    drop(daemon);
    let _ = rustix::net::shutdown(io::stdin(), rustix::net::Shutdown::Both);
    while relays.join_next().await.is_some() {}
    Ok(())
}

async fn relay(client: OwnedFd, target: SocketAddr) -> io::Result<()> {
    let mut client = TcpStream::from_std(client.into())?;
    let job = if target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    set_reset_on_close(&job, true)?;
    let mut job = job.connect(target).await?;
    for stream in [&client, &job] {
        stream.set_nodelay(true)?;
        sockopt::set_socket_keepalive(stream, true)?;
    }
    tokio::io::copy_bidirectional_with_sizes(&mut client, &mut job, BUFFER_BYTES, BUFFER_BYTES).await?;
    [&client, &job].into_iter().try_for_each(|stream| set_reset_on_close(stream, false))
}

/// Chooses whether closing a socket resets its connection, or delivers its remaining data.
pub(super) fn set_reset_on_close(socket: impl AsFd, resets: bool) -> io::Result<()> {
    Ok(sockopt::set_socket_linger(socket, resets.then_some(Duration::ZERO))?)
}
