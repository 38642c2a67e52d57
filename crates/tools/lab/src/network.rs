//! The lab's network namespaces, links, addresses and sysctls.

use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use sys::namespaces::netns::{NetNamespace, remove_named};
use sys::net::netlink::{Hop, Link, Netlink, Route};
use sys::net::tun::create_plain_tap;

use super::cloud;
use super::layout::{Kind, Layout, Member};
use super::sysctl::{has_ipv6, set_all};
use host::lab_paths::LabNames;

const UPLINK: &str = "eth0";
/// Queue length of the TAP devices. It holds a whole TCP window, so that only the emulation drops packets.
const TAP_QUEUE_PACKETS: u32 = 10_000;

/// The sysctls that a node needs to forward packets for its jobs. `send_redirects` is off because forwarding a stray
/// packet to the job's new node on the same link would otherwise change the sender's route.
const NODE_SETTINGS: [(&str, &str); 6] = [
    ("ipv4/ip_forward", "1"),
    ("ipv4/conf/all/send_redirects", "0"),
    ("ipv4/conf/default/send_redirects", "0"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
    ("ipv6/conf/all/forwarding", "1"),
];

/// The sysctls of a node's uplink. By default, the kernel delays proxy ARP and NDP replies by up to 0.8 s.
const UPLINK_SETTINGS: [(&str, &str); 5] = [
    ("ipv4/conf/eth0/send_redirects", "0"),
    ("ipv4/conf/eth0/rp_filter", "0"),
    ("ipv4/neigh/eth0/proxy_delay", "0"),
    ("ipv6/neigh/eth0/proxy_delay", "0"),
    ("ipv6/conf/eth0/proxy_ndp", "1"),
];

/// The kind of network that connects a lab's members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Network {
    /// Ethernet; the clients and the router have routes to the jobs' prefixes
    #[default]
    Routed,
    /// Ethernet; the clients and the router know nothing of the jobs' prefixes
    Lan,
    /// No broadcast, checked source addresses, and a route table that the nodes' entry hook changes (needs nftables)
    Cloud,
}

impl Network {
    /// The name of the file in the lab's directory.
    const FILE: &str = "network.json";

    pub(super) fn save(self, names: &LabNames) -> anyhow::Result<()> {
        Ok(fs::write(names.root().join(Network::FILE), host::json::to_vec(&self)?)?)
    }

    pub(super) fn load(names: &LabNames) -> anyhow::Result<Network> {
        Ok(serde_json::from_slice(&fs::read(names.root().join(Network::FILE))?)?)
    }
}

/// Creates and connects all of the lab's namespaces.
pub(super) fn build(layout: &Layout, network: Network) -> anyhow::Result<()> {
    let switch = NetNamespace::create_named(&layout.switch).with_context(|| {
        format!("can't create the namespace {} (this needs root with CAP_SYS_ADMIN)", layout.switch)
    })?;
    if network == Network::Cloud {
        switch.run(cloud::create_router).context("can't create the cloud's router")?;
    } else {
        for subnet in 0..layout.subnets() {
            switch.run(|| create_bridge(subnet)).context("can't create the switch")?;
        }
    }
    if let Some(router) = &layout.router {
        create_router(router, layout, network, &switch).context("can't create the router")?;
    }
    for member in layout.members().filter(|member| member.kind != Kind::Router) {
        add_member(&switch, layout, network, member, None)?;
    }
    Ok(())
}

/// Disconnects a member's port, so that nothing it sends arrives. Returns the hardware address of its uplink.
pub(super) fn disconnect(layout: &Layout, network: Network, member: &Member) -> io::Result<Option<[u8; 6]>> {
    let uplink = uplink_of(member);
    match network {
        Network::Cloud => with_port(layout, member, Netlink::delete_link)?,
        Network::Routed | Network::Lan => with_port(layout, member, |netlink, port| netlink.set_master(port, 0))?,
    }
    Ok(uplink.ok().and_then(|uplink| uplink.ethernet))
}

/// Whether a member's uplink is up.
pub(super) fn is_connected(member: &Member) -> bool {
    uplink_of(member).is_ok_and(|uplink| uplink.up)
}

