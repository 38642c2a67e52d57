//! The configuration of a net plane.

use std::net::IpAddr;
use std::os::fd::OwnedFd;

use sys::net::multicast::MulticastSocket;

use crate::capture::CaptureSite;

/// Parameters of a job's net plane.
#[derive(Debug)]
pub struct NetConfig {
    /// The job's own addresses, the preferred one of each family first.
    pub addresses: Vec<IpAddr>,
    /// Largest packet of the TUN device, in bytes.
    pub mtu: usize,
    /// The job's network namespace. The programs' sockets are made there, so that the kernel answers their requests
    /// about interfaces for that namespace. Without it the sockets belong to the namespace of the thread that starts
    /// the plane.
    pub namespace: Option<OwnedFd>,
    /// A process in the job's PID namespace (its init), in the shim's numbering. Through it the plane finds a program's
    /// end whose descriptor no call has shown yet. Freezing needs that after a thaw, and when programs have passed
    /// descriptors on.
    pub init_pid: Option<i32>,
    /// The device in the job's namespace through which everything but TCP goes ([`crate::configure_namespace`]). Without
    /// it no datagram leaves the job.
    pub eth0: Option<OwnedFd>,
    /// The node's networks, if the job may use multicast and broadcast there.
    pub multicast: Vec<MulticastSocket>,
    /// The node and device that recordings of the job's packets name.
    pub site: CaptureSite,
}

impl Default for NetConfig {
    fn default() -> Self {
        NetConfig {
            addresses: Vec::new(),
            mtu: 1500,
            namespace: None,
            init_pid: None,
            eth0: None,
            multicast: Vec::new(),
            site: CaptureSite::default(),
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
