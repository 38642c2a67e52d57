//! The connection of the thread that serves a request. All functions block.

use std::io::{self, BufRead, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use api::archive::{self, ArchiveEvent, ArchiveOutcome};
use api::{ApiError, ErrorKind};
use cluster_addr::VolumeRecord;
use tokio::runtime::Handle;
use volumes::Writer;
use volumes::archive::{ArchiveError, Packer};

use crate::context::StorageContext;

/// How often a [`Writer`] that waits for its client checks whether it is interrupted.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Session {
    pub node: Arc<StorageContext>,
    pub socket: UnixStream,
    runtime: Handle,
}

impl Session {
    pub fn new(node: &Arc<StorageContext>, socket: UnixStream) -> Session {
        Session { node: Arc::clone(node), socket, runtime: Handle::current() }
    }

    /// Sends the result of `work`.
    pub fn run(self, work: impl FnOnce(&Session) -> Result<ArchiveOutcome, ApiError>) {
        let _context = self.runtime.enter();
        let last = work(&self).map_or_else(ArchiveEvent::Failed, |outcome| ArchiveEvent::Done(Box::new(outcome)));
        // Closing a connection with unread data could discard the result on its way to another node.
        let ended = archive::send_event(&mut &self.socket, &last)
            .and_then(|()| self.socket.shutdown(Shutdown::Write))
            .and_then(|()| self.socket.set_read_timeout(None))
            .and_then(|()| io::copy(&mut &self.socket, &mut io::sink()));
        if let Err(error) = ended {
            tracing::debug!(%error, ?last, "the client of an archive has disconnected");
        }
    }

    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        let future: std::pin::Pin<Box<dyn Future<Output = T> + '_>> = Box::pin(future);
        self.runtime.block_on(future)
    }

    pub fn tell(&self, event: &ArchiveEvent) -> Result<(), ApiError> {
        archive::send_event(&mut &self.socket, event).map_err(ApiError::internal)
    }

    /// Asks for the client's stream.
    pub fn input(&self) -> Result<Input<'_>, ApiError> {
        self.tell(&ArchiveEvent::Ready)?;
        Ok(Input { socket: Socket(&self.socket, None), data: Vec::new(), consumed: 0, has_ended: false })
    }

    /// As [`Session::input`], with a stream that fails once `writer` is interrupted.
    pub fn input_of<'a>(&'a self, writer: &'a Writer) -> Result<Input<'a>, ApiError> {
        self.socket.set_read_timeout(Some(INTERRUPT_POLL_INTERVAL)).map_err(ApiError::internal)?;
        Ok(Input { socket: Socket(&self.socket, Some(writer)), ..self.input()? })
    }

    /// Sends an archive, which is complete only if `confirm` succeeds after the last file was read.
    pub fn send(&self, packer: Packer, confirm: &dyn Fn() -> Result<(), ApiError>) -> Result<(), ArchiveError> {
        let size = ArchiveEvent::Size(packer.estimated_bytes());
        archive::send_event(&mut &self.socket, &size).map_err(ArchiveError::Stream)?;
        packer
            .write(&mut Output(&self.socket), &mut || confirm().map_err(|error| io::Error::other(error.full_message())))
    }

    /// An error of the form "can't ACTION on node N: CAUSE".
    pub fn failed(&self, action: &str, cause: impl std::fmt::Display) -> ApiError {
        ApiError::new(ErrorKind::Conflict, format!("can't {action} on node {}: {cause}", self.node.name))
    }

    pub fn outcome(&self, volumes: Vec<VolumeRecord>) -> ArchiveOutcome {
        ArchiveOutcome { node: self.node.name.clone(), volumes, ..ArchiveOutcome::default() }
    }
}

/// The client's stream.
pub struct Input<'a> {
    socket: Socket<'a>,
    data: Vec<u8>,
    consumed: usize,
    has_ended: bool,
}

struct Socket<'a>(&'a UnixStream, Option<&'a Writer>);

impl Read for Socket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.1.is_some_and(Writer::is_interrupted) {
            match self.0.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }
}

impl BufRead for Input<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.data.len() && !self.has_ended {
            self.consumed = 0;
            if archive::receive(&mut self.socket, &mut self.data)?.is_some() {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            self.has_ended = self.data.is_empty();
        }
        Ok(&self.data[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

/// Sends each write as a frame.
struct Output<'a>(&'a UnixStream);

impl Write for Output<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        archive::send_data(&mut self.0, data).map(|()| data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
