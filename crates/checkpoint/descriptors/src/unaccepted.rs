//! Connections that a Unix server hasn't accepted.
//!
//! A pending connection's credentials and data can only be read by accepting it, which can't be undone. The source
//! therefore accepts them all as the last step of a dump. If the migration is aborted, it recreates the connections,
//! and replaces each client's socket with the new one, at the same fds and in the same epoll instances.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::{
    EpollWatch, Kind, PeerCredentials, Slot, TreeDescriptors, Unaccepted, UnixImage, UnixState,
};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::enter;
use rustc_hash::{FxHashMap, FxHashSet};
use serde_bytes::ByteBuf;
use sys::fd::events::epoll_event_bytes;
use sys::inject::SyscallBatch;
use sys::proc::{Proc, Task};
use sys::{Pid, fd, helper_thread, libc, socket};

use crate::in_flight::Message;
use crate::job::{Job, Process, SyscallInjector};
use crate::kinds::sockets::{set_options, shut};
use crate::kinds::unix::callers::{as_user, user};
use crate::kinds::unix::restore::{large_send_buffer, name_closed, send};
use crate::kinds::unix::scratch::Roots;
use crate::kinds::unix::{self, scratch};
use crate::restore::hand_over;
use crate::unix_queue::{self, Queued};

/// The connections that the dump has accepted from a frozen job's listeners.
#[derive(Debug, Default)]
pub struct Taken {
    listeners: Vec<Listener>,
    /// The job's descriptors before that.
    image: TreeDescriptors,
    holders: Holders,
    processes: Vec<Process>,
}

#[derive(Debug)]
struct Listener {
    /// Its index among the image's sockets.
    index: usize,
    socket: OwnedFd,
    /// The host PID of a process that has the listener open.
    pid: Pid,
    connections: Vec<Unaccepted>,
}

/// The fds that refer to each Unix socket, by socket index.
type Holders = FxHashMap<u32, Vec<Holder>>;

/// An fd that refers to a socket.
#[derive(Debug)]
struct Holder {
    process: Process,
    slot: Slot,
    /// The process's epoll watches on this fd.
    watches: Vec<(RawFd, EpollWatch)>,
}

impl Taken {
    /// Accepts the pending connections of the image's listeners, and adds them to the image. [`Taken::put_back`] undoes
    /// this, even after an error.
    pub fn take(&mut self, image: &mut TreeDescriptors, job: &Job<'_>) -> Result<()> {
        if image.sockets.iter().all(|socket| socket.unaccepted.is_empty()) {
            return Ok(());
        }
        (self.image, self.holders, self.processes) = (image.clone(), holders(image, job), job.processes.to_vec());
        let irreplaceable = irreplaceable(image, &self.holders, job);
        for (index, socket) in (0u32..).zip(&mut image.sockets).filter(|(_, socket)| !socket.unaccepted.is_empty()) {
            let holder = self.holders.get(&index).and_then(|holders| holders.first());
            let mut clients = socket.unaccepted.iter().filter_map(|connection| connection.client);
            let (Some(Holder { process, slot, .. }), false) =
                (holder, clients.any(|client| irreplaceable.contains(&client)))
            else {
                let process = holder.map_or(1, |holder| holder.process.process);
                return Err(Error::Blocked(vec![Blocker::new(
                    process,
                    "unix socket",
                    Cause::UnixConnectionUnaccepted,
                )]));
            };
            let failed = |error| Error::process(process.process, "reading its unaccepted connections", error);
            let fetched = sys::process::fetch_descriptor(process.pid, slot.number).map_err(failed)?;
            let mut listener =
                Listener { index: index as usize, socket: fetched, pid: process.pid, connections: Vec::new() };
            let accepted = listener.accept(socket, job);
            socket.unaccepted.clone_from(&listener.connections);
            self.listeners.push(listener);
            accepted.map_err(failed)?;
        }
        Ok(())
    }

    /// Recreates the pending connections. The job must be frozen.
    pub fn put_back(self, injector: &mut dyn SyscallInjector) {
        for listener in &self.listeners {
            for connection in &listener.connections {
                if let Err(error) = self.connect(listener, connection, injector) {
                    tracing::error!(%error, "lost a pending Unix connection while aborting the migration");
                }
            }
        }
    }

    fn connect(
        &self,
        listener: &Listener,
        connection: &Unaccepted,
        injector: &mut dyn SyscallInjector,
    ) -> io::Result<()> {
        let image = &self.image.sockets[listener.index];
        let create = || socket::socket(libc::AF_UNIX, image.kind | libc::SOCK_NONBLOCK, 0);
        let socket = enter::visit(listener.pid, libc::CLONE_NEWNET, create)?;
        self.enqueue(listener, socket.as_fd(), connection.credentials(), injector)?;
        large_send_buffer(socket.as_fd())?;
        let pid_of =
            |number| self.processes.iter().find(|known| known.process == number).map(|known| known.pid.as_raw());
        connection.queue.iter().try_for_each(|message| send(socket.as_fd(), message, &pid_of, &[]))?;
        let Some(index) = connection.client else {
            let name = |name: &ByteBuf| name_closed(&Roots::default(), socket.as_fd(), name);
            return connection.closed_name.as_ref().map_or(Ok(()), name);
        };
        let client = &self.image.sockets[index as usize];
        shut(socket.as_fd(), client.shutdown)?;
        set_options(socket.as_fd(), &client.options)?;
        for holder in self.holders.get(&index).into_iter().flatten() {
            fd::set_status_flags(socket.as_fd(), self.image.files[holder.slot.file as usize].flags)?;
            holder.replace(&socket, injector)?;
        }
        // Bind last, because the old socket had the name until now.
        client.name.as_ref().map_or(Ok(()), |name| scratch::name(socket.as_fd(), &name.address))
    }

