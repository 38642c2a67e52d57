//! The network around a job: its TUN device, the routes that lead to it, and the announcements on the wire.
//!
//! Two things lead a job's packets to a node: a route to the address out of the job's TUN device, and a proxy neighbour
//! entry on each uplink, by which the kernel answers ARP, or neighbour solicitations, for the address. The TUN device
//! and its routes vanish when the shim dies, however it dies. Proxy entries that remain then answer no ARP any more
//! (the kernel answers only for addresses that it routes out of another device than the uplink), but still answer
//! solicitations, until the daemon removes them ([`clean_up`]).
//!
//! A node that is the only way from its link to the job's node announces the job's address there, too ([`start_proxying`]).
//!
//! There are two routes to a job, with different metrics. The shim's own has [`OWN_METRIC`] and is preferred for as
//! long as it exists; the route to the owner's node, which the daemon keeps as the directory says, has
//! [`REMOTE_METRIC`]. So neither process overwrites the other's route, and at every moment of a commit one of the
//! routes is right. A third one, with [`ANNOUNCED_METRIC`], is the shim's own once more, for as long as neighbours are to
//! learn that the address is here: the target of a move has a route before it owns the job.
//!
//! Either the kernel forwards a job's packets along these routes, or the programs of [`crate::bypass`] do.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

use sys::net::multicast::MulticastSocket;
use sys::net::neighbours::announcements;
use sys::net::netlink::{Hop, Link, Netfilter, Netlink, Route};
use sys::net::packet::PacketSocket;
use sys::net::tun::Tun;

use api::NodeAddress;

use crate::bypass;
pub use crate::bypass::{ANNOUNCED_METRIC, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC};
use crate::node_settings::{self, Firewall, set};
use crate::tunnel;

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::{
    CARRIED_METRIC, FOLLOW_METRIC, carry_to, follow, follow_to, hush, is_of_job, stop_carrying, unfollow,
};

/// Packets that can wait in the TUN device while the job is frozen; peers send again what doesn't fit.
const QUEUE_PACKETS: u32 = 5000;
/// What the names of TUN devices begin with.
const PREFIX: &str = "mig";
/// More TUN devices than any node has jobs.
const MAX_DEVICES: u32 = 100_000;

/// A step that failed, and why.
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

/// The network of one job on this node.
#[derive(Debug)]
pub struct Links {
    addresses: Vec<IpAddr>,
    tun: Link,
    mtu: u32,
    uplinks: Vec<Link>,
    netlink: Netlink,
    packets: PacketSocket,
    /// Whether the addresses are another job's by now.
    relinquished: bool,
}

impl Links {
    /// As [`Links::create_with_firewall`] on a node that forwards for its jobs, which this node is from now on.
    ///
    /// # Errors
    /// As [`Links::create_with_firewall`].
    pub fn create(addresses: &[IpAddr], uplinks: &[String]) -> Result<(Links, OwnedFd), LinkError> {
        node_settings::apply(Firewall::Respect, uplinks);
        node_settings::forward_for_all();
        Links::create_with_firewall(Firewall::Respect, addresses, uplinks, None)
    }

