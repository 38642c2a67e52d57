//! The net plane: the *net thread*, which runs a job's TCP stack between the network and the job's programs.
//!
//! ```text
//! TUN  <->  pump  <->  netstack::Stack  <->  bridge  <->  socket pairs  <->  program
//!                                              ^
//!                                              +---- seccomp notifications
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `plane` | [`NetPlane`], the handle through which the shim controls the thread |
//! | `engine` | [`Engine`], which starts a plane with either TCP engine |
//! | `kernel` | the engine that gives the job kernel sockets instead |
//! | `pump` | the thread's event loop and the packet path |
//! | `workers` | additional threads for busy connections |
//! | `device` | the packet format of the TUN device |
//! | `bridge` | emulates socket syscalls, and copies data between socket pairs and the stack |
//! | `stack` | one interface to local, home-routed and nested stacks |
//! | `filters` | the seccomp filter ([`filter()`]) and flood protection |
//! | `edge` | selects the gateways and the services' endpoints, and applies the access rules and the policy |
//! | `eth0` | forwards non-TCP traffic |
//! | `home` | home-routed sockets and their relay connection |
//! | `resolver` | intercepts the job's DNS queries |
//! | `port_forward` | connections from outside the job to its loopback |
//! | `capture` | packet capture |
//! | `image`, `freeze` | the state that a migration transfers, and the parameters for taking it |
//! | `stored` | the encoded form of the image |
//! | `queues` | pre-copy of queued data |
//! | `load` | measures the connections for a prediction |
//!
//! Invariants: a connection and its pair belong to one thread at a time. The plane keeps a duplicate of a program's end
//! for no longer than one call; otherwise it would miss the program's close. While the plane is *parked* (suspended for
//! a migration), it transfers no data or packets, and the workers have no connections.
//!
//! # Invariants
//!
//! * A socket is identified by its inode, never by a descriptor number. The shim holds no duplicate of the program's
//!   end beyond one call, because the last `close` must show as a hang-up. The exception is an unconnected socket: the
//!   shim keeps that end while the program holds a kernel socket in its place. A job can also hand sockets to its
//!   descriptor store, which keeps it from migrating.
//! * The data path is native. seccomp traps only control calls, `splice`, `sendfile` without an offset, calls with
//!   `MSG_OOB`, `MSG_MORE` or `MSG_ERRQUEUE`, `MADV_DONTFORK`, `MADV_WIPEONFORK`, and setting `O_NOATIME`. With the
//!   kernel engine, `bind` and `listen` are the only trapped calls of a TCP server.

mod bridge;
mod capture;
mod clock;
mod config;
mod cpus;
mod device;
mod edge;
mod engine;
mod error;
mod eth0;
mod filters;
mod freeze;
mod home;
mod image;
mod kernel;
mod load;
mod observations;
mod plane;
mod port_forward;
mod pump;
mod queues;
mod random;
mod recent;
mod resolver;
#[cfg(test)]
mod samples;
mod stack;
mod stored;
mod workers;

pub use crate::observations::Observations;
pub use api::sockets::{Protocol, SocketDescription, TcpDetail};
pub use bridge::image::pair_pool::SocketPairPool;
pub use bridge::options::keepalive_hook::hook_keepalive_options;
pub(crate) use bridge::options::lost_options::LostOption;
pub use bridge::takeover::{NEW_VERSION_VARIABLE, TakeoverStep};
pub use bridge::{DescriptorKeys, SocketKey};
pub use capture::pcapng::captured_packets;
pub use capture::{CaptureSite, PacketStream};
pub use config::NetConfig;
pub use engine::{Arrival, Engine};
pub use error::NetError;
pub use eth0::namespace::configure_namespace;
pub use eth0::udp_sessions::{UdpSessionSurvey, UdpSessions, UdpSessionsImage};
pub use eth0::udp_sockets::datagram_sockets;
pub use filters::seccomp::filter;
pub use home::{HomeConnection, HomeState, PeerNode, RelayStats, SharedHomeState};
pub use image::NetImage;
pub use image::preview::{NetPreview, Precopied, Recipient};
pub(crate) use load::SocketLoad;
pub use netstack::MemoryBudget;
pub use plane::{NetPlane, PacketInlet, PendingFreeze, PortForwarder};
pub use port_forward::ForwardError;
pub(crate) use queues::QueueBatch;
pub use resolver::{DnsQuery, RESOLVER};
pub use workers::ThreadSetting;
