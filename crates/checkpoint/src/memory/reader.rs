//! Reads a process's pages in large batches, skips zero pages, and passes the rest to the sink.

use std::io;

use sys::Pid;
use sys::memory::vm::{self, MAX_SEGMENTS, Memory, Remote};

use super::ranges::{Span, SpanSet};
use super::{MemoryChunk, MemorySink, PAGE};

/// Bytes per batch. Small enough to stay in the CPU's cache between reading and sending.
pub(super) const BATCH_BYTES: usize = 1 << 20;
const _: () = assert!(BATCH_BYTES / PAGE as usize <= MAX_SEGMENTS, "one syscall reads a batch of single pages");

/// The reading buffer, kept over all rounds.
#[derive(Debug)]
pub(super) struct Reader {
    buffer: Vec<u8>,
}

/// One pass of reading a process.
pub(super) struct Reading<'a> {
    reader: &'a mut Reader,
    sink: &'a mut dyn MemorySink,
    process: u32,
    pid: Pid,
    memory: &'a Memory,
    /// An unreadable page is an error only if the process is frozen; otherwise it has just been unmapped.
    frozen: bool,
    queue: Vec<Run>,
    queued: usize,
    outcome: Outcome,
}

/// What became of the pages that were queued.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Pages handed to the sink.
    pub sent: SpanSet,
    /// Zero pages that weren't sent, because absent pages read as zeros there.
    pub zeros: SpanSet,
    /// Pages that a running process has just unmapped.
    pub unreadable: SpanSet,
}

#[derive(Debug, Clone, Copy)]
struct Run {
    remote: Remote,
    traits: RunTraits,
}

/// The properties of a run of pages that determine how it is read.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunTraits {
    /// Whether the mapping has PROT_READ.
    pub readable: bool,
    /// Whether the pages may be shared copy-on-write. process_vm_readv(2) would break that sharing.
    pub shared: bool,
    /// An absent page reads as zeros.
    pub zero_when_absent: bool,
}

impl Default for Reader {
    fn default() -> Reader {
        Reader { buffer: vec![0; BATCH_BYTES] }
    }
}

impl Reader {
    pub fn start<'a>(
        &'a mut self,
        sink: &'a mut dyn MemorySink,
        process: u32,
        pid: Pid,
        memory: &'a Memory,
        frozen: bool,
    ) -> Reading<'a> {
        Reading {
            reader: self,
            sink,
            process,
            pid,
            memory,
            frozen,
            queue: Vec::new(),
            queued: 0,
            outcome: Outcome::default(),
        }
    }
}

