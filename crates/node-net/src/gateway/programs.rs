//! The eBPF programs that carry packets to and from the gateways.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use host::gateway::{GatewayId, MAC_PREFIX};
use sys::net::ebpf::Arithmetic::{Add, And, Set, ShiftLeft};
use sys::net::ebpf::Condition::{AnyBit, AtLeast, Equal, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10};
use sys::net::ebpf::{Assembler, Helper, Jump, Size, SkbField, Width};
use sys::net::netlink::Network;

use crate::emit::{
    ETH_HLEN, FRAME, Header, IPPROTO_ICMPV6, IPPROTO_TCP, NEIGH, PACKET_HOST, TC_ACT_OK, TC_ACT_SHOT, TC_ACT_UNSPEC,
    V4, V6, add_ethernet_header, copy, forward, jump_if_in, put_bytes, redirect, redirect_to_neighbour, set_hop_limit,
    stack_address, store,
};

/// The source ports of translated connections. They are above the kernel's default range of ephemeral ports.
pub const TRANSLATED_PORTS: RangeInclusive<u16> = 61000..=65535;

/// The hop limit that marks a packet on a link as meant for the receiver's gateway, unlike a reply to a client that the
/// network routes through that node. Switches may filter MAC addresses and rewrite tags or the DSCP, but keep this field.
/// No system has this default, and it is above the usual 64, so the packet still reaches its peer.
const GATEWAY_HOP_LIMIT: i32 = 77;

const IPPROTO_ICMP: i32 = 1;
const IPPROTO_UDP: i32 = 17;
const IPPROTO_FRAGMENT: i32 = 44;
const TCP_ACK_OR_RST: i32 = 0x14;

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
    /// Whether all other nodes mark their packets with [`GATEWAY_HOP_LIMIT`].
    pub(super) requires_mark: bool,
}

/// The jumps to the three outcomes of [`Capture::program`].
#[derive(Default)]
struct Outcomes {
    next: Vec<Jump>,
    take: Vec<Jump>,
    clone: Vec<Jump>,
}

impl Capture {
    /// Assembles the ingress program of an interface. In C:
    ///
    /// ```c
    /// if (skb->vlan_present || skb->pkt_type != PACKET_HOST || !is_ip(skb))
    ///     return TC_ACT_UNSPEC;
    /// if (role == Tunnel && is_gateway(eth.src))
    ///     return bpf_redirect(device, 0);
    /// if (is_own(daddr))
    ///     return to_node(skb);
    /// if (role == Cluster && is_job(saddr) && (daddr == id.address || (translates && is_outside(daddr) && is_marked(skb))))
    ///     return bpf_redirect(device, 0);
    /// return TC_ACT_UNSPEC;
    /// ```
    pub(super) fn program(&self, role: Role, has_ethernet: bool) -> Assembler {
        let start = if has_ethernet { ETH_HLEN } else { 0 };
        let mut code = Assembler::new();
        let mut to = Outcomes::default();
        code.load_field(R7, SkbField::VlanPresent);
        to.next.push(code.jump_if(NotEqual, R7, 0));
        code.load_field(R7, SkbField::PktType);
        to.next.push(code.jump_if(NotEqual, R7, PACKET_HOST));
        if role == Role::Tunnel {
            code.load_packet(Size::Half, None, 6);
            to.take.push(code.jump_if(Equal, R0, i32::from(u16::from_be_bytes(MAC_PREFIX))));
        }
        // Emit only the branches in use: the verifier rejects unreachable code.
        for (header, v4) in versions(&self.jobs) {
            code.load_field(R7, SkbField::Protocol);
            let other_version = code.jump_if(NotEqual, R7, i32::from(header.ethertype.to_be()));
            let to_node = jump_if_in(&mut code, &self.own, v4, start + header.destination);
            if role == Role::Cluster {
                self.capture_from_jobs(&mut code, &mut to, header, start);
            } else {
                to.next.push(code.jump());
            }
            if !to_node.is_empty() {
                code.patch_jumps(to_node);
                self.capture_to_node(&mut code, &mut to, header, start);
            }
            code.patch_jumps([other_version]);
        }
        to.next.push(code.jump());

        let Outcomes { mut next, take, clone } = to;
        if !take.is_empty() {
            code.patch_jumps(take);
            ensure_ethernet(&mut code, &mut next, has_ethernet);
            redirect(&mut code, self.device);
        }
        if !clone.is_empty() {
            code.patch_jumps(clone);
            ensure_ethernet(&mut code, &mut next, has_ethernet);
            code.apply(Set, R1, R6);
            code.apply(Set, R2, self.device.cast_signed());
            code.apply(Set, R3, 0);
            code.call(Helper::CloneRedirect);
            // Later filters wouldn't expect the added header.
            code.finish(if has_ethernet { TC_ACT_UNSPEC } else { TC_ACT_OK });
        }
        code.patch_jumps(next);
        code.finish(TC_ACT_UNSPEC);
        code
    }

