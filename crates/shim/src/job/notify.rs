//! Receives the sd_notify(3) messages of a job that was run with `--notify`, and keeps its descriptor store.
//!
//! `READY=1`, `EXTEND_TIMEOUT_USEC=`, `FDSTORE=1`, `FDSTOREREMOVE=1`, `FDNAME=` and `FDPOLL=0` have systemd's meaning.
//! Other fields are ignored.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::JobDefinition;
use api::upgrade::NOTIFY_SOCKET;
use checkpoint::Version;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use sys::Pid;
use sys::fd::Compare;
use sys::namespaces::netns::NetNamespace;
use sys::proc::{Proc, Task};

use crate::Shared;

/// The maximum number of stored descriptors.
const DESCRIPTORS_MAX: usize = 16_384;
/// The maximum length of `LISTEN_FDNAMES`. The kernel limits a variable to 128 KiB.
const NAMES_BYTES_MAX: usize = 127 << 10;
/// systemd's limits on a message and on a name, and the kernel's on the descriptors of a message.
const MESSAGE_BYTES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 255;
const RIGHTS_MAX: usize = 253;
/// The maximum number of messages that one call receives. A sender blocks long before that many are queued.
const MESSAGES_IN_A_ROW: usize = 1024;

/// The job's notification socket and descriptor store.
#[derive(Debug)]
pub struct Notifications {
    shared: Arc<Shared>,
    socket: UnixDatagram,
    store: Vec<Stored>,
    /// The length of `LISTEN_FDNAMES`.
    names_bytes: usize,
    /// Whether the version that was started last has sent `READY=1`.
    pub(crate) is_ready: bool,
    /// Whether a version has sent it more than once.
    has_repeated: bool,
    /// The process from which that version descends, while an older one runs beside it.
    new_version: Option<Pid>,
    /// Until when the old and the new version have asked to extend their timeouts.
    extensions: [Option<Instant>; 2],
}

#[derive(Debug)]
struct Stored {
    fd: OwnedFd,
    inode: u64,
    name: String,
    /// Whether it is removed once it has been hung up.
    is_polled: bool,
}