    /// Connects a new socket to a listener, in the name of `client`.
    fn enqueue(
        &self,
        listener: &Listener,
        socket: BorrowedFd<'_>,
        client: Option<PeerCredentials>,
        injector: &mut dyn SyscallInjector,
    ) -> io::Result<()> {
        let (image, own) = (&self.image.sockets[listener.index], listener.socket.as_fd());
        let name = socket::local_address(own)?;
        // The socket file may have been renamed or unlinked, so connect through its fd.
        let file = (name.get(2) != Some(&0)).then(|| socket::bound_file(own)).transpose()?;
        let connect = Call::Connect { socket, file: file.as_ref().map(AsFd::as_fd), name: &name };
        match (self.call(client, connect, injector), &image.state) {
            // Clients outside the job have filled the backlog, or it was lowered while these connections were pending.
            (Err(error), UnixState::Listening { backlog, .. }) if error.kind() == io::ErrorKind::WouldBlock => {
                let (server, listen) = (image.peer_credentials, |backlog| Call::Listen { socket: own, backlog });
                self.call(server, listen(i32::MAX), injector)?;
                self.call(client, connect, injector).and(self.call(server, listen(backlog.cast_signed()), injector))
            }
            (connected, _) => connected,
        }
    }

    /// Makes a call from which `SO_PEERCRED` gets these credentials. The PID is lost if its process has changed its
    /// user, or isn't permitted to make the call.
    fn call(
        &self,
        peer: Option<PeerCredentials>,
        call: Call<'_>,
        injector: &mut dyn SyscallInjector,
    ) -> io::Result<()> {
        let is_peer = |known: &&Process| {
            let status = || Proc::own().status(Task::Process(known.pid.as_raw().unsigned_abs()));
            peer.is_some_and(|(uid, gid, process)| {
                process == Some(known.process) && status().is_ok_and(|now| (now.uids[1], now.gids[1]) == (uid, gid))
            })
        };
        if self.processes.iter().find(is_peer).is_some_and(|process| call.inject(*process, injector).is_ok()) {
            return Ok(());
        }
        helper_thread::run("unix peer", || as_user(user(peer), || call.make()))
    }
}

impl Listener {
    /// Accepts and reads the connections that the listener's image lists.
    fn accept(&mut self, image: &UnixImage, job: &Job<'_>) -> io::Result<()> {
        for &Unaccepted { client, .. } in &image.unaccepted {
            if fd::readiness(self.socket.as_fd(), libc::POLLIN)? & libc::POLLIN == 0 {
                return Err(io::Error::other("a process outside the job also accepts on the listener"));
            }
            let accepted = socket::accept(self.socket.as_fd())?;
            let (pid, uid, gid) = socket::peer_credentials(accepted.as_fd())?;
            let sent = unix_queue::peek(accepted.as_fd(), image.kind)?.into_iter();
            let sent = sent.map(|Queued { peeked, is_urgent, .. }| Message { peeked, files: Vec::new(), is_urgent });
            // An unnamed socket's address has only the family.
            let name = socket::peer_address(accepted.as_fd()).ok().filter(|name| client.is_none() && name.len() > 2);
            self.connections.push(Unaccepted {
                client,
                user: Some((uid, gid)),
                queue: unix::queue(sent.collect(), job),
                process: job.job_pid_of_host(Pid::from_raw(pid)),
                closed_name: name.map(ByteBuf::from),
            });
        }
        Ok(())
    }
}

/// A call whose caller `SO_PEERCRED` reports.
#[derive(Clone, Copy)]
enum Call<'a> {
    Listen {
        socket: BorrowedFd<'a>,
        backlog: i32,
    },
    /// Connects to the socket file, or without one to the abstract name.
    Connect {
        socket: BorrowedFd<'a>,
        file: Option<BorrowedFd<'a>>,
        name: &'a [u8],
    },
}

