//! Passes jobs' packets from device to device ahead of the node's firewall.
//!
//! The kernel's own way from an uplink to a job's TUN device and back is forwarding, and what a node has set up for
//! forwarding is meant for other traffic: FORWARD chains that drop by default, connection tracking that has seen only a
//! part of a connection that moved, reverse path filters, and forwarding itself, which is off on most machines. So
//! devices run a small eBPF program on each packet that they receive, before the network stack sees the packet. The
//! program asks the routing table and sends the packet on:
//!
//! | received by | packet | what happens |
//! | --- | --- | --- |
//! | an uplink | to a job here, or on another node | sent to the job's TUN device, or to that node |
//! | an uplink | ARP request, or neighbour solicitation, for a job that is announced here or whose packets this node carries to another link | answered |
//! | an uplink | from a job whose route still leads to a TUN device here | received through that device |
//! | a job's TUN device | to another job, or out of an uplink or the tunnel | sent there |
//! | the tunnel between nodes | to a job here | sent to the job's TUN device |
//! | the tunnel between nodes | from a job on another node to its clients | sent out of an uplink |
//! | any | anything else, such as a packet to the node itself or to a container there | goes the kernel's way |
//!
//! The routing table is the only state ([`crate::links`]), so the programs are right whatever shims and daemon do
//! meanwhile, and while no daemon runs. An uplink's program follows only routes that migd has made, which it knows by
//! their metric; for all other packets it costs a comparison of the destination with the cluster's prefixes. The
//! programs use the loopback device for their questions to the routing table, because the kernel answers only for a
//! device with forwarding switched on ([`crate::node_settings`]).
//!
//! The third line is for clients on the node that a job just leaves: the new node may answer them before the routes
//! have changed here, and a strict reverse path filter would drop the answer.
//!
//! A packet too long for its next link goes the kernel's way as well, where it is dropped (docs/limits.md).

use std::io;
use std::net::IpAddr;

use sys::net::ebpf::{Arithmetic, Assembler, Condition, Helper, Jump, Register, Size, SkbField, Width};
pub use sys::net::netlink::Network;
use sys::net::netlink::{Link, Netlink};

use self::Arithmetic::{Add, And, Set, ShiftLeft, ShiftRight, Subtract, Xor};
use self::Condition::{AtLeast, Equal, Greater, NotEqual};
use self::Register::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R10};

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::{CARRIED_METRIC, FOLLOW_METRIC};

/// Metric of a further route out of a job's TUN device, which exists while the job's addresses are announced here:
/// neighbours may be told that the addresses are here.
pub const ANNOUNCED_METRIC: u32 = 49;
/// Metric of the route out of a job's TUN device on the node where it runs. Not 0: the kernel deletes a route of any
/// metric when asked for metric 0, and so might delete the daemon's.
pub const OWN_METRIC: u32 = 50;
/// Metric of the route via the owner's node, kept by every node's daemon.
pub const REMOTE_METRIC: u32 = 100;
/// Metric of a further route via the owner's node, on the node that tells its neighbours that the address is here,
/// because the owner's node is on another link.
pub const PROXY_METRIC: u32 = 99;

/// The programs' place among those of a device. Programs with a lower number see the packets before, so an
/// administrator's can drop some.
pub const PRIORITY: u16 = 7070;
/// What `tc filter show` calls the programs.
const NAME: &str = "migd";
/// Index of the loopback device in every network namespace.
const LOOPBACK_IFINDEX: i32 = 1;

