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

use sys::net::ebpf::{Arithmetic, Assembler, Condition, Helper, Jump, Register, Size, SkbField, Width};
pub use sys::net::netlink::Network;
use sys::net::netlink::{Link, Netlink};

use self::Arithmetic::{Add, And, Set, ShiftLeft, ShiftRight, Xor};
use self::Condition::{AtLeast, Equal, NotEqual};
use self::Register::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R10};
use crate::emit::{
    BPF_F_RECOMPUTE_CSUM, ETH_HLEN, FIB_DST, FIB_IFINDEX, FIB_RT_METRIC, FIB_SRC, FRAME, Header, IPPROTO_ICMPV6,
    PACKET_HOST, TC_ACT_UNSPEC, V4, V6, copy, fib_lookup, forward, init_fib_params, match_networks, put_bytes,
    redirect, stack_address, store,
};
pub use crate::metrics::{ANNOUNCED_METRIC, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC};

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::{CARRIED_METRIC, FOLLOW_METRIC};

/// The tc filter priority of the programs. An administrator's filters with a lower number run first and can drop
/// packets.
pub const PRIORITY: u16 = 7070;
/// The name that `tc filter show` displays.
const NAME: &str = "migd";

const PACKET_OTHERHOST: i32 = 3;
const NEIGHBOUR_SOLICITATION: i32 = 135;
const NEIGHBOUR_ADVERTISEMENT: i32 = 136;
/// The start of a reply in its buffer, two bytes in, so that its IP addresses are aligned.
const FRAME_START: i16 = FRAME + 2;

/// Attaches the program for an uplink or other ingress device, for jobs in `networks`, replacing any earlier one. With
/// `replies`, it also replies to ARP requests and neighbour solicitations for announced jobs.
///
/// # Errors
/// The kernel rejects the program, or the device is gone.
pub fn attach_to_uplink(netlink: &mut Netlink, uplink: &Link, networks: &[Network], replies: bool) -> io::Result<()> {
    let reply_mac = uplink.ethernet.filter(|_| replies);
    let program = ingress_program(uplink, networks, reply_mac, &[]).load_classifier()?;
    netlink.attach_classifier(uplink.index, PRIORITY, NAME, &program)
}

/// Attaches the program for the tunnel, replacing any earlier one. It redirects packets to jobs in `networks`, and
/// packets from them to `uplinks`.
///
/// # Errors
/// As [`attach_to_uplink`].
pub fn attach_to_tunnel(netlink: &mut Netlink, tunnel: &Link, networks: &[Network], uplinks: &[u32]) -> io::Result<()> {
    let program = ingress_program(tunnel, networks, None, uplinks).load_classifier()?;
    netlink.attach_classifier(tunnel.index, PRIORITY, NAME, &program)
}

