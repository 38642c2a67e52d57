//! Opens the event streams of a job, prints its output, and collects its input and signals.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use api::{Client, ClientError, Connection, ErrorKind, Output, Request, Stream};
use host::stdout::write_error;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// How long to wait for a daemon that is down. The job keeps running meanwhile.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between attempts to connect to the daemon.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum size of one read from standard input.
const CHUNK_BYTES: usize = 32 << 10;

/// Draws an ID by which a job's shim recognizes this client.
pub fn random_id() -> io::Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(u64::from_ne_bytes(bytes))
}

/// Opens a stream, retrying while the daemon or that of the job's node restarts.
pub async fn open_with_retry(client: &Client, request: &impl Request) -> Result<Connection, ClientError> {
    let began = Instant::now();
    loop {
        match client.stream(request).await {
            Ok((_, connection)) => return Ok(connection),
            Err(ClientError::Api(error)) if error.kind != ErrorKind::Unavailable => {
                return Err(ClientError::Api(error));
            }
            Err(error) if began.elapsed() > RECONNECT_TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Returns the signals to forward to the job: those that a terminal or supervisor sends to stop or reload a program.
pub fn forwarded_signals() -> anyhow::Result<mpsc::Receiver<i32>> {
    let (sender, receiver) = mpsc::channel(16);
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
    ];
    for kind in kinds {
        let mut stream = signal(kind)?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while stream.recv().await.is_some() {
                if sender.send(kind.as_raw_value()).await.is_err() {
                    return;
                }
            }
        });
    }
    Ok(receiver)
}

/// Reads standard input on a separate thread, because a blocking read can't be interrupted and must not delay exit.
/// `None` means end of file.
pub fn read_stdin() -> mpsc::Receiver<Option<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let chunk = match io::stdin().lock().read(&mut buffer) {
                Ok(0) => None,
                Ok(count) => Some(buffer[..count].to_vec()),
                // Another program that shares the pipe may have made it nonblocking.
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                    let _ = poll(&mut [PollFd::new(io::stdin().as_fd(), PollFlags::POLLIN)], PollTimeout::NONE);
                    continue;
                }
                Err(error) => {
                    super::output::warning(&format!("standard input ends here, because it can't be read: {error}"));
                    None
                }
            };
            let last = chunk.is_none();
            if sender.blocking_send(chunk).is_err() || last {
                return;
            }
        }
    });
    receiver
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