    /// Makes the job's TUN device and brings it up, on a node whose [settings](node_settings::make) are made. No packet
    /// comes before [`Links::add_routes`]. The job's packets have at most `packet_max` bytes, and no more than the uplinks
    /// carry.
    ///
    /// # Errors
    /// When the kernel refuses a step, which is named.
    pub fn create_with_firewall(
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
        let mtu = found.iter().map(|link| link.mtu).chain(packet_max).min().unwrap_or(1500);
        let (tun, name) = context(create_tun(&all), || "can't create a TUN device".into())?;
        prepare_tun(&name);
        prepare_tun6(&name, addresses.iter().any(IpAddr::is_ipv6))?;
        let link = context(netlink.link(&name), || format!("can't find {name}"))?;
        context(netlink.set_up(link.index, Some(mtu), Some(QUEUE_PACKETS)), || format!("can't bring {name} up"))?;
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

    /// The longest packet of the job, in bytes.
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// The name of the TUN device.
    pub fn device(&self) -> &str {
        &self.tun.name
    }

    /// Sockets for multicast and broadcast on the node's networks, which are those of the uplinks.
    ///
    /// # Errors
    /// When the kernel refuses one.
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
    /// When the kernel refuses.
    pub fn add_routes(&mut self) -> Result<(), LinkError> {
        for address in &self.addresses {
            let route = Route::host(*address, OWN_METRIC);
            context(self.netlink.replace_route(route, Hop::Device(self.tun.index)), || {
                format!("can't route {address} to {}", self.tun.name)
            })?;
        }
        Ok(())
    }

    /// Undoes [`Links::add_routes`], and ends the answers to neighbours that come from a program.
    pub fn remove_device_routes(&mut self) {
        for address in &self.addresses {
            for metric in [ANNOUNCED_METRIC, OWN_METRIC] {
                if let Err(error) = self.netlink.delete_route(Route::host(*address, metric)) {
                    tracing::warn!(%address, %error, "can't remove the job's route");
                }
            }
        }
    }

    /// Announces on the uplinks that the job's addresses are here, and has the kernel answer for them from now on.
    ///
    /// What the kernel refuses is only logged: the job runs already, or is about to.
    pub fn announce(&mut self) {
        self.add_proxy_entries();
        self.repeat_announcement();
    }

    /// Has neighbours that ask for the addresses get an answer, from the kernel or from a program.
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

    /// Puts back what somebody has removed since [`Links::add_routes`] and [`Links::announce`]: a device that goes down
    /// loses its proxy entries, and one that was plugged in anew is another device.
    pub fn repair(&mut self, announce: bool) {
        if self.relinquished {
            return;
        }
        match self.netlink.links() {
            Ok(all) => {
                for link in &mut self.uplinks {
                    if let Some(now) = all.iter().find(|now| now.name == link.name) {
                        link.clone_from(now);
                    }
                }
            }
            Err(error) => tracing::warn!(%error, "can't list the network devices"),
        }
        if let Err(error) = self.add_routes() {
            tracing::warn!(%error, "can't restore the job's routes");
        }
        self.add_proxy_entries();
        if announce {
            self.repeat_announcement();
        }
    }

    /// Sends the announcement once more, for those that missed it.
    pub fn repeat_announcement(&self) {
        if self.relinquished {
            return;
        }
        self.uplinks.iter().for_each(|link| announce_on(&self.packets, link, &self.addresses));
    }

    /// After the commit at the source: packets that still come here go on to the job's new node. [`Links::remove_proxy_entries`] is
    /// less urgent: for addresses that are routed out of the uplink the kernel answers no ARP.
    pub fn hand_over(&mut self, target: &NodeAddress) {
        // Add this route before the shim's own is removed, so that every packet finds one.
        for address in &self.addresses {
            if let Err(error) = route_to_node_with(&mut self.netlink, *address, target) {
                tracing::warn!(%address, node = target.name, %error, "can't forward to the job's new node");
            }
        }
        self.remove_device_routes();
    }

    /// As [`Links::hand_over`], for a job that runs nowhere from now on: its clients are to wait for it, so nobody answers them.
    pub fn blackhole(&mut self) {
        for address in &self.addresses {
            if let Err(error) = blackhole_with(&mut self.netlink, *address) {
                tracing::warn!(%address, %error, "can't add a blackhole route for the job");
            }
        }
        self.remove_device_routes();
    }

    /// Ends what [`Links::add_routes`] and [`Links::announce`] did. The TUN device ends with its descriptor.
    pub fn remove_routes(&mut self) {
        self.remove_proxy_entries();
        self.remove_device_routes();
    }

    /// As [`Links::remove_routes`], for good: the addresses may be another job's by now.
    pub fn relinquish(&mut self) {
        self.relinquished = true;
        self.remove_routes();
    }

    /// Has the kernel no longer answer for the addresses.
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

/// For the daemon: removes what a shim that was killed left behind for `addresses`.
///
/// # Errors
/// When the kernel can't be asked.
pub fn clean_up(addresses: &[IpAddr], uplinks: &[String]) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    let links = netlink.links()?;
    for address in addresses {
        for link in links.iter().filter(|link| uplinks.contains(&link.name)) {
            netlink.delete_proxy(link.index, *address)?;
        }
        for metric in [ANNOUNCED_METRIC, OWN_METRIC] {
            netlink.delete_route(Route::host(*address, metric))?;
        }
    }
    Ok(())
}

/// For the daemon: routes a job that runs on another node there, through the tunnel if that leads to the node. Harmless
/// while the job still runs here.
///
/// # Errors
/// When the kernel refuses, or the node has no address of this version of the Internet Protocol.
pub fn route_to_node(address: IpAddr, node: &NodeAddress) -> io::Result<()> {
    route_to_node_with(&mut Netlink::open()?, address, node).map(drop)
}

fn route_to_node_with(netlink: &mut Netlink, address: IpAddr, node: &NodeAddress) -> io::Result<Hop> {
    let Some(hop) = tunnel::hop_to(netlink, node, address)? else {
        let version = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let message = format!("node {} has no {version} address; start its daemon with --hop IP", node.name);
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, message));
    };
    netlink.replace_route(Route::host(address, REMOTE_METRIC), hop)?;
    Ok(hop)
}

/// For the daemon: drops packets to a job that runs nowhere, until [`route_to_node`] or [`remove_remote_route`].
///
/// # Errors
/// When the kernel refuses.
pub fn blackhole(address: IpAddr) -> io::Result<()> {
    blackhole_with(&mut Netlink::open()?, address)
}

