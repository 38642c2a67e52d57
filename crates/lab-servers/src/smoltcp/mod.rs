//! smoltcp's own TCP as a contender: a server on its sockets over a TUN device, started by the benchmarks.
//!
//! Measures in favour of smoltcp: buffers of 4 MiB each way for streams, no congestion control (the lab loses nothing),
//! the largest assembler it offers, no allocation per packet (its own `TunTapInterface` makes a vector for each),
//! packets received and sent in batches, received bytes read in place, an optimised build. What smoltcp lacks is
//! offloads: each packet through the TUN is at most as long as the link's MTU, and smoltcp computes the checksums
//! itself.

mod device;
mod server;

use std::net::{IpAddr, Ipv4Addr};
use std::process::ExitCode;

use anyhow::Context;
use sys::netlink::{Hop, Netlink, Route};

use device::Device;

/// Name of the TUN device.
const DEVICE: &str = "smoltcp0";
/// The uplink on which the node answers for the address.
const UPLINK: &str = "eth0";
/// Packets that can wait in the TUN; as many as with migd's.
const QUEUE_PACKETS: u32 = 5000;

/// Serves on `address` until it is killed: the peer's protocol on its port, and HTTP on the web server's.
///
/// # Errors
/// When its device can't be made or fails.
pub fn main(address: Ipv4Addr) -> anyhow::Result<ExitCode> {
    let device = make_device(address).with_context(|| format!("can't make a TUN device for {address}"))?;
    server::serve(device, address)?;
    Ok(ExitCode::SUCCESS)
}

fn make_device(address: Ipv4Addr) -> std::io::Result<Device> {
    let mut netlink = Netlink::open()?;
    let uplink = netlink.link(UPLINK)?;
    let tun = sys::tun::create_plain(DEVICE)?;
    let index = netlink.link(DEVICE)?.index;
    netlink.set_up(index, Some(uplink.mtu), Some(QUEUE_PACKETS))?;
    let address = IpAddr::V4(address);
    netlink.replace_route(Route::host(address, 0), Hop::Device(index))?;
    netlink.add_proxy(uplink.index, address)?;
    Ok(Device::new(tun, usize::try_from(uplink.mtu).unwrap_or(1500)))
}
