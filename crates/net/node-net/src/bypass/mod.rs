//! eBPF programs that redirect jobs' packets between devices, bypassing the node's firewall.
//!
//! Without them, the kernel would forward packets between an uplink and a job's TUN device, subject to settings meant
//! for other traffic: FORWARD chains that drop by default, connection tracking that saw only part of a migrated
//! connection, reverse path filters, and forwarding itself, which is usually off. So each device runs a tc ingress
//! program that looks up the route and redirects the packet:
//!
//! | received on | packet | action |
//! | --- | --- | --- |
//! | an uplink | to a job on this or another node | redirect to the job's TUN device, or to that node |
//! | an uplink | ARP request or neighbour solicitation for a job that this node announces or proxies | reply |
//! | an uplink | from a job that is still routed to a local TUN device | receive it on that device |
//! | a job's TUN device | to another job, or out of an uplink or the tunnel | redirect there |
//! | the tunnel | to a local job | redirect to the job's TUN device |
//! | the tunnel | from a job on another node to its clients | redirect to an uplink |
//! | any | anything else, such as packets to the node or its containers | leave it to the kernel |
//!
//! The routing table is the only state ([`crate::links`]), so the programs stay correct whatever shims and daemon do,
//! even while no daemon runs. An uplink's program follows only migd's routes, which it recognises by their metrics;
//! other packets only cost a comparison with the cluster's prefixes. Route lookups name the loopback device as the
//! input interface, because `bpf_fib_lookup` requires one with forwarding enabled ([`crate::node_settings`]).
//!
//! The third row serves clients on a migration's source node: the target may reply to them before the source's routes
//! have changed, and a strict reverse path filter would drop the reply.
//!
//! A packet that exceeds the next link's MTU is also left to the kernel, which drops it (docs/reference/limits.md).

use std::io;

use sys::bpf_loader;
use sys::net::ebpf::Object;
pub use sys::net::netlink::Network;
use sys::net::netlink::{Link, Netlink};

use crate::metrics::forwarding;
pub use crate::metrics::{ANNOUNCED_METRIC, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC};

/// The tc filter priority of the programs. An administrator's filters with a lower number run first and can drop
/// packets.
pub(crate) const PRIORITY: u16 = 7070;
/// The name that `tc filter show` displays.
const NAME: &str = "migd";

/// Attaches the program for an uplink or other ingress device, for jobs in `networks`, replacing any earlier one. With
/// `replies`, it also replies to ARP requests and neighbour solicitations for announced jobs.
///
/// # Errors
/// The kernel rejects the program, or the device is gone.
pub fn attach_to_uplink(netlink: &mut Netlink, uplink: &Link, networks: &[Network], replies: bool) -> io::Result<()> {
    let reply_mac = uplink.ethernet.filter(|_| replies);
    let program = load(uplink, networks, reply_mac, &[])?.classifier("from_network")?;
    netlink.attach_classifier(uplink.index, PRIORITY, NAME, &program)
}

/// Attaches the program for the tunnel, replacing any earlier one. It redirects packets to jobs in `networks`, and
/// packets from them to `uplinks`.
///
/// # Errors
/// As [`attach_to_uplink`].
pub fn attach_to_tunnel(netlink: &mut Netlink, tunnel: &Link, networks: &[Network], uplinks: &[u32]) -> io::Result<()> {
    let program = load(tunnel, networks, None, uplinks)?.classifier("from_network")?;
    netlink.attach_classifier(tunnel.index, PRIORITY, NAME, &program)
}

/// Attaches the program for a job's TUN device, which redirects the job's packets to other jobs and to `uplinks`.
/// Traffic through other devices is left to the kernel in both directions. The program is removed with the device.
///
/// # Errors
/// As [`attach_to_uplink`].
pub fn attach_to_job(netlink: &mut Netlink, tun: &Link, uplinks: &[u32]) -> io::Result<()> {
    let program = load(tun, &[], None, uplinks)?.classifier("from_job")?;
    netlink.add_clsact(tun.index)?;
    netlink.attach_classifier(tun.index, PRIORITY, NAME, &program)
}

/// Whether one of these programs is attached to the device.
///
/// # Errors
/// The netlink request failed.
pub fn is_attached(netlink: &mut Netlink, device: &Link) -> io::Result<bool> {
    Ok(netlink.classifiers(device.index)?.iter().any(|(priority, name)| (*priority, name.as_str()) == (PRIORITY, NAME)))
}

/// Removes the program from a device.
///
/// # Errors
/// As [`is_attached`].
pub fn detach(netlink: &mut Netlink, device: &Link) -> io::Result<()> {
    if is_attached(netlink, device)? { netlink.detach_classifier(device.index, PRIORITY) } else { Ok(()) }
}

fn load(device: &Link, jobs: &[Network], reply_mac: Option<[u8; 6]>, exits: &[u32]) -> io::Result<Object> {
    forwarding(bpf_loader!("bypass"), device.ethernet.is_some(), jobs, exits)
        .set("has_exits", !exits.is_empty())
        .set("replies", reply_mac.is_some())
        .set("own_mac", reply_mac.unwrap_or_default())
        .load()
}

#[cfg(test)]
mod tests;
