//! Restores sleeping threads during pre-copy, and adds the unchanged ones to the final image.
//!
//! The kernel writes to a restored thread's rseq area whenever that thread runs, but not necessarily again when the
//! area is overwritten. So a thread is [reverted](Stub::revert_threads) before the transfer changes that memory.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use checkpoint_memory::sink::MemoryChunk;
use checkpoint_model::clocks::Clocks;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::layout::{Backing, Layout, ProcessLayout, Protection};
use checkpoint_model::image::{EarlyThreadImages, ProcessState, Rseq, ThreadImage, TreeImage};
use checkpoint_model::ranges::Span;
use checkpoint_sandbox::threads::timed_syscalls;
use rustc_hash::{FxHashMap, FxHashSet};
use sys::inject::{self, SyscallBatch};
use sys::libc;
use sys::memory::vm::{self, Remote};
use sys::process::XstateComponent;
use sys::ptrace::{Register, restart};

use super::thread::{Loader, set_registrations};
use crate::process::state::amx;
use crate::process::stubs::{Stub, Stubs};

/// Threads with a larger rseq area are restored in the pause.
const RSEQ_MAX_BYTES: u32 = 256;

/// By PID and TID, each early image with the job's CLOCK_MONOTONIC to which its timeout is relative.
#[derive(Debug, Default)]
pub(crate) struct EarlyImages(FxHashMap<(u32, u32), (ThreadImage, Clocks)>);

impl EarlyImages {
    /// Keeps these images, and restores the threads that exist already.
    pub fn add(
        &mut self,
        images: EarlyThreadImages,
        stubs: &mut Stubs,
        layout: &Layout,
        components: &[XstateComponent],
    ) -> Result<()> {
        let EarlyThreadImages { process, clocks, threads } = images;
        if let Some(layout) = layout.process(process) {
            let inside = stubs.inside.clone();
            let loader = Loader { inside: &inside, frozen_at: clocks, components, local_xstate: OnceCell::new() };
            restore(stubs.get(process)?, &threads, layout, &loader)?;
        }
        self.0.extend(threads.into_iter().map(|image| ((process, image.thread), (image, clocks))));
        Ok(())
    }

    /// Adds the unchanged threads to the final image, and reverts all others.
    pub fn complete(&mut self, image: &mut TreeImage, stubs: &mut Stubs) -> Result<()> {
        for next in &mut image.processes {
            let numbers = match &mut next.state {
                ProcessState::Alive(live) => std::mem::take(&mut live.unchanged_threads),
                ProcessState::Zombie { .. } => Vec::new(),
            };
            let process = next.process;
            if stubs.contains(process) {
                let (stub, kept) = (stubs.get(process)?, FxHashSet::from_iter(&numbers));
                let restored = stub.early_threads.restored.keys();
                stub.revert_threads(&Vec::from_iter(restored.filter(|number| !kept.contains(number)).copied()))?;
            }
            let ProcessState::Alive(live) = &mut next.state else { continue };
            live.threads.reserve(numbers.len());
            for number in numbers {
                let missing = || Error::Image(format!("thread {number} was never copied"));
                let (mut thread, dumped_at) = self.0.remove(&(process, number)).ok_or_else(missing)?;
                thread.interrupted =
                    thread.interrupted.map(|call| timed_syscalls::advanced(call, dumped_at, image.clocks));
                live.threads.push(thread);
            }
        }
        Ok(())
    }
}

/// Reverts the threads whose rseq areas these chunks overwrite.
pub(crate) fn before_pages(stubs: &mut Stubs, chunks: &[MemoryChunk<'_>]) -> Result<()> {
    for own in chunks.chunk_by(|one, next| one.process == next.process) {
        if !stubs.contains(own[0].process) {
            continue;
        }
        let stub = stubs.get(own[0].process)?;
        let within = |chunk: &MemoryChunk<'_>| {
            let end = chunk.address.saturating_add(chunk.data.len() as u64);
            stub.early_threads.by_rseq.range(chunk.address.saturating_sub(RSEQ_MAX_BYTES.into())..end)
        };
        let overwritten = Vec::from_iter(own.iter().flat_map(within).map(|(_, number)| *number));
        stub.revert_threads(&overwritten)?;
    }
    Ok(())
}

