//! Runs batches on many threads in parallel. A job can have thousands, and waiting for each in turn would be slow.

use std::io;

use super::{
    ENTRY, Error, RESULT_AT, Region, Results, Slot, SyscallBatch, encode, read, start_registers, succeed, write,
};
use crate::ptrace::Stopped;

/// The chunk size for callers that do more with each thread than run a batch. With chunks this small, the threads'
/// kernel state stays in the CPU cache.
pub const THREADS_AT_ONCE: usize = 48;

/// The offsets of a batch within a region's data pages.
pub(super) struct Layout {
    entries: usize,
    data: usize,
    end: usize,
}

impl Layout {
    /// Lays out a batch starting at the offset `entries`; `None` if it doesn't fit into the region.
    fn of(batch: &SyscallBatch, entries: usize, region: Region) -> Option<Layout> {
        let data = (entries + batch.calls.len() * ENTRY).next_multiple_of(16);
        let end = (data + batch.data.len()).next_multiple_of(16);
        (end <= region.capacity()).then_some(Layout { entries, data, end })
    }

    /// Encodes a batch into `bytes`, a local copy of the region's data pages.
    fn fill(&self, batch: &SyscallBatch, region: Region, bytes: &mut [u8]) -> Result<(), Error> {
        let base = region.data() + self.data as u64;
        let entries = encode(&batch.calls, &[], base, region.data() + self.entries as u64)?;
        bytes[self.entries..][..entries.len()].copy_from_slice(&entries);
        bytes[self.data..][..batch.data.len()].copy_from_slice(&batch.linked(base)?);
        Ok(())
    }

    fn start(&self, batch: &SyscallBatch, thread: &mut Stopped, region: Region) -> io::Result<()> {
        let registers = start_registers(thread, region, region.data() + self.entries as u64, batch.calls.len())?;
        thread.start(&registers)
    }
}

/// A run of one batch that doesn't share its region.
pub(super) enum Run {
    /// The thread is running. Holds a local copy of the region's data pages.
    Started(Layout, Vec<u8>),
    /// The batch is empty or too large for one run; [`Run::finish`] executes it.
    InParts,
}

impl Run {
    pub(super) fn start(batch: &SyscallBatch, thread: &mut Stopped, region: Region) -> Result<Run, Error> {
        let Some(layout) = Layout::of(batch, 0, region).filter(|_| !batch.is_empty()) else { return Ok(Run::InParts) };
        let mut bytes = vec![0; layout.end];
        layout.fill(batch, region, &mut bytes)?;
        write(thread.thread(), region.data(), &bytes).map_err(Error::Thread)?;
        layout.start(batch, thread, region).map_err(Error::Thread)?;
        Ok(Run::Started(layout, bytes))
    }

    pub(super) fn finish(self, batch: &SyscallBatch, thread: &mut Stopped, region: Region) -> Result<Results, Error> {
        let Run::Started(layout, mut bytes) = self else { return batch.run_in_parts(thread, region) };
        thread.wait_until_done().map_err(Error::Thread)?;
        read(thread.thread(), region.data(), &mut bytes).map_err(Error::Thread)?;
        results(batch, &layout, &bytes)
    }
}

/// Runs a batch on each thread in parallel, and returns the results. No two threads may share an address space.
pub fn run_in_processes(threads: &mut [(&mut Stopped, Region, &SyscallBatch)]) -> Vec<Result<Results, Error>> {
    let runs: Vec<_> = threads.iter_mut().map(|(thread, region, batch)| Run::start(batch, thread, *region)).collect();
    threads.iter_mut().zip(runs).map(|((thread, region, batch), run)| run?.finish(batch, thread, *region)).collect()
}

/// Runs a batch on each thread of one process in parallel, and returns the results.
///
/// # Errors
/// The first error of any batch. All threads are stopped again when it is returned.
pub fn run_in_threads(threads: &mut [(&mut Stopped, SyscallBatch)], region: Region) -> Result<Vec<Results>, Error> {
    let mut all = Vec::with_capacity(threads.len());
    let mut rest = threads;
    while !rest.is_empty() {
        let mut layouts: Vec<Layout> = Vec::new();
        for (_, batch) in &*rest {
            let Some(layout) = Layout::of(batch, layouts.last().map_or(0, |layout| layout.end), region) else { break };
            layouts.push(layout);
        }
        let (now, later) = rest.split_at_mut(layouts.len());
        if now.is_empty() {
            // This batch is too large for the region, so it runs alone, in parts.
            let Some(((thread, batch), others)) = later.split_first_mut() else { break };
            all.push(batch.run(thread, region)?);
            rest = others;
            continue;
        }
        all.extend(run_group(now, &layouts, region)?);
        rest = later;
    }
    Ok(all)
}

fn run_group(
    threads: &mut [(&mut Stopped, SyscallBatch)],
    layouts: &[Layout],
    region: Region,
) -> Result<Vec<Results>, Error> {
    let (Some((first, _)), Some(last)) = (threads.first(), layouts.last()) else { return Ok(Vec::new()) };
    let pid = first.thread();
    let mut bytes = vec![0; last.end];
    for ((_, batch), layout) in threads.iter().zip(layouts) {
        layout.fill(batch, region, &mut bytes)?;
    }
    write(pid, region.data(), &bytes).map_err(Error::Thread)?;
    // Even after an error, wait for every thread that was started.
    let mut failed = None;
    let mut started = 0;
    for ((thread, batch), layout) in threads.iter_mut().zip(layouts) {
        if let Err(error) = layout.start(batch, thread, region) {
            failed = Some(error);
            break;
        }
        started += 1;
    }
    for (thread, _) in &mut threads[..started] {
        if let Err(error) = thread.wait_until_done() {
            failed.get_or_insert(error);
        }
    }
    if let Some(error) = failed {
        return Err(Error::Thread(error));
    }
    read(pid, region.data(), &mut bytes).map_err(Error::Thread)?;
    threads.iter().zip(layouts).map(|((_, batch), layout)| results(batch, layout, &bytes)).collect()
}

fn results(batch: &SyscallBatch, layout: &Layout, bytes: &[u8]) -> Result<Results, Error> {
    let (entries, _) = bytes[layout.entries..layout.data].as_chunks::<ENTRY>();
    let mut values = Vec::with_capacity(batch.calls.len());
    for (index, (entry, call)) in entries.iter().zip(&batch.calls).enumerate() {
        let value = i64::from_ne_bytes(std::array::from_fn(|byte| entry[RESULT_AT + byte]));
        if call.required
            && let Err(source) = succeed(value)
        {
            return Err(Error::Call { slot: Slot(index), number: call.number, source });
        }
        values.push(value);
    }
    Ok(Results { values, data: bytes[layout.data..][..batch.data.len()].to_vec() })
}
