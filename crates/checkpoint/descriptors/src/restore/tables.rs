//! Fills the descriptor tables of the stubs.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::ExternalKey;
use checkpoint_model::image::descriptors::Kind;
use checkpoint_sandbox::inbox::Receipt;
use rustc_hash::FxHashMap;
use sys::inject::{Results, SyscallBatch};
use sys::socket::SCM_MAX_FD;
use sys::{fd, libc};

use super::channel::Channel;
use super::{Externals, Restorer, early, open_files};
use crate::job::SyscallInjector;
use crate::stub_pair::{PendingPair, StubPair};

const PLACING: &str = "installing its descriptors";
/// Gaps of up to this many fds are filled with placeholders, which are closed afterwards.
const SMALL_GAP: RawFd = 64;

fn failed(process: u32, error: io::Error) -> Error {
    Error::process(process, PLACING, error)
}

/// Sent messages, each with the fd numbers that the stub must receive.
type Messages = Vec<(Receipt, Vec<RawFd>)>;

/// The fds being sent to one table.
struct Filling<'a> {
    channel: &'a Channel,
    batch: SyscallBatch,
    messages: Messages,
    /// The next message's fds: the local fd, the fd in the stub, and FD_CLOEXEC.
    gathered: Vec<(RawFd, RawFd, bool)>,
}

impl Filling<'_> {
    /// Sends the gathered fds. The local copies can be closed afterwards.
    fn flush(&mut self) -> io::Result<()> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let gathered = std::mem::take(&mut self.gathered);
        let descriptors: Vec<RawFd> = gathered.iter().map(|(descriptor, ..)| *descriptor).collect();
        // MSG_CMSG_CLOEXEC sets the more common value for the whole message; the exceptions are corrected individually.
        let marked = gathered.iter().filter(|(.., close_on_exec)| *close_on_exec).count();
        let mostly = marked * 2 > gathered.len();
        let message = self.channel.send(&descriptors, mostly, &mut self.batch)?;
        for &(_, number, close_on_exec) in gathered.iter().filter(|(.., close_on_exec)| *close_on_exec != mostly) {
            let flag = if close_on_exec { libc::FD_CLOEXEC } else { 0 };
            self.batch.require(libc::SYS_fcntl, &[number.into(), libc::F_SETFD.into(), flag.into()]);
        }
        self.messages.push((message, gathered.iter().map(|(_, number, _)| *number).collect()));
        Ok(())
    }
}

/// Fills all fd tables in parallel, once all batches in `first` have run. `uses` counts the remaining references to each
/// file, whose local fd is closed at zero. `then` may append syscalls to the batch that fills the table with this index.
pub(super) fn place(
    restorer: &mut Restorer,
    first: FxHashMap<u32, SyscallBatch>,
    then: &dyn Fn(usize, &Channel, &mut SyscallBatch),
    uses: &mut [u32],
    injector: &mut dyn SyscallInjector,
    externals: &mut Externals<'_>,
) -> Result<Vec<Channel>> {
    let pairs = socket_pairs(restorer, first, injector)?;
    let filler = fd::events::eventfd(0, false).map_err(|error| Error::system("creating an eventfd", error))?;
    let (mut channels, mut receipts, mut messages) = (Vec::new(), Vec::new(), Vec::new());
    for (index, pair) in pairs.into_iter().enumerate() {
        let (channel, mut batch, sent) = send(restorer, index, pair, &filler, uses, externals)?;
        then(index, &channel, &mut batch);
        receipts.push((channel.process, batch));
        channels.push(channel);
        messages.push(sent);
    }
    for ((channel, messages), results) in channels.iter().zip(messages).zip(injector.run_each(&receipts, PLACING)?) {
        for (message, expected) in messages {
            if message.numbers(&results).map_err(|error| failed(channel.process, error))? != expected {
                return Err(failed(
                    channel.process,
                    io::Error::other("descriptors were received with unexpected numbers"),
                ));
            }
        }
    }
    Ok(channels)
}

