//! Makes an image of the kernel's sockets, by importing them into a stack that never runs, the *mirror*. The image is
//! then that of the user-space stack, so either engine can restore it.
//!
//! # The problem
//!
//! Stopping a job doesn't stop its kernel sockets. They still receive, acknowledge and retransmit. Suppose that a
//! socket is read with 1000 bytes received, and then acknowledges 500 more. The peer discards those bytes. The restored
//! socket waits for them, the peer can't send them again, and the connection hangs.
//!
//! `TCP_REPAIR` would read a socket through its fd, so it can't reach the connections in an accept queue or those that
//! the program has closed. It also changes the socket, which an abort would have to undo.
//!
//! # The rule
//!
//! The sockets are only read, with eBPF, and their output is [held](KernelTcp::park) from before the first read. A
//! socket may still change afterwards, but no peer learns of it, so no peer has seen a later state than the image's. To
//! a peer, anything that the image lacks is a lost packet. An abort only releases the packets.
//!
//! Input is held too, but another CPU may already be delivering a packet, so one pass over the sockets can still be
//! inconsistent. For example, a handshake completes, and the iterator skips an unrelated connection in the same hash
//! bucket, which the image would then lack. [`KernelTcp::read`] therefore checks that
//!
//! * it has found as many sockets as the kernel counts,
//! * each connection that waits to be accepted is in the queue of a listener, and
//! * a socket's options haven't changed while they were read.
//!
//! If a check fails, all sockets are read again, up to [`ATTEMPTS`] times.
//!
//! Idle connections are sent during pre-copy. The pause compares the whole [`Record`] of each with the one that was
//! sent, so it needn't know what could have changed one. A target with this engine gets the active connections too, without
//! their data, and then only their [`Progress`].

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use api::sockets::SocketKey;
use netstack::portable::{Connection, Endpoint};
use netstack::{Instant, SocketId, Stack, StackImage, State};
use rustc_hash::{FxHashMap, FxHashSet};
use sys::net::kernel_tcp::{Record, Role};

use super::descriptors::Descriptors;
use super::{KernelTcp, decode, obstacles, progress, queues};
use crate::bridge::options::kernel_options::SocketOptions;
use crate::bridge::{BridgeImage, Connect, Family, ProgramSocket, Progress, SocketImage};
use crate::freeze::Freeze;
use crate::image::preview::{NetPreview, Recipient};
use crate::queues::Ledger;

const ATTEMPTS: usize = 8;

/// The source's state during a migration.
pub(super) struct Precopy {
    mirror: Stack,
    /// The connections that the target may get early, by inode.
    early: FxHashMap<u64, Candidate>,
    /// By [`Record::options`].
    options: FxHashMap<u128, Arc<SocketOptions>>,
}

struct Candidate {
    /// Its state at the start.
    record: Record,
    is_idle: bool,
    may_progress: bool,
    /// Its ID in the mirror, once it is sent.
    sent: Option<SocketId>,
}

#[derive(Default)]
struct Sockets {
    /// The sockets that the image omits, of which some have made progress.
    unchanged: Vec<SocketKey>,
    progress: Vec<Progress>,
    held: Vec<ProgramSocket>,
    unowned: Vec<Connection>,
    in_flight: FxHashSet<u64>,
}

fn inconsistent() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "the sockets keep changing")
}

impl Precopy {
    fn new(stack: &Stack) -> Precopy {
        Precopy { mirror: stack.sibling(), early: FxHashMap::default(), options: FxHashMap::default() }
    }
}

impl Candidate {
    fn is_current(&self, record: &Record) -> bool {
        self.is_idle && self.sent.is_some() && self.record == *record
    }

    fn progresses_to(&self, record: &Record) -> bool {
        self.may_progress && self.sent.is_some() && progress::follows(&self.record, record)
    }
}

