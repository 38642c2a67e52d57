//! A job's presence on the node's network: its TUN device, its routes, and address announcements.
//!
//! A node receives a job's packets through a host route to the job's TUN device, and a proxy neighbour entry on each
//! uplink, with which the kernel replies to ARP requests and neighbour solicitations. The TUN device and its routes
//! disappear when the shim exits or is killed. Leftover proxy entries no longer affect ARP (the kernel replies only for
//! addresses routed through another device), but still affect IPv6 until the daemon removes them ([`clean_up`]).
//!
//! A node that is the only path from its link to the job's node also announces the address ([`start_proxying`]).
//!
//! Shim and daemon keep separate routes to a job. The shim's has [`OWN_METRIC`] and is preferred while it exists. The
//! daemon's leads to the owner according to the cluster store, and has [`REMOTE_METRIC`]. Neither overwrites the other,
//! so one of them is correct at every moment of a commit. A third route, with [`ANNOUNCED_METRIC`], marks the address
//! as announced. It is separate because a migration's target needs a route before it owns the job.
//!
//! Either the kernel or the programs of [`crate::bypass`] forward packets along these routes.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

use sys::net::multicast::MulticastSocket;
use sys::net::neighbours::announcements;
use sys::net::netlink::{Hop, Link, Netfilter, Netlink, Route};
use sys::net::packet::PacketSocket;
use sys::net::tun::Tun;

use host::NodeAddress;

use crate::bypass;
pub use crate::bypass::{ANNOUNCED_METRIC, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC};
use crate::node_settings::{Firewall, set};
use crate::tunnel;

/// Queue length of the TUN device, which buffers packets while the job is paused. Peers retransmit any overflow.
const QUEUE_PACKETS: u32 = 5000;
/// The name prefix of jobs' TUN devices.
const PREFIX: &str = "mig";
/// Upper bound of the search for a free device name.
const MAX_DEVICES: u32 = 100_000;

/// A failed network configuration step, with its cause.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct LinkError {
    what: String,
    #[source]
    source: io::Error,
}

fn context<T>(result: io::Result<T>, what: impl FnOnce() -> String) -> Result<T, LinkError> {
    result.map_err(|source| LinkError { what: what(), source })
}

/// The TUN device, routes and proxy entries of one job on this node.
#[derive(Debug)]
pub struct Links {
    addresses: Vec<IpAddr>,
    tun: Link,
    mtu: u32,
    uplinks: Vec<Link>,
    netlink: Netlink,
    packets: PacketSocket,
    /// Set by [`Links::relinquish`]: the addresses may belong to another job and must not be announced again.
    relinquished: bool,
}

impl Links {
    /// Creates the job's TUN device and brings it up. The node's [sysctls](crate::node_settings::apply) must already be set.
    /// No packets arrive before [`Links::add_routes`]. The MTU is the minimum of `packet_max` and the uplinks' MTUs.
    ///
    /// # Errors
    /// A step failed. The error names it.
    pub fn open(
        firewall: Firewall,
        addresses: &[IpAddr],
        uplinks: &[String],
        packet_max: Option<u32>,
    ) -> Result<(Links, OwnedFd), LinkError> {
        let mut netlink = context(Netlink::open(), || "can't open an rtnetlink socket".into())?;
        let packets = context(PacketSocket::open(), || "can't open a packet socket".into())?;
        let all = context(netlink.links(), || "can't list the network devices".into())?;
        let mut found = Vec::new();
        for name in uplinks {
            let link = all.iter().find(|link| link.name == *name).cloned();
            found.push(context(link.ok_or(io::ErrorKind::NotFound.into()), || format!("there is no uplink {name}"))?);
        }
        // The device takes all that the uplinks do: connections may have begun before the cluster had a tunnel.
        let device_mtu = found.iter().map(|link| link.mtu).min().unwrap_or(1500);
        let mtu = packet_max.map_or(device_mtu, |max| max.min(device_mtu));
        let (tun, name) = context(create_tun(&all), || "can't create a TUN device".into())?;
        prepare_tun(&name);
        prepare_tun6(&name, addresses.iter().any(IpAddr::is_ipv6))?;
        let link = context(netlink.link(&name), || format!("can't find {name}"))?;
        context(netlink.remove_root_qdisc(link.index), || format!("can't remove the qdisc of {name}"))?;
        context(netlink.set_up(link.index, Some(device_mtu), Some(QUEUE_PACKETS)), || {
            format!("can't bring {name} up")
        })?;
        match firewall {
            Firewall::Bypass => {
                let tunnel = all.iter().filter(|link| link.name == tunnel::DEVICE);
                let uplinks: Vec<_> = found.iter().chain(tunnel).map(|uplink| uplink.index).collect();
                if let Err(error) = bypass::attach_to_job(&mut netlink, &link, &uplinks) {
                    tracing::warn!(%error, device = name, "can't attach the eBPF program, so the job's outgoing packets pass through the node's firewall");
                }
            }
            Firewall::Respect => delete_conntrack_entries(addresses),
        }
        Ok((
            Links {
                addresses: addresses.to_vec(),
                tun: link,
                mtu,
                uplinks: found,
                netlink,
                packets,
                relinquished: false,
            },
            tun.into(),
        ))
    }

