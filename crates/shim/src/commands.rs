//! Requests from the control thread to the main thread.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel as queue};

use api::{
    ApiError, FilePlan, LinkQuality, MigrationEvent, MigrationLimits, NodeAddress, Prediction, SocketPlacement, Survey,
};
use identity::LinkEnd;
use netplane::{NetError, PacketStream, PeerNode};
use nix::sys::eventfd::{EfdFlags, EventFd};
use tokio::sync::{mpsc, oneshot};

use crate::stdio::exec::Client;

/// The parameters of an outgoing migration.
#[derive(Debug)]
pub struct Departure {
    pub target: NodeAddress,
    /// The job's epoch according to the daemon.
    pub epoch: u64,
    /// Whether the sockets migrate with the process or stay on the home node.
    pub sockets: SocketPlacement,
    /// The daemons' plan for the job's files.
    pub plan: FilePlan,
    /// The connection to the target's shim.
    pub stream: LinkEnd,
    /// Receives the progress events and the outcome.
    pub progress: mpsc::UnboundedSender<MigrationEvent>,
    /// The limits. The timeout is the time that is left.
    pub limits: MigrationLimits,
    /// Set when the migration is to be aborted.
    pub cancel: CancelFlag,
}

/// An additional command to start in the job.
#[derive(Debug)]
pub struct ExecStart {
    /// The ID that its client chose; `None` if the shim runs it itself.
    pub id: Option<u64>,
    pub command: api::exec::ExecCommand,
    /// The name of its added container.
    pub container: Option<String>,
    /// Its user, instead of the container's.
    pub user: Option<api::User>,
    /// Receives its streams, unless it is detached.
    pub reply: oneshot::Sender<Result<Option<Client>, ApiError>>,
}

/// An upgrade to begin.
#[derive(Debug)]
pub struct UpgradeStart {
    /// Its parameters.
    pub options: api::upgrade::UpgradeOptions,
    /// The control thread's runtime and its queue to the main thread, for health checks.
    pub runtime: tokio::runtime::Handle,
    /// See `runtime`.
    pub commands: CommandSender,
    /// Receives its first status. If it is closed, the request is withdrawn.
    pub reply: oneshot::Sender<Result<api::upgrade::UpgradeStatus, ApiError>>,
}

/// A pause of the job.
#[derive(Debug)]
pub struct Pause {
    /// The longest pause.
    pub timeout: std::time::Duration,
    /// Receives the two replies of [`api::ShimRequest::Pause`].
    pub replies: mpsc::UnboundedSender<Result<(), ApiError>>,
    /// Ends the pause.
    pub resumed: Receiver<()>,
}

/// A request to abort a migration, which the control thread sets and the migration polls.
#[derive(Debug, Clone, Default)]
pub struct CancelFlag(Arc<AtomicBool>);

impl CancelFlag {
    /// Requests the abort.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether the abort was requested.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The [`api::ShimRequest`]s of these names, which only the main thread can answer.
#[derive(Debug, Clone, Copy)]
pub enum Query {
    Inspect,
    Sockets,
    Connections,
    Network,
}

/// A request for the main thread.
#[derive(Debug)]
pub enum Command {
    /// Respond to a query about the job (see [`super::queries`]).
    Query {
        query: Query,
        /// Receives the response.
        reply: oneshot::Sender<Result<serde_json::Value, ApiError>>,
    },
    /// Restore the job's routes and proxy entries.
    RepairLinks {
        /// Whether to announce the job's addresses again.
        announce: bool,
    },
    /// Permanently stop routing and announcing the job's addresses, which may have been reassigned.
    RelinquishAddresses,
    /// Capture the job's packets.
    Capture {
        /// The number that identifies the capture across migrations.
        number: u64,
        /// Bytes kept of each packet.
        snap_length: u32,
        /// Receives the packet stream.
        reply: oneshot::Sender<Result<PacketStream, NetError>>,
    },
    /// Send the job a signal.
    Signal {
        /// The signal's number.
        signal: i32,
        /// Receives the result.
        reply: oneshot::Sender<checkpoint::Result<()>>,
    },
    /// Describe the job for a daemon that plans its migration.
    Survey {
        /// The plan for the job's files so far.
        plan: FilePlan,
        /// Receives the description.
        reply: oneshot::Sender<Result<Survey, ApiError>>,
    },
    /// Predict the job's migration.
    Predict {
        /// The connection to the target.
        link: LinkQuality,
        /// The limits of the migration.
        limits: MigrationLimits,
        /// Receives the prediction.
        reply: oneshot::Sender<Result<Prediction, ApiError>>,
    },
    /// Act on one of the job's containers.
    Container(
        lifecycle::containers::Member,
        api::added_containers::ContainerAction,
        oneshot::Sender<Result<(), ApiError>>,
    ),
    /// Measure the memory of the job's sockets.
    SocketMemory(oneshot::Sender<Result<u64, ApiError>>),
    /// Mount the job's binds again.
    Rebind(oneshot::Sender<Result<(), ApiError>>),
    /// Replace the job's network policy.
    SetPolicy(api::NetworkPolicy, oneshot::Sender<Result<(), ApiError>>),
    /// Pause the job.
    Pause(Pause),
    /// Start an additional command in the job.
    Exec(Box<ExecStart>),
    /// Replace the job's processes.
    Upgrade(Box<UpgradeStart>),
    /// Migrate the job.
    MoveOut(Box<Departure>),
    /// Receive the job over this connection.
    Receive {
        source: NodeAddress,
        /// The connection to the source's shim.
        stream: LinkEnd,
        /// The relay connection to the job's home node, if the sockets aren't on the source.
        relay: Option<LinkEnd>,
    },
    /// Accept a relay connection from a node to which the process may migrate.
    Relay {
        /// The relay connection.
        relay: LinkEnd,
        /// The node at its other end.
        peer: PeerNode,
        /// Signalled once the connection is accepted.
        reply: oneshot::Sender<()>,
    },
    /// Stop waiting for an incoming migration.
    Cancel,
    /// Terminate the job and exit.
    Shutdown,
}

/// The control thread's end of the command queue.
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

/// The main thread's end of the command queue.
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
    /// Readable when a command may be queued.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

/// Creates the command queue.
///
/// # Errors
/// As eventfd(2).
pub fn channel() -> io::Result<(CommandSender, Commands)> {
    let wake = Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);
    let (sender, receiver) = queue();
    Ok((CommandSender { sender, wake: Arc::clone(&wake) }, Commands { receiver, wake }))
}