/// Attaches the program for a job's TUN device, which redirects the job's packets to other jobs and to `uplinks`.
/// Traffic through other devices is left to the kernel in both directions. The program is removed with the device.
///
/// # Errors
/// As [`attach_to_uplink`].
pub fn attach_to_job(netlink: &mut Netlink, tun: &Link, uplinks: &[u32]) -> io::Result<()> {
    let program = job_program(uplinks).load_classifier()?;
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

const ARP: u16 = 0x0806;

/// Assembles the program for an uplink or the tunnel. Packets from remote jobs may leave through the devices `out`.
/// `R7` and `R8` are scratch registers of each step. In C:
///
/// ```c
/// if (skb->vlan_present)
///     return TC_ACT_UNSPEC;
/// if (reply_mac && skb->pkt_type < PACKET_OTHERHOST && (is_arp(skb) || is_solicitation(skb)))
///     return in_networks(target) ? reply(skb) : TC_ACT_UNSPEC;
/// if (skb->pkt_type != PACKET_HOST || !is_ip(skb))
///     return TC_ACT_UNSPEC;
/// return forward_job_traffic(skb, out);
/// ```
fn ingress_program(uplink: &Link, networks: &[Network], reply_mac: Option<[u8; 6]>, out: &[u32]) -> Assembler {
    let start = if uplink.ethernet.is_some() { ETH_HLEN } else { 0 };
    let mut code = Assembler::new();
    let mut next = Vec::new();
    // Leave tagged packets to the VLAN device.
    code.load_field(R7, SkbField::VlanPresent);
    next.push(code.jump_if(NotEqual, R7, 0));
    code.load_field(R8, SkbField::PktType);
    code.load_field(R7, SkbField::Protocol);
    // Emit only the branches in use: the verifier rejects unreachable code.
    let has = |v4| networks.iter().any(|(address, _)| address.is_ipv4() == v4);
    let mut branch = |wanted: bool, kind: u16| wanted.then(|| code.jump_if(Equal, R7, i32::from(kind.to_be())));
    let v4 = branch(has(true), V4.ethertype);
    let v6 = branch(has(false), V6.ethertype);
    let arp = branch(has(true) && reply_mac.is_some(), ARP);
    next.push(code.jump());

    if let Some(v4) = v4 {
        code.patch_jumps([v4]);
        next.push(code.jump_if(NotEqual, R8, PACKET_HOST));
        forward_job_traffic(&mut code, &mut next, &V4, start, networks, out);
    }
    if let Some(v6) = v6 {
        code.patch_jumps([v6]);
        if let Some(address) = reply_mac {
            code.load_packet(Size::Byte, None, start + V6.next_protocol);
            let other = code.jump_if(NotEqual, R0, IPPROTO_ICMPV6);
            code.load_packet(Size::Byte, None, start + 40);
            let other_message = code.jump_if(NotEqual, R0, NEIGHBOUR_SOLICITATION);
            next.push(code.jump_if(AtLeast, R8, PACKET_OTHERHOST));
            match_networks(&mut code, &mut next, networks, false, start + 48);
            reply_to_solicitation(&mut code, &mut next, uplink.index, address);
            code.patch_jumps([other, other_message]);
        }
        next.push(code.jump_if(NotEqual, R8, PACKET_HOST));
        forward_job_traffic(&mut code, &mut next, &V6, start, networks, out);
    }
    if let (Some(arp), Some(address)) = (arp, reply_mac) {
        code.patch_jumps([arp]);
        next.push(code.jump_if(AtLeast, R8, PACKET_OTHERHOST));
        match_networks(&mut code, &mut next, networks, true, start + 24);
        reply_to_arp(&mut code, &mut next, uplink.index, address);
    }
    code.patch_jumps(next);
    code.finish(TC_ACT_UNSPEC);
    code
}

/// Emits the handling of IP packets to and from jobs. In C:
///
/// ```c
/// if (in_networks(daddr))
///     return forward(skb, NULL);
/// if (!in_networks(saddr) || !fib_lookup(&fib, saddr))
///     return TC_ACT_UNSPEC;
/// if (fib.rt_metric == ANNOUNCED_METRIC || fib.rt_metric == OWN_METRIC)
///     return bpf_redirect(fib.ifindex, BPF_F_INGRESS);
/// return out ? forward(skb, out) : TC_ACT_UNSPEC;
/// ```
fn forward_job_traffic(
    code: &mut Assembler,
    next: &mut Vec<Jump>,
    header: &Header,
    start: i32,
    networks: &[Network],
    out: &[u32],
) {
    const BPF_F_INGRESS: i32 = 1;
    let v4 = header.family == V4.family;
    let mut others = Vec::new();
    match_networks(code, &mut others, networks, v4, start + header.destination);
    forward(code, next, header, start, &[]);

    code.patch_jumps(others);
    match_networks(code, next, networks, v4, start + header.source);
    init_fib_params(code, header.family);
    copy(code, next, start + header.source, FIB_DST, header.address_len);
    copy(code, next, start + header.source, FIB_SRC, header.address_len);
    fib_lookup(code, next);
    code.load_memory(Width::Word, R7, R10, FIB_RT_METRIC);
    let here = [ANNOUNCED_METRIC, OWN_METRIC].map(|metric| code.jump_if(Equal, R7, metric.cast_signed()));
    if out.is_empty() {
        next.push(code.jump());
    } else {
        forward(code, next, header, start, out);
    }
    code.patch_jumps(here);
    code.load_memory(Width::Word, R1, R10, FIB_IFINDEX);
    code.apply(Set, R2, BPF_F_INGRESS);
    code.call(Helper::Redirect);
    code.finish_with_result();
}

/// Assembles the program for a job's TUN device. In C:
///
/// ```c
/// if (!is_ip(skb) || (is_ipv4(skb) && daddr[0] >= 224))
///     return TC_ACT_UNSPEC;
/// return forward(skb, uplinks);
/// ```
fn job_program(uplinks: &[u32]) -> Assembler {
    let mut code = Assembler::new();
    let mut next = Vec::new();
    code.load_field(R7, SkbField::Protocol);
    let v4 = code.jump_if(Equal, R7, i32::from(V4.ethertype.to_be()));
    let v6 = code.jump_if(Equal, R7, i32::from(V6.ethertype.to_be()));
    next.push(code.jump());

    code.patch_jumps([v4]);
    // Leave multicast and broadcast to the kernel: a route lookup is meaningless for them.
    code.load_packet(Size::Byte, None, V4.destination);
    next.push(code.jump_if(AtLeast, R0, 224));
    forward(&mut code, &mut next, &V4, 0, uplinks);
    code.patch_jumps([v6]);
    forward(&mut code, &mut next, &V6, 0, uplinks);

    code.patch_jumps(next);
    code.finish(TC_ACT_UNSPEC);
    code
}

/// Emits a route lookup, and a jump to `next` unless this node announces or proxies the address in `FIB_DST`.
fn require_announced(code: &mut Assembler, next: &mut Vec<Jump>) {
    fib_lookup(code, next);
    code.load_memory(Width::Word, R7, R10, FIB_RT_METRIC);
    let carried = code.jump_if(Equal, R7, PROXY_METRIC.cast_signed());
    next.push(code.jump_if(NotEqual, R7, ANNOUNCED_METRIC.cast_signed()));
    code.patch_jumps([carried]);
}

/// Emits code that copies `len` bytes within the stack, 16 bits at a time.
fn move_halves(code: &mut Assembler, from: i16, to: i16, len: i16) {
    for offset in (0..len).step_by(2) {
        code.load_memory(Width::Half, R7, R10, from + offset);
        code.store_memory(Width::Half, R10, to + offset, R7);
    }
}

/// Emits code that replaces the packet with the frame on the stack, and sends it out of `device`.
fn send_back(code: &mut Assembler, device: u32, len: i32) {
    store(code, 0, FRAME_START, len, BPF_F_RECOMPUTE_CSUM);
    redirect(code, device);
}

/// Emits the reply to an ARP request (RFC 826) for a job's address. Offsets are relative to the Ethernet frame. In C:
///
/// ```c
/// if (arp.op != ARPOP_REQUEST || arp.sip == arp.tip || !is_announced(arp.tip))
///     return TC_ACT_UNSPEC;
/// eth.dst = arp.tha = arp.sha;
/// eth.src = arp.sha = address;
/// swap(arp.sip, arp.tip);
/// arp.op = ARPOP_REPLY;
/// return bpf_redirect(device, 0);
/// ```
fn reply_to_arp(code: &mut Assembler, next: &mut Vec<Jump>, device: u32, address: [u8; 6]) {
    const LEN: i32 = 42;
    /// The fixed header of an ARP request for IPv4 over Ethernet.
    const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    const REPLY: u16 = 2;
    let [to, from, kind, operation] = [0, 6, 14, 20].map(|at| FRAME_START + at);
    let [sender, sender_ip, target, target_ip] = [22, 28, 32, 38].map(|at| FRAME_START + at);
    copy(code, next, 0, FRAME_START, LEN);
    code.load_memory(Width::Double, R7, R10, kind);
    code.set(R1, u64::from_ne_bytes(REQUEST));
    next.push(code.jump_if(NotEqual, R7, R1));
    // Ignore gratuitous ARP from the job's new node, in which sender and target IP are equal (RFC 5227 section 3).
    code.load_memory(Width::Half, R7, R10, sender_ip);
    code.load_memory(Width::Half, R8, R10, sender_ip + 2);
    code.apply(ShiftLeft, R8, 16);
    code.apply(Add, R8, R7);
    code.load_memory(Width::Word, R7, R10, target_ip);
    next.push(code.jump_if(Equal, R7, R8));
    init_fib_params(code, libc::AF_INET);
    code.store_memory(Width::Word, R10, FIB_DST, R7);
    require_announced(code, next);
    code.load_memory(Width::Word, R8, R10, target_ip);
    move_halves(code, sender, to, 6);
    move_halves(code, sender, target, 10);
    put_bytes(code, from, &address);
    put_bytes(code, sender, &address);
    code.store_memory(Width::Half, R10, sender_ip, R8);
    code.apply(ShiftRight, R8, 16);
    code.store_memory(Width::Half, R10, sender_ip + 2, R8);
    code.store_memory(Width::Half, R10, operation, i32::from(REPLY.to_be()));
    send_back(code, device, LEN);
}

/// Emits the reply to a neighbour solicitation (RFC 4861 sections 4.3 and 4.4) for a job's address. In C:
///
/// ```c
/// if (ip6.hop_limit != 255 || !is_announced(nd.target))
///     return TC_ACT_UNSPEC;
/// bool dad = ipv6_addr_any(&ip6.saddr);
/// eth.dst = dad ? ALL_NODES_MAC : eth.src;
/// ip6.daddr = dad ? ALL_NODES : ip6.saddr;
/// nd.flags = dad ? OVERRIDE : SOLICITED | OVERRIDE;
/// eth.src = nd.target_lladdr = address;
/// ip6.saddr = nd.target;
/// nd.type = NDISC_NEIGHBOUR_ADVERTISEMENT;
/// nd.checksum = csum_fold(bpf_csum_diff(NULL, 0, &ip6.saddr, 64, PSEUDO_HEADER));
/// bpf_skb_change_tail(skb, LEN, 0);
/// return bpf_redirect(device, 0);
/// ```
fn reply_to_solicitation(code: &mut Assembler, next: &mut Vec<Jump>, device: u32, address: [u8; 6]) {
    /// Frame lengths without and with the link-layer address option.
    const SHORT: i32 = 78;
    const LEN: i32 = 86;
    const MESSAGE_LEN: u16 = 32;
    const TARGET_HARDWARE_ADDRESS: [u8; 2] = [2, 1];
    /// The length and next-header fields of the checksum's pseudo-header (RFC 8200 section 8.1).
    const PSEUDO_HEADER: i32 = MESSAGE_LEN.to_be() as i32 + (IPPROTO_ICMPV6 as u16).to_be() as i32;
    /// Solicited and Override: the reply must replace a cached entry for the job's previous node.
    const FLAGS: i32 = 0x60;
    const TO_ALL_FLAGS: i32 = 0x20;
    let [to, from, length, source, destination] = [0, 6, 18, 22, 38].map(|at| FRAME_START + at);
    let [message, checksum, flags, target, option] = [54, 56, 58, 62, 78].map(|at| FRAME_START + at);
    // A message with another hop limit came through a router.
    code.load_packet(Size::Byte, None, ETH_HLEN + V6.hop_limit);
    next.push(code.jump_if(NotEqual, R0, 255));
    copy(code, next, 0, FRAME_START, SHORT);
    init_fib_params(code, V6.family);
    for offset in [0, 8] {
        code.load_memory(Width::Double, R7, R10, target + offset);
        code.store_memory(Width::Double, R10, FIB_DST + offset, R7);
        // Use the target as the source too: the lookup fails for the link-local source of most solicitations.
        code.store_memory(Width::Double, R10, FIB_SRC + offset, R7);
    }
    require_announced(code, next);
    code.store_memory(Width::Word, R10, flags, FLAGS);
    move_halves(code, from, to, 6);
    code.load_memory(Width::Double, R7, R10, source);
    code.load_memory(Width::Double, R8, R10, source + 8);
    code.store_memory(Width::Double, R10, destination, R7);
    code.store_memory(Width::Double, R10, destination + 8, R8);
    // An unspecified source means duplicate address detection, for which the reply goes to all nodes.
    code.apply(Arithmetic::Or, R7, R8);
    let has_address = code.jump_if(NotEqual, R7, 0);
    code.store_memory(Width::Word, R10, flags, TO_ALL_FLAGS);
    put_bytes(code, to, &[0x33, 0x33, 0, 0, 0, 1]);
    code.store_memory(Width::Word, R10, destination, i32::from(0xff02_u16.to_be()));
    code.store_memory(Width::Word, R10, destination + 12, 1_i32.to_be());
    code.patch_jumps([has_address]);
    put_bytes(code, from, &address);
    move_halves(code, target, source, 16);
    code.store_memory(Width::Half, R10, length, i32::from(MESSAGE_LEN.to_be()));
    // Store the type, and zero the code and checksum.
    code.store_memory(Width::Word, R10, message, NEIGHBOUR_ADVERTISEMENT);
    code.store_memory(Width::Half, R10, option, i32::from(u16::from_ne_bytes(TARGET_HARDWARE_ADDRESS)));
    put_bytes(code, option + 2, &address);

    code.apply(Set, R1, 0);
    code.apply(Set, R2, 0);
    stack_address(code, R3, source);
    code.apply(Set, R4, 32 + i32::from(MESSAGE_LEN));
    code.apply(Set, R5, PSEUDO_HEADER);
    code.call(Helper::CsumDiff);
    code.apply(ShiftLeft, R0, 32);
    code.apply(ShiftRight, R0, 32);
    for _ in 0..2 {
        code.apply(Set, R1, R0);
        code.apply(ShiftRight, R1, 16);
        code.apply(And, R0, 0xffff);
        code.apply(Add, R0, R1);
    }
    code.apply(Xor, R0, 0xffff);
    code.store_memory(Width::Half, R10, checksum, R0);

    code.apply(Set, R1, R6);
    code.apply(Set, R2, LEN);
    code.apply(Set, R3, 0);
    code.call(Helper::SkbChangeTail);
    next.push(code.jump_if(NotEqual, R0, 0));
    send_back(code, device, LEN);
}

#[cfg(test)]
pub(crate) mod tests;