impl KernelTcp {
    /// Begins a pre-copy. The pause dumps every socket that isn't listed now, and reports errors.
    pub(crate) fn begin_precopy(&mut self, recipient: Recipient, stack: &Stack) {
        let records = self.inspector.sockets().unwrap_or_default();
        self.offsets.refresh();
        let own = FxHashSet::from_iter(records.iter().map(|record| record.local.ip()));
        let candidate = |record: Record| {
            let (Role::Open(inode), at) = (record.role, &record.variables) else { return None };
            let is_empty = decode::queued(&record) == (0, 0) && at.rcv_wup == at.rcv_nxt;
            let is_idle = decode::state(&record) == State::Established && is_empty && !at.is_read_shut;
            // Offsets apply only on `eth0`, and to one local address of each family.
            let is_remote = stack.config().addresses.contains(&record.local.ip()) && !own.contains(&record.remote.ip());
            let may_progress = recipient == Recipient::KernelEngine && is_remote && progress::is_ordinary(&record);
            (is_idle || may_progress).then_some((inode, Candidate { record, is_idle, may_progress, sent: None }))
        };
        self.precopy =
            Some(Precopy { early: records.into_iter().filter_map(candidate).collect(), ..Precopy::new(stack) });
    }

    /// The images of the connections among `keys` that the target gets early.
    pub(crate) fn precopy(&mut self, keys: &[SocketKey], stack: &Stack, now: Instant) -> NetPreview {
        let (now_ms, mut precopy) = (decode::clock_ms(), self.precopy.take().unwrap_or_else(|| Precopy::new(stack)));
        let mut preview = NetPreview { clock: Some(stack.own_time(now)), ..NetPreview::default() };
        for key in keys {
            let Some(Candidate { record, sent: sent @ None, .. }) = precopy.early.get_mut(&key.0) else { continue };
            let Ok(options) = self.options(record, &self.descriptors, &mut precopy.options) else { continue };
            let (reader, empty) = ((&self.inspector, &self.offsets), progress::without_queues(record));
            let Ok(connection) = decode::connection(reader, &empty, now_ms, None) else { continue };
            let image = SocketImage::import(
                held(*key, record, options, Endpoint::Connection(connection)),
                &mut precopy.mirror,
                now,
            );
            *sent = image.id();
            preview.stack.extend(sent.and_then(|id| precopy.mirror.precopy(id)));
            preview.sockets.push(image);
        }
        self.precopy = Some(precopy);
        preview
    }

    /// The connections that the target doesn't have as they are.
    pub(crate) fn changed_connections(&self) -> Vec<Record> {
        let is_sent = |record: &Record| match (record.role, &self.precopy) {
            (Role::Open(inode), Some(precopy)) => precopy.early.get(&inode).is_some_and(|it| it.is_current(record)),
            _ => false,
        };
        self.records().filter(|record| record.remote.port() != 0 && !is_sent(record)).collect()
    }

    /// Updates the target's copies of the queues of a socket that was listed some time ago.
    pub(crate) fn copy_queues(&self, listed: &Record, ledger: &mut Ledger) {
        if decode::queued(listed) != (0, 0)
            && let Ok(record) = self.inspector.socket(listed.address)
            && (record.local, record.remote) == (listed.local, listed.remote)
        {
            let (unread, written) = decode::queued(&record);
            queues::copy_unread(&self.inspector, &record, unread, ledger);
            queues::copy_written(&self.inspector, &record, written, ledger);
        }
    }

