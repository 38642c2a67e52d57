//! Installs external sockets, their epoll instances and a socket pair for the other fds in the stubs, while the job
//! still runs on the source.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::ExternalKey;
use checkpoint_model::image::descriptors::{EpollWatch, Kind, OpenFile, Slot};
use checkpoint_sandbox::inbox::Inbox;
use rustc_hash::{FxHashMap, FxHashSet};
use sys::fd::events::epoll_event_bytes;
use sys::inject::SyscallBatch;
use sys::socket::SCM_MAX_FD;
use sys::{Pid, libc};

use super::{Restorer, open_files};
use crate::job::{Process, SyscallInjector};
use crate::preview::{Early, EpollPreview, Preview};
use crate::stub_pair::PendingPair;

/// Number of watches per syscall batch, well within a batch's capacity.
const WATCHES_PER_BATCH: usize = 4096;
/// A stub with fewer free fds gets its socket pair in the pause, because the steps before that need fds too.
const FREE_FDS_MIN: u64 = 64;

/// Creates the socket pair over which a stub will receive its fds, unless it has one.
pub fn create_pair(
    early: &mut Early,
    Process { process, pid }: Process,
    injector: &mut dyn SyscallInjector,
) -> io::Result<()> {
    if early.pairs.get(&process).is_some_and(|pair| pair.pid == pid) {
        return Ok(());
    }
    let (soft_limit, _) = sys::process::limit(pid, libc::RLIMIT_NOFILE)?;
    if early.taken(process).len() as u64 + FREE_FDS_MIN > soft_limit {
        return Ok(());
    }
    let mut batch = SyscallBatch::new();
    let pending = PendingPair::new(&mut batch);
    early.pairs.insert(process, pending.finish(pid, &injector.run(process, &batch)?)?);
    Ok(())
}

/// Installs `descriptors` at the fds of the preview's slots, in order, and creates the preview's epoll instances. Fds
/// that are unavailable are skipped.
pub fn place(
    early: &mut Early,
    preview: &Preview,
    descriptors: &[OwnedFd],
    (pid, inbox): (Pid, &Inbox),
    injector: &mut dyn SyscallInjector,
) -> io::Result<()> {
    let process = preview.process;
    let (_, most) = sys::process::limit(pid, libc::RLIMIT_NOFILE)?;
    // The soft limit is set to the job's later.
    sys::process::set_limit(pid, libc::RLIMIT_NOFILE, most, most)?;
    let most = RawFd::try_from(most).unwrap_or(RawFd::MAX);
    let mut batch = SyscallBatch::new();
    // The pair may occupy fds of the preview.
    for number in early.take_pair(process, pid).into_iter().flat_map(|pair| [pair.sending, pair.receiving]) {
        batch.require(libc::SYS_close, &[number.into()]);
    }
    let mut taken = early.taken(process);
    taken.insert(inbox.number);
    let slots = preview.slots.iter().zip(descriptors);
    let mut wanted =
        Vec::from_iter(slots.filter(|((number, _), _)| (0..most).contains(number) && taken.insert(*number)));
    wanted.sort_by_key(|((number, _), _)| *number);
    let mut placed = Vec::with_capacity(wanted.len());
    for group in wanted.chunks(SCM_MAX_FD) {
        let offer = inbox.offer(&Vec::from_iter(group.iter().map(|(_, descriptor)| descriptor.as_raw_fd())))?;
        let receipt = offer.accept(&mut batch);
        let received = receipt.numbers(&injector.run(process, &std::mem::take(&mut batch))?)?;
        // They arrive at the lowest free fds. Starting with the last, each moves up to an fd that the others have left.
        for (&(&(number, key), _), received) in group.iter().zip(received).rev() {
            if received < number {
                batch.require(libc::SYS_dup3, &[received.into(), number.into(), libc::O_CLOEXEC.into()]);
            }
            if received != number {
                batch.require(libc::SYS_close, &[received.into()]);
            }
            placed.extend((received <= number).then_some(((process, number), key)));
        }
    }
    injector.run(process, &batch)?;
    early.slots.extend(placed);
    for epoll in &preview.epolls {
        let is_free = (0..most).contains(&epoll.number) && !taken.contains(&epoll.number);
        let known = early.epolls.contains_key(&(process, epoll.number));
        if known || (is_free && make_epoll(process, epoll.number, injector)?) {
            taken.insert(epoll.number);
            watch(early, process, epoll, injector)?;
        }
    }
    Ok(())
}

