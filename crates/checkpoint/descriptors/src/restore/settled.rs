//! Completes the descriptors of the [`baseline`] during pre-copy, so that the pause needn't touch the unchanged ones.
//!
//! # The problem
//!
//! An edge-triggered epoll watch has state that the restore can get wrong in two ways. Adding the watch raises an event
//! if its socket is ready, and an idle connection is always writable. So a server with 10,000 idle connections would
//! resume with 10,000 spurious EPOLLOUT events, and handle them before the requests that have waited during the pause.
//! But if the target simply consumed all events, it would also consume one that the program hadn't collected on the
//! source. No further edge follows, and the program never reads that request.
//!
//! # The rule
//!
//! A spurious event is harmless and a lost one isn't, so an event is suppressed only if the source has confirmed that
//! none is pending.
//!
//! During pre-copy, each socket that is installed as its entry describes becomes *settled*: it gets its final flags,
//! and the initial event of its watch is consumed. epoll_wait(2) can't select watches, so the events of the instance's
//! other watches are raised again at once, with `EPOLL_CTL_MOD`. In the pause, [`reconcile`] decides for each settled
//! socket:
//!
//! | The socket on the source | On the target |
//! | --- | --- |
//! | is unchanged, and has no event pending | Nothing is done |
//! | is unchanged, and has or may have an event pending | The event is raised |
//! | has changed | It becomes an ordinary early socket again, with its event raised, and is compared with the image like any other |
//!
//! An unchanged socket is also treated like the last case if its epoll instance isn't kept, or if another watch needs
//! its fd. The image omits it, so it is added from its entry.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::RawFd;

use checkpoint_model::error::{Error, Result};
use rustc_hash::FxHashSet;
use sys::fd::events::epoll_event_bytes;
use sys::inject::SyscallBatch;
use sys::libc;

use super::{Restorer, epolls};
use crate::baseline::{self, BaselineEntry, Watch};
use crate::job::SyscallInjector;
use crate::preview::{Early, Settlement};

const SETTLING: &str = "updating its pre-copied sockets";
/// Number of sockets per syscall batch, well within a batch's capacity.
const SOCKETS_PER_BATCH: usize = 1024;
/// The size of `struct epoll_event`.
const EVENT_BYTES: usize = 12;

/// Appends entries to the baseline. An empty list ends it, and settles the sockets that are installed.
pub fn take_baseline(early: &mut Early, entries: Vec<BaselineEntry>, injector: &mut dyn SyscallInjector) -> Result<()> {
    if entries.is_empty() {
        return settle(early, injector);
    }
    for entry in entries {
        let follows = |(last, _): &(BaselineEntry, _)| (last.process, last.number) < (entry.process, entry.number);
        if entry.number < 0 || !early.baseline.last().is_none_or(follows) {
            return Err(baseline::conflict(entry.process));
        }
        early.baseline.push((entry, Settlement::Unsettled));
    }
    Ok(())
}

fn settle(early: &mut Early, injector: &mut dyn SyscallInjector) -> Result<()> {
    let mut calls = Calls::default();
    let edge_triggered = early.baseline.iter().filter_map(|(entry, _)| {
        entry.watch.filter(|watch| baseline::is_edge_triggered(watch.events)).map(|watch| (entry.process, watch.epoll))
    });
    let (consumed, mut unexpected) = (BTreeSet::from_iter(edge_triggered), BTreeSet::new());
    for place in &consumed {
        let count = early.epolls.get(place).map_or(0, |watches| watches.len());
        if !consume_events(*place, count, injector).map_err(|error| Error::process(place.0, SETTLING, error))? {
            unexpected.insert(*place);
        }
    }
    for (entry, settlement) in &mut early.baseline {
        let BaselineEntry { process, number, .. } = *entry;
        if early.slots.get(&(process, number)) != Some(&entry.key) {
            continue;
        }
        if let Some(Watch { epoll, events, data }) = entry.watch {
            let watches = early.epolls.get_mut(&(process, epoll));
            let Some(watches) = watches.filter(|watches| watches.get(&number) == Some(&(events, data))) else {
                continue;
            };
            watches.remove(&number);
            if unexpected.contains(&(process, epoll)) {
                calls.raise(process, number, entry.watch);
            }
        }
        early.slots.remove(&(process, number));
        calls.set_flags(entry, false);
        *settlement = Settlement::Settled;
    }
    // The source won't tell whether the remaining watches have an event pending.
    for (&(process, epoll), watches) in early.epolls.iter().filter(|(place, _)| consumed.contains(place)) {
        for (&number, &(events, data)) in watches {
            calls.raise(process, number, Some(Watch { epoll, events, data }));
        }
    }
    calls.run(injector)
}

