//! Reads how the node's own packets reach each network. Its gateway sends translated packets the same way.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use sys::net::netlink::{Link, Netlink, Network};

use crate::links::belongs_to_job;

/// Of a larger routing table, such as a full BGP table, only this many of the shortest prefixes are considered.
const ROUTES_MAX: usize = 1024;

/// The node's interfaces, addresses and routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    /// The interfaces that lead to other machines.
    pub(super) interfaces: Vec<Link>,
    /// The node's own addresses.
    pub(super) own: Vec<IpAddr>,
    /// The networks of the node's containers and virtual machines.
    pub(super) local: Vec<IpNet>,
    /// The routes, longest prefix first, with their egress if that is one of `interfaces`.
    pub(super) routes: Vec<(IpNet, Option<Egress>)>,
}

/// How packets leave on a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Egress {
    pub(super) source: IpAddr,
    pub(super) mtu: u32,
}

impl Paths {
    /// Reads the paths for the IP versions of the prefixes `jobs`.
    ///
    /// # Errors
    /// A netlink request failed.
    pub fn read(netlink: &mut Netlink, jobs: &[IpNet]) -> io::Result<Paths> {
        let is_used = |address: IpAddr| jobs.iter().any(|prefix| prefix.addr().is_ipv4() == address.is_ipv4());
        let host_only = netlink.host_only_networks()?;
        let mut addresses = netlink.networks()?;
        addresses.retain(|(_, (address, _))| is_used(*address) && !address.is_loopback());
        let outer = addresses.iter().filter(|(_, network)| !host_only.contains(network));
        let mut interfaces = Vec::new();
        for index in outer.map(|(device, _)| *device).collect::<BTreeSet<_>>() {
            interfaces.extend(netlink.link_at(index)?.filter(|link| link.name != "lo" && !belongs_to_job(&link.name)));
        }
        // The counters would make every reading differ.
        interfaces.iter_mut().for_each(|link| link.counters = Default::default());

        let all = netlink.routes()?.into_iter().filter_map(|route| prefix((route.destination, route.prefix_length)));
        let is_outside = |network: &IpNet| is_used(network.addr()) && !jobs.iter().any(|job| job.contains(network));
        let sorted: BTreeSet<_> = all.filter(is_outside).map(|network| (network.prefix_len(), network)).collect();
        let networks: Vec<_> = sorted.into_iter().take(ROUTES_MAX).rev().map(|(_, network)| network).collect();
        let own: Vec<_> = addresses.into_iter().map(|(_, (address, _))| address).collect();
        let mut routes = Vec::new();
        for (at, network) in networks.iter().enumerate() {
            let is_typical = |address: &IpAddr| {
                !own.contains(address) && !networks[..at].iter().chain(jobs).any(|longer| longer.contains(address))
            };
            let path = samples(*network).find(is_typical).map(|address| netlink.path_to(address)).transpose()?;
            let egress = path.flatten().and_then(|path| {
                let link = interfaces.iter().find(|link| link.index == path.device)?;
                own.contains(&path.source).then_some(Egress { source: path.source, mtu: link.mtu })
            });
            // Without a sample, longer prefixes cover the network, or it holds only the node itself.
            routes.extend(path.map(|_| (*network, egress)));
        }
        Ok(Paths { interfaces, own, local: host_only.into_iter().filter_map(prefix).collect(), routes })
    }

    /// The interfaces on which the gateway receives packets. Each needs a clsact qdisc.
    pub fn interfaces(&self) -> &[Link] {
        &self.interfaces
    }

    /// The node's own addresses.
    pub fn own_addresses(&self) -> &[IpAddr] {
        &self.own
    }

    /// Whether the gateway translates connections to each network outside the cluster. The first match applies.
    pub fn destinations(&self) -> impl Iterator<Item = (IpNet, bool)> {
        let link_local = [([169, 254, 0, 0].into(), 16), ([0xfe80, 0, 0, 0, 0, 0, 0, 0].into(), 10)];
        let own = self.own.iter().copied().map(IpNet::from);
        let direct = own.chain(self.local.iter().copied()).chain(link_local.into_iter().filter_map(prefix));
        let routes = self.routes.iter().map(|(network, egress)| (*network, egress.is_some()));
        direct.map(|network| (network, false)).chain(routes)
    }
}

fn prefix((address, length): Network) -> Option<IpNet> {
    Some(IpNet::new(address, length).ok()?.trunc())
}

/// Addresses of a network for which to look up the path. No packet is sent to them.
fn samples(network: IpNet) -> impl Iterator<Item = IpAddr> {
    // Documentation addresses stand for the internet. The first ones of a short prefix may be special, as in 0.0.0.0/1.
    let remote = [[198, 51, 100, 1].into(), [100, 127, 255, 1].into(), [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into()];
    let mut hosts = network.hosts();
    let ends: Vec<_> =
        [hosts.next_back(), hosts.next_back(), hosts.nth(1), hosts.next()].into_iter().flatten().collect();
    remote.into_iter().filter(move |address| network.contains(address)).chain(ends)
}