/// Reverts the threads whose rseq areas the `next` layout unmaps, protects or discards.
pub(crate) fn before_layout(stubs: &mut Stubs, current: &Layout, next: &Layout) -> Result<()> {
    for current in &current.processes {
        if !stubs.contains(current.process) {
            continue;
        }
        let stub = stubs.get(current.process)?;
        if stub.early_threads.by_rseq.is_empty() {
            continue;
        }
        let gone = ProcessLayout::default();
        let next = next.process(current.process).unwrap_or(&gone);
        let kept = current.kept(next).difference(&next.discards).difference(&next.guards);
        let is_lost = |(rseq, _): &(Rseq, _)| !kept.covers(span(*rseq)) || !is_writable(next, *rseq);
        let lost = stub.early_threads.restored.iter().filter(|(_, area)| area.as_ref().is_some_and(is_lost));
        stub.revert_threads(&Vec::from_iter(lost.map(|(number, _)| *number)))?;
    }
    Ok(())
}

fn restore(stub: &mut Stub, images: &[ThreadImage], layout: &ProcessLayout, loader: &Loader<'_>) -> Result<()> {
    let Stub { process, pid, region, threads, early_threads: early, .. } = stub;
    let mut due = BTreeMap::new();
    for image in images {
        let number = image.thread;
        if !early.contains(number) || early.restored.contains_key(&number) || !is_revertible(image) {
            continue;
        }
        let mut area = None;
        if let Some(rseq) = image.rseq {
            if rseq.size > RSEQ_MAX_BYTES || !is_writable(layout, rseq) || early.by_rseq.contains_key(&rseq.address) {
                continue;
            }
            let mut content = vec![0; rseq.size as usize];
            let remote = [Remote { address: rseq.address, length: content.len() }];
            vm::read_vectored(*pid, &mut content, &remote)
                .map_err(|error| Error::process(*process, "reading a thread's rseq area", error))?;
            early.by_rseq.insert(rseq.address, number);
            area = Some((rseq, content));
        }
        early.restored.insert(number, area);
        due.insert(number, image);
    }
    let with_batch = |(number, thread)| {
        let mut batch = SyscallBatch::new();
        set_registrations(&mut batch, due.get(number)?);
        Some((thread, batch))
    };
    let mut runs = Vec::from_iter(threads.iter_mut().filter_map(with_batch));
    inject::run_in_threads(&mut runs, *region)
        .map_err(|error| Error::process(*process, "restoring its threads", error))?;
    let mut ended = Vec::new();
    for ((thread, _), image) in runs.into_iter().zip(due.into_values()) {
        loader.load(*process, thread, *region, image)?;
        // A timed wait is entered now, and ends at once if the futex's page is outdated.
        let waits = thread.registers().is_ok_and(|all| all.get(Register::Rax).cast_signed() == restart::BLOCK);
        ended.extend((image.interrupted.is_some() && !waits).then_some(image.thread));
    }
    stub.revert_threads(&ended)
}

/// Whether [`set_registrations`] and the [`Loader`] restore all of a thread, and can later replace all of that.
fn is_revertible(image: &ThreadImage) -> bool {
    let is_on_signal_stack = image.alternate_stack.1 & libc::SS_ONSTACK.cast_unsigned() != 0;
    image.settings.is_none()
        && image.dispatch.is_none()
        && image.parent_death_signal == 0
        && image.memory_policy.is_none()
        && !is_on_signal_stack
        && !amx::has_tiles(&image.xstate)
}

fn span(rseq: Rseq) -> Span {
    Span { start: rseq.address, end: rseq.address.saturating_add(rseq.size.into()) }
}

fn is_writable(layout: &ProcessLayout, rseq: Rseq) -> bool {
    layout.area_at(rseq.address).is_some_and(|area| {
        let is_private = area.has_own_pages() && area.backing == Backing::Anonymous;
        is_private && area.protection.contains(Protection::WRITE) && span(rseq).end <= area.end
    })
}
