//! Configures the network interfaces in a job's namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

use sys::net::netlink::{Hop, Netlink, Route};
use sys::net::tun::Tap;

use crate::error::NetError;

/// Transmit queue length of `eth0`: the longest burst of datagrams that a program can send without loss.
const QUEUE_PACKETS: u32 = 5000;

/// Sets up a job's network namespace: `lo`, and an `eth0` with the job's addresses and default routes. Returns the TAP
/// fd of `eth0` for [`crate::NetConfig::eth0`]; the device exists as long as that fd. All non-TCP traffic passes
/// through it.
///
/// The interface is identical on every node, including its MAC address.
///
/// # Errors
/// A syscall failed. The error names the step.
pub fn configure_namespace(
    namespace: BorrowedFd<'_>,
    addresses: &[(IpAddr, u8)],
    mtu: u32,
) -> Result<OwnedFd, NetError> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            sys::namespaces::netns::enter(namespace).map_err(NetError::io("enter the job's network namespace"))?;
            let tap =
                Tap::create("eth0", hardware_address(addresses)).map_err(NetError::io("create the job's eth0"))?;
            configure(addresses, mtu).map(|()| tap.into())
        });
        thread.join().expect("nothing in the thread panics")
    })
}

/// Configures the caller's namespace, which has an `eth0`.
pub(crate) fn configure(addresses: &[(IpAddr, u8)], mtu: u32) -> Result<(), NetError> {
    let failed = NetError::io;
    let mut netlink = Netlink::open().map_err(failed("open an rtnetlink socket in the job"))?;
    let lo = netlink.link("lo").map_err(failed("find the job's lo"))?;
    netlink.set_up(lo.index, None, None).map_err(failed("bring the job's lo up"))?;
    // Native sockets must never connect to a peer, which Fast Open would do in sendto(2): see `bridge::native`.
    std::fs::write("/proc/sys/net/ipv4/tcp_fastopen", "0").map_err(failed("switch TCP Fast Open off in the job"))?;
    // Allow unprivileged ping, as systemd does on the host. The setting also applies to IPv6.
    std::fs::write("/proc/sys/net/ipv4/ping_group_range", "0 2147483647")
        .map_err(failed("allow ping sockets in the job"))?;
    let eth0 = netlink.link("eth0").map_err(failed("find the job's eth0"))?;
    netlink.set_ethernet(eth0.index, hardware_address(addresses)).map_err(failed("set the job's MAC address"))?;
    netlink.set_noarp(eth0.index).map_err(failed("switch ARP off on the job's eth0"))?;
    let has_v6 = addresses.iter().any(|(address, _)| address.is_ipv6());
    if has_v6 {
        // The device must have only the cluster address: no address generation and no router solicitations.
        for (name, value) in [("addr_gen_mode", "1"), ("accept_ra", "0"), ("router_solicitations", "0")] {
            set_ipv6(name, value).map_err(failed("set up IPv6 on the job's eth0"))?;
        }
    } else {
        // This fails on a kernel without IPv6, where there is nothing to disable.
        let _ = set_ipv6("disable_ipv6", "1");
    }
    netlink.set_up(eth0.index, Some(mtu), Some(QUEUE_PACKETS)).map_err(failed("bring the job's eth0 up"))?;
    for &(address, prefix_length) in addresses {
        netlink.add_address(eth0.index, address, prefix_length).map_err(failed("give the job's eth0 its address"))?;
        let any = match address {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };
        let default = Route { destination: any, prefix_length: 0, metric: 0 };
        netlink.replace_route(default, Hop::Device(eth0.index)).map_err(failed("set the job's default route"))?;
    }
    if has_v6 {
        netlink.wait_for_addresses().map_err(failed("wait for the job's IPv6 address"))?;
    }
    Ok(())
}

fn set_ipv6(name: &str, value: &str) -> io::Result<()> {
    std::fs::write(Path::new("/proc/sys/net/ipv6/conf/eth0").join(name), value)
}

/// A locally administered MAC address, made from the job's first IP address.
pub(crate) fn hardware_address(addresses: &[(IpAddr, u8)]) -> [u8; 6] {
    let octets = match addresses.first() {
        Some((IpAddr::V4(address), _)) => address.octets(),
        Some((IpAddr::V6(address), _)) => {
            let octets = address.octets();
            [octets[12], octets[13], octets[14], octets[15]]
        }
        None => [0; 4],
    };
    [0x02, 0x6d, octets[0], octets[1], octets[2], octets[3]]
}
