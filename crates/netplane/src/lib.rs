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

mod answer;
mod bridge;
mod busy_poll;
mod capture;
mod commands;
mod config;
mod cpu_pinning;
mod datagrams;
mod error;
mod filter;
mod home;
mod image;
mod interface;
mod ip_header;
mod kernel_filter;
mod lending;
mod multicast;
mod observers;
mod packet_steering;
mod pcapng;
mod plane;
mod preview;
mod pump;
mod random;
mod stack;
mod stock;
mod syn_limiter;
mod wire;

pub use api::sockets::{Protocol, SocketDescription, TcpDetail};
pub use bridge::{BridgeImage, DescriptorKeys, RefusedQueue, SocketKey};
pub use capture::{PacketStream, RecordingImage, Site};
pub use config::NetConfig;
pub use datagrams::datagram_sockets;
pub use error::NetError;
pub use filter::filter;
pub use home::{Board, HomeConnection, HomeState, LineBoard, PeerNode, RemoteStackImage};
pub use image::NetImage;
pub use interface::furnish_namespace;
pub use pcapng::{ENHANCED_PACKET, header as packet_block_header};
pub use plane::{Freezing, NetPlane};
pub use preview::{NetPreview, Precopied};
pub use stock::Stock;