    /// Takes the packets that jobs on other nodes send through this gateway.
    fn capture_from_jobs(&self, code: &mut Assembler, to: &mut Outcomes, header: &Header, start: i32) {
        let v4 = header.family == V4.family;
        let from_job = jump_if_in(code, &self.jobs, v4, start + header.source);
        to.next.push(code.jump());
        code.patch_jumps(from_job);
        to.take.extend(jump_if_in(code, &[host(self.id.address(v4))], v4, start + header.destination));
        if self.translates {
            to.next.extend(jump_if_in(code, &[&self.jobs[..], &self.local].concat(), v4, start + header.destination));
            if self.requires_mark {
                code.load_packet(Size::Byte, None, start + header.hop_limit);
                to.next.push(code.jump_if(NotEqual, R0, GATEWAY_HOP_LIMIT));
            }
            to.take.push(code.jump());
        } else {
            to.next.push(code.jump());
        }
    }

    /// Takes the gateway's share of the packets to the node's addresses. Packets without a port go to both. In C:
    ///
    /// ```c
    /// if (is_later_fragment(skb))
    ///     return is_node(saddr) ? TC_ACT_UNSPEC : clone(skb);
    /// if (is_icmp(skb))
    ///     return is_error(skb) || is_echo_reply(skb) ? clone(skb) : TC_ACT_UNSPEC;
    /// if (is_published(protocol, dport))
    ///     return bpf_redirect(device, 0);
    /// if (translates && dport >= TRANSLATED_PORTS.start && !is_syn(skb) && !bpf_sk_lookup(skb))
    ///     return bpf_redirect(device, 0);
    /// return TC_ACT_UNSPEC;
    /// ```
    fn capture_to_node(&self, code: &mut Assembler, to: &mut Outcomes, header: &Header, start: i32) {
        let v4 = header.family == V4.family;
        let later_fragment = find_transport(code, v4, start);
        let not_icmp = code.jump_if(NotEqual, R7, if v4 { IPPROTO_ICMP } else { IPPROTO_ICMPV6 });
        code.load_packet(Size::Byte, Some(R8), 0);
        // Echo reply, destination unreachable, packet too big, time exceeded, and parameter problem.
        let kinds: &[i32] = if v4 { &[0, 3, 11, 12] } else { &[129, 1, 2, 3, 4] };
        to.clone.extend(kinds.iter().map(|kind| code.jump_if(Equal, R0, *kind)));
        to.next.push(code.jump());

        code.patch_jumps([later_fragment]);
        // Fragments from nodes are the tunnel's.
        to.next.extend(jump_if_in(code, &self.nodes, v4, start + header.source));
        to.clone.push(code.jump());

        code.patch_jumps([not_icmp]);
        let is_tcp = code.jump_if(Equal, R7, IPPROTO_TCP);
        to.next.push(code.jump_if(NotEqual, R7, IPPROTO_UDP));
        code.patch_jumps([is_tcp]);
        code.load_packet(Size::Half, Some(R8), 2);
        code.apply(Set, R9, R7);
        code.apply(ShiftLeft, R9, 16);
        code.apply(Add, R9, R0);
        let published = self.ports.iter().filter(|(is_v4, ..)| *is_v4 == v4);
        let published = published.map(|(_, protocol, port)| i32::from(*protocol) << 16 | i32::from(*port));
        to.take.extend(published.map(|key| code.jump_if(Equal, R9, key)));
        if self.translates {
            let in_range = code.jump_if(AtLeast, R0, i32::from(*TRANSLATED_PORTS.start()));
            to.next.push(code.jump());
            code.patch_jumps([in_range]);
            take_unless_for_socket(code, to, header, start);
        }
        to.next.push(code.jump());
    }
}

