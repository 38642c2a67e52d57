//! Commands from the rest of the shim to the net thread.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use api::sockets::{SocketDescription, SocketKey};
use api::{GatewayView, JobNetwork, NetThreadStatus, NetworkRules};
use crossbeam::channel::{Receiver, Sender};
use identity::LinkEnd;
use sys::fd::epoll::EventFd;

use crate::bridge::RefusedAsyncIo;
use crate::bridge::takeover::{TakeoverStatus, TakeoverStep};
use crate::capture::PacketStream;
use crate::error::NetError;
use crate::home::{PeerNode, SharedHomeState};
use crate::image::NetImage;
use crate::image::preview::NetPreview;
use crate::port_forward;
use crate::resolver::DnsQuery;
use crate::workers::ThreadSetting;

/// A command to the net thread.
pub(crate) enum Command {
    /// Copy the idle sockets among `keys` before the freeze. `reset` first discards earlier pre-copy state.
    Precopy {
        keys: Vec<SocketKey>,
        first_for: Option<crate::Recipient>,
        reply: Sender<NetPreview>,
    },
    CopyQueues(Sender<crate::QueueBatch>),
    SetDeadline(std::time::Instant),
    Load(Sender<crate::SocketLoad>),
    SocketMemory(Sender<u64>),
    /// Park the plane and take its image. With `stays`, a local stack remains on this node, which becomes the job's
    /// home. With `changed_only`, sockets that are unchanged since pre-copy are omitted.
    Freeze {
        stays: bool,
        changed_only: bool,
        /// Notified once the plane is parked.
        parked: Sender<()>,
        reply: Box<dyn FnOnce(Result<NetImage, NetError>) + Send>,
    },
    /// Become the job's home: the processes now run on another node. `epoch` is the owner's epoch.
    BecomeHome {
        epoch: u64,
        shared: SharedHomeState,
        reply: Sender<()>,
    },
    /// Accept a relay connection from another node to this home.
    AddRelay {
        relay: LinkEnd,
        peer: PeerNode,
        reply: Sender<()>,
    },
    /// Reset all connections, because this home has lost the job's processes for the given reason.
    Abandon(String),
    /// Do the part of resuming that has no effect outside the plane.
    PrepareResume,
    Resume(Sender<()>),
    /// Handle these packets, each with its virtio-net header, before those in the TUN device.
    Deliver(Vec<Vec<u8>>),
    Tun(Sender<std::io::Result<OwnedFd>>),
    Retire(Sender<OwnedFd>),
    Capture {
        number: u64,
        snap_length: u32,
        reply: Sender<Option<PacketStream>>,
    },
    Describe(Sender<Vec<SocketDescription>>),
    Obstacle(Sender<Option<api::Obstacle>>),
    SwitchObstacle(Sender<Option<api::Obstacle>>),
    VerifyIdleState,
    SetRules(NetworkRules),
    SetPolicy(api::NetworkPolicy, Sender<()>),
    SetGateways(GatewayView),
    SetThreads(ThreadSetting),
    Threads(Sender<NetThreadStatus>),
    Network(Sender<JobNetwork>),
    Connections(Sender<Option<usize>>),
    Observations(Sender<crate::Observations>),
    IsQuiet {
        awaits_fins: bool,
        reply: Sender<bool>,
    },
    ResolveWith(tokio::sync::mpsc::UnboundedSender<DnsQuery>),
    Forward(port_forward::Request),
    RefusedAsyncIo(Sender<Option<RefusedAsyncIo>>),
    TakeOver(TakeoverStep, Sender<TakeoverStatus>),
    Stop,
}

/// The queue of commands to the net thread, and the eventfd that wakes it.
pub(crate) struct Mailbox {
    pub(crate) commands: Receiver<Command>,
    pub(crate) wake: Arc<EventFd>,
}