impl Reading<'_> {
    /// Queues a run of pages. Runs must be added in ascending order.
    pub fn add(&mut self, span: Span, traits: RunTraits) -> io::Result<()> {
        let mut at = span.start;
        while at < span.end {
            if self.queued == BATCH_BYTES {
                self.flush()?;
            }
            let room = BATCH_BYTES - self.queued;
            let length = usize::try_from(span.end - at).unwrap_or(usize::MAX).min(room);
            self.queue.push(Run { remote: Remote { address: at, length }, traits });
            self.queued += length;
            at += length as u64;
        }
        Ok(())
    }

    /// Reads and sends the remaining runs.
    pub fn finish(mut self) -> io::Result<Outcome> {
        self.flush()?;
        Ok(self.outcome)
    }

    /// Reads the queued runs consecutively into the buffer, and hands them to the sink as one batch.
    fn flush(&mut self) -> io::Result<()> {
        let mut queue = std::mem::take(&mut self.queue);
        let mut at = 0;
        // Consecutive runs that use the same read method are read together; usually that is the whole batch.
        let method = |run: &Run| (run.traits.readable, run.traits.shared);
        for group in queue.chunk_by(|one, other| method(one) == method(other)) {
            at = self.read_group(group, at)?;
        }
        self.send(&queue)?;
        queue.clear();
        (self.queue, self.queued) = (queue, 0);
        Ok(())
    }

    /// Reads runs into the buffer from `at` on, and returns where they end.
    fn read_group(&mut self, group: &[Run], mut at: usize) -> io::Result<usize> {
        let Some(RunTraits { readable, shared, .. }) = group.first().map(|run| run.traits) else { return Ok(at) };
        let mut remotes: Vec<Remote> = group.iter().map(|run| run.remote).collect();
        let end = at + remotes.iter().map(|remote| remote.length).sum::<usize>();
        let mut rest = remotes.as_mut_slice();
        while at < end {
            let read = if readable && !shared {
                vm::read_vectored(self.pid, &mut self.reader.buffer[at..end], rest)?
            } else {
                self.read_each(rest, at)
            };
            let read = read - read % PAGE as usize;
            (rest, at) = (advance(rest, read), at + read);
            if let Some(next) = rest.first() {
                self.read_page(next.address, at)?;
                (rest, at) = (advance(rest, PAGE as usize), at + PAGE as usize);
            }
        }
        Ok(end)
    }

    /// Reads ranges through `/proc/PID/mem` into the buffer from `at` on, and returns how many bytes could be read.
    fn read_each(&mut self, remotes: &[Remote], at: usize) -> usize {
        let mut end = at;
        for &Remote { address, length } in remotes {
            if self.memory.read(address, &mut self.reader.buffer[end..end + length]).is_err() {
                break;
            }
            end += length;
        }
        end - at
    }

    /// Reads a page at which a larger read has stopped, because it is protected or has just been unmapped.
    fn read_page(&mut self, address: u64, at: usize) -> io::Result<()> {
        match self.memory.read(address, &mut self.reader.buffer[at..at + PAGE as usize]) {
            Ok(()) => {}
            Err(error) if self.frozen => {
                let what = format!("page {address:x} can't be read ({error}): is its memory faulty?");
                return Err(io::Error::new(error.kind(), what));
            }
            Err(_) => self.outcome.unreadable.push(Span { start: address, end: address + PAGE }),
        }
        Ok(())
    }

    /// Sends the runs that are in the buffer, except for zero and unreadable pages.
    fn send(&mut self, runs: &[Run]) -> io::Result<()> {
        let Outcome { sent, zeros, unreadable } = &mut self.outcome;
        let mut chunks: Vec<MemoryChunk<'_>> = Vec::with_capacity(runs.len());
        let mut rest = self.reader.buffer.as_slice();
        for run in runs {
            let (mut start, end) = (run.remote.address, run.remote.address + run.remote.length as u64);
            while start < end {
                let (is_unreadable, change) = unreadable.run_from(start);
                let data;
                (data, rest) = rest.split_at((end.min(change) - start) as usize);
                if !is_unreadable {
                    split_zeros(data, run.traits.zero_when_absent, |offset, data, is_zero| {
                        let address = start + offset as u64;
                        let span = Span { start: address, end: address + data.len() as u64 };
                        if is_zero {
                            zeros.push(span);
                        } else {
                            sent.push(span);
                            chunks.push(MemoryChunk { process: self.process, address, data });
                        }
                    });
                }
                start = change;
            }
        }
        if chunks.is_empty() { Ok(()) } else { self.sink.batch(&chunks) }
    }
}

/// Removes the first `bytes` from a list of ranges.
fn advance(mut remotes: &mut [Remote], mut bytes: usize) -> &mut [Remote] {
    while let Some(first) = remotes.first_mut() {
        if bytes < first.length {
            *first = Remote { address: first.address + bytes as u64, length: first.length - bytes };
            break;
        }
        bytes -= first.length;
        remotes = &mut remotes[1..];
    }
    remotes
}

/// Calls `visit(offset, bytes, is_zero)` for each maximal run of zero and of other pages.
pub(super) fn split_zeros<'a>(data: &'a [u8], skip_zeros: bool, mut visit: impl FnMut(usize, &'a [u8], bool)) {
    let page = PAGE as usize;
    if !skip_zeros {
        return visit(0, data, false);
    }
    let mut start = 0;
    let mut kind = None;
    for at in (0..data.len()).step_by(page) {
        let is_zero = is_zero(&data[at..(at + page).min(data.len())]);
        match kind {
            Some(kind) if kind == is_zero => {}
            Some(kind) => {
                visit(start, &data[start..at], kind);
                start = at;
            }
            None => {}
        }
        kind = Some(is_zero);
    }
    if let Some(kind) = kind {
        visit(start, &data[start..], kind);
    }
}

/// Usually reads only one cache line of a non-zero page.
pub(super) fn is_zero(page: &[u8]) -> bool {
    page.chunks(64).all(|line| line.iter().fold(0, |bits, byte| bits | byte) == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_zero_pages() {
        let page = PAGE as usize;
        let mut data = vec![0; 5 * page];
        data[page] = 1;
        data[3 * page - 1] = 1;
        let mut seen = Vec::new();
        split_zeros(&data, true, |offset, piece, zero| seen.push((offset / page, piece.len() / page, zero)));
        assert_eq!(seen, [(0, 1, true), (1, 2, false), (3, 2, true)]);
        seen.clear();
        split_zeros(&data, false, |offset, piece, zero| seen.push((offset / page, piece.len() / page, zero)));
        assert_eq!(seen, [(0, 5, false)]);
    }
}