/// Runs the batches in `first`, and returns the socket pair of each table. A stub that has an early pair and no such
/// batch doesn't run.
fn socket_pairs(
    restorer: &mut Restorer,
    mut first: FxHashMap<u32, SyscallBatch>,
    injector: &mut dyn SyscallInjector,
) -> Result<Vec<StubPair>> {
    enum Pair {
        Early(StubPair),
        Pending(sys::Pid, PendingPair),
    }
    let (mut batches, mut pairs) = (Vec::new(), Vec::new());
    for table in &restorer.image.tables {
        let process = table.processes.first().copied().unwrap_or_default();
        let pid = open_files::pid_of(restorer, process);
        let pid = pid.ok_or_else(|| Error::Image(format!("process {process} has no stub")))?;
        let mut batch = first.remove(&process).unwrap_or_default();
        pairs.push(match restorer.early.take_pair(process, pid) {
            Some(pair) => Pair::Early(pair),
            None => Pair::Pending(pid, PendingPair::new(&mut batch)),
        });
        batches.push((process, batch));
    }
    let results = injector.run_each(&batches, PLACING)?;
    let finish = |((pair, (process, _)), results): ((Pair, &(u32, _)), Results)| match pair {
        Pair::Early(pair) => Ok(pair),
        Pair::Pending(pid, pending) => pending.finish(pid, &results).map_err(|error| failed(*process, error)),
    };
    pairs.into_iter().zip(&batches).zip(results).map(finish).collect()
}

/// Sends the fds of one table, and returns the batch that receives them. `filler` is the placeholder for gaps.
fn send(
    restorer: &mut Restorer,
    index: usize,
    pair: StubPair,
    filler: &OwnedFd,
    uses: &mut [u32],
    externals: &mut Externals<'_>,
) -> Result<(Channel, SyscallBatch, Messages)> {
    let slots = restorer.image.tables[index].slots.clone();
    let process = restorer.image.tables[index].processes.first().copied().unwrap_or_default();
    let failed = |error| failed(process, error);
    let mut occupied = Vec::from_iter(restorer.early.settled(process));
    let mut batch = SyscallBatch::new();
    let mut kept = early::kept(restorer, process, &slots, &mut batch);
    kept.extend(&occupied);
    occupied.extend(slots.iter().map(|slot| slot.number));
    occupied.sort();
    let channel = Channel::open(process, &occupied, &kept, &mut batch, pair).map_err(failed)?;

    let mut filling = Filling { channel: &channel, batch, messages: Vec::new(), gathered: Vec::new() };
    let mut to_close: Vec<(RawFd, RawFd)> = Vec::new();
    // Files whose local fd can be released once the message has been sent.
    let mut sent: Vec<u32> = Vec::new();
    let mut next: RawFd = 0;
    // Fds after a large gap are received into the gap, then moved with dup3(2).
    let mut moves: Vec<(RawFd, RawFd, bool)> = Vec::new();
    // The end of the first large gap, from where fds may be in use.
    let mut gap_end = None;
    let skip_taken = |next: &mut RawFd| {
        while *next == channel.number || kept.contains(next) {
            *next += 1;
        }
    };
    let mut slots = slots.into_iter().filter(|slot| !kept.contains(&slot.number)).peekable();
    while let Some(slot) = slots.next() {
        let descriptor = fetch(restorer, slot.file as usize, externals)?;
        skip_taken(&mut next);
        if moves.is_empty() && slot.number - next <= SMALL_GAP {
            while next < slot.number {
                filling.gathered.push((filler.as_raw_fd(), next, true));
                to_close.push((next, next));
                next += 1;
                skip_taken(&mut next);
                if filling.gathered.len() == SCM_MAX_FD {
                    filling.flush().map_err(failed)?;
                }
            }
            filling.gathered.push((descriptor, slot.number, slot.close_on_exec));
            next = slot.number + 1;
        } else {
            let mut lowest = moves.last().map_or(next, |(number, ..)| number + 1);
            skip_taken(&mut lowest);
            if moves.is_empty() {
                filling.flush().map_err(failed)?;
            }
            filling.gathered.push((descriptor, lowest, true));
            moves.push((lowest, slot.number, slot.close_on_exec));
            gap_end.get_or_insert(slot.number);
        }
        sent.push(slot.file);
        let group_is_full = moves.last().zip(gap_end).is_some_and(|((number, ..), gap_end)| {
            let mut reached = number + 1;
            skip_taken(&mut reached);
            reached + 1 >= gap_end
        });
        if filling.gathered.len() == SCM_MAX_FD || group_is_full || slots.peek().is_none() {
            filling.flush().map_err(failed)?;
            for (number, target, close_on_exec) in moves.drain(..) {
                let flags = if close_on_exec { libc::O_CLOEXEC } else { 0 };
                filling.batch.require(libc::SYS_dup3, &[number.into(), target.into(), flags.into()]);
                filling.batch.require(libc::SYS_close, &[number.into()]);
            }
            for file in sent.drain(..) {
                release(restorer, file as usize, uses);
            }
        }
    }
    let Filling { mut batch, messages, .. } = filling;
    for (first, last) in join(to_close) {
        batch.require(libc::SYS_close_range, &[first.into(), last.into(), 0.into()]);
    }
    Ok((channel, batch, messages))
}

