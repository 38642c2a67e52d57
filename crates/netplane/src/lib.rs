//! The net plane: one thread per job that runs the job's TCP stack, between the network and the job's programs.
//!
//! ```text
//!    TUN  <->  pump  <->  netstack::Stack  <->  bridge  <->  socket pairs  <->  program
//!                                                  ^
//!                                                  +---- seccomp notifications
//! ```
//!
//! * [`mod@filter`] is the seccomp filter under which a job runs. It decides which system calls go to the bridge.
//! * `bridge` answers those calls as Linux would, and moves bytes between socket pairs and the stack.
//! * `pump` is the thread: it waits for packets, bytes, calls, timers and commands.
//! * [`NetPlane`] is the handle that the rest of the shim holds.
//!
//! Invariants: only the pump's thread touches the stack and the pairs. The plane keeps a program's end of a pair open
//! for no longer than one call; otherwise the program's own close would go unnoticed. While the plane is parked, no
//! byte or packet moves.

mod bridge;
mod capture;
#[doc(hidden)]
mod compat;
mod config;
mod error;
mod eth0;
mod filters;
mod home;
mod image;
mod plane;
mod pump;
mod random;
mod stack;

pub use api::sockets::{Protocol, SocketDescription, TcpDetail};
pub use bridge::pair_pool::SocketPairPool;
pub use bridge::{BridgeImage, DescriptorKeys, RefusedAsyncIo, SocketKey};
pub use capture::pcapng::{ENHANCED_PACKET, header as packet_block_header};
pub use capture::{CaptureImage, CaptureSite, PacketStream};
pub use config::NetConfig;
pub use error::NetError;
pub use eth0::namespace::configure_namespace;
pub use eth0::udp_sockets::datagram_sockets;
pub use filters::seccomp::filter;
pub use home::{HomeConnection, HomeState, PeerNode, RelayStats, RemoteStackImage, SharedHomeState};
pub use image::NetImage;
pub use image::preview::{NetPreview, Precopied};
pub use plane::{NetPlane, PendingFreeze};

#[doc(hidden)]
#[allow(deprecated)]
pub use compat::*;