const ETH_HLEN: i32 = 14;
/// `TC_ACT_UNSPEC`: the next program decides, and after the last one the network stack gets the packet.
const TC_ACT_UNSPEC: i32 = -1;
const PACKET_HOST: i32 = 0;
const PACKET_OTHERHOST: i32 = 3;
const IPPROTO_TCP: i32 = 6;
const IPPROTO_ICMPV6: i32 = 58;
const NEIGHBOUR_SOLICITATION: i32 = 135;
const NEIGHBOUR_ADVERTISEMENT: i32 = 136;
/// `BPF_FIB_LKUP_RET_NO_NEIGH`: there is a route, and the neighbour's hardware address isn't known yet.
const BPF_FIB_LKUP_RET_NO_NEIGH: i32 = 7;
/// `BPF_F_RECOMPUTE_CSUM`
const BPF_F_RECOMPUTE_CSUM: i32 = 1;

// The program's stack, by offsets from its end. First `struct bpf_fib_lookup`:
const FIB: i16 = -64;
const FIB_LEN: i32 = 64;
const FIB_TOT_LEN: i16 = FIB + 6;
const FIB_IFINDEX: i16 = FIB + 8;
const FIB_RT_METRIC: i16 = FIB + 12;
const FIB_SRC: i16 = FIB + 16;
const FIB_DST: i16 = FIB + 32;
/// `struct bpf_redir_neigh`
const NEIGH: i16 = -88;
const NEIGH_LEN: i32 = 20;
/// A frame to answer. It begins two bytes later, so that the addresses in it are aligned.
const FRAME: i16 = -176;
const FRAME_START: i16 = FRAME + 2;

/// Lets an uplink, or another device through which packets for jobs come, pass them on, for jobs in `networks`. If it
/// `replies`, it also answers neighbours who ask for the addresses of jobs that are announced here. Replaces what
/// was attached before.
///
/// # Errors
/// The kernel refuses the program (it needs Linux 5.10), or the device is gone.
pub fn attach_to_uplink(netlink: &mut Netlink, uplink: &Link, networks: &[Network], replies: bool) -> io::Result<()> {
    let reply_mac = uplink.ethernet.filter(|_| replies);
    let program = ingress_program(uplink, networks, reply_mac, &[]).load_classifier()?;
    netlink.attach_classifier(uplink.index, PRIORITY, NAME, &program)
}

/// Lets the tunnel between nodes pass packets on: to jobs in `networks`, and from them out of these uplinks. Replaces
/// what was attached before.
///
/// # Errors
/// As [`attach_to_uplink`].
pub fn attach_to_tunnel(netlink: &mut Netlink, tunnel: &Link, networks: &[Network], uplinks: &[u32]) -> io::Result<()> {
    let program = ingress_program(tunnel, networks, None, uplinks).load_classifier()?;
    netlink.attach_classifier(tunnel.index, PRIORITY, NAME, &program)
}

/// Lets a job's TUN device pass on what the job sends to other jobs and out of these uplinks. What leaves elsewhere goes
/// the kernel's way, as the answers do. The program goes with the device.
///
/// # Errors
/// As [`attach_to_uplink`].
pub fn attach_to_job(netlink: &mut Netlink, tun: &Link, uplinks: &[u32]) -> io::Result<()> {
    let program = job_program(uplinks).load_classifier()?;
    netlink.add_clsact(tun.index)?;
    netlink.attach_classifier(tun.index, PRIORITY, NAME, &program)
}

/// Whether the device has one of the programs.
///
/// # Errors
/// When the kernel can't be asked.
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

/// What differs between the versions of the Internet Protocol, by offsets in the header.
struct Header {
    ethertype: u16,
    family: i32,
    source: i32,
    destination: i32,
    address_len: i32,
    next_protocol: i32,
    hop_limit: i32,
}

const V4: Header = Header {
    ethertype: 0x0800,
    family: libc::AF_INET,
    source: 12,
    destination: 16,
    address_len: 4,
    next_protocol: 9,
    hop_limit: 8,
};
const V6: Header = Header {
    ethertype: 0x86dd,
    family: libc::AF_INET6,
    source: 8,
    destination: 24,
    address_len: 16,
    next_protocol: 6,
    hop_limit: 7,
};
const ARP: u16 = 0x0806;