    /// The job's MTU, in bytes.
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// The name of the TUN device.
    pub fn device(&self) -> &str {
        &self.tun.name
    }

    /// Opens a socket for multicast and broadcast on each uplink.
    ///
    /// # Errors
    /// A packet socket can't be opened.
    pub fn multicast(&self) -> Result<Vec<MulticastSocket>, LinkError> {
        let open = |link: &Link| {
            context(MulticastSocket::open(link.index), || {
                format!("can't open a packet socket for multicast on {}", link.name)
            })
        };
        self.uplinks.iter().map(open).collect()
    }

    /// Routes the job's addresses to its TUN device.
    ///
    /// # Errors
    /// The kernel rejects a route.
    pub fn add_routes(&mut self) -> Result<(), LinkError> {
        for address in &self.addresses {
            let route = Route::host(*address, OWN_METRIC);
            context(self.netlink.replace_route(route, Hop::Device(self.tun.index)), || {
                format!("can't route {address} to {}", self.tun.name)
            })?;
        }
        Ok(())
    }

    /// Removes the routes to the TUN device. This also stops the eBPF programs' ARP and NDP replies.
    pub(crate) fn remove_device_routes(&mut self) {
        for address in &self.addresses {
            for metric in [ANNOUNCED_METRIC, OWN_METRIC] {
                if let Err(error) = self.netlink.delete_route(Route::host(*address, metric)) {
                    tracing::warn!(%address, %error, "can't remove the job's route");
                }
            }
        }
    }

    /// Announces the job's addresses on the uplinks, and enables ARP and NDP replies for them.
    ///
    /// Errors are only logged, because the job is already running or about to.
    pub fn announce(&mut self) {
        self.add_proxy_entries();
        self.repeat_announcement();
    }

    /// Enables ARP and NDP replies for the addresses, by the kernel or the eBPF programs.
    fn add_proxy_entries(&mut self) {
        for address in &self.addresses {
            let route = Route::host(*address, ANNOUNCED_METRIC);
            if let Err(error) = self.netlink.replace_route(route, Hop::Device(self.tun.index)) {
                tracing::warn!(%address, %error, "can't add the route that marks the job's address as announced");
            }
            for link in &self.uplinks {
                if let Err(error) = self.netlink.add_proxy(link.index, *address) {
                    tracing::warn!(%address, uplink = link.name, %error, "can't add a proxy entry for the job's address");
                }
            }
        }
    }

    /// Restores routes and proxy entries that were removed externally. An uplink loses its proxy entries when it goes
    /// down, and gets a new index when it is recreated.
    pub fn repair(&mut self, announce: bool) {
        if self.relinquished {
            return;
        }
        for link in &mut self.uplinks {
            match self.netlink.find_link(&link.name) {
                Ok(Some(now)) => *link = now,
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, device = link.name, "can't look up the uplink"),
            }
        }
        if let Err(error) = self.add_routes() {
            tracing::warn!(%error, "can't restore the job's routes");
        }
        self.add_proxy_entries();
        if announce {
            self.repeat_announcement();
        }
    }

    /// Sends the announcement again, for neighbours that missed it.
    pub fn repeat_announcement(&self) {
        if self.relinquished {
            return;
        }
        self.uplinks.iter().for_each(|link| announce_on(&self.packets, link, &self.addresses));
    }

    /// Routes the job's addresses to `target`, on the source after the commit. [`Links::remove_proxy_entries`] can
    /// follow later, because the kernel doesn't reply to ARP for addresses routed out of the same uplink.
    pub fn hand_over(&mut self, target: &NodeAddress) {
        // Add this route before the shim's own is removed, so that every packet finds one.
        for address in &self.addresses {
            if let Err(error) = route_to_node_with(&mut self.netlink, *address, target) {
                tracing::warn!(%address, node = target.name, %error, "can't forward to the job's new node");
            }
        }
        self.remove_device_routes();
    }

    /// Like [`Links::hand_over`], for a checkpointed job: drops its packets silently, so that clients keep
    /// retransmitting.
    pub fn blackhole(&mut self) {
        for address in &self.addresses {
            if let Err(error) = blackhole_with(&mut self.netlink, *address) {
                tracing::warn!(%address, %error, "can't add a blackhole route for the job");
            }
        }
        self.remove_device_routes();
    }

    /// Undoes [`Links::add_routes`] and [`Links::announce`]. The TUN device stays until its fd is closed.
    pub fn remove_routes(&mut self) {
        self.remove_proxy_entries();
        self.remove_device_routes();
    }

    /// Like [`Links::remove_routes`], but permanent, because the addresses may have been reassigned to another job.
    pub fn relinquish(&mut self) {
        self.relinquished = true;
        self.remove_routes();
    }

    /// Removes the proxy entries, so that the kernel stops replying to ARP and NDP for the addresses.
    pub fn remove_proxy_entries(&mut self) {
        for address in &self.addresses {
            for link in &self.uplinks {
                if let Err(error) = self.netlink.delete_proxy(link.index, *address) {
                    tracing::warn!(%address, uplink = link.name, %error, "can't remove the proxy entry");
                }
            }
        }
    }
}