/// Emits code that sets `R7` to the transport protocol and `R8` to the offset of its header. Returns the jump that a
/// fragment without that header takes.
fn find_transport(code: &mut Assembler, v4: bool, start: i32) -> Jump {
    if v4 {
        code.load_packet(Size::Byte, None, start);
        code.apply(And, R0, 15);
        code.apply(ShiftLeft, R0, 2);
        code.apply(Set, R8, start);
        code.apply(Add, R8, R0);
        code.load_packet(Size::Byte, None, start + V4.next_protocol);
        code.apply(Set, R7, R0);
        code.load_packet(Size::Half, None, start + 6);
        return code.jump_if(AnyBit, R0, 0x1fff);
    }
    code.apply(Set, R8, start + 40);
    code.load_packet(Size::Byte, None, start + V6.next_protocol);
    code.apply(Set, R7, R0);
    let whole = code.jump_if(NotEqual, R7, IPPROTO_FRAGMENT);
    code.apply(Add, R8, 8);
    code.load_packet(Size::Byte, None, start + 40);
    code.apply(Set, R7, R0);
    code.load_packet(Size::Half, None, start + 42);
    let later = code.jump_if(AnyBit, R0, 0xfff8);
    code.patch_jumps([whole]);
    later
}

/// Emits code that takes a TCP or UDP packet, unless it opens a connection or a socket of the node would receive it.
fn take_unless_for_socket(code: &mut Assembler, to: &mut Outcomes, header: &Header, start: i32) {
    const BPF_F_CURRENT_NETNS: i32 = -1;
    // `struct bpf_sock_tuple`: both addresses, then both ports.
    let addresses_len = header.address_len * 2;
    copy(code, &mut to.next, start + header.source, FRAME, addresses_len);
    code.apply(Set, R1, R6);
    code.apply(Set, R2, R8);
    stack_address(code, R3, FRAME + addresses_len as i16);
    code.apply(Set, R4, 4);
    code.call(Helper::SkbLoadBytes);
    to.next.push(code.jump_if(NotEqual, R0, 0));
    let look_up = |code: &mut Assembler, helper| {
        code.apply(Set, R1, R6);
        stack_address(code, R2, FRAME);
        code.apply(Set, R3, addresses_len + 4);
        code.apply(Set, R4, BPF_F_CURRENT_NETNS);
        code.apply(Set, R5, 0);
        code.call(helper);
    };
    let is_tcp = code.jump_if(Equal, R7, IPPROTO_TCP);
    look_up(code, Helper::SkLookupUdp);
    let looked_up = code.jump();
    code.patch_jumps([is_tcp]);
    code.load_packet(Size::Byte, Some(R8), 13);
    code.apply(And, R0, TCP_ACK_OR_RST);
    to.next.push(code.jump_if(Equal, R0, 0));
    look_up(code, Helper::SkLookupTcp);
    code.patch_jumps([looked_up]);
    to.take.push(code.jump_if(Equal, R0, 0));
    code.apply(Set, R1, R0);
    code.call(Helper::SkRelease);
}

