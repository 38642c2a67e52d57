//! The network of a lab that imitates a cloud's virtual network.
//!
//! The switch is a router with one port for each member. It replies to ARP requests for the other members, so that they
//! look on-link, but it forwards no broadcast and routes by IP address alone. Strict reverse path filtering is its
//! source address check. A *route table* sends the jobs' prefixes to one node, and only that node may send from them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use anyhow::{Context, ensure};
use host::lab_paths::LabNames;
use ipnet::IpNet;
use nix::fcntl::{Flock, FlockArg};
use sys::namespaces::netns::NetNamespace;
use sys::net::netlink::{Hop, Netlink, Route};

use super::layout::{Kind, Layout, Member};
use super::sysctl::{has_ipv6, set_all};

/// The source address check for IPv6, which has no rp_filter sysctl.
const SOURCE_CHECK6: &str =
    "table ip6 cloud { chain forward { type filter hook forward priority 0; fib saddr . iif oif missing drop; }; }";

/// The node to which each prefix is routed.
pub(super) type RouteTable = BTreeMap<IpNet, String>;

/// Makes the switch a router. Runs in the switch's namespace.
pub(super) fn create_router() -> io::Result<()> {
    set_all(&[
        ("ipv4/ip_forward", "1"),
        ("ipv4/conf/all/rp_filter", "1"),
        ("ipv4/conf/all/send_redirects", "0"),
        ("ipv4/conf/default/send_redirects", "0"),
        ("ipv6/conf/all/forwarding", "1"),
        ("ipv6/conf/default/accept_dad", "0"),
    ])?;
    // A cloud drops packets without a route silently.
    let mut netlink = Netlink::open()?;
    let loopback = netlink.link("lo")?.index;
    netlink.set_up(loopback, None, None)?;
    let everywhere = |destination| Route { destination, prefix_length: 0, metric: 0 };
    netlink.replace_route(everywhere([0; 4].into()), Hop::Nowhere)?;
    if has_ipv6() {
        netlink.replace_route(everywhere([0; 16].into()), Hop::Nowhere)?;
        let output = Command::new("nft").arg(SOURCE_CHECK6).output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim())));
        }
    }
    Ok(())
}

/// Creates a veth pair between the router and the interface `uplink` in `namespace`. Runs in the switch's namespace.
pub(super) fn plug_in(member: &Member, uplink: &str, namespace: &NetNamespace) -> io::Result<()> {
    Netlink::open()?.add_veth(&member.name, uplink, namespace.as_fd())?;
    configure_port(member)
}

/// Brings a member's port up, and routes the member's addresses to it. Runs in the switch's namespace.
pub(super) fn configure_port(member: &Member) -> io::Result<()> {
    let name = &member.name;
    set_all(&[(&format!("ipv4/conf/{name}/proxy_arp"), "1"), (&format!("ipv4/neigh/{name}/proxy_delay"), "0")])?;
    let mut netlink = Netlink::open()?;
    let port = netlink.link(name)?.index;
    let (gateway, gateway6) = Layout::gateway(member.subnet());
    netlink.add_address(port, gateway.into(), 32)?;
    netlink.set_up(port, None, None)?;
    netlink.replace_route(Route::host(member.address.into(), 0), Hop::Device(port))?;
    if has_ipv6() {
        netlink.add_address(port, gateway6.into(), 128)?;
        netlink.replace_route(Route::host(member.address6.into(), 0), Hop::Device(port))?;
    }
    Ok(())
}

/// The daemons' `--entry-hook`, which changes the route table.
pub(super) fn entry_hook(binary: &Path, names: &LabNames) -> String {
    let binary = binary.to_string_lossy().replace('\'', r"'\''");
    format!("'{binary}' lab route --lab {} $MIGD_NODE $MIGD_PREFIXES", names.lab())
}

/// Reads the route table.
pub(super) fn routes(names: &LabNames) -> anyhow::Result<RouteTable> {
    match fs::read(table_file(names)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(RouteTable::new()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

/// Routes `prefixes` to a node, or the lab's prefixes if there are none.
pub(super) fn route(names: &LabNames, layout: &Layout, node: &str, prefixes: &[IpNet]) -> anyhow::Result<()> {
    let is_node = layout.member(node).is_some_and(|member| member.kind == Kind::Node);
    ensure!(is_node, "lab {} has no node {node}", layout.lab);
    let own = [layout.prefix.parse()?, layout.prefix6.into()];
    let prefixes = if prefixes.is_empty() { &own } else { prefixes };
    change_routes(names, layout, |table| table.extend(prefixes.iter().map(|net| (net.trunc(), node.to_owned()))))
}

/// Installs the routes again, which the router loses with a node's port.
pub(super) fn restore_routes(names: &LabNames, layout: &Layout) -> anyhow::Result<()> {
    change_routes(names, layout, |_| {})
}

fn change_routes(names: &LabNames, layout: &Layout, change: impl FnOnce(&mut RouteTable)) -> anyhow::Result<()> {
    // Not the lab's lock: hooks run while `up` and `reboot` hold that.
    let _lock = Flock::lock(fs::File::open(names.root())?, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
    let mut table = routes(names)?;
    change(&mut table);
    let install = || {
        let mut netlink = Netlink::open()?;
        let ports = netlink.links()?;
        for (net, node) in table.iter().filter(|(net, _)| net.addr().is_ipv4() || has_ipv6()) {
            let port = ports.iter().find(|port| port.name == *node && port.up);
            let hop = port.zip(layout.member(node)).map_or(Hop::Nowhere, |(port, member)| {
                let address: IpAddr = if net.addr().is_ipv4() { member.address.into() } else { member.address6.into() };
                Hop::Neighbour { device: port.index, address }
            });
            netlink
                .replace_route(Route { destination: net.addr(), prefix_length: net.prefix_len(), metric: 0 }, hop)?;
        }
        Ok(())
    };
    NetNamespace::open_named(&layout.switch)?.run(install).context("can't change the router's routes")?;
    let temporary = table_file(names).with_extension("tmp");
    fs::write(&temporary, host::json::to_vec(&table)?)?;
    Ok(fs::rename(temporary, table_file(names))?)
}

fn table_file(names: &LabNames) -> PathBuf {
    names.root().join("routes.json")
}