pub(super) fn uplink_of(member: &Member) -> io::Result<Link> {
    NetNamespace::open_named(&member.namespace)?.run(|| Netlink::open()?.link(UPLINK))
}

/// Replaces a member's namespace by a new one, whose uplink has the hardware address `ethernet`.
pub(super) fn recreate(
    layout: &Layout,
    network: Network,
    member: &Member,
    ethernet: Option<[u8; 6]>,
) -> anyhow::Result<()> {
    with_port(layout, member, Netlink::delete_link).context("can't remove the old link")?;
    remove_named(&member.namespace).with_context(|| format!("can't remove the namespace {}", member.namespace))?;
    add_member(&NetNamespace::open_named(&layout.switch)?, layout, network, member, ethernet)
}

/// Changes a member's port on the switch, if it has one.
fn with_port(layout: &Layout, member: &Member, change: fn(&mut Netlink, u32) -> io::Result<()>) -> io::Result<()> {
    NetNamespace::open_named(&layout.switch)?.run(|| {
        let mut netlink = Netlink::open()?;
        match netlink.link(&member.name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            port => change(&mut netlink, port?.index),
        }
    })
}

fn add_member(
    switch: &NetNamespace,
    layout: &Layout,
    network: Network,
    member: &Member,
    ethernet: Option<[u8; 6]>,
) -> anyhow::Result<()> {
    let namespace = NetNamespace::create_named(&member.namespace)
        .with_context(|| format!("can't create the namespace {}", member.namespace))?;
    switch
        .run(|| match network {
            Network::Cloud => cloud::plug_in(member, UPLINK, &namespace),
            Network::Routed | Network::Lan => plug_in(&member.name, member.subnet(), UPLINK, &namespace),
        })
        .with_context(|| format!("can't join {} to the switch", member.name))?;
    let set_up = || {
        if let Some(address) = ethernet {
            let mut netlink = Netlink::open()?;
            let uplink = netlink.link(UPLINK)?.index;
            netlink.set_ethernet(uplink, address)?;
        }
        configure(member, layout, network)
    };
    namespace.run(set_up).with_context(|| format!("can't set up the network of {}", member.name))
}

/// The bridge that connects a subnet.
fn bridge_of(subnet: u8) -> String {
    format!("br{subnet}")
}

/// Creates a subnet's bridge. Runs in the switch's namespace.
fn create_bridge(subnet: u8) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    netlink.add_bridge(&bridge_of(subnet))?;
    let bridge = netlink.link(&bridge_of(subnet))?.index;
    netlink.set_up(bridge, None, None)
}

/// Creates a veth pair between a subnet's bridge and the interface `uplink` in `namespace`. Runs in the switch's
/// namespace.
fn plug_in(port: &str, subnet: u8, uplink: &str, namespace: &NetNamespace) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    netlink.add_veth(port, uplink, namespace.as_fd())?;
    let port = netlink.link(port)?.index;
    let bridge = netlink.link(&bridge_of(subnet))?.index;
    netlink.set_master(port, bridge)?;
    netlink.set_up(port, None, None)
}

/// Creates the router, with interface `ethN` in subnet N and strict reverse path filtering. In a routed network,
/// the jobs' prefixes are on-link on `eth0`.
fn create_router(router: &Member, layout: &Layout, network: Network, switch: &NetNamespace) -> anyhow::Result<()> {
    let namespace = NetNamespace::create_named(&router.namespace)?;
    for subnet in 0..layout.subnets() {
        let device = format!("eth{subnet}");
        switch.run(|| plug_in(&format!("{}{subnet}", router.name), subnet, &device, &namespace))?;
        namespace.run(|| {
            set_all(&[("ipv4/ip_forward", "1"), ("ipv4/conf/all/rp_filter", "1"), ("ipv6/conf/all/forwarding", "1")])?;
            set_all(&[(&format!("ipv6/conf/{device}/accept_dad"), "0")])?;
            let mut netlink = Netlink::open()?;
            let link = netlink.link(&device)?.index;
            let (address, address6) = Layout::gateway(subnet);
            netlink.add_address(link, address.into(), Layout::SUBNET_LENGTH)?;
            netlink.set_up(link, None, None)?;
            if has_ipv6() {
                netlink.add_address(link, address6.into(), Layout::SUBNET6_LENGTH)?;
            }
            if subnet == 0 && network == Network::Routed {
                route_jobs_on_link(&mut netlink, link, layout)
            } else {
                Ok(())
            }
        })?;
    }
    Ok(())
}

