//! A benchmark baseline: a server on smoltcp's TCP over a TUN device.
//!
//! The setup favors smoltcp: 4 MiB buffers per direction for streams, no congestion control (the lab has no loss), the
//! largest reassembly buffer, no allocation per packet (unlike smoltcp's `TunTapInterface`), batched I/O, reads in
//! place, and an optimized build. smoltcp has no offloads, so each packet is at most one MTU long and checksums are
//! computed in software.

mod device;
mod server;

use std::net::{IpAddr, Ipv4Addr};
use std::process::ExitCode;

use anyhow::Context;
use sys::net::netlink::{Hop, Netlink, Route};

use device::Device;

/// Name of the TUN device.
const DEVICE: &str = "smoltcp0";
/// The interface on which the node does proxy ARP for the server's address.
const UPLINK: &str = "eth0";
/// Length of the TUN device's queue; the same as for a job.
const QUEUE_PACKETS: u32 = 5000;

/// Serves the protocol of [`crate::peer`] and HTTP on `address` until it is killed.
///
/// # Errors
/// When the TUN device can't be created or fails.
pub fn main(address: Ipv4Addr) -> anyhow::Result<ExitCode> {
    let device = create_device(address).with_context(|| format!("can't create a TUN device for {address}"))?;
    server::serve(device, address)?;
    Ok(ExitCode::SUCCESS)
}

fn create_device(address: Ipv4Addr) -> std::io::Result<Device> {
    let mut netlink = Netlink::open()?;
    let uplink = netlink.link(UPLINK)?;
    let tun = sys::net::tun::create_plain(DEVICE)?;
    let index = netlink.link(DEVICE)?.index;
    netlink.set_up(index, Some(uplink.mtu), Some(QUEUE_PACKETS))?;
    let address = IpAddr::V4(address);
    netlink.replace_route(Route::host(address, 0), Hop::Device(index))?;
    netlink.add_proxy(uplink.index, address)?;
    Ok(Device::new(tun, usize::try_from(uplink.mtu).unwrap_or(1500)))
}