/// Merges adjacent ranges.
fn join(ranges: Vec<(RawFd, RawFd)>) -> Vec<(RawFd, RawFd)> {
    let mut joined: Vec<(RawFd, RawFd)> = Vec::new();
    for (first, last) in ranges {
        match joined.last_mut() {
            Some((_, end)) if *end + 1 == first => *end = last,
            _ => joined.push((first, last)),
        }
    }
    joined
}

/// Returns the local fd of a file, fetching it from the caller if it is external.
pub(super) fn fetch(restorer: &mut Restorer, index: usize, externals: &mut Externals<'_>) -> Result<RawFd> {
    if let Some(fd) = &restorer.files[index] {
        return Ok(fd.as_raw_fd());
    }
    let Kind::External(key) = restorer.image.files[index].kind else {
        return Err(Error::Image("a required open file wasn't created".into()));
    };
    let fd = fetch_external(restorer, index, key, externals)
        .map_err(|error| Error::system(format!("adopting {key:?}"), error))?;
    open_files::finish(restorer, &restorer.image.files[index], &fd)
        .map_err(|error| Error::system(format!("setting the flags of {key:?}"), error))?;
    let number = fd.as_raw_fd();
    restorer.files[index] = Some(fd);
    Ok(number)
}

/// Fetches an external file. The caller provides each stream only once; further open files of the same stream, or with
/// another access mode, are reopened from it.
fn fetch_external(
    restorer: &mut Restorer,
    index: usize,
    key: ExternalKey,
    externals: &mut Externals<'_>,
) -> io::Result<OwnedFd> {
    if matches!(key, ExternalKey::Socket(_)) {
        return externals(key);
    }
    let mode = restorer.image.files[index].flags & libc::O_ACCMODE;
    // O_NONBLOCK avoids blocking on a pipe whose other end is closed. The status flags are restored later.
    let again = |end: &OwnedFd| fd::reopen(end.as_fd(), mode | libc::O_NONBLOCK);
    if let Some(end) = restorer.streams.get(&key) {
        return again(end);
    }
    let end = externals(key)?;
    let fd = if fd::status_flags(end.as_fd())? & libc::O_ACCMODE == mode { end.try_clone()? } else { again(&end)? };
    restorer.streams.insert(key, end);
    Ok(fd)
}

fn release(restorer: &mut Restorer, index: usize, uses: &mut [u32]) {
    uses[index] = uses[index].saturating_sub(1);
    if uses[index] == 0 {
        restorer.files[index] = None;
    }
}