/// Creates an epoll instance at this fd.
fn make_epoll(process: u32, number: RawFd, injector: &mut dyn SyscallInjector) -> io::Result<bool> {
    let mut batch = SyscallBatch::new();
    let made = batch.require(libc::SYS_epoll_create1, &[libc::EPOLL_CLOEXEC.into()]);
    let made = injector.run(process, &batch)?.get(made)?;
    if RawFd::try_from(made) == Ok(number) {
        return Ok(true);
    }
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_dup3, &[made.into(), number.into(), libc::O_CLOEXEC.into()]);
    batch.require(libc::SYS_close, &[made.into()]);
    injector.run(process, &batch)?;
    Ok(true)
}

fn watch(early: &mut Early, process: u32, epoll: &EpollPreview, injector: &mut dyn SyscallInjector) -> io::Result<()> {
    let watches = early.epolls.entry((process, epoll.number)).or_default();
    let placed =
        |watch: &&(RawFd, u32, u64)| early.slots.contains_key(&(process, watch.0)) && !watches.contains_key(&watch.0);
    let new: Vec<(RawFd, u32, u64)> = epoll.watches.iter().filter(placed).copied().collect();
    for chunk in new.chunks(WATCHES_PER_BATCH) {
        let mut batch = SyscallBatch::new();
        for &(number, events, data) in chunk {
            let event = batch.data(&epoll_event_bytes(events, data));
            let arguments = [epoll.number.into(), libc::EPOLL_CTL_ADD.into(), number.into(), event.into()];
            batch.require(libc::SYS_epoll_ctl, &arguments);
        }
        injector.run(process, &batch)?;
    }
    watches.extend(new.into_iter().map(|(number, events, data)| (number, (events, data))));
    Ok(())
}

/// Returns the fds that were installed early and match the image. Appends the syscalls that correct their flags to the
/// batch.
pub(super) fn kept(restorer: &Restorer, process: u32, slots: &[Slot], batch: &mut SyscallBatch) -> FxHashSet<RawFd> {
    let mut kept = FxHashSet::default();
    for slot in slots {
        let is_epoll = restorer.kept_epolls.get(&slot.file) == Some(&(process, slot.number));
        if !is_epoll && !is_in_place(restorer, process, slot) {
            continue;
        }
        kept.insert(slot.number);
        let flags = restorer.image.files[slot.file as usize].flags & open_files::SETTABLE;
        // Early sockets are non-blocking, as nearly all are in the image.
        if flags != libc::O_NONBLOCK && !is_epoll {
            batch.require(libc::SYS_fcntl, &[slot.number.into(), libc::F_SETFL.into(), flags.into()]);
        }
        // Early fds are close-on-exec, as nearly all are in the image.
        if !slot.close_on_exec {
            batch.require(libc::SYS_fcntl, &[slot.number.into(), libc::F_SETFD.into(), 0.into()]);
        }
    }
    kept
}

fn is_in_place(restorer: &Restorer, process: u32, slot: &Slot) -> bool {
    let file = &restorer.image.files[slot.file as usize];
    let Kind::External(key) = file.kind else { return false };
    is_simple(file)
        && restorer.early.slots.get(&(process, slot.number)) == Some(&key)
        && restorer.files[slot.file as usize].is_none()
}

fn is_simple(file: &OpenFile) -> bool {
    file.owner.is_none() && file.flags & libc::O_ASYNC == 0
}

/// Finds the early epoll instances that match the image. Maps each file index to its job PID and fd.
pub(super) fn kept_epolls(restorer: &Restorer) -> FxHashMap<u32, (u32, RawFd)> {
    let mut kept = FxHashMap::default();
    if restorer.early.epolls.is_empty() {
        return kept;
    }
    for table in &restorer.image.tables {
        let process = table.processes.first().copied().unwrap_or_default();
        for slot in &table.slots {
            let file = &restorer.image.files[slot.file as usize];
            let Kind::Epoll { watches } = &file.kind else { continue };
            let is_plain = is_simple(file) && file.flags & open_files::SETTABLE == 0;
            let place = (process, slot.number);
            // Restoring a disarmed watch consumes the instance's events.
            let loses_edges = watches.iter().any(EpollWatch::has_fired) && restorer.early.has_edge_triggered(place);
            if is_plain && !loses_edges && restorer.early.epolls.contains_key(&place) {
                kept.entry(slot.file).or_insert(place);
            }
        }
    }
    kept
}