impl Call<'_> {
    fn make(self) -> io::Result<()> {
        match self {
            Call::Listen { socket, backlog } => socket::listen(socket, backlog),
            Call::Connect { socket, file, name } => {
                socket::connect(socket, &address(file.map(|file| file.as_raw_fd()), name))
            }
        }
    }

    /// Has a process of the job make the call.
    fn inject(self, Process { process, pid }: Process, injector: &mut dyn SyscallInjector) -> io::Result<()> {
        let mut closing = SyscallBatch::new();
        let mut hand = |fd| {
            let number = hand_over(process, pid, fd, injector)?;
            closing.require(libc::SYS_close, &[number.into()]);
            io::Result::Ok(number)
        };
        let mut batch = SyscallBatch::new();
        let prepared = match self {
            Call::Listen { socket, backlog } => {
                hand(socket).map(|socket| batch.require(libc::SYS_listen, &[socket.into(), backlog.into()]))
            }
            Call::Connect { socket, file, name } => hand(socket).and_then(|socket| {
                let address = address(file.map(hand).transpose()?, name);
                let place = batch.data(&address);
                Ok(batch.require(libc::SYS_connect, &[socket.into(), place.into(), address.len().into()]))
            }),
        };
        let made = prepared.and_then(|_| injector.run(process, &batch));
        injector.run(process, &closing).and(made).map(drop)
    }
}

/// The address of a socket file that the caller has open at this fd, or else `name`.
fn address(file: Option<RawFd>, name: &[u8]) -> Vec<u8> {
    file.map_or_else(|| name.to_vec(), |file| socket::unix::address(format!("/proc/self/fd/{file}").as_bytes()))
}

impl Holder {
    /// Replaces the socket at this fd. The old socket's watches disappear when its last fd is closed.
    fn replace(&self, socket: &OwnedFd, injector: &mut dyn SyscallInjector) -> io::Result<()> {
        let Holder { process: Process { process, pid }, slot, watches } = self;
        let handed = hand_over(*process, *pid, socket.as_fd(), injector)?;
        let mut batch = SyscallBatch::new();
        let flags = if slot.close_on_exec { libc::O_CLOEXEC } else { 0 };
        batch.require(libc::SYS_dup3, &[handed.into(), slot.number.into(), flags.into()]);
        batch.require(libc::SYS_close, &[handed.into()]);
        for &(epoll, watch) in watches {
            let event = batch.data(&epoll_event_bytes(watch.events, watch.data));
            batch.require(
                libc::SYS_epoll_ctl,
                &[epoll.into(), libc::EPOLL_CTL_ADD.into(), slot.number.into(), event.into()],
            );
        }
        injector.run(*process, &batch).map(drop)
    }
}

fn holders(image: &TreeDescriptors, job: &Job<'_>) -> Holders {
    let kind = |file: u32| &image.files[file as usize].kind;
    let mut holders = Holders::default();
    // An epoll instance may have several fds; add each of its watches only once.
    let mut added = FxHashSet::default();
    for table in &image.tables {
        let Some(&process) = job.processes.iter().find(|known| table.processes.contains(&known.process)) else {
            continue;
        };
        for &slot in &table.slots {
            if let Kind::Unix(socket) = kind(slot.file) {
                holders.entry(*socket).or_default().push(Holder { process, slot, watches: Vec::new() });
            }
        }
        for epoll in &table.slots {
            let Kind::Epoll { watches } = kind(epoll.file) else { continue };
            for watch in watches {
                let is_it = |holder: &&mut Holder| holder.process == process && holder.slot.number == watch.number;
                if let Kind::Unix(socket) = kind(watch.file)
                    && let Some(holder) = holders.get_mut(socket).and_then(|holders| holders.iter_mut().find(is_it))
                    && added.insert((epoll.file, watch.file, watch.number))
                {
                    holder.watches.push((epoll.number, *watch));
                }
            }
        }
    }
    holders
}

/// Lists the Unix sockets that can't be replaced: those in flight, with an I/O signal owner, watched under a former fd,
/// or in a process without enough free fds.
fn irreplaceable(image: &TreeDescriptors, holders: &Holders, job: &Job<'_>) -> Vec<u32> {
    /// The number of free fds that [`hand_over`] needs.
    const ROOM: u64 = 3;
    let mut uses = vec![0; image.files.len()];
    for table in &image.tables {
        let pid = table.processes.first().and_then(|process| job.pid_of(*process));
        let limits = pid.and_then(|pid| Proc::own().limits(pid.as_raw().unsigned_abs()).ok()).unwrap_or_default();
        if limits.get(libc::RLIMIT_NOFILE as usize).is_none_or(|(most, _)| table.slots.len() as u64 + ROOM > *most) {
            table.slots.iter().for_each(|slot| uses[slot.file as usize] += 1);
        }
    }
    let messages = image.sockets.iter().flat_map(|socket| &socket.queue);
    messages.flat_map(|message| &message.files).for_each(|file| uses[*file as usize] += 1);
    for file in &image.files {
        if let Kind::Epoll { watches } = &file.kind {
            watches.iter().for_each(|watch| uses[watch.file as usize] += 1);
        }
    }
    holders.values().flatten().for_each(|holder| uses[holder.slot.file as usize] -= holder.watches.len());
    let left = image.files.iter().zip(uses).filter(|(file, uses)| *uses > 0 || file.owner.is_some());
    left.filter_map(|(file, _)| if let Kind::Unix(socket) = file.kind { Some(socket) } else { None }).collect()
}