/// Makes the jobs' prefixes on-link, so that their addresses are resolved by ARP and NDP.
fn route_jobs_on_link(netlink: &mut Netlink, device: u32, layout: &Layout) -> io::Result<()> {
    let (destination, prefix_length) = layout.parsed_prefix().map_err(io::Error::other)?;
    let route = Route { destination: destination.into(), prefix_length, metric: 0 };
    netlink.replace_route(route, Hop::Device(device))?;
    if has_ipv6() {
        let (destination, prefix_length) = (layout.prefix6.addr().into(), layout.prefix6.prefix_len());
        netlink.replace_route(Route { destination, prefix_length, metric: 0 }, Hop::Device(device))?;
    }
    Ok(())
}

/// Replaces a member's uplink and its port on the switch by TAP devices. Returns the member's device and the switch's.
pub(super) fn replace_uplink(
    names: &LabNames,
    layout: &Layout,
    network: Network,
    member: &Member,
) -> anyhow::Result<(OwnedFd, OwnedFd)> {
    let switch = NetNamespace::open_named(&layout.switch)?;
    let far = switch.run(|| {
        let mut netlink = Netlink::open()?;
        let port = netlink.link(&member.name)?.index;
        netlink.delete_link(port)?;
        let far = create_plain_tap(&member.name)?;
        let port = netlink.link(&member.name)?.index;
        if network == Network::Cloud {
            cloud::configure_port(member)?;
        } else {
            let bridge = netlink.link(&bridge_of(member.subnet()))?.index;
            netlink.set_master(port, bridge)?;
        }
        netlink.set_up(port, None, Some(TAP_QUEUE_PACKETS))?;
        Ok(far)
    })?;
    let namespace = NetNamespace::open_named(&names.namespace(&member.name))?;
    let near = namespace.run(|| {
        let near = create_plain_tap(UPLINK)?;
        let mut netlink = Netlink::open()?;
        let uplink = netlink.link(UPLINK)?.index;
        netlink.set_up(uplink, None, Some(TAP_QUEUE_PACKETS))?;
        configure(member, layout, network)?;
        Ok(near)
    })?;
    Ok((near, far))
}

/// Sets up the member's network. Runs inside the member.
fn configure(member: &Member, layout: &Layout, network: Network) -> io::Result<()> {
    let is_cloud = network == Network::Cloud;
    let mut netlink = Netlink::open()?;
    let loopback = netlink.link("lo")?.index;
    netlink.set_up(loopback, None, None)?;
    if member.kind == Kind::Node && !is_cloud {
        // Before the uplink is up, so that no packet sees a half-configured node.
        set_all(&NODE_SETTINGS)?;
        set_all(&UPLINK_SETTINGS)?;
    }
    let uplink = netlink.link(UPLINK)?.index;
    // Without duplicate address detection, link-local addresses are usable immediately too.
    set_all(&[("ipv6/conf/eth0/accept_dad", "0")])?;
    netlink.add_address(uplink, member.address.into(), Layout::SUBNET_LENGTH)?;
    netlink.set_up(uplink, None, None)?;
    if has_ipv6() {
        // A cloud's DHCPv6 server assigns single addresses.
        netlink.add_address(uplink, member.address6.into(), if is_cloud { 128 } else { Layout::SUBNET6_LENGTH })?;
    }
    if member.kind == Kind::Client && network == Network::Routed {
        route_jobs_on_link(&mut netlink, uplink, layout)?;
    }
    if layout.router.is_some() || is_cloud {
        let (gateway, gateway6) = Layout::gateway(member.subnet());
        let everywhere = |destination| Route { destination, prefix_length: 0, metric: 0 };
        netlink.replace_route(everywhere([0; 4].into()), Hop::Gateway(gateway.into()))?;
        if has_ipv6() {
            let address = gateway6.into();
            let hop = if is_cloud { Hop::Neighbour { device: uplink, address } } else { Hop::Gateway(address) };
            netlink.replace_route(everywhere([0; 16].into()), hop)?;
        }
    }
    Ok(())
}