fn blackhole_with(netlink: &mut Netlink, address: IpAddr) -> io::Result<()> {
    netlink.replace_route(Route::host(address, REMOTE_METRIC), Hop::Nowhere)
}

/// For the daemon: as [`route_to_node`], and neighbours on the uplinks learn that the address is here, because its node is on
/// another link. Returns whether they have to be told ([`announce`]): nobody here has answered for it so far.
///
/// # Errors
/// As [`route_to_node`].
pub fn start_proxying(address: IpAddr, node: &NodeAddress, uplinks: &[String]) -> io::Result<bool> {
    let mut netlink = Netlink::open()?;
    let hop = route_to_node_with(&mut netlink, address, node)?;
    let route = Route::host(address, PROXY_METRIC);
    let is_new = netlink.add_route(route, hop)?;
    if !is_new {
        netlink.replace_route(route, hop)?;
    }
    for link in netlink.links()?.iter().filter(|link| uplinks.contains(&link.name)) {
        netlink.add_proxy(link.index, address)?;
    }
    Ok(is_new)
}

/// For the daemon: ends what [`start_proxying`] does beyond [`route_to_node`]. A job that is here has no `uplinks` to give up: its
/// shim answers there now.
///
/// # Errors
/// When the kernel can't be asked.
pub fn stop_proxying(address: IpAddr, uplinks: &[String]) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    netlink.delete_route(Route::host(address, PROXY_METRIC))?;
    for link in netlink.links()?.iter().filter(|link| uplinks.contains(&link.name)) {
        netlink.delete_proxy(link.index, address)?;
    }
    Ok(())
}

/// Tells the neighbours on the uplinks that these addresses are here.
///
/// # Errors
/// When the kernel refuses a socket.
pub fn announce(addresses: &[IpAddr], uplinks: &[String]) -> io::Result<()> {
    let links = Netlink::open()?.links()?;
    let packets = PacketSocket::open()?;
    links.iter().filter(|link| uplinks.contains(&link.name)).for_each(|link| announce_on(&packets, link, addresses));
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

/// For the daemon: routes a job that runs on another node via that node. Harmless while the job still runs here.
///
/// # Errors
/// When the kernel refuses; ENETUNREACH or EHOSTUNREACH when `via` is no neighbour.
pub fn route_via(address: IpAddr, via: IpAddr) -> io::Result<()> {
    Netlink::open()?.replace_route(Route::host(address, REMOTE_METRIC), Hop::Gateway(via))
}

/// For the daemon: ends [`route_via`] and [`route_to_node`].
///
/// # Errors
/// When the kernel can't be asked.
pub fn remove_remote_route(address: IpAddr) -> io::Result<()> {
    Netlink::open()?.delete_route(Route::host(address, REMOTE_METRIC))
}

/// A job that comes back finds its connections here as they were when it left, and its packets would be taken for
/// invalid ones. Connection tracking picks connections up in their middle once it has forgotten them.
fn delete_conntrack_entries(addresses: &[IpAddr]) {
    match Netfilter::open().and_then(|mut netfilter| netfilter.delete_conntrack_entries(addresses)) {
        Ok(0) => {}
        Ok(count) => tracing::info!(count, "deleted the job's stale conntrack entries"),
        // The kernel may have no connection tracking.
        Err(error) => tracing::debug!(%error, "can't delete the job's conntrack entries"),
    }
}

/// Where the kernel itself forwards what comes out of the TUN device, these settings let it.
fn prepare_tun(name: &str) {
    let settings = [
        // Packets that waited while the job moved come out of the device again, though their senders aren't there, or
        // are this node itself. The strictest of this value and that for all devices counts, and 2 is the laxer of
        // those that filter.
        ("rp_filter", "2"),
        ("accept_local", "1"),
        ("forwarding", "1"),
    ];
    for (setting, value) in settings {
        set(&format!("ipv4/conf/{name}/{setting}"), value);
    }
}

/// The TUN device carries a job's IPv6 packets and none of the kernel's own: no address is made for it, so that the kernel
/// neither solicits routers nor joins groups there.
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

fn create_tun(existing: &[Link]) -> io::Result<(Tun, String)> {
    for number in 0..MAX_DEVICES {
        let name = format!("{PREFIX}{number}");
        if existing.iter().any(|link| link.name == name) {
            continue;
        }
        match Tun::create(&name) {
            // Another shim was faster.
            Err(error) if error.raw_os_error() == Some(nix::libc::EBUSY) => {}
            other => return other.map(|tun| (tun, name)),
        }
    }
    Err(io::Error::other(format!("all of mig0 to mig{MAX_DEVICES} are taken")))
}
