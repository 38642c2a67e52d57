//! A bounded byte stream between threads, which passes chunks without copying them.

use std::io::{self, BufRead, Read};
use std::sync::mpsc::{self, Receiver, SyncSender};

const QUEUED_CHUNKS: usize = 8;

pub(super) fn new() -> (SyncSender<Vec<u8>>, Reader) {
    let (sender, chunks) = mpsc::sync_channel(QUEUED_CHUNKS);
    (sender, Reader { chunks, current: Vec::new(), offset: 0 })
}

/// The stream ends when the sender is dropped.
pub(super) struct Reader {
    chunks: Receiver<Vec<u8>>,
    current: Vec<u8>,
    offset: usize,
}

impl Reader {
    /// The unread rest of the stream.
    pub(super) fn into_chunks(mut self) -> impl Iterator<Item = Vec<u8>> {
        [self.current.split_off(self.offset)].into_iter().chain(self.chunks)
    }
}

impl BufRead for Reader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.offset == self.current.len() {
            let Ok(chunk) = self.chunks.recv() else { break };
            (self.current, self.offset) = (chunk, 0);
        }
        Ok(&self.current[self.offset..])
    }

    fn consume(&mut self, bytes: usize) {
        self.offset += bytes;
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

/// Reads until `buffer` is full or the input ends, and returns the number of bytes read.
pub(super) fn fill(input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match input.read(&mut buffer[length..])? {
            0 => break,
            more => length += more,
        }
    }
    Ok(length)
}
