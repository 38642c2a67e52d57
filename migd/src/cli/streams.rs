//! Opens the event streams of a job, and prints its output.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use api::{Client, ClientError, Connection, DaemonRequest, JobView, Output, Stream};
use host::stdout::write_error;

/// How long to wait for a daemon that is down. The job keeps running meanwhile.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between attempts to connect to the daemon.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Opens a stream, retrying while the daemon restarts.
pub async fn open_with_retry(client: &Client, request: &DaemonRequest) -> Result<Connection, ClientError> {
    let began = Instant::now();
    loop {
        match client.open::<JobView>(request).await {
            Ok((_, connection)) => return Ok(connection),
            Err(error @ ClientError::Api(_)) => return Err(error),
            Err(error) if began.elapsed() > RECONNECT_TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Prints output until its reader is gone.
#[derive(Debug, Default)]
pub struct Sink {
    out_gone: bool,
    err_gone: bool,
}

impl Sink {
    /// Prints output; `true` when this write found that the reader is gone.
    pub fn write(&mut self, output: &Output) -> io::Result<bool> {
        let (gone, result) = match output.stream {
            Stream::Out if self.out_gone => return Ok(false),
            Stream::Err if self.err_gone => return Ok(false),
            Stream::Out => (&mut self.out_gone, write_flush(&mut io::stdout().lock(), &output.bytes)),
            Stream::Err => (&mut self.err_gone, write_flush(&mut io::stderr().lock(), &output.bytes)),
        };
        match result {
            Ok(()) => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                *gone = true;
                Ok(true)
            }
            Err(error) => {
                let what = if output.stream == Stream::Out { "standard output" } else { "standard error" };
                Err(write_error(what, &error))
            }
        }
    }
}

fn write_flush(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(bytes)?;
    out.flush()
}
