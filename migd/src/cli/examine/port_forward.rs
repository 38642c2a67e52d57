//! `migd port-forward`: forwards local TCP ports to ports on a job's loopback.

use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use api::port_forward::relay;
use api::{Client, request};
use tokio::net::TcpListener;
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
                tokio::spawn(async move {
                    relay(stream, &client, &request).await.map_err(|error| failure::show(&error.into()))
                });
            }
            Err(error) => {
                failure::show(&anyhow::Error::new(error).context("can't accept a connection"));
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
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
