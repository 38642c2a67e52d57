//! The messages between the main net thread and its workers.

use std::io;
use std::sync::Arc;

use api::GatewayView;
use api::sockets::SocketKey;
use crossbeam::channel::{Receiver, Sender, unbounded};
use netstack::DivertedPacket;
use sys::fd::epoll::EventFd;

use crate::bridge::data::delegation::{Delegated, Returned};
use crate::edge::GatewayFlow;

/// Packets are dropped while this many messages are queued.
const QUEUED_MAX: usize = 4096;

/// A message to a worker.
pub(super) enum Request {
    /// Serve this connection.
    Adopt(Delegated, GatewayFlow),
    Packet(DivertedPacket),
    SetGateways(GatewayView),
    Return(SocketKey),
    /// Return this many connections.
    Shed(usize),
    /// Handle the packets in the queue, return all connections, and respond with [`Report::Emptied`].
    Empty,
    /// Like [`Request::Empty`], but exit instead of responding.
    Exit,
}

/// A message to the main thread. Workers are identified by the number of their queue.
pub(super) enum Report {
    /// The newest worker has its queue.
    Ready,
    Returned(Vec<Returned>),
    Packet(DivertedPacket),
    Emptied(u8),
    /// The worker has closed its queue.
    Exited(u8, io::Result<()>),
}

/// The sending end of a channel whose receiver waits in epoll.
pub(super) struct Outbox<T> {
    sender: Sender<T>,
    wake: Arc<EventFd>,
}

/// The receiving end. Clear `wake` before taking the messages.
pub(super) struct Inbox<T> {
    pub(super) receiver: Receiver<T>,
    pub(super) wake: Arc<EventFd>,
}

pub(super) fn channel<T>() -> io::Result<(Outbox<T>, Inbox<T>)> {
    let ((sender, receiver), wake) = (unbounded(), Arc::new(EventFd::new()?));
    Ok((Outbox { sender, wake: Arc::clone(&wake) }, Inbox { receiver, wake }))
}

impl<T> Outbox<T> {
    /// Sends a message. It is dropped if the receiver has exited.
    pub(super) fn send(&self, message: T) {
        if self.sender.send(message).is_ok() {
            self.wake.signal();
        }
    }

    /// Sends a message, unless the receiver is far behind.
    pub(super) fn send_or_drop(&self, message: T) {
        if self.sender.len() < QUEUED_MAX {
            self.send(message);
        }
    }
}

impl<T> Clone for Outbox<T> {
    fn clone(&self) -> Self {
        Outbox { sender: self.sender.clone(), wake: Arc::clone(&self.wake) }
    }
}
