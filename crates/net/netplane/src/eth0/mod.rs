//! The job's `eth0`, a TAP device that carries all traffic except TCP, which the job's kernel sockets handle.
//!
//! * [`namespace`] creates and configures the device.
//! * [`forwarder`] copies packets between `eth0` and the TUN device.
//! * [`multicast`] forwards multicast and broadcast packets to and from the node's uplinks.
//! * [`udp_sessions`] keeps the peers of a `SO_REUSEPORT` group with their sockets.
//! * [`udp_sockets`] lists the job's UDP sockets.

pub(crate) mod forwarder;
mod ip_header;
pub(crate) mod multicast;
pub(crate) mod namespace;
pub(crate) mod udp_sessions;
pub(crate) mod udp_sockets;