impl Notifications {
    /// Binds the socket in the job's network namespace, if the job's environment names it.
    pub fn open(shared: &Arc<Shared>, namespace: BorrowedFd<'_>) -> Option<Notifications> {
        let env = JobDefinition::read(&shared.paths).ok()??.request.env;
        env.iter().rfind(|(name, _)| name == "NOTIFY_SOCKET").filter(|(_, value)| value == NOTIFY_SOCKET)?;
        let bind = || {
            let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&NOTIFY_SOCKET[1..])?)?;
            rustix::net::sockopt::set_socket_passcred(&socket, true)?;
            Ok(socket)
        };
        let bound = namespace.try_clone_to_owned().and_then(|namespace| NetNamespace::from(namespace).run(bind));
        let socket = bound.inspect_err(|error| tracing::warn!(%error, "can't bind the notification socket")).ok()?;
        Some(Notifications {
            shared: Arc::clone(shared),
            socket,
            store: Vec::new(),
            names_bytes: 0,
            is_ready: false,
            has_repeated: false,
            new_version: None,
            extensions: [None; 2],
        })
    }

    /// Handles the queued messages, and closes the stored descriptors that have been hung up.
    pub fn receive(&mut self) {
        let count = (0..MESSAGES_IN_A_ROW).take_while(|_| self.receive_one().is_ok()).count();
        // This takes a system call for each descriptor, so it is skipped while the job fills the store.
        if count == 0 {
            let is_hung_up = |fd: &OwnedFd| sys::fd::readiness(fd.as_fd(), 0).is_ok_and(|events| events != 0);
            self.remove(|stored| stored.is_polled && is_hung_up(&stored.fd));
        }
        self.shared.upgrades.stored.store(self.store.len(), Ordering::Relaxed);
    }

    /// Begins to wait for the `READY=1` of a new version. If the old one still runs, `ancestor` tells them apart.
    pub(crate) fn expect_ready(&mut self, ancestor: Option<Pid>) {
        self.receive();
        (self.is_ready, self.new_version) = (false, ancestor);
        self.extensions = [None; 2];
    }

    /// Forgets the versions of the previous upgrade.
    pub(crate) fn begin_upgrade(&mut self) {
        self.receive();
        (self.new_version, self.extensions) = (None, [None; 2]);
    }

    /// Whether a version has asked for more time to start or to stop, and that time hasn't passed.
    pub(crate) fn extends_timeout(&self, version: Version) -> bool {
        self.extensions[usize::from(version == Version::New)].is_some_and(|until| Instant::now() < until)
    }

    /// The stored descriptors, in the order of their arrival.
    pub(crate) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.store.iter().map(|stored| stored.fd.as_fd()).collect()
    }

    /// Their inodes.
    pub(crate) fn inodes(&self) -> Vec<u64> {
        self.store.iter().map(|stored| stored.inode).collect()
    }

    /// The value of `LISTEN_FDNAMES`.
    pub(crate) fn names(&self) -> String {
        self.store.iter().map(|stored| stored.name.as_str()).collect::<Vec<_>>().join(":")
    }

    fn receive_one(&mut self) -> io::Result<()> {
        let mut text = [0; MESSAGE_BYTES_MAX];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(RIGHTS_MAX), ScmCredentials(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let length = rustix::net::recvmsg(&self.socket, &mut [IoSliceMut::new(&mut text)], &mut control, flags)?.bytes;
        let (mut descriptors, mut sender) = (Vec::new(), None);
        for message in control.drain() {
            match message {
                RecvAncillaryMessage::ScmRights(rights) => descriptors.extend(rights),
                RecvAncillaryMessage::ScmCredentials(from) => {
                    sender = Some(from.pid.as_raw_nonzero().get().cast_unsigned())
                }
                _ => {}
            }
        }
        let text = String::from_utf8_lossy(&text[..length.min(MESSAGE_BYTES_MAX)]);
        let has = |field| text.lines().any(|line| line == field);
        let name = text.lines().find_map(|line| line.strip_prefix("FDNAME=")).filter(|name| is_valid(name));
        if has("READY=1") {
            self.shared.upgrades.has_notified.send_replace(Some(true));
            let is_new = self.new_version.map_or(Some(true), |ancestor| descends(sender?, ancestor));
            self.has_repeated |= self.is_ready || is_new == Some(false);
            // A sender that has exited already is taken for the new version, unless the old one is known to repeat itself.
            self.is_ready |= is_new.unwrap_or(!self.has_repeated);
        }
        if let Some(micros) = text.lines().find_map(|line| line.strip_prefix("EXTEND_TIMEOUT_USEC=")?.parse().ok()) {
            let until = Instant::now().checked_add(Duration::from_micros(micros));
            match self.new_version.and_then(|ancestor| descends(sender?, ancestor)) {
                Some(is_new) => self.extensions[usize::from(is_new)] = until,
                // Only one version runs, or the sender has exited already.
                None => self.extensions = [until; 2],
            }
        }
        if has("FDSTOREREMOVE=1") {
            self.remove(|stored| Some(stored.name.as_str()) == name);
        } else if has("FDSTORE=1") {
            descriptors.into_iter().for_each(|fd| self.add(fd, name.unwrap_or("stored"), !has("FDPOLL=0")));
        }
        Ok(())
    }

    fn add(&mut self, fd: OwnedFd, name: &str, is_polled: bool) {
        let Ok(inode) = nix::sys::stat::fstat(&fd).map(|status| status.st_ino) else { return };
        let place = |fd: &OwnedFd| (Pid::this(), fd.as_raw_fd());
        let is_same =
            |other: &Stored| sys::fd::kcmp(Compare::File, place(&other.fd), place(&fd)).is_ok_and(|it| it.is_eq());
        if self.store.iter().any(|other| other.inode == inode && is_same(other)) {
            return;
        }
        if self.store.len() == DESCRIPTORS_MAX || self.names_bytes + name.len() > NAMES_BYTES_MAX {
            return tracing::debug!(name, "the descriptor store is full");
        }
        self.names_bytes += name.len() + 1;
        self.store.push(Stored { fd, inode, name: name.to_owned(), is_polled });
    }

    fn remove(&mut self, matches: impl Fn(&Stored) -> bool) {
        self.store.retain(|stored| !matches(stored));
        self.names_bytes = self.store.iter().map(|stored| stored.name.len() + 1).sum();
    }
}

impl AsFd for Notifications {
    /// Readable when a message is queued.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Whether a process descends from another; `None` if it has exited.
fn descends(mut process: u32, ancestor: Pid) -> Option<bool> {
    let ancestor = ancestor.as_raw().cast_unsigned();
    while process != ancestor && process > 1 {
        process = Proc::own().stat(Task::Process(process)).ok()?.parent;
    }
    Some(process == ancestor)
}

fn is_valid(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b':')
}
