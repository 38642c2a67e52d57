//! Tapes on many threads at once: each waits for its thread otherwise, and a job can have thousands.

use std::io;

use super::{
    ENTRY, Error, RESULT_AT, Region, Results, Slot, SyscallBatch, encode, read, start_registers, succeed, write,
};
use crate::ptrace::Stopped;

/// A caller that has more to do with each thread than run a tape takes so many at a time: what the kernel keeps of them is still in the
/// processor's cache then.
pub const THREADS_AT_ONCE: usize = 48;

/// Where a tape is in a region's data.
pub(super) struct Place {
    entries: usize,
    data: usize,
    end: usize,
}

impl Place {
    /// The place of a tape that begins at this offset, if the region has room for it.
    fn of(tape: &SyscallBatch, entries: usize, region: Region) -> Option<Place> {
        let data = (entries + tape.calls.len() * ENTRY).next_multiple_of(16);
        let end = (data + tape.data.len()).next_multiple_of(16);
        (end <= region.capacity()).then_some(Place { entries, data, end })
    }

    /// Puts a tape into a copy of the region's data.
    fn fill(&self, tape: &SyscallBatch, region: Region, bytes: &mut [u8]) -> Result<(), Error> {
        let base = region.data() + self.data as u64;
        let entries = encode(&tape.calls, &[], base, region.data() + self.entries as u64)?;
        bytes[self.entries..][..entries.len()].copy_from_slice(&entries);
        bytes[self.data..][..tape.data.len()].copy_from_slice(&tape.linked(base)?);
        Ok(())
    }

    fn start(&self, tape: &SyscallBatch, thread: &mut Stopped, region: Region) -> io::Result<()> {
        let registers = start_registers(thread, region, region.data() + self.entries as u64, tape.calls.len())?;
        thread.start(&registers)
    }
}

/// A tape that has a region to itself.
pub(super) enum Run {
    /// Its thread runs; with a copy of the region's data.
    Started(Place, Vec<u8>),
    /// It is empty or needs several runs, and [`Run::finish`] does all.
    InParts,
}

impl Run {
    pub(super) fn start(tape: &SyscallBatch, thread: &mut Stopped, region: Region) -> Result<Run, Error> {
        let Some(place) = Place::of(tape, 0, region).filter(|_| !tape.is_empty()) else { return Ok(Run::InParts) };
        let mut bytes = vec![0; place.end];
        place.fill(tape, region, &mut bytes)?;
        write(thread.thread(), region.data(), &bytes).map_err(Error::Thread)?;
        place.start(tape, thread, region).map_err(Error::Thread)?;
        Ok(Run::Started(place, bytes))
    }

    pub(super) fn finish(self, tape: &SyscallBatch, thread: &mut Stopped, region: Region) -> Result<Results, Error> {
        let Run::Started(place, mut bytes) = self else { return tape.run_in_parts(thread, region) };
        thread.wait_until_done().map_err(Error::Thread)?;
        read(thread.thread(), region.data(), &mut bytes).map_err(Error::Thread)?;
        results(tape, &place, &bytes)
    }
}

/// Runs a tape on each of these threads, no two of which share their memory, and returns what each came to.
pub fn run_in_processes(threads: &mut [(&mut Stopped, Region, &SyscallBatch)]) -> Vec<Result<Results, Error>> {
    let runs: Vec<_> = threads.iter_mut().map(|(thread, region, tape)| Run::start(tape, thread, *region)).collect();
    threads.iter_mut().zip(runs).map(|((thread, region, tape), run)| run?.finish(tape, thread, *region)).collect()
}

/// Runs a tape on each of these threads of one process, and returns what each came to.
///
/// # Errors
/// The first error of any; all threads stand still then.
pub fn run_in_threads(threads: &mut [(&mut Stopped, SyscallBatch)], region: Region) -> Result<Vec<Results>, Error> {
    let mut all = Vec::with_capacity(threads.len());
    let mut rest = threads;
    while !rest.is_empty() {
        let mut places: Vec<Place> = Vec::new();
        for (_, tape) in &*rest {
            let Some(place) = Place::of(tape, places.last().map_or(0, |place| place.end), region) else { break };
            places.push(place);
        }
        let (now, later) = rest.split_at_mut(places.len());
        if now.is_empty() {
            // A long one is alone, and done in parts.
            let Some(((thread, tape), others)) = later.split_first_mut() else { break };
            all.push(tape.run(thread, region)?);
            rest = others;
            continue;
        }
        all.extend(run_batch(now, &places, region)?);
        rest = later;
    }
    Ok(all)
}

fn run_batch(
    threads: &mut [(&mut Stopped, SyscallBatch)],
    places: &[Place],
    region: Region,
) -> Result<Vec<Results>, Error> {
    let (Some((first, _)), Some(last)) = (threads.first(), places.last()) else { return Ok(Vec::new()) };
    let pid = first.thread();
    let mut bytes = vec![0; last.end];
    for ((_, tape), place) in threads.iter().zip(places) {
        place.fill(tape, region, &mut bytes)?;
    }
    write(pid, region.data(), &bytes).map_err(Error::Thread)?;
    // Those that run are waited for in any case.
    let mut failed = None;
    let mut started = 0;
    for ((thread, tape), place) in threads.iter_mut().zip(places) {
        if let Err(error) = place.start(tape, thread, region) {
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
    threads.iter().zip(places).map(|((_, tape), place)| results(tape, place, &bytes)).collect()
}

fn results(tape: &SyscallBatch, place: &Place, bytes: &[u8]) -> Result<Results, Error> {
    let (entries, _) = bytes[place.entries..place.data].as_chunks::<ENTRY>();
    let mut values = Vec::with_capacity(tape.calls.len());
    for (index, (entry, call)) in entries.iter().zip(&tape.calls).enumerate() {
        let value = i64::from_ne_bytes(std::array::from_fn(|byte| entry[RESULT_AT + byte]));
        if call.required
            && let Err(source) = succeed(value)
        {
            return Err(Error::Call { slot: Slot(index), number: call.number, source });
        }
        values.push(value);
    }
    Ok(Results { values, data: bytes[place.data..][..tape.data.len()].to_vec() })
}
