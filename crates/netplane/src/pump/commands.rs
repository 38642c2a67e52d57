//! Commands from the rest of the shim to the net thread.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use api::sockets::{SocketDescription, SocketKey};
use crossbeam::channel::{Receiver, Sender};
use identity::LinkEnd;
use sys::fd::epoll::EventFd;

use crate::bridge::{DescriptorKeys, RefusedAsyncIo};
use crate::capture::PacketStream;
use crate::error::NetError;
use crate::home::{PeerNode, SharedHomeState};
use crate::image::NetImage;
use crate::image::preview::NetPreview;

/// A command to the net thread.
pub(crate) enum Command {
    Park(Sender<()>),
    /// Copy the idle ones of these sockets before the freeze. `reset` first discards what was precopied earlier.
    Precopy {
        keys: Vec<SocketKey>,
        reset: bool,
        reply: Sender<NetPreview>,
    },
    /// `stays`: a stack that runs here remains, as the job's home. `changed_only`: leave out the sockets that haven't
    /// changed since they were precopied.
    Freeze {
        stays: bool,
        changed_only: bool,
        reply: Sender<Result<NetImage, NetError>>,
    },
    /// The processes run on another node from now on, under this epoch.
    BecomeHome {
        epoch: u64,
        shared: SharedHomeState,
        reply: Sender<()>,
    },
    /// A node has connected to this home.
    AddRelay {
        relay: LinkEnd,
        peer: PeerNode,
        reply: Sender<()>,
    },
    /// This home can't reach the job's processes any more, for this reason.
    Abandon(String),
    Resume(Sender<()>),
    Retire(Sender<OwnedFd>),
    Record {
        number: u64,
        snap_length: u32,
        reply: Sender<Option<PacketStream>>,
    },
    Describe(Sender<Vec<SocketDescription>>),
    Keys(Sender<(DescriptorKeys, u64)>),
    IsQuiet(Sender<bool>),
    RefusedAsyncIo(Sender<Option<RefusedAsyncIo>>),
    Stop,
}

/// The queue of commands to the net thread, and the eventfd that wakes it.
pub(crate) struct Mailbox {
    pub(crate) commands: Receiver<Command>,
    pub(crate) wake: Arc<EventFd>,
}