/// Removes the routes and proxy entries that a killed shim left for `addresses`.
///
/// # Errors
/// A netlink request failed.
pub fn clean_up(addresses: &[IpAddr], uplinks: &[String]) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    let links = netlink.find_links(uplinks)?;
    for address in addresses {
        for link in &links {
            netlink.delete_proxy(link.index, *address)?;
        }
        for metric in [ANNOUNCED_METRIC, OWN_METRIC] {
            netlink.delete_route(Route::host(*address, metric))?;
        }
    }
    Ok(())
}

/// Routes a job's address to `node`, through the tunnel if necessary. Has no effect while the job still runs locally.
///
/// # Errors
/// The kernel rejects the route, or the node has no address of this IP version.
pub fn route_to_node(address: IpAddr, node: &NodeAddress) -> io::Result<()> {
    route_to_node_with(&mut Netlink::open()?, address, node).map(drop)
}

fn route_to_node_with(netlink: &mut Netlink, address: IpAddr, node: &NodeAddress) -> io::Result<Hop> {
    let Some(hop) = tunnel::hop_to(netlink, node, address)? else {
        let version = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let message = format!("node {} has no {version} address; start its daemon with --hop IP", node.name);
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, message));
    };
    replace_node_route(netlink, Route::host(address, REMOTE_METRIC), hop)?;
    Ok(hop)
}

/// A route through the tunnel has a locked MTU. Otherwise a large packet of a local client would make the kernel lower
/// the route's path MTU, and the eBPF programs would stop forwarding other clients' full-sized packets along it.
fn replace_node_route(netlink: &mut Netlink, route: Route, hop: Hop) -> io::Result<()> {
    let Hop::Neighbour { .. } = hop else { return netlink.replace_route(route, hop) };
    let mtu = netlink.link(tunnel::DEVICE)?.mtu;
    netlink.replace_route_in(libc::RT_TABLE_MAIN.into(), route, hop, Some(mtu))
}

/// Drops packets to a job that isn't running anywhere, until [`route_to_node`] or [`remove_remote_route`].
///
/// # Errors
/// The kernel rejects the route.
pub fn blackhole(address: IpAddr) -> io::Result<()> {
    blackhole_with(&mut Netlink::open()?, address)
}

fn blackhole_with(netlink: &mut Netlink, address: IpAddr) -> io::Result<()> {
    netlink.replace_route(Route::host(address, REMOTE_METRIC), Hop::Nowhere)
}

/// Like [`route_to_node`], and also makes this node the ARP and NDP proxy for the address on `uplinks`, because the
/// job's node is on another link. Returns `true` if the proxy is new, in which case the caller must [`announce`] it.
///
/// # Errors
/// As [`route_to_node`].
pub fn start_proxying(address: IpAddr, node: &NodeAddress, uplinks: &[String]) -> io::Result<bool> {
    let mut netlink = Netlink::open()?;
    let hop = route_to_node_with(&mut netlink, address, node)?;
    let route = Route::host(address, PROXY_METRIC);
    let is_new = netlink.add_route(route, hop)?;
    replace_node_route(&mut netlink, route, hop)?;
    for link in netlink.find_links(uplinks)? {
        netlink.add_proxy(link.index, address)?;
    }
    Ok(is_new)
}

/// Removes the proxy that [`start_proxying`] added, and keeps the route to the node. If the job now runs locally, pass
/// no `uplinks`, because its shim needs the proxy entries.
///
/// # Errors
/// A netlink request failed.
pub fn stop_proxying(address: IpAddr, uplinks: &[String]) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    netlink.delete_route(Route::host(address, PROXY_METRIC))?;
    for link in netlink.find_links(uplinks)? {
        netlink.delete_proxy(link.index, address)?;
    }
    Ok(())
}

