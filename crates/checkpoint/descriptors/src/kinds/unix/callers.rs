//! Has the stubs call listen(2) and connect(2), because `SO_PEERCRED` and `SO_PEERPIDFD` report the caller.
//!
//! The sockets are created by a thread in the job's namespaces, but only the tracer can inject system calls. The thread
//! therefore sends it each call, and waits for the result.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{self, Receiver, Sender};

use checkpoint_model::image::descriptors::PeerCredentials;
use rustc_hash::FxHashSet;
use sys::inject::{Argument, SyscallBatch};
use sys::socket::unix;
use sys::{fd, libc, socket};

use super::scratch::{Scratch, with_root};
use crate::job::{Process, SyscallInjector};

/// Makes calls in the name of a peer. Without a stub for its process, this process makes them as the peer's user.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    stubs: FxHashSet<u32>,
    tracer: Option<Sender<Request>>,
}

/// The tracer's end of [`Callers`].
pub(crate) struct Requests(Receiver<Request>);

struct Request {
    process: u32,
    user: (u32, u32),
    socket: OwnedFd,
    call: Call,
    result: Sender<io::Result<()>>,
}

enum Call {
    Listen {
        backlog: i32,
    },
    /// A path is relative to the directory.
    Connect {
        directory: Option<OwnedFd>,
        address: Vec<u8>,
    },
}

impl Callers {
    pub fn new(stubs: &[Process]) -> (Callers, Requests) {
        let (tracer, requests) = mpsc::channel();
        (Callers { stubs: stubs.iter().map(|stub| stub.process).collect(), tracer: Some(tracer) }, Requests(requests))
    }

    pub(super) fn listen(&self, server: Option<PeerCredentials>, fd: BorrowedFd<'_>, backlog: i32) -> io::Result<()> {
        match self.stub(server) {
            Some(stub) => self.request(stub, fd, Call::Listen { backlog }),
            None => as_user(user(server), || socket::listen(fd, backlog)),
        }
    }

    /// Connects to an address, whose file is in `scratch` unless the address is abstract.
    pub(super) fn connect(
        &self,
        client: Option<PeerCredentials>,
        fd: BorrowedFd<'_>,
        address: &[u8],
        scratch: Option<&Scratch>,
    ) -> io::Result<()> {
        let connect = || as_user(user(client), || socket::connect(fd, address));
        match (self.stub(client), scratch) {
            (Some(stub), Some(scratch)) => {
                let (directory, path) = scratch.location()?;
                self.request(stub, fd, Call::Connect { directory: Some(directory), address: unix::address(path) })
            }
            (Some(stub), None) => self.request(stub, fd, Call::Connect { directory: None, address: address.to_vec() }),
            (None, Some(scratch)) => with_root(scratch, connect),
            (None, None) => connect(),
        }
    }

    fn stub(&self, peer: Option<PeerCredentials>) -> Option<(u32, (u32, u32))> {
        let (uid, gid, process) = peer?;
        Some((process.filter(|process| self.stubs.contains(process))?, (uid, gid)))
    }

    fn request(&self, (process, user): (u32, (u32, u32)), fd: BorrowedFd<'_>, call: Call) -> io::Result<()> {
        let (result, response) = mpsc::channel();
        let request = Request { process, user, socket: fd.try_clone_to_owned()?, call, result };
        let sent = self.tracer.as_ref().and_then(|tracer| tracer.send(request).ok());
        sent.and_then(|()| response.recv().ok()).ok_or_else(|| io::Error::other("the tracer has exited"))?
    }
}

/// The user and group of a peer.
pub(crate) fn user(peer: Option<PeerCredentials>) -> Option<(u32, u32)> {
    peer.map(|(uid, gid, _)| (uid, gid))
}

/// Runs `work` as another user, so that SO_PEERCRED reports that user.
pub(crate) fn as_user<T>(user: Option<(u32, u32)>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let Some((uid, gid)) = user.filter(|user| *user != (0, 0) && user.0 != u32::MAX) else { return work() };
    fd::set_thread_identity(uid, gid)?;
    // Keep root's file access: the user may have reached the socket file through a group, or before a chmod.
    fd::set_fsuid_root();
    let result = work();
    fd::set_thread_identity(0, 0)?;
    result
}

impl Requests {
    /// Serves the calls until the [`Callers`] are dropped.
    pub fn serve(self, injector: &mut dyn SyscallInjector) {
        for Request { process, user, socket, call, result } in self.0 {
            // The socket's fd is closed first, so that the caller's is the last.
            let outcome = inject(process, user, socket, &call, injector);
            // The thread that waits for the result may have panicked.
            let _ = result.send(outcome);
        }
    }
}

fn inject(
    process: u32,
    user: (u32, u32),
    socket: OwnedFd,
    call: &Call,
    injector: &mut dyn SyscallInjector,
) -> io::Result<()> {
    let socket = injector.import(process, socket.as_fd())?;
    let mut batch = SyscallBatch::new();
    match call {
        Call::Listen { backlog } => {
            as_effective(&mut batch, user, |batch| {
                batch.require(libc::SYS_listen, &[socket.into(), (*backlog).into()])
            });
        }
        Call::Connect { directory, address } => {
            let mut previous = None;
            if let Some(directory) = directory {
                let (directory, here) = (injector.import(process, directory.as_fd())?, batch.data(b".\0"));
                previous = Some(batch.require(libc::SYS_open, &[here.into(), libc::O_PATH.into()]));
                enter(&mut batch, directory.into());
            }
            let place = batch.data(address);
            as_effective(&mut batch, user, |batch| {
                // Keep root's file access, as `as_user` does.
                batch.syscall(libc::SYS_setfsuid, &[0.into()]);
                batch.require(libc::SYS_connect, &[socket.into(), place.into(), address.len().into()])
            });
            previous.into_iter().for_each(|previous| enter(&mut batch, previous.into()));
        }
    }
    batch.require(libc::SYS_close, &[socket.into()]);
    injector.run(process, &batch).map(drop)
}

/// Appends the calls that change to a directory and close its fd.
fn enter(batch: &mut SyscallBatch, directory: Argument) {
    batch.require(libc::SYS_fchdir, &[directory]);
    batch.require(libc::SYS_close, &[directory]);
}

/// Has a stub make the calls that `append` adds with this effective user and group.
pub(crate) fn as_effective<T>(
    batch: &mut SyscallBatch,
    (uid, gid): (u32, u32),
    append: impl FnOnce(&mut SyscallBatch) -> T,
) -> T {
    let set = |batch: &mut SyscallBatch, call: i64, effective: u32| {
        if (uid, gid) != (0, 0) {
            batch.require(call, &[u32::MAX.into(), effective.into(), u32::MAX.into()]);
        }
    };
    set(batch, libc::SYS_setresgid, gid);
    set(batch, libc::SYS_setresuid, uid);
    let result = append(batch);
    set(batch, libc::SYS_setresuid, 0);
    set(batch, libc::SYS_setresgid, 0);
    result
}
