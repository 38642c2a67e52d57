//! The contexts of native asynchronous I/O (io_setup(2)).
//!
//! A request in progress can't be recreated, so the pause waits until a process has none. A context is then only its ring of
//! completed events, whose address is its ID. The restore creates a ring of the same size, and moves it to that address. Only
//! a completion advances the kernel's position in a ring, so the restore submits that many requests, and overwrites their events.

use std::io;
use std::time::{Duration, Instant};

use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_model::cpus::{CpuSet, POSSIBLE};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::AioRing;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use sys::file_internals::aio::{self, Context};
use sys::inject::SyscallBatch;
use sys::memory::vm::Memory;
use sys::ptrace::back_off;
use sys::{Pid, libc};

const PAGE_BYTES: u64 = 4096;
/// The size of a `struct io_event`, and of the ring's header.
const EVENT_BYTES: u64 = 32;
/// The position of the header's `head`, which `tail` follows.
const HEAD_AT: u64 = 8;
const IOCB_CMD_POLL: u64 = 5;
/// The requests in one call. Every ring has room for them.
const CHUNK: u64 = 32;
/// How long the requests of a stopped process may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a process has a request that may never complete.
pub(crate) fn obstacle(process: u32, pid: Pid) -> Option<Blocker> {
    aio::contexts(pid).ok()?.iter().any(|it| it.has_polls).then(|| Blocker::process(process, Cause::AioRequests))
}

/// Waits until a stopped process has no request in progress.
pub(crate) fn drain(process: u32, pid: Pid) -> Result<()> {
    let start = Instant::now();
    loop {
        let contexts =
            aio::contexts(pid).map_err(|error| Error::process(process, "reading its AIO contexts", error))?;
        if !contexts.iter().any(|it| it.is_busy) {
            return Ok(());
        }
        if start.elapsed() > DRAIN_TIMEOUT || contexts.iter().any(|it| it.has_polls) {
            return Err(Error::Blocked(vec![Blocker::process(process, Cause::AioRequests)]));
        }
        back_off(start.elapsed());
    }
}

/// Reads the rings of a process that was [drained](drain).
pub(crate) fn dump(pid: Pid) -> io::Result<Vec<AioRing>> {
    let read = |Context { address, bytes, .. }| {
        let mut ring = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
        Memory::open(pid)?.read(address, &mut ring)?;
        let (header, events) = ring.split_at(EVENT_BYTES as usize);
        let (words, events) =
            (header[HEAD_AT as usize..].as_chunks().0, events.as_chunks::<{ EVENT_BYTES as usize }>().0);
        // The program can write to the header.
        let [head, tail] = [0, 1].map(|index| u32::from_ne_bytes(words[index]) as usize % events.len());
        let unread = events.iter().cycle().skip(head).take((tail + events.len() - head) % events.len());
        Ok(AioRing { address, bytes, head: head as u64, events: unread.flatten().copied().collect::<Vec<_>>().into() })
    };
    aio::contexts(pid)?.into_iter().map(read).collect()
}

/// Recreates a ring in the place of the stub's mapping at its address.
pub(crate) fn restore(
    (process, pid): (u32, Pid),
    ring: &AioRing,
    injector: &mut dyn SyscallInjector,
) -> io::Result<()> {
    let AioRing { address, bytes, head, ref events } = *ring;
    let (slots, unread) = ((bytes / EVENT_BYTES).saturating_sub(1), events.len() as u64 / EVENT_BYTES);
    if head.max(unread) >= slots || bytes < smallest_ring_bytes() {
        return Err(io::Error::other(format!("the node can't have an AIO ring of {bytes} bytes")));
    }
    let mut batch = SyscallBatch::new();
    let created = batch.reserve(8);
    batch.require(libc::SYS_io_setup, &[requested_events(bytes).into(), created.into()]);
    let ready = batch.require(libc::SYS_eventfd2, &[0.into(), 0.into()]);
    let results = injector.run(process, &batch)?;
    let (created, ready) = (results.word(created), results.get(ready)?);

    let mut batch = SyscallBatch::new();
    let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED;
    batch.require(libc::SYS_mremap, &[created.into(), bytes.into(), bytes.into(), flags.into(), address.into()]);
    // A `struct iocb` that completes at once.
    let request = [0, 0, IOCB_CMD_POLL | ready << 32, libc::POLLOUT.cast_unsigned().into(), 0, 0, 0, 0];
    let request = batch.data(request.map(u64::to_ne_bytes).as_flattened());
    let (list, discarded) = (batch.reserve(8 * CHUNK as usize), batch.reserve((EVENT_BYTES * CHUNK) as usize));
    (0..CHUNK as usize).for_each(|index| batch.link(list.plus(8 * index), request));
    let chunks = |count: u64| (0..count).step_by(CHUNK as usize).map(move |done| CHUNK.min(count - done));
    let mut submitted = Vec::new();
    for (count, is_read) in chunks(head).map(|it| (it, true)).chain(chunks(unread).map(|it| (it, false))) {
        submitted.push((batch.require(libc::SYS_io_submit, &[address.into(), count.into(), list.into()]), count));
        if is_read {
            batch
                .require(libc::SYS_io_getevents, &[address.into(), 0.into(), count.into(), discarded.into(), 0.into()]);
        }
    }
    batch.require(libc::SYS_close, &[ready.into()]);
    let results = injector.run(process, &batch)?;
    if submitted.into_iter().any(|(call, count)| results.get(call).ok() != Some(count)) {
        return Err(io::Error::other("an AIO ring has no room for its events"));
    }
    let memory = Memory::open(pid)?;
    let mut places =
        (head..).map(|slot| address + EVENT_BYTES * (1 + slot % slots)).zip(events.chunks(EVENT_BYTES as usize));
    places.try_for_each(|(at, event)| memory.write(at, event))
}

/// The least argument of io_setup(2) that gives a ring of this size. The kernel doubles it, and adds two.
pub(crate) fn requested_events(ring_bytes: u64) -> u64 {
    (ring_bytes.saturating_sub(PAGE_BYTES) / EVENT_BYTES / 2).saturating_sub(1).max(1)
}

/// The size of the smallest ring on this node. The kernel requests at least four events for each possible CPU.
pub(crate) fn smallest_ring_bytes() -> u64 {
    let cpus = CpuSet::read(POSSIBLE).map_or(1, |possible| possible.count() as u64);
    ((8 * cpus + 3) * EVENT_BYTES).next_multiple_of(PAGE_BYTES)
}