/// Sends gratuitous ARP or unsolicited neighbour advertisements for `addresses` on the uplinks.
///
/// # Errors
/// A socket can't be opened.
pub fn announce(addresses: &[IpAddr], uplinks: &[String]) -> io::Result<()> {
    let links = Netlink::open()?.find_links(uplinks)?;
    let packets = PacketSocket::open()?;
    links.iter().for_each(|link| announce_on(&packets, link, addresses));
    Ok(())
}

fn announce_on(packets: &PacketSocket, link: &Link, addresses: &[IpAddr]) {
    let Some(mac) = link.ethernet else { return };
    for address in addresses {
        for frame in announcements(mac, *address) {
            if let Err(error) = packets.send(link.index, &frame) {
                tracing::warn!(%address, uplink = link.name, %error, "can't announce the job's address");
            }
        }
    }
}

/// Routes a job's address through the gateway `via`. Has no effect while the job still runs locally.
///
/// # Errors
/// The kernel rejects the route, with ENETUNREACH or EHOSTUNREACH if `via` isn't on-link.
pub fn route_via(address: IpAddr, via: IpAddr) -> io::Result<()> {
    Netlink::open()?.replace_route(Route::host(address, REMOTE_METRIC), Hop::Gateway(via))
}

/// Removes the route that [`route_via`] or [`route_to_node`] added.
///
/// # Errors
/// A netlink request failed.
pub fn remove_remote_route(address: IpAddr) -> io::Result<()> {
    Netlink::open()?.delete_route(Route::host(address, REMOTE_METRIC))
}

/// Deletes the conntrack entries of these addresses. Stale entries from a job's earlier stay on this node would mark
/// its packets as invalid; without them, conntrack picks the connections up mid-stream.
fn delete_conntrack_entries(addresses: &[IpAddr]) {
    match Netfilter::open().and_then(|mut netfilter| netfilter.delete_conntrack_entries(addresses)) {
        Ok(0) => {}
        Ok(count) => tracing::info!(count, "deleted the job's stale conntrack entries"),
        // The kernel may have no connection tracking.
        Err(error) => tracing::debug!(%error, "can't delete the job's conntrack entries"),
    }
}

/// Sets the sysctls that let the kernel forward packets from the TUN device.
fn prepare_tun(name: &str) {
    let settings = [
        // Packets queued during a migration are written back into the device, so their source addresses fail a strict
        // reverse path check or are local. The kernel uses the maximum of this value and `all`, so 2 (loose) always
        // wins.
        ("rp_filter", "2"),
        ("accept_local", "1"),
        ("forwarding", "1"),
    ];
    for (setting, value) in settings {
        set(&format!("ipv4/conf/{name}/{setting}"), value);
    }
}

/// Configures IPv6 on the TUN device. It gets no address, so that the kernel sends no router solicitations or MLD
/// reports of its own.
fn prepare_tun6(name: &str, carries: bool) -> Result<(), LinkError> {
    let directory = format!("ipv6/conf/{name}");
    if !Path::new("/proc/sys/net").join(&directory).exists() {
        let missing = if carries { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) };
        return context(missing, || {
            "this node's kernel has no IPv6, but the jobs of this cluster have IPv6 addresses".into()
        });
    }
    if carries {
        // linux/if_link.h: IN6_ADDR_GEN_MODE_NONE.
        set(&format!("{directory}/addr_gen_mode"), "1");
        set(&format!("{directory}/accept_ra"), "0");
        set(&format!("{directory}/router_solicitations"), "0");
    }
    set(&format!("{directory}/disable_ipv6"), if carries { "0" } else { "1" });
    if carries {
        set(&format!("{directory}/forwarding"), "1");
    }
    Ok(())
}

/// Whether a device is the TUN device of a job.
pub fn is_job_device(device: &str) -> bool {
    device.strip_prefix(PREFIX).is_some_and(|number| !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit()))
}

/// Whether a device is a job's: its TUN device, or the veth or TAP device of its kernel TCP engine.
pub fn belongs_to_job(device: &str) -> bool {
    is_job_device(device.strip_suffix(['v', 't']).unwrap_or(device))
}

fn create_tun(existing: &[Link]) -> io::Result<(Tun, String)> {
    for number in 0..MAX_DEVICES {
        let name = format!("{PREFIX}{number}");
        if existing.iter().any(|link| link.name == name) {
            continue;
        }
        match Tun::create_multi_queue(&name) {
            // Another shim took this name first.
            Err(error) if error.raw_os_error() == Some(nix::libc::EBUSY) => {}
            other => return other.map(|tun| (tun, name)),
        }
    }
    Err(io::Error::other(format!("all of mig0 to mig{MAX_DEVICES} are taken")))
}
