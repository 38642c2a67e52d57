//! Restores epoll interest lists by injecting epoll_ctl(2) calls.
//!
//! The kernel records the fd with which a file is added, so the call must come from a process in which that fd refers
//! to the file. If the fd has been closed or reused, the file is temporarily installed there.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::RawFd;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::{EpollWatch, Kind, Slot, TreeDescriptors};
use rustc_hash::FxHashSet;
use sys::fd::events::epoll_event_bytes;
use sys::inject::{Argument, SyscallBatch};
use sys::libc;

use super::channel::Channel;
use super::tables::fetch;
use super::{Externals, Restorer};
use crate::job::SyscallInjector;
use crate::kinds::index32;

const FILLING: &str = "restoring its epoll watches";

/// One watch that a process adds.
#[derive(Clone, Copy)]
struct Addition {
    /// The epoll instance's fd in that process.
    epoll: RawFd,
    watch: EpollWatch,
}

/// Lists the fd tables that contain an epoll instance, each with its fd.
fn places(image: &TreeDescriptors, epoll: usize) -> Vec<(usize, RawFd)> {
    let slot = |table: usize| image.tables[table].slots.iter().find(|slot| slot.file as usize == epoll);
    (0..image.tables.len()).filter_map(|table| Some((table, slot(table)?.number))).collect()
}

fn slot_of(slots: &[Slot], number: RawFd) -> Option<&Slot> {
    slots.binary_search_by_key(&number, |slot| slot.number).ok().map(|at| &slots[at])
}

/// Watches by the process that adds them.
#[derive(Default)]
pub(super) struct Assignment {
    /// Watches whose fd still refers to the watched file, by table index.
    straight: BTreeMap<usize, Vec<Addition>>,
    /// Watches whose fd has been closed or reused, each with its table index.
    displaced: Vec<(usize, Addition)>,
    /// Watches of instances that are in flight and in no table, each with the index of the instance's file.
    in_flight: Vec<(usize, EpollWatch)>,
}

impl Assignment {
    /// Whether each table's watches fit into one batch, and needn't wait for any other. [`Assignment::complete_table`]
    /// then replaces [`fill`].
    pub(super) fn is_plain(&self) -> bool {
        let is_plain =
            |all: &Vec<Addition>| all.len() <= WATCHES_PER_BATCH && !all.iter().any(|it| it.watch.has_fired());
        self.displaced.is_empty() && self.in_flight.is_empty() && self.straight.values().all(is_plain)
    }

    /// Appends the syscalls that add a filled table's watches and close its channel.
    pub(super) fn complete_table(&self, table: usize, channel: &Channel, batch: &mut SyscallBatch) {
        batch.append(&add(self.straight.get(&table).map_or(&[], Vec::as_slice)));
        channel.close(batch);
    }
}

/// Assigns all watches except those in `watched`, which are identified by epoll file index and fd.
pub(super) fn assign(image: &TreeDescriptors, watched: &FxHashSet<(u32, RawFd)>) -> Assignment {
    let Assignment { mut straight, mut displaced, mut in_flight } = Assignment::default();
    for (index, file) in image.files.iter().enumerate() {
        let Kind::Epoll { watches } = &file.kind else { continue };
        let places = places(image, index);
        for &watch in watches {
            let fits = |(table, _): &&(usize, RawFd)| {
                slot_of(&image.tables[*table].slots, watch.number).is_some_and(|slot| slot.file == watch.file)
            };
            match (places.iter().find(fits), places.first()) {
                (Some(_), _) if watched.contains(&(index32(index), watch.number)) => {}
                (Some(&(table, epoll)), _) => straight.entry(table).or_default().push(Addition { epoll, watch }),
                (None, Some(&(table, epoll))) => displaced.push((table, Addition { epoll, watch })),
                (None, None) => in_flight.push((index, watch)),
            }
        }
    }
    Assignment { straight, displaced, in_flight }
}

