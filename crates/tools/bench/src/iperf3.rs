//! The client of iperf3.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde::Deserialize;
use sys::namespaces::netns::NetNamespace;

use crate::stream::Direction;
use crate::tools::{self, TOOL_TIMEOUT};

/// How long the server may be without a listener.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The data that has reached the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
pub(crate) struct Received {
    pub(crate) bytes: f64,
    pub(crate) bits_per_second: f64,
}

/// The part of `iperf3 --json` that matters here.
#[derive(Debug, Deserialize)]
struct Report {
    error: Option<String>,
    start: Start,
    end: End,
}

#[derive(Debug, Deserialize)]
struct Start {
    connected: Vec<serde::de::IgnoredAny>,
}

#[derive(Debug, Deserialize)]
struct End {
    sum_received: Option<Received>,
}

/// Waits until the server completes a short test. It would take a bare connection for a failed one.
pub(crate) fn wait_until_ready(client: &NetNamespace, server: SocketAddr) -> anyhow::Result<()> {
    test(client, server, &["--bytes", "1K", "--length", "1K"]).map(drop)
}

/// Measures `streams` parallel streams.
pub(crate) fn run(
    client: &NetNamespace,
    server: SocketAddr,
    direction: Direction,
    streams: u32,
    seconds: u64,
) -> anyhow::Result<Received> {
    let (streams, seconds) = (streams.to_string(), seconds.to_string());
    let mut options = vec!["--parallel", &streams, "--time", &seconds];
    options.extend((direction == Direction::Send).then_some("--reverse"));
    test(client, server, &options)
}

fn test(client: &NetNamespace, server: SocketAddr, options: &[&str]) -> anyhow::Result<Received> {
    let began = Instant::now();
    loop {
        let mut command = Command::new("iperf3");
        command.args(["--json", "--client", &server.ip().to_string(), "--port", &server.port().to_string()]);
        command.args(options);
        // The report has the error, and the exit status differs between versions.
        let text = tools::finish(client, command, TOOL_TIMEOUT)?.stdout;
        let report = serde_json::Deserializer::from_slice(&text).into_iter::<Report>().next();
        match report.context("iperf3 printed nothing")?.context("can't read the report of iperf3")? {
            Report { error: None, end: End { sum_received: Some(received) }, .. } => return Ok(received),
            // The server closes its listener after each test, and opens a new one.
            Report { start, .. } if start.connected.is_empty() && began.elapsed() < LISTEN_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(10));
            }
            Report { error, .. } => bail!("iperf3 failed: {}", error.as_deref().unwrap_or("it reported no result")),
        }
    }
}