    /// Adds the sockets to `bridge`, and returns their stack's image. `stack` is the pump's. The descriptors must have been scanned since the job stopped.
    pub(crate) fn freeze(
        &mut self,
        freeze: &mut Freeze,
        stack: &Stack,
        bridge: &mut BridgeImage,
        now: Instant,
    ) -> io::Result<StackImage> {
        if let Some(obstacle) = obstacles::of_sysctls()? {
            return Err(io::Error::other(obstacle.to_string()));
        }
        self.offsets.refresh();
        let (now_ms, changed_only) = (decode::clock_ms(), freeze.changed_only);
        let mut precopy = self.precopy.take().filter(|_| changed_only).unwrap_or_else(|| Precopy::new(stack));
        let mut attempts = (0..ATTEMPTS).map(|_| self.read(&self.descriptors, &mut precopy, now_ms, freeze));
        let read = attempts.find(|read| !matches!(read, Err(error) if error.kind() == io::ErrorKind::Interrupted));
        let Sockets { mut unchanged, progress, held, unowned, in_flight } = read.ok_or_else(inconsistent)??;
        self.descriptors.in_flight.get_or_init(|| in_flight);

        let Precopy { mirror, early, .. } = &mut precopy;
        unchanged.sort_unstable();
        let outdated = early.iter().filter(|(inode, _)| unchanged.binary_search(&SocketKey(**inode)).is_err());
        outdated.filter_map(|(_, it)| it.sent).for_each(|id| mirror.discard(id));
        let import = |socket| freeze.check_time().map(|()| SocketImage::import(socket, mirror, now));
        bridge.set_sockets(held.into_iter().map(import).collect::<io::Result<_>>()?, unchanged);
        bridge.progress = progress;
        unowned.iter().for_each(|connection| mirror.import_unowned(now, connection));
        self.cookies.last_sent().into_iter().for_each(|sent_at| mirror.expect_cookies(sent_at));
        mirror.copy_unowned(stack);
        let image = freeze.image_of(mirror, now)?;
        // Freeing thousands of sockets can wait for the end of the pause.
        self.spent = Some(precopy);
        Ok(image)
    }

    fn read(
        &self,
        descriptors: &Descriptors,
        precopy: &mut Precopy,
        now_ms: u64,
        freeze: &mut Freeze,
    ) -> io::Result<Sockets> {
        let mut records = self.inspector.sockets()?;
        // The iterator may skip a socket when it resumes in a hash bucket that has changed.
        if records.iter().filter(|record| !matches!(record.role, Role::Request | Role::Remnant)).count()
            != count_hashed()?
        {
            return Err(inconsistent());
        }
        let listed: FxHashSet<_> = records.iter().map(|record| record.address).collect();
        for (.., closed) in descriptors.tcp.values().filter(|(.., address)| !listed.contains(address)) {
            records.push(self.inspector.socket(*closed)?);
        }
        let queued = records.iter().filter(|record| record.role == Role::Queued);
        let mut queued: FxHashMap<_, _> = queued.map(|record| (record.address, record.clone())).collect();
        let mut connection = |record: &Record| {
            freeze.check_time()?;
            decode::connection((&self.inspector, &self.offsets), record, now_ms, freeze.ledger.as_mut())
        };
        let (mut sockets, mut changed) = (Sockets::default(), Vec::new());
        for record in &records {
            if let Some(obstacle) = self.obstacle_of(record) {
                return Err(io::Error::other(obstacle.to_string()));
            }
            match record.role {
                Role::Open(inode) => {
                    let is_unique = match descriptors.tcp.get(&inode) {
                        Some((.., address)) => *address == record.address,
                        None => sockets.in_flight.insert(inode),
                    };
                    // The kernel's counter has 32 bits.
                    if !is_unique {
                        return Err(io::Error::other(format!("two sockets have the inode {inode}; try again later")));
                    }
                    let (key, early) = (SocketKey(inode), precopy.early.get(&inode));
                    if early.is_some_and(|it| it.is_current(record)) {
                        sockets.unchanged.push(key);
                    } else if early.is_some_and(|it| it.progresses_to(record))
                        && let Some(progress) = Progress::take_from(key, &mut connection(record)?)
                    {
                        sockets.unchanged.push(key);
                        sockets.progress.push(progress);
                    } else {
                        changed.push((inode, record));
                    }
                }
                Role::Queued => {}
                _ => sockets.unowned.push(connection(record)?),
            }
        }
        // A socket in flight gets its options from an equal one. The order of creation is that of `SO_REUSEPORT` groups.
        changed.sort_unstable_by_key(|(inode, _)| (sockets.in_flight.contains(inode), *inode));
        for (inode, record) in changed {
            let at = &record.variables;
            let endpoint = match decode::state(record) {
                State::Listen => {
                    // A connection that was reset is only in the queue.
                    let child = |address| queued.remove(&address).map_or_else(|| self.inspector.socket(address), Ok);
                    let children = self.inspector.accept_queue(record)?.into_iter().map(child);
                    Endpoint::Listener(
                        record.local,
                        at.backlog,
                        children.map(|child| connection(&child?)).collect::<Result<_, _>>()?,
                    )
                }
                State::Closed if !at.was_connected && !at.is_connecting => {
                    let local = (record.local.ip(), if at.is_bound { record.local.port() } else { 0 }).into();
                    Endpoint::Idle((at.is_bound || !record.local.ip().is_unspecified()).then_some(local))
                }
                _ => Endpoint::Connection(connection(record)?),
            };
            sockets.held.push(held(
                SocketKey(inode),
                record,
                self.options(record, descriptors, &mut precopy.options)?,
                endpoint,
            ));
        }
        if self.verifies {
            self.verify_options(&records, descriptors, precopy)?;
        }
        queued.is_empty().then_some(sockets).ok_or_else(inconsistent)
    }

