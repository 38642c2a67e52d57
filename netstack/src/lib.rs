//! A TCP/IP stack without I/O, whose complete state can be serialized.
//!
//! Packets, time and entropy go in; packets and socket events come out. The crate uses no file descriptors, clocks or
//! threads. [`Stack::freeze`] captures all sockets in a [`StackImage`] at any moment, and [`Stack::thaw`] resumes them,
//! possibly on another machine.
//!
//! # Example
//!
//! A connection over the stack's own loopback outlasts a freeze, with the data that hasn't been read:
//!
//! ```
//! use netstack::{Config, Instant, Reuse, Secrets, Stack};
//!
//! let config = Config { addresses: vec![[10, 0, 0, 2].into()], ..Config::default() };
//! let (address, now) = ("127.0.0.1:7".parse()?, Instant::ZERO);
//! let mut stack = Stack::new(config.clone(), Secrets([1; 32]), now);
//! let (listener, client) = (stack.tcp_open(), stack.tcp_open());
//! stack.tcp_bind(listener, address, Reuse::default())?;
//! stack.tcp_listen(now, listener, 16)?;
//! stack.tcp_connect(now, client, address)?;
//! // Polling delivers loopback packets. Any other packet would be for the network device.
//! assert!(stack.poll_transmit(now).is_none());
//! stack.tcp_send_unbounded(now, client, b"hello")?;
//! assert!(stack.poll_transmit(now).is_none());
//!
//! let mut stack = Stack::thaw(stack.freeze(now), now, config)?;
//! let server = stack.tcp_accept(now, listener).ok_or("no connection")?;
//! stack.tcp_recv_with(now, server, |slices| {
//!     assert_eq!(slices.concat(), b"hello");
//!     5
//! })?;
//! assert_eq!(stack.status(server).readable, 0);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `cargo run -p netstack --example echo` runs a server on a TUN device that hands its connections to another process.
//!
//! # Driving a stack
//!
//! A [`Stack`] serves one host. The code that owns it, called its *driver*, must:
//!
//! 1. pass every received packet to [`Stack::handle_packet`];
//! 2. call [`Stack::handle_timeout`] at the time that [`Stack::poll_timeout`] returns;
//! 3. after either of those, and after any socket call, send the packets from [`Stack::poll_transmit`] and check the
//!    [`Stack::status`] of the sockets from [`Stack::poll_changed`], until both return `None`;
//! 4. with [`Config::foreign`], forward non-TCP packets ([`Handled::Foreign`], [`Stack::poll_foreign`]).
//!
//! To serve connections in several threads, delegate them to shards: see [`Stack::new_shard`].
//!
//! # Modules
//!
//! * [`stack`]: the host: socket calls, demultiplexing, timers, loopback, freeze and thaw.
//! * [`tcp`]: one connection: states, buffers, loss recovery and congestion control.
//! * [`ip`], [`icmp`], [`fragments`]: the network layer, using smoltcp's wire types.
//! * [`budget`]: the limit on the memory of all connections.
//! * [`hash`]: the keyed hashes for sequence numbers, ports and SYN cookies.

#![warn(missing_docs)]

mod budget;
mod config;
mod fragments;
mod hash;
mod icmp;
mod info;
mod ip;
mod options;
mod packet;
mod policy;
mod slab;
mod socket;
mod stack;
mod tcp;
mod time;
mod timer_queue;
mod tuple;

pub use budget::{Charge, MemoryBudget};
pub use config::{Config, Offload, Secrets};
pub use info::TcpInfo;
pub use options::{Congestion, TcpOption, TcpOptions};
pub use packet::{Checksum, Gso, Handled, PartialChecksum, RxPacket, TxPacket};
pub use policy::{Device, Policy};
pub use socket::{Direction, Reuse, Shutdown, SocketError, SocketId, State, Status, Urgent};
pub use stack::{
    CookieOffer, DelegatedConnection, DivertedPacket, ImageError, Party, PrecopiedSockets, Queue, QueueCopy, QueueId,
    SocketCopy, Stack, StackImage,
};
pub use time::Instant;

/// Runs the example in the README as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
pub use tcp::portable;
