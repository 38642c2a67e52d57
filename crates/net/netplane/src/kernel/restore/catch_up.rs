//! Brings a socket that was restored during pre-copy up to date with its [`Progress`], without connecting it again.
//!
//! Its receive queue follows the [copy of the source's](crate::queues) in each round, so the pause adds only the last
//! bytes. So does a long [send queue](super::send_queue).

use std::io;
use std::os::fd::AsFd;

use netstack::portable::{Connection, Endpoint};
use netstack::{Direction, QueueId};
use sys::net::kernel_tcp::Injector;
use sys::socket::{int_option, set_int_option};

use super::connection::{self, Repair};
use super::early::Early;
use super::early_queues::Likeness;
use super::ports::EphemeralPorts;
use crate::bridge::Progress;
use crate::error::NetError;
use crate::kernel::KernelTcp;
use crate::kernel::offsets::{self, Offset};
use crate::queues::{Copies, QueueKey, Update};

impl KernelTcp {
    /// Applies the updates of receive queues to the early sockets too. Returns their send queues that have changed.
    pub(crate) fn follow_queues(&mut self, updates: &[Update]) -> Vec<QueueId> {
        let mut send_queues = Vec::new();
        for Update { key, keep, bytes } in updates {
            let QueueKey::Connection(queue) = key else { continue };
            let Some(early) = self.early_queues.get(queue).and_then(|key| self.early.get_mut(key)) else { continue };
            if queue.direction() == Direction::Send {
                early.unsent.follow(*keep, bytes.len());
                send_queues.push(*queue);
                continue;
            }
            let is_equal = early.unread.state == Likeness::Equal && *keep <= early.unread.bytes;
            early.unread.state = match early.unread.state {
                Likeness::Unknown => Likeness::Unknown,
                _ if *keep > 0 && !is_equal => Likeness::Behind,
                _ => early.advance(*keep, bytes).map_or(Likeness::Unknown, |()| Likeness::Equal),
            };
        }
        send_queues
    }

    /// Takes the records of the final image, with the data that they omit and that their sockets don't have yet.
    pub(crate) fn expect_progress(&mut self, records: Vec<Progress>, copies: &mut Copies) -> Result<(), NetError> {
        for (index, record) in records.into_iter().enumerate() {
            let key = record.0;
            let unknown = || NetError::Corrupt(format!("socket {key} was never copied"));
            let mut connection = self.previewed.remove(&key).ok_or_else(unknown)?;
            record.apply(&mut connection);
            let (local, remote) = (connection.local, connection.remote);
            let is_tracked = self.early_queues.get(&QueueId::new(local, remote, Direction::Receive)) == Some(&key);
            let early = self.early.get(&key).filter(|_| is_tracked && index < offsets::CAPACITY);
            let early = early.filter(|it| it.unread.state != Likeness::Unknown && it.can_keep_unsent(&connection));
            let (unread, unsent) = early.map_or((0, 0), |Early { unread, unsent, .. }| {
                let is_equal = unread.state == Likeness::Equal && unread.bytes == connection.unread.omitted;
                (if is_equal { unread.bytes } else { 0 }, unsent.bytes)
            });
            let queues = [
                (Direction::Receive, &mut connection.unread, unread),
                (Direction::Send, &mut connection.written, unsent),
            ];
            for (direction, queue, present) in queues.into_iter().filter(|(_, it, present)| it.omitted > *present) {
                let (key, len) = (QueueKey::Connection(QueueId::new(local, remote, direction)), queue.omitted);
                let mut copy = copies.take(key, len).ok_or_else(|| key.missing())?;
                (queue.bytes, queue.omitted) = (copy.split_tail(len - present), present);
            }
            if early.is_some() { &mut self.caught_up } else { &mut self.overtaken }.insert(key, connection);
        }
        Ok(())
    }
}

impl Early {
    /// Whether the socket's options let it catch up. Filling its queues would be stopped by some, and undo others.
    pub(super) fn can_catch_up(&self) -> bool {
        let options = self.socket.as_ref().map(|socket| &socket.options.tcp);
        options.is_some_and(|it| !it.cork && it.receive_buffer.is_none() && it.send_buffer.is_none())
    }

    /// Gives the socket the state of `connection`, whose numbers become the socket's. Returns their former differences.
    pub(super) fn catch_up(
        &mut self,
        connection: &mut Connection,
        (ports, injector): (EphemeralPorts, &Injector<'_>),
    ) -> io::Result<Offset> {
        if connection.unread.omitted == 0 {
            let bytes = std::mem::take(&mut connection.unread.bytes);
            self.advance(0, &bytes)?;
            connection.unread.omitted = bytes.len();
        }
        let Some(Endpoint::Connection(first)) = self.socket.as_ref().map(|socket| &socket.endpoint) else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let (snd_una, rcv_nxt) = (first.snd_una, first.rcv_nxt.wrapping_add(self.unread.added));
        let offset = Offset {
            send: connection.snd_una.wrapping_sub(snd_una),
            receive: connection.rcv_nxt.wrapping_sub(rcv_nxt),
            ..Offset::default()
        };
        (connection.snd_una, connection.rcv_nxt) = (snd_una, rcv_nxt);
        let fd = self.fd.as_fd();
        Repair { fd, family: self.family, ports, connection, injector, is_early: false }.catch_up()?;
        if self.unread.bytes > 0 {
            // Repair mode queues data without waking an epoll instance. This option does.
            set_int_option(
                fd,
                libc::SOL_SOCKET,
                libc::SO_RCVLOWAT,
                int_option(fd, libc::SOL_SOCKET, libc::SO_RCVLOWAT)?,
            )?;
        }
        Ok(offset)
    }

    /// Drops all but the last `keep` unread bytes, and appends `bytes`.
    pub(super) fn advance(&mut self, keep: usize, bytes: &[u8]) -> io::Result<()> {
        let fd = self.fd.as_fd();
        while self.unread.bytes > keep {
            let dropped = sys::socket::discard(fd, self.unread.bytes - keep)?;
            self.unread.bytes -= std::num::NonZero::new(dropped).ok_or(io::ErrorKind::UnexpectedEof)?.get();
        }
        if !bytes.is_empty() {
            connection::append_unread(fd, bytes, keep + bytes.len())?;
            self.unread.bytes += bytes.len();
            self.unread.added = self.unread.added.wrapping_add(bytes.len() as u32);
        }
        Ok(())
    }
}
