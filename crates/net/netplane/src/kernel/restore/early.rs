//! The sockets that a target creates during pre-copy. Established connections are restored then, without their data.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use api::sockets::SocketKey;
use netstack::portable::Endpoint;
use netstack::{Direction, QueueId};
use rustc_hash::FxHashMap;

use super::connection::Repair;
use super::early_queues::{Unread, Unsent};
use super::ports::{EphemeralPorts, leave_repair};
use super::{set_keepalive, set_reuse};
use crate::bridge::options::kernel_options::SocketOptions;
use crate::bridge::{Connect, Family, ProgramSocket};
use crate::image::preview::NetPreview;
use crate::kernel::KernelTcp;

/// By key.
pub(in crate::kernel) type EarlySockets = FxHashMap<SocketKey, Early>;

#[derive(Debug)]
pub(in crate::kernel) struct Early {
    pub(super) fd: OwnedFd,
    pub(super) family: Family,
    /// The connection that it has.
    pub(super) socket: Option<Box<ProgramSocket>>,
    /// Whether a process has it.
    pub is_placed: bool,
    pub(super) unread: Unread,
    pub(super) unsent: Unsent,
}

impl Early {
    fn new(fd: OwnedFd, family: Family, socket: Option<ProgramSocket>) -> Early {
        let (unread, unsent) = Default::default();
        Early { fd, family, socket: socket.map(Box::new), is_placed: false, unread, unsent }
    }

    /// Whether `socket` can be rebuilt in this one, which keeps its descriptor and epoll registrations.
    pub(super) fn can_become(&self, socket: &ProgramSocket) -> bool {
        let Endpoint::Connection(connection) = &socket.endpoint else { return false };
        let fits = |earlier: &ProgramSocket| {
            // Options can't be unset, and these would keep the queues from being filled.
            let tcp = &socket.options.tcp;
            let is_plain = !tcp.cork && tcp.receive_buffer.is_none();
            let is_bound =
                matches!(&earlier.endpoint, Endpoint::Connection(earlier) if earlier.local == connection.local);
            earlier.options == socket.options && is_plain && is_bound
        };
        // A blocking socket would wait in connect(2).
        self.family == socket.options.family
            && socket.connect == Connect::Reported
            && self.socket.as_deref().is_none_or(fits)
    }
}

impl KernelTcp {
    /// Restores the connections of a preview. The pause restores those of a checkpoint file whose previews lack the clock.
    pub(crate) fn restore_early(&mut self, preview: &NetPreview) -> io::Result<()> {
        let (Some(clock), injector) = (preview.clock, self.loopback.injector()) else { return Ok(()) };
        let ports = EphemeralPorts::read()?;
        self.offsets.prepare()?;
        for (image, copy) in preview.sockets.iter().zip(&preview.stack) {
            let socket = image.clone().export(|id| copy.export(clock).filter(|_| id == copy.id()));
            let is_usual = |socket: &ProgramSocket| socket.alias.is_none() && !socket.is_read_shut;
            let Some(socket) = socket.filter(is_usual) else { continue };
            let (Endpoint::Connection(connection), family) = (&socket.endpoint, socket.options.family) else {
                continue;
            };
            self.previewed.insert(socket.key, connection.clone());
            let queues =
                [Direction::Receive, Direction::Send].map(|it| QueueId::new(connection.local, connection.remote, it));
            let restore = || {
                let fd = socket.options.open()?;
                socket.options.apply_to_unbound(fd.as_fd(), self.user)?;
                ports.bind(fd.as_fd(), family, connection.local)?;
                let repair = Repair { fd: fd.as_fd(), family, ports, connection, injector: &injector, is_early: true };
                repair.rebuild(socket.connect)?;
                leave_repair(fd.as_fd())?;
                socket.options.apply(fd.as_fd())?;
                socket.options.bind_to_device(fd.as_fd())?;
                if socket.options.tcp.keepalive {
                    // No probe would be answered before the commit.
                    set_keepalive(fd.as_fd(), false)?;
                }
                // Its listener comes later.
                set_reuse(fd.as_fd(), true).map(|()| fd)
            };
            match restore() {
                Ok(fd) => {
                    let (key, early) = (socket.key, Early::new(fd, family, Some(socket)));
                    if early.can_catch_up() {
                        self.early_queues.extend(queues.map(|queue| (queue, key)));
                    }
                    self.early.insert(key, early);
                }
                // An earlier connection with the same addresses has closed since it was sent.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns a socket for each key. The family of one that wasn't restored is a guess.
    pub(crate) fn early_ends(&mut self, keys: &[SocketKey]) -> io::Result<Vec<OwnedFd>> {
        let family = self.early.values().next().map_or(Family::V4, |early| early.family);
        let end = |key: &SocketKey| {
            let early = match self.early.remove(key) {
                Some(early) => early,
                None => Early::new(SocketOptions::of_orphan(family).open()?, family, None),
            };
            self.early.entry(*key).or_insert(Early { is_placed: true, ..early }).fd.try_clone()
        };
        keys.iter().map(end).collect()
    }
}
