//! Reads a process's pages in large batches, skips zero pages, and passes the rest to the sink. A sink may have its own
//! threads read the batches.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use checkpoint_model::ranges::{Span, SpanSet};
use sys::Pid;
use sys::memory::vm::{self, MAX_SEGMENTS, Memory, Remote};

use crate::PAGE;
use crate::sink::{MemoryChunk, MemorySink};

/// Bytes per batch. Small enough to stay in the CPU's cache between reading and sending.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
const _: () = assert!(BATCH_BYTES / PAGE as usize <= MAX_SEGMENTS, "one syscall reads a batch of single pages");

/// The reading buffer, kept over all rounds.
#[derive(Debug)]
pub(crate) struct Reader {
    buffer: Vec<u8>,
}

/// One pass of reading a process.
pub(crate) struct Reading<'a> {
    reader: &'a mut Reader,
    sink: &'a mut dyn MemorySink,
    origin: Origin,
    queue: Vec<Run>,
    queued: usize,
    /// The outcomes of the latest batches, in ascending order of addresses, and the sum of the earlier ones.
    outcomes: VecDeque<Receiver<io::Result<Outcome>>>,
    outcome: Outcome,
}

/// The process that is read.
#[derive(Debug, Clone)]
struct Origin {
    process: u32,
    pid: Pid,
    memory: Arc<Memory>,
    /// An unreadable page is an error only if the process is frozen; otherwise it has just been unmapped.
    frozen: bool,
}

/// Up to 1 MiB of a process's pages, which any thread can read.
#[derive(Debug)]
pub struct UnreadBatch {
    origin: Origin,
    runs: Vec<Run>,
    outcome: Sender<io::Result<Outcome>>,
}

/// A batch that is being read.
struct Filling<'a> {
    origin: Origin,
    buffer: &'a mut [u8],
    outcome: Outcome,
}

/// What became of the pages that were queued.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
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
pub(crate) struct RunTraits {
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
        memory: &Arc<Memory>,
        frozen: bool,
    ) -> Reading<'a> {
        let origin = Origin { process, pid, memory: Arc::clone(memory), frozen };
        let (queue, outcomes, outcome) = Default::default();
        Reading { reader: self, sink, origin, queue, queued: 0, outcomes, outcome }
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
        self.sink.await_reads()?;
        self.add_outcomes()?;
        self.outcomes.is_empty().then_some(self.outcome).ok_or_else(|| io::Error::other("a batch was never read"))
    }

    /// Hands the queued runs to the sink as one batch.
    fn flush(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.queued) == 0 {
            return Ok(());
        }
        self.sink.check_deadline()?;
        let (outcome, receiver) = mpsc::channel();
        self.outcomes.push_back(receiver);
        let batch = UnreadBatch { origin: self.origin.clone(), runs: std::mem::take(&mut self.queue), outcome };
        let chunks = self.sink.delegate(batch)?.map(|batch| batch.read(&mut self.reader.buffer)).unwrap_or_default();
        if !chunks.is_empty() {
            self.sink.batch(&chunks)?;
        }
        self.add_outcomes()
    }

    fn add_outcomes(&mut self) -> io::Result<()> {
        while let Some(Ok(outcome)) = self.outcomes.front().map(Receiver::try_recv) {
            let Outcome { sent, zeros, unreadable } = outcome?;
            self.outcome.sent.append(&sent);
            self.outcome.zeros.append(&zeros);
            self.outcome.unreadable.append(&unreadable);
            self.outcomes.pop_front();
        }
        Ok(())
    }
}

impl UnreadBatch {
    /// The size of its pages.
    pub fn bytes(&self) -> usize {
        self.runs.iter().map(|run| run.remote.length).sum()
    }

    /// Reads the pages into `buffer`, and returns those that must be sent. After an error there are none, and the round
    /// fails.
    pub fn read(self, buffer: &mut Vec<u8>) -> Vec<MemoryChunk<'_>> {
        buffer.resize(BATCH_BYTES, 0);
        let mut filling = Filling { origin: self.origin, buffer, outcome: Outcome::default() };
        // Consecutive runs that use the same read method are read together; usually that is the whole batch.
        let method = |run: &Run| (run.traits.readable, run.traits.shared);
        let mut groups = self.runs.chunk_by(|one, other| method(one) == method(other));
        let mut chunks = Vec::with_capacity(self.runs.len());
        let read = groups.try_fold(0, |at, group| filling.read_group(group, at));
        // The round may have failed meanwhile.
        let _ = self.outcome.send(read.map(|_| filling.select(&self.runs, &mut chunks)));
        chunks
    }
}

impl<'a> Filling<'a> {
    /// Reads runs into the buffer from `at` on, and returns where they end.
    fn read_group(&mut self, group: &[Run], mut at: usize) -> io::Result<usize> {
        let Some(RunTraits { readable, shared, .. }) = group.first().map(|run| run.traits) else { return Ok(at) };
        let mut remotes: Vec<Remote> = group.iter().map(|run| run.remote).collect();
        let end = at + remotes.iter().map(|remote| remote.length).sum::<usize>();
        let mut rest = remotes.as_mut_slice();
        while at < end {
            let read = if readable && !shared {
                vm::read_vectored(self.origin.pid, &mut self.buffer[at..end], rest)?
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
            if self.origin.memory.read(address, &mut self.buffer[end..end + length]).is_err() {
                break;
            }
            end += length;
        }
        end - at
    }

    /// Reads a page at which a larger read has stopped, because it is protected or has just been unmapped.
    fn read_page(&mut self, address: u64, at: usize) -> io::Result<()> {
        match self.origin.memory.read(address, &mut self.buffer[at..at + PAGE as usize]) {
            Ok(()) => {}
            Err(error) if self.origin.frozen => {
                let what = format!("page {address:x} can't be read ({error}): is its memory faulty?");
                return Err(io::Error::new(error.kind(), what));
            }
            Err(_) => self.outcome.unreadable.push(Span { start: address, end: address + PAGE }),
        }
        Ok(())
    }

    /// Lists the runs that are in the buffer, except for zero and unreadable pages.
    fn select(mut self, runs: &[Run], chunks: &mut Vec<MemoryChunk<'a>>) -> Outcome {
        let Outcome { sent, zeros, unreadable } = &mut self.outcome;
        let mut rest = &*self.buffer;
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
                            chunks.push(MemoryChunk { process: self.origin.process, address, data });
                        }
                    });
                }
                start = change;
            }
        }
        self.outcome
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
pub(crate) fn split_zeros<'a>(data: &'a [u8], skip_zeros: bool, mut visit: impl FnMut(usize, &'a [u8], bool)) {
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
pub(crate) fn is_zero(page: &[u8]) -> bool {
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
