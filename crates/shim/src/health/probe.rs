//! A single probe: a command, a TCP connection or an HTTP request.

use std::io;
use std::time::Duration;

use api::port_forward::{self, CHUNK_MAX, HEADER_LEN};
use api::{Exit, HealthCheck, HttpTarget, Probe};
use netplane::{ForwardError, PortForwarder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::exec::Captured;

/// How many bytes of a command's output are kept. Listings contain them for every job.
const OUTPUT_MAX: usize = 1024;
/// The limits of an HTTP response's head.
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 256;
/// How long the job may take to close a probe's connection before it is reset.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a probe didn't succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// The job failed the test.
    #[error("{0}")]
    Failed(String),
    /// The probe says nothing about the job, which may be paused or have left.
    #[error("the health check was interrupted")]
    Interrupted,
}

/// Runs the check's probe once, within its timeout, and returns its output.
///
/// `forwarder` connects to the job, and `spawn` runs a command in it with a timeout.
///
/// # Errors
/// See [`ProbeError`].
pub async fn run<F: Future<Output = Captured>>(
    check: &HealthCheck,
    forwarder: Option<PortForwarder>,
    spawn: impl FnOnce(Vec<String>, Duration) -> F,
) -> Result<String, ProbeError> {
    let timeout = Duration::from_millis(check.timeout_ms);
    let result = match &check.probe {
        Probe::Command(script) => {
            return judge(spawn(["/bin/sh", "-c", script].map(str::to_owned).into(), timeout).await, timeout);
        }
        Probe::Exec(argv) => return judge(spawn(argv.clone(), timeout).await, timeout),
        Probe::Tcp(port) => {
            let opened = tokio::time::timeout(timeout, Connection::open(forwarder, *port)).await;
            opened.map(|opened| opened.map(|_| format!("port {port} accepts connections")))
        }
        Probe::Http(target) => tokio::time::timeout(timeout, get(forwarder, target)).await,
    };
    result.unwrap_or_else(|_| Err(ProbeError::Failed(format!("no response within {timeout:?}"))))
}

/// The result of a command probe.
fn judge(captured: Captured, timeout: Duration) -> Result<String, ProbeError> {
    let (reason, output) = match captured {
        Captured::Exited { exit: Exit::Code(0), output } => return Ok(printable(&output)),
        Captured::Exited { exit, output } => (exit.to_string(), printable(&output)),
        Captured::TimedOut { output } => (format!("timed out after {timeout:?}"), printable(&output)),
        Captured::NotStarted(error) => ("can't start the command".to_owned(), error.message),
        Captured::Interrupted => return Err(ProbeError::Interrupted),
    };
    Err(ProbeError::Failed(if output.is_empty() { reason } else { format!("{reason}: {output}") }))
}

/// Shortens a job's output, and converts it to text that is safe to print on a terminal.
fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes[..bytes.len().min(OUTPUT_MAX)].trim_ascii());
    text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), "")
}

async fn get(forwarder: Option<PortForwarder>, target: &HttpTarget) -> Result<String, ProbeError> {
    let HttpTarget { port, path, .. } = target;
    let mut connection = Connection::open(forwarder, *port).await?;
    let failed = |reason: &str| ProbeError::Failed(format!("GET {path}: {reason}"));
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: localhost:{port}\r\nUser-Agent: migd-health\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    );
    let closed = "the job closed the connection without a response";
    connection.send(request.as_bytes()).await.map_err(|_| failed(closed))?;
    let mut received = Vec::new();
    loop {
        match final_status(&received).map_err(|error| failed(&format!("the response is not HTTP/1: {error}")))? {
            Some((200..400, line)) => return Ok(format!("GET {path}: {line}")),
            Some((_, line)) => return Err(failed(&line)),
            None if received.len() > HEAD_BYTES_MAX => return Err(failed("the response's headers are too long")),
            None => received.extend(connection.receive().await.ok_or_else(|| failed(closed))?),
        }
    }
}

/// The status of the first response that isn't informational, as a number and as text. `None` until its head is
/// complete.
fn final_status(mut received: &[u8]) -> Result<Option<(u16, String)>, httparse::Error> {
    loop {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let mut parser = httparse::ParserConfig::default();
        let parsed = parser.ignore_invalid_headers_in_responses(true).parse_response(&mut response, received)?;
        let (httparse::Status::Complete(length), Some(code)) = (parsed, response.code) else { return Ok(None) };
        if !(100..200).contains(&code) {
            let line = format!("{code} {:.100}", response.reason.unwrap_or_default());
            return Ok(Some((code, printable(line.as_bytes()))));
        }
        received = &received[length..];
    }
}

/// A connection to a port of the job. Dropping it closes it in an orderly way, because servers log resets.
struct Connection(Option<UnixStream>);

impl Connection {
    async fn open(forwarder: Option<PortForwarder>, port: u16) -> Result<Connection, ProbeError> {
        let connect = async {
            let (ours, theirs) = UnixStream::pair().map_err(ForwardError::Io)?;
            let theirs = theirs.into_std().map_err(ForwardError::Io)?;
            forwarder.ok_or(ForwardError::Absent)?.connect(port, theirs.into()).await.map(|()| ours)
        };
        match connect.await {
            Ok(stream) => Ok(Connection(Some(stream))),
            Err(ForwardError::Absent | ForwardError::Limit | ForwardError::Io(_)) => Err(ProbeError::Interrupted),
            Err(error) => Err(ProbeError::Failed(format!("can't connect to port {port}: {error}"))),
        }
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let stream = self.0.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        for chunk in bytes.chunks(CHUNK_MAX) {
            stream.write_all(&[&port_forward::header(chunk.len()), chunk].concat()).await?;
        }
        Ok(())
    }

    /// The next chunk; `None` if the job has closed or reset the connection.
    async fn receive(&mut self) -> Option<Vec<u8>> {
        let (stream, mut header) = (self.0.as_mut()?, [0; HEADER_LEN]);
        stream.read_exact(&mut header).await.ok()?;
        let mut chunk = vec![0; port_forward::length(header).filter(|length| *length > 0)?];
        stream.read_exact(&mut chunk).await.ok()?;
        Some(chunk)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let (Some(mut stream), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) else { return };
        let close = async move {
            stream.write_all(&port_forward::header(0)).await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        runtime.spawn(async { tokio::time::timeout(CLOSE_TIMEOUT, close).await });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_and_final_head_has_a_status() {
        let status = |text: &str| final_status(text.as_bytes());
        assert_eq!(status(""), Ok(None));
        assert_eq!(status("HTTP/1.1 200 OK\r\nServer: x\r\n"), Ok(None));
        assert_eq!(status("HTTP/1.1 103 Early Hints\r\n\r\n"), Ok(None));
        assert_eq!(status("HTTP/1.1 100\r\n\r\nHTTP/1.0 503 Busy\n\nbody"), Ok(Some((503, "503 Busy".into()))));
        assert!(status("-ERR unknown command\r\n").is_err());
    }
}
