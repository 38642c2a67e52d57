//! Configures the programs of gateway.bpf.c, which carry packets to and from the gateways.

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use host::firewall::{MARKER_AT, MARKER_PREFIX};
use host::gateway::{GatewayId, MAC_PREFIX};
use sys::bpf_loader;
use sys::net::ebpf::{Address, Classifier, Loader};
use sys::net::netlink::Network;
use zerocopy::{Immutable, IntoBytes};

use crate::metrics::forwarding;

/// The source ports of translated connections. They are above the kernel's default range of ephemeral ports.
pub const TRANSLATED_PORTS: RangeInclusive<u16> = 61000..=65535;

/// The role of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It leads only to machines outside the cluster.
    Outside,
    /// Other nodes send their jobs' packets on it.
    Cluster,
    Tunnel,
}

/// The packets that belong to this node's gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Capture {
    pub(super) id: GatewayId,
    /// The index of the gateway interface.
    pub(super) device: u32,
    pub(super) jobs: Vec<Network>,
    pub(super) own: Vec<Network>,
    pub(super) nodes: Vec<Network>,
    /// The networks of the node's containers.
    pub(super) local: Vec<Network>,
    /// Whether the published port is for IPv4, its protocol, and its number.
    pub(super) ports: Vec<(bool, u8, u16)>,
    /// Whether the gateway may have outgoing connections.
    pub(super) translates: bool,
}

impl Capture {
    /// Loads the ingress program of one of the node's interfaces.
    pub(super) fn program(&self, role: Role, has_ethernet: bool) -> io::Result<Classifier> {
        let ports = self.ports.iter().map(|&(is_v4, protocol, port)| ([is_v4.into(), protocol.into(), port], true));
        self.loader(has_ethernet, &[])
            .set("role", role as u32)
            .set("device", self.device)
            .set("mac_prefix", MAC_PREFIX)
            .set("first_translated_port", *TRANSLATED_PORTS.start())
            .set("probe_prefix", MARKER_PREFIX)
            .set("probe_offset", MARKER_AT)
            .set("translates", self.translates)
            .networks("nodes", &self.nodes)
            .networks("containers", &self.local)
            .fill("published", ports)
            .load()?
            .classifier("capture")
    }

    /// Loads the ingress program of the gateway interface. Translated packets leave through one of the `exits`, unless the node forwards them.
    pub(super) fn return_program(&self, exits: &[u32], through_node: bool) -> io::Result<Classifier> {
        self.loader(true, exits).set("exits_through_node", through_node).load()?.classifier("from_gateway")
    }

    fn loader(&self, has_ethernet: bool, exits: &[u32]) -> Loader<'static> {
        let has_jobs = |(address, _): &Network| self.jobs.iter().any(|(job, _)| job.is_ipv4() == address.is_ipv4());
        forwarding(loader(), has_ethernet, &self.jobs, exits)
            .networks("own", &Vec::from_iter(self.own.iter().copied().filter(has_jobs)))
            .networks("gateway", &[true, false].map(|is_v4| host(self.id.address(is_v4))))
    }
}

/// The path to another node's gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Hop {
    /// The tunnel's index, and the node's MAC address in it.
    Tunnel(u32, [u8; 6]),
    /// For each IP version, an interface and the node's address on its link.
    Link(Vec<(u32, IpAddr)>),
}

/// `struct hop`
#[derive(Default, IntoBytes, Immutable)]
#[repr(C)]
struct HopEntry {
    device: u32,
    neighbor: Address,
    tunnel_mac: [u8; 6],
    padding: u16,
}

/// Loads the egress program of the gateway interface.
pub(super) fn to_gateways(own: GatewayId, peers: &[(GatewayId, Hop)]) -> io::Result<Classifier> {
    let number = |id: GatewayId| {
        let [_, _, number @ ..] = id.mac_address();
        i32::from_ne_bytes(number)
    };
    let mut hops = Vec::new();
    for (id, hop) in peers {
        let mut add =
            |is_v4, entry| hops.push(([number(*id), if is_v4 { libc::AF_INET } else { libc::AF_INET6 }], entry));
        match *hop {
            Hop::Tunnel(device, tunnel_mac) => {
                for is_v4 in [true, false] {
                    add(is_v4, HopEntry { device, tunnel_mac, ..HopEntry::default() });
                }
            }
            Hop::Link(ref neighbors) => {
                for &(device, address) in neighbors {
                    add(address.is_ipv4(), HopEntry { device, neighbor: address.into(), ..HopEntry::default() });
                }
            }
        }
    }
    loader().set("own_number", number(own)).fill("hops", hops).load()?.classifier("to_gateways")
}

