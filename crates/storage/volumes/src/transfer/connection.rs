//! The source's end of the connection.

use std::ffi::OsStr;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use super::frame::{receive, send};
use super::pause::PauseLimit;
use super::protocol::{Change, Failure, Request, Response};
use crate::error::{Result, Side, StorageError};

/// Size of the write buffer.
pub(super) const BUFFER_BYTES: usize = 256 << 10;
/// Changes aren't acknowledged, so the source pings the target after this many bytes to detect failures. It reads
/// the response only before the next ping, so that the link stays busy.
const PING_BYTES: u64 = 32 << 20;
/// The most that [`Connection::hold_back`] keeps in memory.
const HELD_BYTES_MAX: usize = 32 << 20;
/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

pub(super) trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

/// Reports the bytes sent so far.
pub(super) type Progress = Box<dyn FnMut(u64) + Send>;

/// See [`Transfer::set_pacer`](super::Transfer::set_pacer).
pub(super) type Pacer = Box<dyn FnMut(u64) -> io::Result<()> + Send>;

pub(super) struct Connection {
    stream: BufWriter<Counted>,
    pinged_at: u64,
    /// Whether the response to the latest ping is unread.
    is_ping_open: bool,
    pub progress: Progress,
    reported: Instant,
    pub pacer: Pacer,
    /// Whether the pacer applies. It doesn't while the job is paused.
    pub is_paced: bool,
    /// The number of changes that were queued.
    pub changes: u64,
}

/// Counts the bytes in both directions.
struct Counted {
    stream: Box<dyn Stream>,
    bytes: u64,
    /// See [`Connection::hold_back`].
    held: Option<Vec<u8>>,
    pause: Option<PauseLimit>,
}

impl Connection {
    pub fn new(stream: Box<dyn Stream>) -> Connection {
        let stream = BufWriter::with_capacity(BUFFER_BYTES, Counted { stream, bytes: 0, held: None, pause: None });
        Connection {
            stream,
            pinged_at: 0,
            is_ping_open: false,
            progress: Box::new(drop),
            reported: Instant::now(),
            pacer: Box::new(|_| Ok(())),
            is_paced: true,
            changes: 0,
        }
    }

    /// Bytes sent and received.
    pub fn bytes(&self) -> u64 {
        self.stream.get_ref().bytes
    }

    /// Queues a request.
    pub fn queue(&mut self, request: &Request) -> Result<()> {
        send(&mut self.stream, request).map_err(StorageError::Connection)
    }

    /// Keeps the queued requests in memory until one needs a response.
    pub fn hold_back(&mut self) {
        self.stream.get_mut().held.get_or_insert_default();
    }

    /// Sets or removes the limit of the current pause.
    pub fn limit_pause(&mut self, limit: Option<PauseLimit>) {
        self.stream.get_mut().pause = limit;
    }

    /// Whether that limit has ended the pause.
    pub fn has_ended_pause(&self) -> bool {
        self.stream.get_ref().pause.as_ref().is_some_and(PauseLimit::has_ended)
    }

    pub fn change(&mut self, change: Change) -> Result<()> {
        self.changes += 1;
        self.queue(&Request::Change(change))
    }

    /// Reports progress, and lets the pacer delay or cancel the sending of `bytes`. Call it only between messages, so
    /// that an abort can follow.
    pub fn pace(&mut self, bytes: u64) -> Result<()> {
        if self.reported.elapsed() >= PROGRESS_INTERVAL {
            self.reported = Instant::now();
            let sent = self.bytes();
            (self.progress)(sent);
        }
        if !self.is_paced {
            return Ok(());
        }
        (self.pacer)(bytes).map_err(StorageError::Cancelled)
    }

    /// Queues data for the open file.
    pub fn write(&mut self, at: u64, data: &[u8]) -> Result<()> {
        self.pace(data.len() as u64)?;
        self.change(Change::Write { at, length: data.len() as u64 })?;
        self.stream.write_all(data).map_err(StorageError::Connection)?;
        if self.bytes() - self.pinged_at >= PING_BYTES && self.stream.get_ref().held.is_none() {
            if std::mem::take(&mut self.is_ping_open) {
                self.response()?;
            }
            self.begin(&Request::Ping)?;
            (self.pinged_at, self.is_ping_open) = (self.bytes(), true);
        }
        Ok(())
    }

    /// Sends a request without waiting. Read the result with [`Connection::response`].
    pub fn begin(&mut self, request: &Request) -> Result<()> {
        self.queue(request)?;
        self.stream.flush().map_err(StorageError::Connection)
    }

    pub fn response(&mut self) -> Result<Response> {
        if std::mem::take(&mut self.is_ping_open) {
            // The target repeats a failure in its next response.
            receive::<Response>(self.stream.get_mut()).map_err(StorageError::Connection)?;
        }
        let response = receive(self.stream.get_mut()).map_err(StorageError::Connection)?;
        match response.ok_or_else(|| StorageError::Connection(io::ErrorKind::UnexpectedEof.into()))? {
            Response::Failed(Failure { path, message, is_transient }) => {
                let kind = if is_transient { io::ErrorKind::ResourceBusy } else { io::ErrorKind::Other };
                let (path, source) = (OsStr::from_bytes(&path).into(), io::Error::new(kind, message));
                Err(StorageError::File { side: Side::Remote, path, source })
            }
            response => Ok(response),
        }
    }

    pub fn call(&mut self, request: &Request) -> Result<Response> {
        self.begin(request)?;
        self.response()
    }

    /// Sends a request and expects [`Response::Done`].
    pub fn confirm(&mut self, request: &Request) -> Result<()> {
        match self.call(request)? {
            Response::Done => Ok(()),
            _ => Err(StorageError::unexpected()),
        }
    }
}

impl Write for Counted {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.held.as_ref().is_some_and(|held| held.len() + data.len() > HELD_BYTES_MAX) {
            self.flush()?;
        }
        let written = match &mut self.held {
            Some(held) => held.write(data),
            None => self.stream.write(data),
        };
        written.inspect(|count| self.bytes += *count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        // The job must not wait for the link.
        self.pause.iter().for_each(PauseLimit::end);
        self.stream.write_all(&self.held.take().unwrap_or_default())?;
        self.stream.flush()
    }
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).inspect(|count| self.bytes += *count as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn data_follows_a_ping_before_its_response() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        // A wait for the target fails at once.
        ours.set_nonblocking(true).unwrap();
        let mut connection = Connection::new(Box::new(ours));
        let write_much = |connection: &mut Connection| {
            connection.stream.get_mut().bytes += PING_BYTES;
            connection.write(0, b"data")
        };
        write_much(&mut connection).unwrap();
        let failure = Failure { path: Vec::new().into(), message: "the disk is full".to_owned(), is_transient: false };
        for response in [Response::Done, Response::User(None), Response::Failed(failure)] {
            send(&mut theirs, &response).unwrap();
        }
        assert_matches!(connection.call(&Request::FindUser(Vec::new())), Ok(Response::User(None)));
        write_much(&mut connection).unwrap();
        assert_matches!(write_much(&mut connection), Err(StorageError::File { side: Side::Remote, .. }));
    }
}
