//! The client's side of a tar stream ([`api::archive`]), with its progress. Only [`Session::open`] doesn't block.

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::Context;
use api::archive::{self, ArchiveEvent, ArchiveOutcome, ArchiveRequest};
use api::{ApiError, Client, ErrorKind, request};

use super::output::{self, sanitize, size};
use super::progress::Progress;

/// Shorter operations show no progress.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
const PIECE_BYTES: usize = 256 << 10;

/// A request that is being served. Reading it gives the daemon's stream.
pub struct Session {
    socket: UnixStream,
    /// What is being done, such as "exporting data".
    activity: String,
    meter: Meter,
    data: Vec<u8>,
    consumed: usize,
    /// The length of the stream so far, and an estimate of its whole length.
    pub bytes: u64,
    total_bytes: Option<u64>,
    result: Option<Result<ArchiveOutcome, ApiError>>,
}

impl Session {
    pub async fn open(client: &Client, request: ArchiveRequest, activity: &str) -> anyhow::Result<Session> {
        let ((), mut connection) = client.stream(&request::Archive::new(Box::new(request))).await?;
        let socket = connection.take_descriptor().context("the daemon did not pass a connection")?.into();
        let (activity, meter) = (sanitize(activity), Meter::new());
        Ok(Session {
            socket,
            activity,
            meter,
            data: Vec::new(),
            consumed: 0,
            bytes: 0,
            total_bytes: None,
            result: None,
        })
    }

    /// Waits until the daemon asks for data. Returns `false` if it has succeeded without.
    pub fn await_ready(&mut self) -> Result<bool, ApiError> {
        while self.result.is_none() {
            if self.receive() {
                return Ok(true);
            }
        }
        self.finish().map(|_| false)
    }

    /// Waits for the result.
    pub fn finish(&mut self) -> Result<ArchiveOutcome, ApiError> {
        loop {
            match &self.result {
                Some(result) => return result.clone(),
                None => self.receive(),
            };
        }
    }

    /// The reason why reading has failed, if it is the daemon's or the connection's.
    pub fn failure(&self) -> Option<ApiError> {
        self.result.clone()?.err()
    }

    /// Writes the daemon's stream to `output`, in the pieces in which it arrives.
    pub fn download(&mut self, output: &mut dyn Write, name: &str) -> anyhow::Result<ArchiveOutcome> {
        while let Ok(data @ [_, ..]) = self.fill_buf() {
            output.write_all(data).with_context(|| format!("can't write {name}"))?;
            self.consumed = self.data.len();
        }
        Ok(self.finish()?)
    }

    /// Sends the stream that `produce` writes, if the daemon asks for it.
    pub fn upload(
        &mut self,
        total_bytes: Option<u64>,
        produce: impl FnOnce(&mut dyn Write) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<ArchiveOutcome> {
        if !self.await_ready()? {
            return Ok(self.finish()?);
        }
        let (socket, activity) = (self.socket.try_clone()?, self.activity.clone());
        let mut upload = Upload { socket, activity, meter: Meter::new(), bytes: 0, total_bytes, is_broken: false };
        let (failure, failed) = mpsc::channel();
        // The daemon may fail while this thread waits for its input, so it is never joined.
        std::thread::spawn(move || {
            let produced = produce(&mut upload);
            upload.meter.progress.clear();
            // Without the end of the stream, the daemon fails. If the connection broke, `finish` says so.
            let _ = match produced {
                Ok(()) => archive::send_data(&mut upload.socket, &[]),
                Err(_) if upload.is_broken => Ok(()),
                Err(error) => {
                    let _ = failure.send(error);
                    upload.socket.shutdown(Shutdown::Write)
                }
            };
        });
        self.finish().map_err(|error| {
            Progress::erase();
            failed.try_recv().unwrap_or_else(|_| error.into())
        })
    }

    /// Another handle of the connection.
    pub fn socket(&self) -> io::Result<UnixStream> {
        self.socket.try_clone()
    }

    /// Handles a frame, and returns whether it was [`ArchiveEvent::Ready`].
    fn receive(&mut self) -> bool {
        self.consumed = 0;
        let event = archive::receive(&mut self.socket, &mut self.data).unwrap_or_else(|_| {
            self.data.clear();
            let message = format!("lost the connection to the daemon or the node while {}", self.activity);
            let error = ApiError::new(ErrorKind::Unavailable, message);
            Some(ArchiveEvent::Failed(error.hint("check with `migd nodes`, and repeat the command")))
        });
        match &event {
            None => {
                self.bytes += self.data.len() as u64;
                self.meter.show(&self.activity, self.bytes, self.total_bytes);
            }
            Some(ArchiveEvent::Copying { bytes, total_bytes }) => {
                self.meter.show("taking a snapshot", *bytes, Some(*total_bytes));
            }
            Some(_) => self.meter.progress.clear(),
        }
        match event {
            Some(ArchiveEvent::Ready) => return true,
            Some(ArchiveEvent::Size(bytes)) => self.total_bytes = Some(bytes),
            Some(ArchiveEvent::Note(note)) => output::note(&sanitize(&note)),
            Some(ArchiveEvent::Done(outcome)) => self.result = Some(Ok(*outcome)),
            Some(ArchiveEvent::Failed(error)) => self.result = Some(Err(error)),
            _ => {}
        }
        false
    }
}

impl BufRead for Session {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.data.len() && self.result.is_none() {
            self.receive();
        }
        self.failure().map_or(Ok(&self.data[self.consumed..]), |error| Err(io::Error::other(error)))
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl Read for Session {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.meter.progress.clear();
        // This ends an upload's thread. The daemon may have closed the connection already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// Copies a file or pipe for [`Session::upload`].
pub fn copy(mut input: impl Read, name: &str, output: &mut dyn Write) -> anyhow::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        match input.read(&mut buffer).with_context(|| format!("can't read {name}"))? {
            0 => return Ok(()),
            length => output.write_all(&buffer[..length])?,
        }
    }
}

/// A file or standard stream that is to carry an archive, without a buffer.
///
/// # Errors
/// If it is a terminal.
pub fn unless_terminal(file: impl std::os::fd::AsFd, name: &str, hint: &str) -> anyhow::Result<std::fs::File> {
    if file.as_fd().is_terminal() {
        let message = format!("{name} is a terminal, which can't carry a tar archive");
        return Err(ApiError::new(ErrorKind::Invalid, message).hint(hint).into());
    }
    Ok(file.as_fd().try_clone_to_owned()?.into())
}

/// Sends each write as a frame.
struct Upload {
    socket: UnixStream,
    activity: String,
    meter: Meter,
    bytes: u64,
    total_bytes: Option<u64>,
    is_broken: bool,
}

impl Write for Upload {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        // An empty frame would end the stream.
        if !data.is_empty() {
            archive::send_data(&mut self.socket, data).inspect_err(|_| self.is_broken = true)?;
        }
        self.bytes += data.len() as u64;
        self.meter.show(&self.activity, self.bytes, self.total_bytes);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Meter {
    progress: Progress,
    due: Instant,
}

impl Meter {
    fn new() -> Meter {
        Meter { progress: Progress::new(), due: Instant::now() + PROGRESS_DELAY }
    }

    fn show(&mut self, activity: &str, bytes: u64, total_bytes: Option<u64>) {
        if Instant::now() >= self.due {
            self.due = Instant::now() + PROGRESS_INTERVAL;
            let total = total_bytes.map(|total| format!(" of {}", size(total.max(bytes)))).unwrap_or_default();
            self.progress.show(&format!("{activity}: {}{total}", size(bytes)));
        }
    }
}