/// Loads the ingress program inside the gateway.
pub(super) fn accept_all() -> io::Result<Classifier> {
    loader().load()?.classifier("accept_all")
}

/// The network that holds only this address.
pub(super) fn host(address: IpAddr) -> Network {
    (address, if address.is_ipv4() { 32 } else { 128 })
}

fn loader() -> Loader<'static> {
    bpf_loader!("gateway")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::*;

    fn id(number: u32) -> GatewayId {
        GatewayId::of_node((0x0a62_0000 + number).to_be_bytes().into())
    }

    fn capture(hosts: &Hosts) -> Capture {
        Capture {
            id: id(0),
            device: 1,
            jobs: vec![hosts.jobs],
            own: vec![host(hosts.node)],
            nodes: Vec::new(),
            local: Vec::new(),
            ports: vec![(hosts.node.is_ipv4(), UDP, 53)],
            translates: true,
        }
    }

    #[test]
    fn the_gateway_gets_only_its_share_of_an_interfaces_packets() {
        on_node(|hosts| {
            let Hosts { node, client, local_job, remote_job, .. } = *hosts;
            let _socket = std::net::UdpSocket::bind((node, 62_000)).unwrap();
            let gateway = id(0).address(node.is_ipv4());
            for role in [Role::Outside, Role::Cluster, Role::Tunnel] {
                let program = capture(hosts).program(role, true).unwrap();
                let is_taken = |frame: Vec<u8>| run(&program, &frame).0 == TC_ACT_REDIRECT;
                let ports = [53, 54, 60_999, 61_000, 62_000].map(|port| is_taken(datagram(client, node, port, 64)));
                assert_eq!(ports, [true, false, false, true, false]);
                let segment = |flags| [&[0, 9, 250, 0][..], &[0; 8], &[0x50, flags], &[0; 6]].concat();
                let syn_ack_rst = [0x02, 0x10, 0x04].map(|flags| is_taken(frame(client, node, 6, 64, &segment(flags))));
                assert_eq!(syn_ack_rst, [false, true, true]);
                for (to, hop_limit, is_meant) in
                    [(client, 77, true), (client, 64, false), (gateway, 64, true), (local_job, 77, false)]
                {
                    assert_eq!(is_taken(datagram(remote_job, to, 9, hop_limit)), is_meant && role == Role::Cluster);
                }
                let mut tunnelled = datagram(client, client, 9, 64);
                tunnelled[6..12].copy_from_slice(&id(0).mac_address());
                assert_eq!(is_taken(tunnelled), role == Role::Tunnel);
                capture(hosts).program(role, false).unwrap();
            }
        });
    }

    #[test]
    fn only_translated_packets_and_those_for_jobs_leave_the_gateway() {
        on_node(|hosts| {
            let Hosts { node, client, local_job, ref uplink, .. } = *hosts;
            let flows =
                [(client, local_job), (node, client), (local_job, client), (id(0).address(node.is_ipv4()), client)];
            let verdicts = |program: io::Result<_>| {
                flows.map(|(from, to)| run(program.as_ref().unwrap(), &datagram(from, to, 9, 64)).0)
            };
            let direct = verdicts(capture(hosts).return_program(&[uplink.index], false));
            assert_eq!(direct, [TC_ACT_REDIRECT, TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_SHOT]);
            let through_node = verdicts(capture(hosts).return_program(&[], true));
            assert_eq!(through_node, [TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_SHOT, TC_ACT_OK]);
            assert_eq!(verdicts(accept_all()), [TC_ACT_OK; 4]);
        });
    }

    #[test]
    fn a_frame_is_marked_and_sent_to_the_gateway_that_it_names() {
        on_node(|&Hosts { client, local_job, .. }| {
            let hop = |number| if number % 2 == 0 { Hop::Tunnel(4, [2; 6]) } else { Hop::Link(vec![(2, client)]) };
            let program = to_gateways(id(0), &Vec::from_iter((1..2048).map(|it| (id(it), hop(it))))).unwrap();
            let frame =
                |to: [u8; 6], from: [u8; 6], ttl| [&to, &from, &datagram(local_job, client, 9, ttl)[12..]].concat();
            let send = |to| run(&program, &frame(to, [0; 6], 64));
            let [own, tunnelled, neighbor, unknown] = [0, 2046, 2047, 2048].map(|number| id(number).mac_address());
            assert_eq!(send(own), (TC_ACT_OK, frame(own, [0; 6], 64)));
            assert_eq!(send(tunnelled), (TC_ACT_REDIRECT, frame([2; 6], tunnelled, 77)));
            assert_eq!(send(neighbor), (TC_ACT_REDIRECT, frame(neighbor, [0; 6], 77)));
            assert_eq!(send(unknown).0, TC_ACT_SHOT);
        });
    }
}