/// Consumes up to `count` events of an epoll instance. Returns whether all were those of an idle connection: a socket
/// that is connected only later may become writable without a wake-up.
fn consume_events(
    (process, epoll): (u32, RawFd),
    count: usize,
    injector: &mut dyn SyscallInjector,
) -> io::Result<bool> {
    let writable = (libc::EPOLLOUT | libc::EPOLLWRNORM | libc::EPOLLWRBAND).cast_unsigned();
    let mut batch = SyscallBatch::new();
    let room = batch.reserve(SOCKETS_PER_BATCH * EVENT_BYTES);
    batch.require(libc::SYS_epoll_wait, &[epoll.into(), room.into(), SOCKETS_PER_BATCH.into(), 0.into()]);
    for _ in 0..count.div_ceil(SOCKETS_PER_BATCH) {
        let results = injector.run(process, &batch)?;
        let (events, _) = results.data(room, SOCKETS_PER_BATCH * EVENT_BYTES).as_chunks::<EVENT_BYTES>();
        if events.iter().any(|&[a, b, c, d, ..]| u32::from_ne_bytes([a, b, c, d]) & !writable != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Leaves only the sockets settled that can stay as they are, and adds the other omitted ones to the image.
pub(super) fn reconcile(restorer: &mut Restorer, injector: &mut dyn SyscallInjector) -> Result<()> {
    let Restorer { early: Early { slots, epolls, baseline, pairs: _ }, image, kept_epolls, files, .. } = restorer;
    let difference = image.baseline.take();
    if baseline.is_empty() {
        return difference.map_or(Ok(()), |_| Err(Error::Image("the pre-copied sockets are missing".into())));
    }
    let (changed, pending) =
        difference.map_or((None, None), |difference| (Some(difference.changed), difference.pending));
    let [changed, pending] = [changed, pending].map(|indexes| indexes.map(FxHashSet::from_iter));
    let may_contain = |set: &Option<FxHashSet<u32>>, index| set.as_ref().is_none_or(|set| set.contains(&index));
    let kept_epolls = FxHashSet::from_iter(kept_epolls.values().copied());
    // Adding a displaced watch borrows its fd, and has to know what is there.
    let borrowed = FxHashSet::from_iter(epolls::displaced(image).iter().map(|watch| watch.number));
    let tables = image.tables.iter().filter_map(|table| Some((*table.processes.first()?, &table.slots)));
    let listed =
        FxHashSet::from_iter(tables.flat_map(|(process, all)| all.iter().map(move |slot| (process, slot.number))));
    let (mut calls, mut omitted) = (Calls::default(), Vec::new());
    for (index, (entry, settlement)) in (0..).zip(baseline) {
        let BaselineEntry { process, number, watch, .. } = *entry;
        if !may_contain(&changed, index) {
            if listed.contains(&(process, number)) {
                return Err(baseline::conflict(process));
            }
            let is_watched = watch.is_none_or(|watch| kept_epolls.contains(&(process, watch.epoll)));
            if *settlement == Settlement::Settled && is_watched && !borrowed.contains(&number) {
                calls.raise(process, number, watch.filter(|_| may_contain(&pending, index)));
                continue;
            }
            omitted.push(*entry);
        }
        match std::mem::replace(settlement, Settlement::Unsettled) {
            Settlement::Unsettled => continue,
            Settlement::Discarded => {}
            Settlement::Settled => {
                slots.insert((process, number), entry.key);
                calls.set_flags(entry, true);
                calls.raise(process, number, watch);
            }
        }
        if let Some(Watch { epoll, events, data }) = watch {
            epolls.entry((process, epoll)).or_default().insert(number, (events, data));
        }
    }
    baseline::expand(image, &omitted)?;
    files.resize_with(image.files.len(), || None);
    calls.run(injector)
}

/// Syscalls by job PID: the number of sockets, and their batches.
#[derive(Default)]
struct Calls(BTreeMap<u32, (usize, Vec<SyscallBatch>)>);

impl Calls {
    fn batch(&mut self, process: u32) -> &mut SyscallBatch {
        let (count, batches) = self.0.entry(process).or_default();
        let index = *count / SOCKETS_PER_BATCH;
        *count += 1;
        batches.resize_with(index + 1, SyscallBatch::new);
        &mut batches[index]
    }

    /// Sets or clears the flags that an entry lacks. An early socket has both.
    fn set_flags(&mut self, entry: &BaselineEntry, sets: bool) {
        let flags = [
            (entry.nonblocking, libc::F_SETFL, libc::O_NONBLOCK),
            (entry.close_on_exec, libc::F_SETFD, libc::FD_CLOEXEC),
        ];
        for (_, command, flag) in flags.into_iter().filter(|(has, ..)| !has) {
            let value = if sets { flag } else { 0 };
            self.batch(entry.process).require(libc::SYS_fcntl, &[entry.number.into(), command.into(), value.into()]);
        }
    }

    /// Makes an edge-triggered watch report its socket's readiness.
    fn raise(&mut self, process: u32, number: RawFd, watch: Option<Watch>) {
        if let Some(Watch { epoll, events, data }) = watch.filter(|watch| baseline::is_edge_triggered(watch.events)) {
            let batch = self.batch(process);
            let event = batch.data(&epoll_event_bytes(events, data));
            batch
                .require(libc::SYS_epoll_ctl, &[epoll.into(), libc::EPOLL_CTL_MOD.into(), number.into(), event.into()]);
        }
    }

    fn run(mut self, injector: &mut dyn SyscallInjector) -> Result<()> {
        loop {
            let next = Vec::from_iter(self.0.iter_mut().filter_map(|(process, (_, all))| Some((*process, all.pop()?))));
            if next.is_empty() {
                return Ok(());
            }
            injector.run_each(&next, SETTLING)?;
        }
    }
}
