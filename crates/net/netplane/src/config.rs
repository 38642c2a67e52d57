//! The configuration of a net plane.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;

use sys::process::seccomp::Notification;

use sys::net::multicast::MulticastSocket;

use crate::capture::CaptureSite;

/// Parameters of a job's net plane.
#[derive(Debug)]
pub struct NetConfig {
    /// The job's own addresses, the preferred one of each family first.
    pub addresses: Vec<IpAddr>,
    /// Largest packet of the TUN device, in bytes.
    pub mtu: usize,
    /// The job's network namespace. The programs' sockets are created in it, so that interface ioctls on them describe
    /// that namespace. If `None`, the namespace of the thread that starts the plane is used.
    pub namespace: Option<OwnedFd>,
    /// The PID of the job's init in the shim's PID namespace. The plane uses it to find sockets whose fd no intercepted
    /// call has revealed yet. Freezing needs that after a thaw, and after programs have passed fds to each other.
    pub init_pid: Option<i32>,
    /// The TAP device in the job's namespace that carries all non-TCP traffic ([`crate::configure_namespace`]). Without
    /// it no datagram leaves the job.
    pub eth0: Option<OwnedFd>,
    /// One socket per uplink if the job may use multicast and broadcast, otherwise empty.
    pub multicast: Vec<MulticastSocket>,
    /// The job's recent UDP flows.
    pub udp_sessions: crate::UdpSessions,
    /// The node and device that are named in packet captures.
    pub site: CaptureSite,
    /// The job's user and group ID, for the rules of the node's firewall that match a socket's owner.
    pub owner: (u32, u32),
    /// Receives the calls of clock_gettime(2), getrusage(2), times(2), sched_setaffinity(2) and truncate(2), if the caller
    /// has added them to the filter.
    pub added_calls: Option<Sender<Notification>>,
}

impl Default for NetConfig {
    fn default() -> Self {
        NetConfig {
            addresses: Vec::new(),
            mtu: 1500,
            namespace: None,
            init_pid: None,
            eth0: None,
            added_calls: None,
            multicast: Vec::new(),
            udp_sessions: Default::default(),
            site: CaptureSite::default(),
            owner: (0, 0),
        }
    }
}

impl NetConfig {
    pub(super) fn stack_config(&self) -> netstack::Config {
        netstack::Config {
            addresses: self.addresses.clone(),
            mtu: self.mtu,
            offload: netstack::Offload::FULL,
            foreign: self.eth0.is_some(),
            ..netstack::Config::default()
        }
    }
}
