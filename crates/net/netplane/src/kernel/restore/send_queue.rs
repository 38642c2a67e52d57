//! Fills the long send queues of early sockets during pre-copy, behind a closed window.
//!
//! Linux can't drop unsent data from a socket. So once the peer has acknowledged some of it, the next round connects the
//! socket again and starts over, or the pause rebuilds it. That is rare, because a queue is long when its peer is slow.

use std::io;
use std::os::fd::AsFd;

use netstack::portable::{Connection, Endpoint};
use netstack::{Direction, QueueCopy, QueueId};
use sys::net::kernel_tcp::Injector;

use super::connection::{self, Repair};
use super::early::Early;
use super::early_queues::Unsent;
use super::ports::{EphemeralPorts, leave_repair};
use super::set_reuse;
use crate::bridge::Connect;
use crate::kernel::KernelTcp;
use crate::queues::{Copies, QueueKey};

/// The pause writes a shorter queue in the time that it would take to rebuild its socket.
const EARLY_BYTES_MIN: usize = 32 << 10;

impl KernelTcp {
    /// Gives the early sockets what their long send queues lack. Call it in the job's namespace.
    pub(crate) fn fill_send_queues(&mut self, queues: &[QueueId], copies: &Copies) -> io::Result<()> {
        let (injector, ports) = (self.loopback.injector(), EphemeralPorts::read()?);
        for queue in queues {
            let early = self.early_queues.get(queue).and_then(|key| self.early.get_mut(key));
            let copy = copies.get(QueueKey::Connection(*queue)).filter(|copy| copy.len() >= EARLY_BYTES_MIN);
            if let Some((early, copy)) = early.zip(copy) {
                early.fill_send_queue(copy, copies, (ports, &injector))?;
            }
        }
        Ok(())
    }
}

impl Early {
    /// Whether the socket's send queue is empty, or the start of that of `connection`.
    pub(super) fn can_keep_unsent(&self, connection: &Connection) -> bool {
        let is_waiting = connection.outstanding == 0 && connection.written.omitted == self.unsent.copied;
        self.unsent.bytes == 0 || is_waiting && !self.has_lost_unsent()
    }

    /// A socket times out if its window probes stay unanswered for long.
    fn has_lost_unsent(&self) -> bool {
        self.unsent.is_stale || self.unsent.bytes > 0 && connection::ensure_connected(self.fd.as_fd()).is_err()
    }

    fn fill_send_queue(
        &mut self,
        copy: &QueueCopy,
        copies: &Copies,
        (ports, injector): (EphemeralPorts, &Injector<'_>),
    ) -> io::Result<()> {
        // A blocking socket would wait in a pending connect(2).
        let socket = self.socket.as_deref().filter(|socket| socket.connect == Connect::Reported);
        let Some((socket, Endpoint::Connection(first))) = socket.map(|socket| (socket, &socket.endpoint)) else {
            return Ok(());
        };
        let (fd, notsent_lowat) = (self.fd.as_fd(), socket.options.tcp.notsent_lowat);
        let repair = Repair { fd, family: self.family, ports, connection: first, injector, is_early: true };
        let unread = copies.get(QueueKey::Connection(QueueId::new(first.local, first.remote, Direction::Receive)));
        let starts_over = self.has_lost_unsent();
        if starts_over {
            connection::disconnect(fd)?;
            repair.rebuild(Connect::Reported)?;
            leave_repair(fd)?;
            (self.unread, self.unsent.bytes) = Default::default();
        }
        if self.unsent.bytes == 0 {
            repair.close_window(first.rcv_nxt.wrapping_add(self.unread.added))?;
        }
        connection::append_unsent(fd, copy.parts_from(self.unsent.bytes), copy.len(), notsent_lowat)?;
        self.unsent = Unsent { bytes: copy.len(), copied: copy.len(), is_stale: false };
        // Its listener comes later.
        set_reuse(fd, true)?;
        let mut missing = unread.filter(|_| starts_over).into_iter().flat_map(|copy| copy.parts_from(0));
        missing.try_for_each(|part| self.advance(self.unread.bytes, part))
    }
}
