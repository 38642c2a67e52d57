//! `migd port-forward`: forwards local TCP ports to ports on a job's loopback.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use api::port_forward::{CHUNK_MAX, HEADER_LEN, header, length};
use api::{Client, request};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::Target;
use crate::cli::shared::failure;

/// Delay after accept(2) fails, for example because no file descriptors are left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Arguments of `migd port-forward`.
#[derive(Debug, clap::Args)]
pub struct PortForwardArgs {
    /// Local address to listen on. Every client that can connect to it reaches the job's ports
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    job: String,
    /// The job's port, and the local port if it differs; `:PORT` chooses a free local port
    #[arg(value_name = "[LOCAL:]PORT", required = true, value_parser = parse_ports)]
    ports: Vec<Ports>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ports {
    local: u16,
    job: u16,
}

fn parse_ports(text: &str) -> Result<Ports, &'static str> {
    let (local, job) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Ok(0) } else { local.parse() };
    match (local, job.parse()) {
        (Ok(local), Ok(job @ 1..)) => Ok(Ports { local, job }),
        _ => Err("expected PORT, LOCAL:PORT or :PORT, with ports from 1 to 65535"),
    }
}

/// `migd port-forward`.
pub async fn forward(target: &Target, args: PortForwardArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let PortForwardArgs { address, job, ports } = args;
    // The name also finds the job after it was started again.
    let name = client.call(&request::PortForward::new(job, None)).await?;
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut listing = String::new();
    for Ports { local, job: port } in ports {
        let local = SocketAddr::new(address, local);
        let listener = TcpListener::bind(local).await.with_context(|| {
            format!("can't listen at {local} (`migd port-forward {name} :{port}` chooses a free port of 127.0.0.1)")
        })?;
        listing += &format!("{} -> {name}:{port}\n", listener.local_addr()?);
        tokio::spawn(accept(listener, client.clone(), name.clone(), port));
    }
    host::stdout::print(&listing)?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(ExitCode::SUCCESS)
}

async fn accept(listener: TcpListener, client: Client, name: String, port: u16) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let request = request::PortForward::new(name.clone(), Some(port));
                let client = client.clone();
                tokio::spawn(async move { serve(stream, &client, &request).await.inspect_err(failure::show) });
            }
            Err(error) => {
                failure::show(&anyhow::Error::new(error).context("can't accept a connection"));
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Forwards one connection. Fails only if the job can't be reached; later failures show as a reset.
async fn serve(mut local: TcpStream, client: &Client, request: &request::PortForward) -> anyhow::Result<()> {
    local.set_nodelay(true)?;
    // Closing resets the connection until the job's stream is complete, also if this process is killed.
    set_reset_on_close(&local, true)?;
    let (_, mut connection) = client.stream(request).await?;
    let socket =
        std::os::unix::net::UnixStream::from(connection.take_descriptor().context("the daemon sent no socket")?);
    drop(connection);
    socket.set_nonblocking(true)?;
    let (from_job, to_job) = &mut UnixStream::from_std(socket)?.into_split();
    let (from_local, to_local) = local.split();
    if tokio::try_join!(upload(from_local, to_job), download(from_job, to_local)).is_ok() {
        set_reset_on_close(&local, false)?;
    }
    Ok(())
}

fn set_reset_on_close(stream: &TcpStream, on: bool) -> nix::Result<()> {
    let linger = nix::libc::linger { l_onoff: on.into(), l_linger: 0 };
    nix::sys::socket::setsockopt(stream, nix::sys::socket::sockopt::Linger, &linger)
}

/// Sends the local client's stream as chunks.
async fn upload(mut local: impl AsyncRead + Unpin, mut job: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut chunk = vec![0; HEADER_LEN + CHUNK_MAX];
    loop {
        let count = local.read(&mut chunk[HEADER_LEN..]).await?;
        chunk[..HEADER_LEN].copy_from_slice(&header(count));
        // After a write error, the job's last data may still be on its way. The download reports the outcome.
        if job.write_all(&chunk[..HEADER_LEN + count]).await.is_err() || count == 0 {
            return Ok(());
        }
    }
}

/// Passes the job's chunks to the local client.
async fn download(mut job: impl AsyncRead + Unpin, mut local: impl AsyncWrite + Unpin) -> io::Result<()> {
    let (mut header, mut data) = ([0; HEADER_LEN], vec![0; CHUNK_MAX]);
    loop {
        job.read_exact(&mut header).await?;
        let data = &mut data[..length(header).ok_or(io::ErrorKind::InvalidData)?];
        if data.is_empty() {
            return local.shutdown().await;
        }
        job.read_exact(data).await?;
        local.write_all(data).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed() {
        for (text, local, job) in [("80", 80, 80), ("8080:80", 8080, 80), (":80", 0, 80), ("0:80", 0, 80)] {
            assert_eq!(parse_ports(text), Ok(Ports { local, job }));
        }
        for text in ["", "0", ":", "80:", "80:0", "65536", "http", "1:2:3"] {
            assert!(parse_ports(text).is_err(), "{text}");
        }
    }
}