/// Lists the watches whose file must be installed in a process temporarily.
pub(super) fn displaced(image: &TreeDescriptors) -> Vec<EpollWatch> {
    let Assignment { straight: _, displaced, in_flight } = assign(image, &FxHashSet::default());
    let displaced = displaced.into_iter().map(|(_, addition)| addition.watch);
    displaced.chain(in_flight.into_iter().map(|(_, watch)| watch)).collect()
}

/// Adds all missing watches, then closes the channels. All fd tables must be complete.
pub(super) fn fill(
    restorer: &mut Restorer,
    channels: &[Channel],
    Assignment { straight, displaced, in_flight }: Assignment,
    injector: &mut dyn SyscallInjector,
    externals: &mut Externals<'_>,
) -> Result<()> {
    let mut live: Vec<Vec<Addition>> = vec![Vec::new(); channels.len()];
    for (table, additions) in straight {
        let process = channels[table].process;
        let spent: Vec<Addition>;
        (spent, live[table]) = additions.into_iter().partition(|addition| addition.watch.has_fired());
        add_fired(process, &spent, injector).map_err(|error| failed(process, error))?;
    }
    for (table, addition) in displaced {
        fetch(restorer, addition.watch.file as usize, externals)?;
        let process = channels[table].process;
        add_displaced(restorer, table, &channels[table], addition, injector).map_err(|error| failed(process, error))?;
    }
    for (epoll, watch) in in_flight {
        fetch(restorer, watch.file as usize, externals)?;
        let channel = channels
            .first()
            .ok_or_else(|| Error::Image("an epoll instance is in flight, but there is no process".into()))?;
        add_in_flight(restorer, channel, epoll, watch, injector).map_err(|error| failed(channel.process, error))?;
    }
    let mut last = Vec::with_capacity(channels.len());
    for (channel, live) in channels.iter().zip(live) {
        let mut parts = live.chunks(WATCHES_PER_BATCH).map(add);
        let mut batch = parts.next_back().unwrap_or_default();
        for batch in parts {
            injector.run(channel.process, &batch).map_err(|error| failed(channel.process, error))?;
        }
        channel.close(&mut batch);
        last.push((channel.process, batch));
    }
    injector.run_each(&last, FILLING).map(drop)
}

fn failed(process: u32, error: io::Error) -> Error {
    Error::process(process, FILLING, error)
}

fn control(batch: &mut SyscallBatch, operation: i32, addition: &Addition, number: Argument, events: u32) {
    let event = batch.data(&epoll_event_bytes(events, addition.watch.data));
    batch.require(libc::SYS_epoll_ctl, &[addition.epoll.into(), operation.into(), number, event.into()]);
}

/// Number of watches per syscall batch, well within a batch's capacity.
const WATCHES_PER_BATCH: usize = 4096;

fn add(additions: &[Addition]) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    for addition in additions {
        control(&mut batch, libc::EPOLL_CTL_ADD, addition, addition.watch.number.into(), addition.watch.events);
    }
    batch
}