/// Compares the early epoll watches with the image. Returns the matching ones, by epoll file index and fd, and for each
/// process a batch that removes the rest.
pub(super) fn reconcile_watches(restorer: &Restorer) -> (FxHashSet<(u32, RawFd)>, FxHashMap<u32, SyscallBatch>) {
    let mut matching = FxHashSet::default();
    let mut removals: FxHashMap<u32, SyscallBatch> = FxHashMap::default();
    for (&index, &(process, epoll)) in &restorer.kept_epolls {
        let place = (process, epoll);
        let (Some(early), Kind::Epoll { watches }) =
            (restorer.early.epolls.get(&place), &restorer.image.files[index as usize].kind)
        else {
            continue;
        };
        let tables = &restorer.image.tables;
        let Some(table) = tables.iter().find(|table| table.processes.first() == Some(&process)) else { continue };
        let is_matching = |watch: &&EpollWatch| {
            let same = early.get(&watch.number) == Some(&(watch.events, watch.data));
            let slot = table.slots.binary_search_by_key(&watch.number, |slot| slot.number).ok();
            let slot = slot.map(|at| &table.slots[at]).filter(|slot| slot.file == watch.file);
            same && slot.is_some_and(|slot| is_in_place(restorer, process, slot))
        };
        let before = matching.len();
        matching.reserve(watches.len());
        matching.extend(watches.iter().filter(is_matching).map(|watch| (index, watch.number)));
        if matching.len() - before == early.len() {
            continue;
        }
        for &number in early.keys().filter(|&&number| !matching.contains(&(index, number))) {
            let arguments = [epoll.into(), libc::EPOLL_CTL_DEL.into(), number.into(), 0.into()];
            removals.entry(process).or_default().require(libc::SYS_epoll_ctl, &arguments);
        }
    }
    (matching, removals)
}

/// Duplicates the early files that the image has at another fd, or at several, before their fds are overwritten.
pub(super) fn fetch_misplaced(restorer: &mut Restorer, uses: &[u32]) -> Result<()> {
    for (&index, &place) in restorer.kept_epolls.iter().filter(|(index, _)| uses[**index as usize] > 1) {
        let fd = fetch(restorer, place).map_err(|error| Error::system("adopting an epoll", error))?;
        restorer.files[index as usize] = Some(fd);
    }
    if restorer.early.slots.is_empty() {
        return Ok(());
    }
    let mut in_place = FxHashSet::default();
    for table in &restorer.image.tables {
        let process = table.processes.first().copied().unwrap_or_default();
        in_place.extend(table.slots.iter().filter(|slot| is_in_place(restorer, process, slot)).map(|slot| slot.file));
    }
    let is_settled =
        |index: usize| uses[index] == 1 && u32::try_from(index).is_ok_and(|index| in_place.contains(&index));
    let unsettled: FxHashMap<ExternalKey, usize> = restorer
        .image
        .files
        .iter()
        .enumerate()
        .filter(|(index, _)| !is_settled(*index))
        .filter_map(|(index, file)| match file.kind {
            Kind::External(key) => Some((key, index)),
            _ => None,
        })
        .collect();
    if unsettled.is_empty() {
        return Ok(());
    }
    let misplaced: Vec<((u32, RawFd), ExternalKey, usize)> = restorer
        .early
        .slots
        .iter()
        .filter_map(|(place, key)| unsettled.get(key).map(|index| (*place, *key, *index)))
        .collect();
    for (place, key, index) in misplaced {
        let fd = fetch(restorer, place)
            .and_then(|fd| open_files::finish(restorer, &restorer.image.files[index], &fd).map(|()| fd))
            .map_err(|error| Error::system(format!("adopting {key:?}"), error))?;
        restorer.files[index] = Some(fd);
    }
    Ok(())
}

fn fetch(restorer: &Restorer, (process, number): (u32, RawFd)) -> io::Result<OwnedFd> {
    let pid = open_files::pid_of(restorer, process).ok_or(io::ErrorKind::NotFound)?;
    sys::process::fetch_descriptor(pid, number)
}