/// The programs keep nothing in registers for long: `R7` and `R8` are each step's own. What jobs send through this device
/// leaves out of the devices `out`.
fn ingress_program(uplink: &Link, networks: &[Network], reply_mac: Option<[u8; 6]>, out: &[u32]) -> Assembler {
    let start = if uplink.ethernet.is_some() { ETH_HLEN } else { 0 };
    let mut code = Assembler::new();
    let mut next = Vec::new();
    // Such a packet belongs to the VLAN's device.
    code.load_field(R7, SkbField::VlanPresent);
    next.push(code.jump_if(NotEqual, R7, 0));
    code.load_field(R8, SkbField::PktType);
    code.load_field(R7, SkbField::Protocol);
    // The kernel refuses programs with code that nothing leads to.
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

/// Sends packets to jobs on, and has those from a job come from where its route leads, if that is here. Others leave out
/// of the devices `out`.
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

fn job_program(uplinks: &[u32]) -> Assembler {
    let mut code = Assembler::new();
    let mut next = Vec::new();
    code.load_field(R7, SkbField::Protocol);
    let v4 = code.jump_if(Equal, R7, i32::from(V4.ethertype.to_be()));
    let v6 = code.jump_if(Equal, R7, i32::from(V6.ethertype.to_be()));
    next.push(code.jump());

    code.patch_jumps([v4]);
    // Multicast and broadcast: the routing table has no answer of its own for them.
    code.load_packet(Size::Byte, None, V4.destination);
    next.push(code.jump_if(AtLeast, R0, 224));
    forward(&mut code, &mut next, &V4, 0, uplinks);
    code.patch_jumps([v6]);
    forward(&mut code, &mut next, &V6, 0, uplinks);

    code.patch_jumps(next);
    code.finish(TC_ACT_UNSPEC);
    code
}

/// Goes on if the address at `offset` of the packet is in one of the networks of this version.
fn match_networks(code: &mut Assembler, next: &mut Vec<Jump>, networks: &[Network], v4: bool, offset: i32) {
    let mut hits = Vec::new();
    for (address, length) in networks.iter().filter(|(address, _)| address.is_ipv4() == v4) {
        let words: Vec<u32> = match address {
            IpAddr::V4(address) => vec![address.to_bits()],
            IpAddr::V6(address) => {
                let bits = address.to_bits();
                // Each is cut to a word.
                [96, 64, 32, 0].map(|shift| (bits >> shift) as u32).into()
            }
        };
        let mut misses = Vec::new();
        let mut left = u32::from(*length);
        for (word, at) in words.into_iter().zip((offset..).step_by(4)) {
            let bits = left.min(32);
            left -= bits;
            if bits == 0 {
                break;
            }
            code.load_packet(Size::Word, None, at);
            // At most 31.
            code.apply(ShiftRight, R0, (32 - bits) as i32);
            code.set(R1, u64::from(word >> (32 - bits)));
            misses.push(code.jump_if(NotEqual, R0, R1));
        }
        hits.push(code.jump());
        code.patch_jumps(misses);
    }
    next.push(code.jump());
    code.patch_jumps(hits);
}

/// Empties the question to the routing table and fills in what is always the same.
fn init_fib_params(code: &mut Assembler, family: i32) {
    for offset in (0..FIB_LEN as i16).step_by(8) {
        code.store_memory(Width::Double, R10, FIB + offset, 0);
    }
    code.store_memory(Width::Byte, R10, FIB, family);
    code.store_memory(Width::Word, R10, FIB_IFINDEX, LOOPBACK_IFINDEX);
}

/// Sets `to` to an address on the stack.
fn stack_address(code: &mut Assembler, to: Register, offset: i16) {
    code.apply(Set, to, R10);
    code.apply(Add, to, i32::from(offset));
}

/// Copies `len` bytes of the packet to the stack.
fn copy(code: &mut Assembler, next: &mut Vec<Jump>, from: i32, to: i16, len: i32) {
    stack_address(code, R3, to);
    code.apply(Set, R4, len);
    code.copy_packet(from);
    next.push(code.jump_if(NotEqual, R0, 0));
}

/// Asks the routing table; goes on if there is a route.
fn fib_lookup(code: &mut Assembler, next: &mut Vec<Jump>) {
    code.apply(Set, R1, R6);
    stack_address(code, R2, FIB);
    code.apply(Set, R3, FIB_LEN);
    code.apply(Set, R4, 0);
    code.call(Helper::FibLookup);
    let found = code.jump_if(Equal, R0, 0);
    next.push(code.jump_if(NotEqual, R0, BPF_FIB_LKUP_RET_NO_NEIGH));
    code.patch_jumps([found]);
}

/// Sends the packet, whose IP header is at `start`, where the routing table says: along routes of migd's, or out of
/// these devices.
fn forward(code: &mut Assembler, next: &mut Vec<Jump>, header: &Header, start: i32, devices: &[u32]) {
    init_fib_params(code, header.family);
    copy(code, next, start + header.source, FIB_SRC, header.address_len);
    copy(code, next, start + header.destination, FIB_DST, header.address_len);
    packet_length(code, header, start);
    code.store_memory(Width::Half, R10, FIB_TOT_LEN, R7);
    fib_lookup(code, next);
    code.load_memory(Width::Word, R7, R10, FIB_IFINDEX);
    let out = devices.iter().map(|device| code.jump_if(Equal, R7, device.cast_signed())).collect::<Vec<_>>();
    code.load_memory(Width::Word, R7, R10, FIB_RT_METRIC);
    let here = [ANNOUNCED_METRIC, OWN_METRIC].map(|metric| code.jump_if(Equal, R7, metric.cast_signed()));
    let elsewhere = code.jump_if(Equal, R7, PROXY_METRIC.cast_signed());
    next.push(code.jump_if(NotEqual, R7, REMOTE_METRIC.cast_signed()));
    code.patch_jumps([elsewhere]);
    // Two nodes may take each other for the job's node for a moment: the packet must not circle for ever.
    decrement_hop_limit(code, next, header, start);
    code.patch_jumps(here);
    code.patch_jumps(out);
    code.load_memory(Width::Byte, R7, R10, FIB);
    code.store_memory(Width::Word, R10, NEIGH, R7);
    for offset in (0..16).step_by(4) {
        code.load_memory(Width::Word, R7, R10, FIB_DST + offset);
        code.store_memory(Width::Word, R10, NEIGH + 4 + offset, R7);
    }
    if start == 0 {
        // The next function expects an Ethernet header, whatever is in it.
        code.apply(Set, R1, R6);
        code.apply(Set, R2, ETH_HLEN);
        code.apply(Set, R3, 0);
        code.call(Helper::SkbChangeHead);
        next.push(code.jump_if(NotEqual, R0, 0));
    }
    code.load_memory(Width::Word, R1, R10, FIB_IFINDEX);
    stack_address(code, R2, NEIGH);
    code.apply(Set, R3, NEIGH_LEN);
    code.apply(Set, R4, 0);
    code.call(Helper::RedirectNeigh);
    code.finish_with_result();
}

/// Sets `R7` to the packet's length on the wire: that of a segment, if the packet stands for several.
fn packet_length(code: &mut Assembler, header: &Header, start: i32) {
    code.load_field(R7, SkbField::GsoSize);
    let whole = code.jump_if(Equal, R7, 0);
    if header.family == libc::AF_INET {
        code.load_packet(Size::Byte, None, start);
        code.apply(And, R0, 15);
        code.apply(ShiftLeft, R0, 2);
        code.apply(Set, R8, R0);
    } else {
        code.apply(Set, R8, 40);
    }
    code.apply(Add, R7, R8);
    code.load_packet(Size::Byte, None, start + header.next_protocol);
    let tcp = code.jump_if(Equal, R0, IPPROTO_TCP);
    code.apply(Add, R7, 8);
    let datagram = code.jump();
    code.patch_jumps([tcp]);
    code.load_packet(Size::Byte, Some(R8), start + 12);
    code.apply(ShiftRight, R0, 4);
    code.apply(ShiftLeft, R0, 2);
    code.apply(Add, R7, R0);
    let segment = code.jump();
    code.patch_jumps([whole]);
    code.load_field(R7, SkbField::Len);
    code.apply(Subtract, R7, start);
    code.patch_jumps([datagram, segment]);
}

/// Lowers the packet's hop limit, unless that would end the packet.
fn decrement_hop_limit(code: &mut Assembler, next: &mut Vec<Jump>, header: &Header, start: i32) {
    let at = start + header.hop_limit;
    // In IPv4 with the byte behind it, since the header's checksum is a sum of such pairs.
    let (width, len) = if header.family == libc::AF_INET { (Width::Half, 2) } else { (Width::Byte, 1) };
    code.load_packet(Size::Byte, None, at);
    let lives = code.jump_if(Greater, R0, 1);
    next.push(code.jump());
    code.patch_jumps([lives]);
    copy(code, next, at, FRAME, len);
    code.load_memory(width, R3, R10, FRAME);
    code.apply(Set, R4, R3);
    code.apply(Subtract, R4, 1);
    code.store_memory(width, R10, FRAME, R4);
    if header.family == libc::AF_INET {
        code.apply(Set, R1, R6);
        code.apply(Set, R2, start + 10);
        code.apply(Set, R5, 2);
        code.call(Helper::L3CsumReplace);
    }
    // The sum over the whole packet stays the same in IPv4, because the header's checksum has changed as well.
    store(code, at, FRAME, 1, if header.family == libc::AF_INET { 0 } else { BPF_F_RECOMPUTE_CSUM });
}

/// Copies bytes from the stack into the packet.
fn store(code: &mut Assembler, to: i32, from: i16, len: i32, flags: i32) {
    code.apply(Set, R1, R6);
    code.apply(Set, R2, to);
    stack_address(code, R3, from);
    code.apply(Set, R4, len);
    code.apply(Set, R5, flags);
    code.call(Helper::SkbStoreBytes);
}

/// Goes on if the address that was written into the question belongs to a job that is announced here, or whose packets
/// this node carries to another link.
fn require_announced(code: &mut Assembler, next: &mut Vec<Jump>) {
    fib_lookup(code, next);
    code.load_memory(Width::Word, R7, R10, FIB_RT_METRIC);
    let carried = code.jump_if(Equal, R7, PROXY_METRIC.cast_signed());
    next.push(code.jump_if(NotEqual, R7, ANNOUNCED_METRIC.cast_signed()));
    code.patch_jumps([carried]);
}

/// Copies pairs of bytes within the stack.
fn move_halves(code: &mut Assembler, from: i16, to: i16, len: i16) {
    for offset in (0..len).step_by(2) {
        code.load_memory(Width::Half, R7, R10, from + offset);
        code.store_memory(Width::Half, R10, to + offset, R7);
    }
}

fn put_address(code: &mut Assembler, at: i16, address: [u8; 6]) {
    for (pair, offset) in address.chunks_exact(2).zip((at..).step_by(2)) {
        code.store_memory(Width::Half, R10, offset, i32::from(u16::from_ne_bytes([pair[0], pair[1]])));
    }
}

/// Sends the frame on the stack back through the device by which the packet came.
fn send_back(code: &mut Assembler, device: u32, len: i32) {
    store(code, 0, FRAME_START, len, BPF_F_RECOMPUTE_CSUM);
    code.apply(Set, R1, device.cast_signed());
    code.apply(Set, R2, 0);
    code.call(Helper::Redirect);
    code.finish_with_result();
}

/// Answers an ARP request (RFC 826) for a job's address. The offsets are those of the Ethernet frame.
fn reply_to_arp(code: &mut Assembler, next: &mut Vec<Jump>, device: u32, address: [u8; 6]) {
    const LEN: i32 = 42;
    /// For an IPv4 address, on Ethernet; then the operation.
    const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    const REPLY: u16 = 2;
    let [to, from, kind, operation] = [0, 6, 14, 20].map(|at| FRAME_START + at);
    let [sender, sender_ip, target, target_ip] = [22, 28, 32, 38].map(|at| FRAME_START + at);
    copy(code, next, 0, FRAME_START, LEN);
    code.load_memory(Width::Double, R7, R10, kind);
    code.set(R1, u64::from_ne_bytes(REQUEST));
    next.push(code.jump_if(NotEqual, R7, R1));
    // Not a request, but the announcement of the job's new node (RFC 5227 section 3), has the address twice.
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
    put_address(code, from, address);
    put_address(code, sender, address);
    code.store_memory(Width::Half, R10, sender_ip, R8);
    code.apply(ShiftRight, R8, 16);
    code.store_memory(Width::Half, R10, sender_ip + 2, R8);
    code.store_memory(Width::Half, R10, operation, i32::from(REPLY.to_be()));
    send_back(code, device, LEN);
}

/// Answers a neighbour solicitation (RFC 4861 sections 4.3 and 4.4) for a job's address.
fn reply_to_solicitation(code: &mut Assembler, next: &mut Vec<Jump>, device: u32, address: [u8; 6]) {
    /// Without and with the option that holds a hardware address.
    const SHORT: i32 = 78;
    const LEN: i32 = 86;
    const MESSAGE_LEN: u16 = 32;
    const TARGET_HARDWARE_ADDRESS: [u8; 2] = [2, 1];
    /// To be added to the sum over addresses and message (RFC 8200 section 8.1).
    const PSEUDO_HEADER: i32 = MESSAGE_LEN.to_be() as i32 + (IPPROTO_ICMPV6 as u16).to_be() as i32;
    /// Solicited, and to override what the neighbour believes: a job is in one place only.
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
        // The kernel finds no route from a link-local address, which most neighbours ask with.
        code.store_memory(Width::Double, R10, FIB_SRC + offset, R7);
    }
    require_announced(code, next);
    code.store_memory(Width::Word, R10, flags, FLAGS);
    move_halves(code, from, to, 6);
    code.load_memory(Width::Double, R7, R10, source);
    code.load_memory(Width::Double, R8, R10, source + 8);
    code.store_memory(Width::Double, R10, destination, R7);
    code.store_memory(Width::Double, R10, destination + 8, R8);
    // A neighbour without an address checks that nobody has the one it is about to take: everybody gets the answer.
    code.apply(Arithmetic::Or, R7, R8);
    let has_address = code.jump_if(NotEqual, R7, 0);
    code.store_memory(Width::Word, R10, flags, TO_ALL_FLAGS);
    put_address(code, to, [0x33, 0x33, 0, 0, 0, 1]);
    code.store_memory(Width::Word, R10, destination, i32::from(0xff02_u16.to_be()));
    code.store_memory(Width::Word, R10, destination + 12, 1_i32.to_be());
    code.patch_jumps([has_address]);
    put_address(code, from, address);
    move_halves(code, target, source, 16);
    code.store_memory(Width::Half, R10, length, i32::from(MESSAGE_LEN.to_be()));
    // With code and checksum 0.
    code.store_memory(Width::Word, R10, message, NEIGHBOUR_ADVERTISEMENT);
    code.store_memory(Width::Half, R10, option, i32::from(u16::from_ne_bytes(TARGET_HARDWARE_ADDRESS)));
    put_address(code, option + 2, address);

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
mod tests;