/// Restores EPOLLONESHOT watches that have fired and are disarmed. Adding a watch always arms it, at least for EPOLLERR
/// and EPOLLHUP. So each is added for events that are probably ready, and the resulting event is consumed. A watch that
/// isn't ready stays armed for EPOLLERR and EPOLLHUP.
fn add_fired(process: u32, spent: &[Addition], injector: &mut dyn SyscallInjector) -> io::Result<()> {
    const MAX_EVENTS: usize = 64;
    // `struct epoll_event` has 12 bytes.
    const ROOM: usize = MAX_EVENTS * 12;
    let ready = (libc::EPOLLIN | libc::EPOLLOUT).cast_unsigned();
    for additions in spent.chunks(MAX_EVENTS) {
        let mut batch = SyscallBatch::new();
        for addition in additions {
            control(
                &mut batch,
                libc::EPOLL_CTL_ADD,
                addition,
                addition.watch.number.into(),
                addition.watch.events | ready,
            );
        }
        let epolls: FxHashSet<RawFd> = additions.iter().map(|addition| addition.epoll).collect();
        let mut waits = Vec::new();
        for epoll in epolls {
            let events = batch.reserve(ROOM);
            let arguments = [epoll.into(), events.into(), MAX_EVENTS.into(), 0.into()];
            waits.push((epoll, events, batch.require(libc::SYS_epoll_wait, &arguments)));
        }
        let results = injector.run(process, &batch)?;
        let mut fired: FxHashSet<(RawFd, u64)> = FxHashSet::default();
        for (epoll, events, call) in waits {
            let count = usize::try_from(results.get(call)?).unwrap_or(0).min(MAX_EVENTS);
            for event in results.data(events, count * 12).as_chunks::<12>().0 {
                fired.insert((epoll, u64::from_ne_bytes(std::array::from_fn(|at| event[4 + at]))));
            }
        }
        let mut batch = SyscallBatch::new();
        for addition in additions.iter().filter(|addition| !fired.contains(&(addition.epoll, addition.watch.data))) {
            control(&mut batch, libc::EPOLL_CTL_MOD, addition, addition.watch.number.into(), addition.watch.events);
        }
        if !batch.is_empty() {
            injector.run(process, &batch)?;
        }
    }
    Ok(())
}

/// Adds a watch to an epoll instance in flight, by temporarily passing the instance to the first process.
fn add_in_flight(
    restorer: &Restorer,
    channel: &Channel,
    epoll: usize,
    watch: EpollWatch,
    injector: &mut dyn SyscallInjector,
) -> io::Result<()> {
    let instance =
        restorer.files[epoll].as_ref().ok_or_else(|| io::Error::other("an epoll instance wasn't created"))?;
    let close = |number: RawFd, injector: &mut dyn SyscallInjector| {
        let mut batch = SyscallBatch::new();
        batch.require(libc::SYS_close, &[number.into()]);
        injector.run(channel.process, &batch).map(drop)
    };
    let mut epoll = channel.import(instance, injector)?;
    if epoll == watch.number {
        epoll = channel.import(instance, injector)?;
        close(watch.number, injector)?;
    }
    add_displaced(restorer, 0, channel, Addition { epoll, watch }, injector)?;
    close(epoll, injector)
}

fn add_displaced(
    restorer: &Restorer,
    table: usize,
    channel: &Channel,
    addition: Addition,
    injector: &mut dyn SyscallInjector,
) -> io::Result<()> {
    let file = restorer.files[addition.watch.file as usize].as_ref();
    let imported = channel.import(file.ok_or_else(|| io::Error::other("a watched file wasn't created"))?, injector)?;
    let number = addition.watch.number;
    // If the fd is in use, whether it is close-on-exec.
    let present = slot_of(&restorer.image.tables[table].slots, number).map(|slot| slot.close_on_exec);
    let present = present.or((number == channel.number).then_some(true));
    let mut batch = SyscallBatch::new();
    if imported == number {
        control(&mut batch, libc::EPOLL_CTL_ADD, &addition, number.into(), addition.watch.events);
        batch.require(libc::SYS_close, &[imported.into()]);
        return injector.run(channel.process, &batch).map(drop);
    }
    let saved =
        present.map(|_| batch.require(libc::SYS_fcntl, &[number.into(), libc::F_DUPFD_CLOEXEC.into(), 0.into()]));
    batch.require(libc::SYS_dup3, &[imported.into(), number.into(), libc::O_CLOEXEC.into()]);
    control(&mut batch, libc::EPOLL_CTL_ADD, &addition, number.into(), addition.watch.events);
    match (saved, present) {
        (Some(saved), Some(close_on_exec)) => {
            let flags = if close_on_exec { libc::O_CLOEXEC } else { 0 };
            batch.require(libc::SYS_dup3, &[saved.into(), number.into(), flags.into()]);
            batch.require(libc::SYS_close, &[saved.into()]);
        }
        _ => {
            batch.require(libc::SYS_close, &[number.into()]);
        }
    }
    batch.require(libc::SYS_close, &[imported.into()]);
    injector.run(channel.process, &batch).map(drop)
}
