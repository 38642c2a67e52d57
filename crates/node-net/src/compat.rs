//! Deprecated aliases that keep the public names of earlier releases working.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use host::NodeAddress;
use sys::net::netlink::{Link, Netlink};

use crate::links::{LinkError, Links};
use crate::node_settings::{Change, Firewall};
use crate::tunnel::Tunnel;

#[doc(hidden)]
#[deprecated(note = "renamed to `REMOTE_METRIC`")]
pub const FOLLOW_METRIC: u32 = crate::bypass::REMOTE_METRIC;

#[doc(hidden)]
#[deprecated(note = "renamed to `PROXY_METRIC`")]
pub const CARRIED_METRIC: u32 = crate::bypass::PROXY_METRIC;

#[doc(hidden)]
#[deprecated(note = "renamed to `route_to_node`")]
pub fn follow_to(address: IpAddr, node: &NodeAddress) -> io::Result<()> {
    crate::links::route_to_node(address, node)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `route_via`")]
pub fn follow(address: IpAddr, via: IpAddr) -> io::Result<()> {
    crate::links::route_via(address, via)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `remove_remote_route`")]
pub fn unfollow(address: IpAddr) -> io::Result<()> {
    crate::links::remove_remote_route(address)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `blackhole`")]
pub fn hush(address: IpAddr) -> io::Result<()> {
    crate::links::blackhole(address)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `start_proxying`")]
pub fn carry_to(address: IpAddr, node: &NodeAddress, uplinks: &[String]) -> io::Result<bool> {
    crate::links::start_proxying(address, node, uplinks)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `stop_proxying`")]
pub fn stop_carrying(address: IpAddr, uplinks: &[String]) -> io::Result<()> {
    crate::links::stop_proxying(address, uplinks)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `is_job_device`")]
pub fn is_of_job(device: &str) -> bool {
    crate::links::is_job_device(device)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `apply`")]
pub fn make(firewall: Firewall, entrances: &[String]) -> Vec<Change> {
    crate::node_settings::apply(firewall, entrances)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `ensure`")]
pub fn keep(netlink: &mut Netlink, tunnel: &Tunnel, mtu: u32) -> io::Result<Link> {
    crate::tunnel::ensure(netlink, tunnel, mtu)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `mac_address`")]
pub fn ethernet_of(node: IpAddr) -> [u8; 6] {
    crate::tunnel::mac_address(node)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `inner_mtu`")]
pub fn packet_max(mtu: u32, node: IpAddr) -> u32 {
    crate::tunnel::inner_mtu(mtu, node)
}

impl Links {
    #[doc(hidden)]
    #[deprecated(note = "use `open`")]
    pub fn create(addresses: &[IpAddr], uplinks: &[String]) -> Result<(Links, OwnedFd), LinkError> {
        crate::node_settings::apply(Firewall::Respect, uplinks);
        crate::node_settings::forward_for_all();
        Links::open(Firewall::Respect, addresses, uplinks, None)
    }

    #[deprecated(note = "use `open`")]
    pub fn create_with_firewall(
        firewall: Firewall,
        addresses: &[IpAddr],
        uplinks: &[String],
        packet_max: Option<u32>,
    ) -> Result<(Links, OwnedFd), LinkError> {
        Links::open(firewall, addresses, uplinks, packet_max)
    }

    #[deprecated(note = "renamed to `open`")]
    pub fn create_behind(
        firewall: Firewall,
        addresses: &[IpAddr],
        uplinks: &[String],
        packet_max: Option<u32>,
    ) -> Result<(Links, OwnedFd), LinkError> {
        Links::open(firewall, addresses, uplinks, packet_max)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `add_routes`")]
    pub fn attract(&mut self) -> Result<(), LinkError> {
        self.add_routes()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_device_routes`")]
    pub fn release(&mut self) {
        self.remove_device_routes()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_routes`")]
    pub fn withdraw(&mut self) {
        self.remove_routes()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `blackhole`")]
    pub fn hush(&mut self) {
        self.blackhole()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `relinquish`")]
    pub fn give_up(&mut self) {
        self.relinquish()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_proxy_entries`")]
    pub fn stop_answering(&mut self) {
        self.remove_proxy_entries()
    }
}