/// Emits code that gives the packet an Ethernet header, if its interface has none.
fn ensure_ethernet(code: &mut Assembler, next: &mut Vec<Jump>, has_ethernet: bool) {
    if !has_ethernet {
        add_ethernet_header(code, next);
        code.load_field(R7, SkbField::Protocol);
        code.store_memory(Width::Half, R10, FRAME, R7);
        store(code, ETH_HLEN - 2, FRAME, 2, 0);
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

/// Assembles the egress program of the gateway interface, which sends a shim's frame to the gateway that it names. In
/// C:
///
/// ```c
/// if (skb->ingress_ifindex && skb->mark != MARK || eth.dst == own.mac)
///     return TC_ACT_OK;
/// ttl = GATEWAY_HOP_LIMIT;
/// if (eth.dst == peer.mac && peer.is_tunnelled) {
///     eth.src = eth.dst;
///     eth.dst = peer.tunnel_mac;
///     return bpf_redirect(tunnel, 0);
/// }
/// return eth.dst == peer.mac ? bpf_redirect_neigh(peer.device, peer.address) : TC_ACT_SHOT;
/// ```
pub(super) fn to_gateways(own: GatewayId, peers: &[(GatewayId, Hop)]) -> Assembler {
    let number = |id: GatewayId| {
        let [_, _, number @ ..] = id.mac_address();
        i32::from_be_bytes(number)
    };
    let mut code = Assembler::new();
    let from_job = code.jump_if_marked();
    code.load_field(R7, SkbField::IngressIfindex);
    let captured = code.jump_if(NotEqual, R7, 0);
    code.patch_jumps([from_job]);
    code.set_marked(false);
    code.load_packet(Size::Word, None, 2);
    code.apply(Set, R8, R0);
    let elsewhere = code.jump_if(NotEqual, R8, number(own));
    code.patch_jumps([captured]);
    code.finish(TC_ACT_OK);
    code.patch_jumps([elsewhere]);
    code.load_field(R7, SkbField::Protocol);
    for header in [&V4, &V6] {
        let mut unmarked = vec![code.jump_if(NotEqual, R7, i32::from(header.ethertype.to_be()))];
        set_hop_limit(&mut code, &mut unmarked, header, ETH_HLEN, GATEWAY_HOP_LIMIT);
        code.patch_jumps(unmarked);
    }
    for (id, hop) in peers {
        let other_peer = code.jump_if(NotEqual, R8, number(*id));
        match hop {
            Hop::Tunnel(device, mac) => {
                put_bytes(&mut code, FRAME, &[*mac, id.mac_address()].concat());
                store(&mut code, 0, FRAME, 12, 0);
                redirect(&mut code, *device);
            }
            Hop::Link(neighbours) => {
                for (device, address) in neighbours {
                    let (header, octets) = match address {
                        IpAddr::V4(address) => (V4, [&address.octets()[..], &[0; 12]].concat()),
                        IpAddr::V6(address) => (V6, address.octets().into()),
                    };
                    let other_version = code.jump_if(NotEqual, R7, i32::from(header.ethertype.to_be()));
                    put_bytes(&mut code, NEIGH, &[&header.family.to_ne_bytes()[..], &octets].concat());
                    code.apply(Set, R1, device.cast_signed());
                    redirect_to_neighbour(&mut code);
                    code.patch_jumps([other_version]);
                }
                // Otherwise the verifier of Linux 6.1 follows each peer's ID through all later comparisons.
                code.finish(TC_ACT_SHOT);
            }
        }
        code.patch_jumps([other_peer]);
    }
    code.finish(TC_ACT_SHOT);
    code
}

/// How a gateway's translated packets leave the node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Exit<'a> {
    /// They come from one of the node's addresses, and are sent out of one of these interfaces.
    Links(&'a [Network], &'a [u32]),
    /// They come from this gateway's address, and the node's kernel forwards them.
    Node(GatewayId),
}

/// Assembles the ingress program of the gateway interface. It sends the gateway's packets to `jobs` along migd's routes,
/// and the translated ones to the exit. It drops all others.
pub(super) fn from_gateway(jobs: &[Network], exit: Exit<'_>) -> Assembler {
    let mut code = Assembler::new();
    let mut dropped = Vec::new();
    for (header, v4) in versions(jobs) {
        code.load_field(R7, SkbField::Protocol);
        let other_version = code.jump_if(NotEqual, R7, i32::from(header.ethertype.to_be()));
        let to_job = jump_if_in(&mut code, jobs, v4, ETH_HLEN + header.destination);
        let sources = match exit {
            Exit::Links(own, _) => own,
            Exit::Node(id) => &[host(id.address(v4))],
        };
        let translated = jump_if_in(&mut code, sources, v4, ETH_HLEN + header.source);
        dropped.push(code.jump());
        code.patch_jumps(to_job);
        forward(&mut code, &mut dropped, header, ETH_HLEN, &[]);
        if !translated.is_empty() {
            code.patch_jumps(translated);
            match exit {
                Exit::Links(_, devices) => forward(&mut code, &mut dropped, header, ETH_HLEN, devices),
                Exit::Node(_) => accept(&mut code),
            }
        }
        code.patch_jumps([other_version]);
    }
    code.patch_jumps(dropped);
    code.finish(TC_ACT_SHOT);
    code
}

/// Assembles the ingress program inside the gateway. Captured frames are addressed to the node's interfaces, so the
/// gateway's kernel would ignore them.
pub(super) fn accept_all() -> Assembler {
    let mut code = Assembler::new();
    accept(&mut code);
    code
}

/// Emits code that gives the frame to the kernel, whatever its MAC address.
fn accept(code: &mut Assembler) {
    code.apply(Set, R1, R6);
    code.apply(Set, R2, PACKET_HOST);
    code.call(Helper::SkbChangeType);
    code.finish(TC_ACT_OK);
}

/// The network that holds only this address.
pub(super) fn host(address: IpAddr) -> Network {
    (address, if address.is_ipv4() { 32 } else { 128 })
}

/// The headers of the IP versions that `jobs` have, and whether each is IPv4.
fn versions(jobs: &[Network]) -> impl Iterator<Item = (&'static Header, bool)> {
    [(&V4, true), (&V6, false)].into_iter().filter(|(_, v4)| jobs.iter().any(|(address, _)| address.is_ipv4() == *v4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verifier_accepts_the_programs() {
        let parse = |texts: &[&str]| -> Vec<IpAddr> { texts.iter().map(|text| text.parse().unwrap()).collect() };
        let [nodes, jobs] = [["10.99.0.1", "fd99::1"], ["10.77.0.0", "fd77::"]].map(|texts| parse(&texts));
        let jobs: Vec<_> = jobs.into_iter().map(|address| (address, 16)).collect();
        let own: Vec<_> = nodes.iter().copied().map(host).collect();
        let id = GatewayId::of_node(nodes[0]);
        for (jobs, own) in [(&jobs[..], &own[..]), (&jobs[..1], &own[..]), (&jobs[..], &own[..1]), (&jobs[..], &[])] {
            from_gateway(jobs, Exit::Links(own, &[2, 3])).load_classifier().unwrap();
            from_gateway(jobs, Exit::Node(id)).load_classifier().unwrap();
            for (translates, ports) in [(true, vec![(true, 6, 80), (false, 17, 53)]), (false, Vec::new())] {
                let (jobs, own, nodes) = (jobs.to_vec(), own.to_vec(), own.to_vec());
                let capture = Capture {
                    id,
                    device: 9,
                    jobs,
                    own,
                    nodes,
                    local: Vec::new(),
                    ports,
                    translates,
                    requires_mark: true,
                };
                for role in [Role::Outside, Role::Cluster, Role::Tunnel] {
                    capture.program(role, true).load_classifier().unwrap();
                    capture.program(role, false).load_classifier().unwrap();
                }
            }
        }
        let hop = |number: u16| match number % 3 {
            0 => Hop::Tunnel(4, [2; 6]),
            count => Hop::Link(nodes.iter().take(count.into()).map(|address| (2, *address)).collect()),
        };
        let peer = |number: u16| (GatewayId::of_node([10, 98, (number >> 8) as u8, number as u8].into()), hop(number));
        to_gateways(id, &(0..2048).map(peer).collect::<Vec<_>>()).load_classifier().unwrap();
        accept_all().load_classifier().unwrap();
    }
}