    pub(super) fn options(
        &self,
        record: &Record,
        descriptors: &Descriptors,
        known: &mut FxHashMap<u128, Arc<SocketOptions>>,
    ) -> io::Result<Arc<SocketOptions>> {
        if let Some(options) = known.get(&record.options) {
            return Ok(Arc::clone(options));
        }
        let socket = if let Role::Open(inode) = record.role { descriptors.duplicate(inode) } else { None };
        let socket =
            socket.ok_or_else(|| io::Error::other("a TCP socket is in transit between two processes; try again"))?;
        let is_current =
            || self.inspector.socket(record.address).is_ok_and(|current| current.options == record.options);
        let (was_current, family) = (is_current(), if record.is_v6 { Family::V6 } else { Family::V4 });
        let mut options = SocketOptions::read(socket.as_fd(), family, record.variables.user_mss)?;
        // Autotuning changes a connection's clamp.
        if record.remote.port() != 0 {
            options.tcp.window_clamp = 0;
        }
        if !(was_current && is_current()) {
            return Err(inconsistent());
        }
        Ok(Arc::clone(known.entry(record.options).or_insert(Arc::new(options))))
    }

    /// Checks that sockets with equal digests have equal options.
    fn verify_options(&self, records: &[Record], descriptors: &Descriptors, precopy: &Precopy) -> io::Result<()> {
        // Reading all options of a socket takes 200 system calls, so large jobs are sampled.
        for record in records.iter().step_by(1 + records.len() / 200) {
            if let Some(assumed) = precopy.options.get(&record.options)
                && let Ok(actual) = self.options(record, descriptors, &mut FxHashMap::default())
                && actual != *assumed
            {
                return Err(io::Error::other(format!("a socket has {actual:?} instead of {assumed:?}")));
            }
        }
        Ok(())
    }
}

fn held(key: SocketKey, record: &Record, options: Arc<SocketOptions>, endpoint: Endpoint) -> ProgramSocket {
    let (at, is_closed) = (&record.variables, decode::state(record) == State::Closed);
    // The SYN counts as an acknowledged byte. A program that has sent more doesn't wait in connect(2).
    let connect = match at.bytes_acked {
        0 if at.is_connecting && is_closed => Connect::Failed,
        0 | 1 if at.is_connecting => Connect::Pending,
        _ => Connect::Reported,
    };
    let is_read_shut = at.is_read_shut && !at.has_received_fin && !is_closed;
    ProgramSocket { key, alias: None, options, endpoint, connect, is_read_shut }
}

/// The kernel's own count of the namespace's listeners and full connections.
fn count_hashed() -> io::Result<usize> {
    let count =
        |text: String| text.lines().find(|line| line.starts_with("TCP"))?.split(' ').nth(2)?.parse::<isize>().ok();
    let v4 = count(std::fs::read_to_string("/proc/thread-self/net/sockstat")?).ok_or(io::ErrorKind::InvalidData)?;
    let v6 = std::fs::read_to_string("/proc/thread-self/net/sockstat6").ok().and_then(count);
    Ok((v4 + v6.unwrap_or(0)).cast_unsigned())
}
