//! The FIFOs through which containerd has a process's standard streams.

use std::collections::VecDeque;
use std::io;

use api::{Output, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::{OpenOptions, Receiver, Sender};

const CHUNK_BYTES: usize = 32 << 10;

/// The paths of the FIFOs. A missing stream has an empty one.
#[derive(Debug, Clone)]
pub struct Paths {
    pub stdin: String,
    pub stdout: String,
    pub stderr: String,
    pub terminal: bool,
}

/// Standard output and error. Dropping it is their end.
#[derive(Debug)]
pub struct Outputs {
    stdout: Option<Sender>,
    stderr: Option<Sender>,
    /// The offset of the next byte, counted over both.
    pub offset: u64,
}

/// Standard input. One chunk at a time is on its way, and is sent again on a new connection.
#[derive(Debug)]
pub struct Input {
    fifo: Option<Receiver>,
    /// The offset of the first byte that the job hasn't accepted.
    pub offset: u64,
    unaccepted: VecDeque<u8>,
}

impl Paths {
    /// Also returns a writer of standard input, which keeps it from ending while containerd restarts.
    pub fn open(&self) -> io::Result<(Input, Outputs, Option<Sender>)> {
        // With a reader of its own, the shim waits for a containerd that restarts.
        let sender = |path: &String| {
            (!path.is_empty()).then(|| OpenOptions::new().read_write(true).open_sender(path)).transpose()
        };
        let fifo = (!self.stdin.is_empty()).then(|| OpenOptions::new().open_receiver(&self.stdin)).transpose()?;
        let outputs = Outputs { stdout: sender(&self.stdout)?, stderr: sender(&self.stderr)?, offset: 0 };
        Ok((Input { fifo, offset: 0, unaccepted: VecDeque::new() }, outputs, sender(&self.stdin)?))
    }
}

impl Outputs {
    /// Writes the part of `output` that is new.
    pub async fn write(&mut self, output: &Output) -> io::Result<()> {
        let known = usize::try_from(self.offset.saturating_sub(output.offset)).unwrap_or(usize::MAX);
        self.offset = self.offset.max(output.offset + output.bytes.len() as u64);
        let stderr = self.stderr.as_mut().filter(|_| output.stream == Stream::Err);
        let fifo = stderr.or(self.stdout.as_mut().filter(|_| output.stream != Stream::Err));
        match fifo.zip(output.bytes.get(known..)) {
            Some((fifo, bytes)) => fifo.write_all(bytes).await,
            None => Ok(()),
        }
    }
}

impl Input {
    /// What a new connection must send first: the unaccepted bytes, or `None` at the end of input.
    pub fn pending(&self) -> Option<Vec<u8>> {
        (self.fifo.is_some() || !self.unaccepted.is_empty()).then(|| self.unaccepted.clone().into())
    }

    /// Waits until [`Input::pending`] has changed. It is cancel safe.
    pub async fn read(&mut self) {
        let Some(fifo) = self.fifo.as_mut().filter(|_| self.unaccepted.is_empty()) else {
            return std::future::pending().await;
        };
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match fifo.read_buf(&mut chunk).await {
            Ok(1..) => self.unaccepted = chunk.into(),
            _ => self.fifo = None,
        }
    }

    /// Notes the total that the job has accepted.
    pub fn accept(&mut self, total: u64) {
        let count = usize::try_from(total.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        self.unaccepted.drain(..count.min(self.unaccepted.len()));
        self.offset = self.offset.max(total);
    }
}
