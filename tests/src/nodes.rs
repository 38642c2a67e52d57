//! Gives lab nodes the firewalls and sysctls of real servers. By default they forward everything and have no firewall.

use std::io::Write;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

use sys::namespaces::netns::NetNamespace;
use sys::net::netlink::{Hop, Netlink, Route};

use crate::fixture::{Fixture, text};

/// The rules that firewalld, Docker and kube-proxy have in common: the forwarding policy is drop, and packets that
/// conntrack considers invalid are dropped.
pub const STATEFUL: &str = "
table inet stateful {
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state invalid counter drop
        ct state established,related accept
    }
}";

/// Docker's rules for containers in 172.17.0.0/16, and a typical input chain. It counts only the jobs' packets: the
/// daemons' connections are older than the firewall, so a FIN of theirs may be invalid.
pub const WITH_CONTAINERS: &str = "
table ip nat {
    chain POSTROUTING {
        type nat hook postrouting priority srcnat
        ip saddr 172.17.0.0/16 oifname != docker0 masquerade
    }
}
table ip filter {
    chain FORWARD {
        type filter hook forward priority filter; policy drop;
        oifname docker0 ct state related,established accept
        iifname docker0 accept
    }
    chain INPUT {
        type filter hook input priority filter; policy drop;
        iifname lo accept
        ip saddr 10.77.0.0/16 ct state invalid counter drop
        ct state invalid drop
        ct state related,established accept
        tcp dport 7700 accept
        ip protocol icmp accept
        ip saddr 10.77.0.0/16 counter drop
    }
}";

/// Gives a node a container, the way Docker does, and returns the container's namespace. Call it before [`nft`] with
/// [`WITH_CONTAINERS`].
///
/// # Panics
/// When the kernel refuses.
#[must_use]
pub fn add_container(fixture: &Fixture, node: &str) -> NetNamespace {
    let make = || {
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK)?;
        NetNamespace::current()
    };
    let container = std::thread::spawn(make).join().expect("no panic").expect("a namespace");
    let gateway = "172.17.0.1".parse().expect("an address");
    let on_host = || {
        let mut netlink = Netlink::open()?;
        netlink.add_bridge("docker0")?;
        netlink.add_veth("veth0", "eth0", container.as_fd())?;
        let [bridge, port] = [netlink.link("docker0")?.index, netlink.link("veth0")?.index];
        netlink.set_master(port, bridge)?;
        netlink.set_up(port, None, None)?;
        netlink.add_address(bridge, gateway, 16)?;
        netlink.set_up(bridge, None, None)
    };
    fixture.lab.namespace(node).expect("the node").run(on_host).expect("a bridge");
    let in_container = || {
        let mut netlink = Netlink::open()?;
        let device = netlink.link("eth0")?.index;
        netlink.add_address(device, "172.17.0.2".parse().expect("an address"), 16)?;
        netlink.set_up(device, None, None)?;
        let everywhere = Route { destination: "0.0.0.0".parse().expect("an address"), prefix_length: 0, metric: 0 };
        netlink.replace_route(everywhere, Hop::Gateway(gateway))
    };
    container.run(in_container).expect("a container's network");
    container
}

/// Configures a node like a server that is not a router: no forwarding, strict reverse path filtering, and `rules` as
/// its firewall.
///
/// # Panics
/// When a sysctl can't be set.
pub fn harden(fixture: &Fixture, node: &str, rules: &str) {
    let settings = [
        ("ipv4/ip_forward", "0"),
        ("ipv6/conf/all/forwarding", "0"),
        ("ipv4/conf/all/rp_filter", "1"),
        ("ipv4/conf/default/rp_filter", "1"),
        ("ipv4/conf/eth0/rp_filter", "1"),
        ("ipv6/conf/eth0/proxy_ndp", "0"),
        ("ipv4/neigh/eth0/proxy_delay", "80"),
        ("ipv6/neigh/eth0/proxy_delay", "80"),
    ];
    for (name, value) in settings {
        set(fixture, node, name, value);
    }
    nft(fixture, node, rules);
}

/// Sets a sysctl below /proc/sys/net.
///
/// # Panics
/// When the kernel refuses.
pub fn set(fixture: &Fixture, node: &str, name: &str, value: &str) {
    let path = format!("/proc/sys/net/{name}");
    let written = fixture.lab.namespace(node).expect("the node").run(|| std::fs::write(&path, value));
    written.unwrap_or_else(|error| panic!("{path}: {error}"));
}

/// Reads a sysctl below /proc/sys/net.
///
/// # Panics
/// When there is none.
#[must_use]
pub fn setting(fixture: &Fixture, node: &str, name: &str) -> String {
    let path = format!("/proc/sys/net/{name}");
    let read = fixture.lab.namespace(node).expect("the node").run(|| std::fs::read_to_string(&path));
    read.unwrap_or_else(|error| panic!("{path}: {error}")).trim().to_owned()
}

/// Adds rules to a node's firewall.
///
/// # Panics
/// When nft refuses them.
pub fn nft(fixture: &Fixture, node: &str, rules: &str) {
    let mut command = Command::new("nft");
    command.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let child = fixture.lab.namespace(node).expect("the node").run(|| command.spawn());
    let mut child = child.expect("nft is installed (Debian: apt-get install nftables)");
    child.stdin.take().expect("it is a pipe").write_all(rules.as_bytes()).expect("nft reads");
    let output = child.wait_with_output().expect("its output");
    assert!(output.status.success(), "{}", text(&output.stderr));
}

/// Runs a program on a node and returns its standard output.
///
/// # Panics
/// When it fails.
pub fn on_node(fixture: &Fixture, node: &str, argv: &[&str]) -> String {
    let mut command = Command::new(argv[0]);
    command.args(&argv[1..]);
    let output = fixture.lab.inside(node, || command.output());
    let output = output.unwrap_or_else(|error| panic!("{}: {error}", argv[0]));
    assert!(output.status.success(), "{argv:?}: {}", text(&output.stderr));
    text(&output.stdout)
}
