//! The FIFOs through which containerd has a process's standard streams.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use anyhow::Context;
use api::{Output, Stream};
use nix::errno::Errno;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::{OpenOptions, Receiver, Sender};

const CHUNK_BYTES: usize = 32 << 10;
const READER_INTERVAL: Duration = Duration::from_millis(10);
const READER_TIMEOUT: Duration = Duration::from_secs(30);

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
    pub async fn open(&self) -> anyhow::Result<(Input, Outputs, Option<Sender>)> {
        let fifo = (!self.stdin.is_empty()).then(|| OpenOptions::new().open_receiver(&self.stdin)).transpose()?;
        let stdout = open_output(&self.stdout).await?;
        // With a terminal, containerd doesn't read standard error.
        let stderr = if self.terminal { open_sender(&self.stderr)? } else { open_output(&self.stderr).await? };
        let input = Input { fifo, offset: 0, unaccepted: VecDeque::new() };
        Ok((input, Outputs { stdout, stderr, offset: 0 }, open_sender(&self.stdin)?))
    }
}

/// With a reader of its own, the shim waits for a containerd that restarts.
fn open_sender(path: &str) -> io::Result<Option<Sender>> {
    (!path.is_empty()).then(|| OpenOptions::new().read_write(true).open_sender(path)).transpose()
}

/// Waits for containerd, which opens its end in the background. If a process exited before that, its output would be lost,
/// and containerd would wait for a writer forever.
async fn open_output(path: &str) -> anyhow::Result<Option<Sender>> {
    if path.is_empty() {
        return Ok(None);
    }
    let connect = async {
        loop {
            match OpenOptions::new().open_sender(path) {
                Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) => {}
                opened => return opened,
            }
            tokio::time::sleep(READER_INTERVAL).await;
        }
    };
    // Closing this writer before the next one is open would end the stream.
    let _first = tokio::time::timeout(READER_TIMEOUT, connect)
        .await
        .with_context(|| format!("containerd hasn't opened {path} within {READER_TIMEOUT:?}"))??;
    Ok(open_sender(path)?)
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

#[cfg(test)]
mod tests {
    use nix::sys::stat::Mode;

    use super::*;

    #[tokio::test]
    async fn a_late_reader_gets_the_output_of_a_process_that_exits_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let [stdout, stderr] = ["out", "err"].map(|name| directory.path().join(name).display().to_string());
        for path in [&stdout, &stderr] {
            nix::unistd::mkfifo(path.as_str(), Mode::S_IRWXU).unwrap();
        }
        let paths = Paths { stdin: String::new(), stdout, stderr, terminal: false };
        let process = async {
            let (_, mut outputs, _) = paths.open().await.unwrap();
            outputs.write(&Output { stream: Stream::Err, offset: 0, bytes: b"failed".into() }).await.unwrap();
        };
        let containerd = async {
            let mut readers = Vec::new();
            for path in [&paths.stdout, &paths.stderr] {
                tokio::time::sleep(READER_INTERVAL * 2).await;
                readers.push(OpenOptions::new().open_receiver(path).unwrap());
            }
            readers
        };
        let ((), readers) = tokio::join!(process, containerd);
        for (mut reader, expected) in readers.into_iter().zip(["", "failed"]) {
            let mut text = String::new();
            let read = tokio::time::timeout(READER_TIMEOUT, reader.read_to_string(&mut text)).await;
            read.expect("the stream ends").unwrap();
            assert_eq!(text, expected);
        }
    }
}
