//! Requests from the control thread to the main thread.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel as queue};

use nix::sys::eventfd::{EfdFlags, EventFd};
use tokio::sync::{mpsc, oneshot};

use api::{ApiError, FilePlan, MigrationEvent, NodeAddress, ShimRequest, SocketPlacement, Survey};
use identity::LinkEnd;
use netplane::{NetError, PacketStream, PeerNode};

/// A migration that is to begin.
#[derive(Debug)]
pub struct Departure {
    /// The target.
    pub target: NodeAddress,
    /// The job's epoch, as far as the daemon knows.
    pub epoch: u64,
    /// Where the job's sockets are to be.
    pub sockets: SocketPlacement,
    /// What the daemons have arranged for the job's files.
    pub plan: FilePlan,
    /// The connection to the target's shim.
    pub stream: LinkEnd,
    /// Gets the progress and the outcome.
    pub progress: mpsc::UnboundedSender<MigrationEvent>,
}

/// A request for the main thread.
#[derive(Debug)]
pub enum Command {
    /// Answer a question (`super::queries`).
    Query {
        /// The question.
        query: ShimRequest,
        /// Gets the answer.
        reply: oneshot::Sender<Result<serde_json::Value, ApiError>>,
    },
    /// Put back the job's routes and proxy entries.
    RepairLinks {
        /// Whether to announce the job's addresses once more.
        announce: bool,
    },
    /// Leave the job's addresses to others.
    RelinquishAddresses,
    /// Record the job's packets.
    Capture {
        /// The recording's number.
        number: u64,
        /// Bytes kept of each packet.
        snap_length: u32,
        /// Gets the packets.
        reply: oneshot::Sender<Result<PacketStream, NetError>>,
    },
    /// Send the job a signal.
    Signal {
        /// The signal's number.
        signal: i32,
        /// Gets the result.
        reply: oneshot::Sender<checkpoint::Result<()>>,
    },
    /// Describe the job for a daemon that plans its migration.
    Survey {
        /// What is planned so far.
        plan: FilePlan,
        /// Gets the description.
        reply: oneshot::Sender<Result<Survey, ApiError>>,
    },
    /// Migrate the job.
    MoveOut(Box<Departure>),
    /// Receive the job over this connection.
    Receive {
        /// The source.
        source: NodeAddress,
        /// The connection to the source's shim.
        stream: LinkEnd,
        /// The line to the node with the job's sockets, if the source does not send them.
        relay: Option<LinkEnd>,
    },
    /// Accept a line from a node to which the process may move.
    Relay {
        /// The line.
        relay: LinkEnd,
        /// The node at its other end.
        peer: PeerNode,
        /// Gets an answer once the line is accepted.
        reply: oneshot::Sender<()>,
    },
    /// Stop waiting for a job that was to move here.
    Cancel,
    /// End the job and with it the shim.
    Shutdown,
}

/// The end that sends requests.
#[derive(Debug, Clone)]
pub struct CommandSender {
    sender: Sender<Command>,
    wake: Arc<EventFd>,
}

impl CommandSender {
    /// Sends a request. `false` when the main thread takes no more requests.
    pub fn send(&self, command: Command) -> bool {
        let sent = self.sender.send(command).is_ok();
        // If the counter is full, the eventfd is readable already.
        let _ = self.wake.write(1);
        sent
    }
}

/// The main thread's end.
#[derive(Debug)]
pub struct Commands {
    receiver: Receiver<Command>,
    wake: Arc<EventFd>,
}

impl Commands {
    /// The next request, if there is one.
    pub fn take(&mut self) -> Option<Command> {
        // Cleared before the queue is read, so that a later request makes the eventfd readable again.
        let _ = self.wake.read();
        let command = self.receiver.try_recv().ok();
        if command.is_some() {
            let _ = self.wake.write(1);
        }
        command
    }
}

impl AsFd for Commands {
    /// Readable when a request may wait.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

/// Both ends.
///
/// # Errors
/// As eventfd(2).
pub fn channel() -> io::Result<(CommandSender, Commands)> {
    let wake = Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);
    let (sender, receiver) = queue();
    Ok((CommandSender { sender, wake: Arc::clone(&wake) }, Commands { receiver, wake }))
}
