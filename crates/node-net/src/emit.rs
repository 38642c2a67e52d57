//! Building blocks of the eBPF programs in [`crate::bypass`] and [`crate::gateway`]. They use `R7` and `R8` as scratch
//! registers, and share one stack layout.

use std::net::IpAddr;

use sys::net::ebpf::Arithmetic::{Add, And, Set, ShiftLeft, ShiftRight, Subtract};
use sys::net::ebpf::Condition::{Equal, Greater, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R10};
use sys::net::ebpf::{Assembler, Helper, Jump, Register, Size, SkbField, Width};
use sys::net::netlink::Network;

use crate::metrics::{ANNOUNCED_METRIC, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC};

/// Index of the loopback device in every network namespace.
const LOOPBACK_IFINDEX: i32 = 1;

pub(crate) const ETH_HLEN: i32 = 14;
/// Continue with the next filter, and after the last one with the network stack.
pub(crate) const TC_ACT_UNSPEC: i32 = -1;
/// Pass the packet on, and skip all later filters.
pub(crate) const TC_ACT_OK: i32 = 0;
/// Drop the packet.
pub(crate) const TC_ACT_SHOT: i32 = 2;
pub(crate) const PACKET_HOST: i32 = 0;
pub(crate) const IPPROTO_TCP: i32 = 6;
pub(crate) const IPPROTO_ICMPV6: i32 = 58;
/// A route exists, but the next hop's MAC address isn't resolved yet.
const BPF_FIB_LKUP_RET_NO_NEIGH: i32 = 7;
/// `BPF_F_RECOMPUTE_CSUM`
pub(crate) const BPF_F_RECOMPUTE_CSUM: i32 = 1;

// The program's stack layout, as offsets from the frame pointer. First `struct bpf_fib_lookup`:
const FIB: i16 = -64;
const FIB_LEN: i32 = 64;
const FIB_TOT_LEN: i16 = FIB + 6;
pub(crate) const FIB_IFINDEX: i16 = FIB + 8;
pub(crate) const FIB_RT_METRIC: i16 = FIB + 12;
pub(crate) const FIB_SRC: i16 = FIB + 16;
pub(crate) const FIB_DST: i16 = FIB + 32;
/// `struct bpf_redir_neigh`
pub(crate) const NEIGH: i16 = -88;
const NEIGH_LEN: i32 = 20;
/// A buffer of 88 bytes for parts of a packet.
pub(crate) const FRAME: i16 = -176;

/// The constants and header offsets that differ between IPv4 and IPv6.
pub(crate) struct Header {
    pub(crate) ethertype: u16,
    pub(crate) family: i32,
    pub(crate) source: i32,
    pub(crate) destination: i32,
    pub(crate) address_len: i32,
    pub(crate) next_protocol: i32,
    pub(crate) hop_limit: i32,
}

pub(crate) const V4: Header = Header {
    ethertype: 0x0800,
    family: libc::AF_INET,
    source: 12,
    destination: 16,
    address_len: 4,
    next_protocol: 9,
    hop_limit: 8,
};
pub(crate) const V6: Header = Header {
    ethertype: 0x86dd,
    family: libc::AF_INET6,
    source: 8,
    destination: 24,
    address_len: 16,
    next_protocol: 6,
    hop_limit: 7,
};

/// Emits a test that jumps to `next` unless the address at `offset` in the packet is in one of the `networks` of this
/// IP version.
pub(crate) fn match_networks(code: &mut Assembler, next: &mut Vec<Jump>, networks: &[Network], v4: bool, offset: i32) {
    let hits = jump_if_in(code, networks, v4, offset);
    next.push(code.jump());
    code.patch_jumps(hits);
}

/// Emits jumps that are taken if the address at `offset` in the packet is in one of the `networks` of this IP version.
pub(crate) fn jump_if_in(code: &mut Assembler, networks: &[Network], v4: bool, offset: i32) -> Vec<Jump> {
    let mut hits = Vec::new();
    for (address, length) in networks.iter().filter(|(address, _)| address.is_ipv4() == v4) {
        let words: Vec<u32> = match address {
            IpAddr::V4(address) => vec![address.to_bits()],
            IpAddr::V6(address) => {
                let bits = address.to_bits();
                // The cast keeps the low 32 bits.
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
    hits
}

/// Emits code that zeroes `struct bpf_fib_lookup`, and sets its `family` and `ifindex`.
pub(crate) fn init_fib_params(code: &mut Assembler, family: i32) {
    for offset in (0..FIB_LEN as i16).step_by(8) {
        code.store_memory(Width::Double, R10, FIB + offset, 0);
    }
    code.store_memory(Width::Byte, R10, FIB, family);
    code.store_memory(Width::Word, R10, FIB_IFINDEX, LOOPBACK_IFINDEX);
}

/// Sets `to` to an address on the stack.
pub(crate) fn stack_address(code: &mut Assembler, to: Register, offset: i16) {
    code.apply(Set, to, R10);
    code.apply(Add, to, i32::from(offset));
}

/// Emits `bpf_skb_load_bytes`, which copies `len` bytes of the packet to the stack. Jumps to `next` on failure.
pub(crate) fn copy(code: &mut Assembler, next: &mut Vec<Jump>, from: i32, to: i16, len: i32) {
    stack_address(code, R3, to);
    code.apply(Set, R4, len);
    code.copy_packet(from);
    next.push(code.jump_if(NotEqual, R0, 0));
}

/// Emits `bpf_fib_lookup`, and a jump to `next` if there is no route.
pub(crate) fn fib_lookup(code: &mut Assembler, next: &mut Vec<Jump>) {
    code.apply(Set, R1, R6);
    stack_address(code, R2, FIB);
    code.apply(Set, R3, FIB_LEN);
    code.apply(Set, R4, 0);
    code.call(Helper::FibLookup);
    let found = code.jump_if(Equal, R0, 0);
    next.push(code.jump_if(NotEqual, R0, BPF_FIB_LKUP_RET_NO_NEIGH));
    code.patch_jumps([found]);
}

/// Emits code that redirects the packet, whose IP header is at `start`, along one of migd's routes or out of one of
/// `devices`. In C:
///
/// ```c
/// fib.tot_len = segment_length(skb);
/// if (!fib_lookup(&fib, saddr, daddr))
///     return TC_ACT_UNSPEC;
/// if (!contains(devices, fib.ifindex) && fib.rt_metric != ANNOUNCED_METRIC && fib.rt_metric != OWN_METRIC) {
///     if ((fib.rt_metric != PROXY_METRIC && fib.rt_metric != REMOTE_METRIC) || ttl <= 1)
///         return TC_ACT_UNSPEC;
///     ttl--;
/// }
/// if (start == 0)
///     bpf_skb_change_head(skb, ETH_HLEN, 0);
/// struct bpf_redir_neigh neigh = { fib.family, fib.dst };
/// return bpf_redirect_neigh(fib.ifindex, &neigh, sizeof(neigh), 0);
/// ```
pub(crate) fn forward(code: &mut Assembler, next: &mut Vec<Jump>, header: &Header, start: i32, devices: &[u32]) {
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
    // Two nodes may briefly route the job to each other, so the packet must not loop forever.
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
        // `bpf_redirect_neigh` expects an Ethernet header, but ignores its content.
        add_ethernet_header(code, next);
    }
    code.load_memory(Width::Word, R1, R10, FIB_IFINDEX);
    redirect_to_neighbour(code);
}

/// Emits code that prepends a zeroed Ethernet header. Jumps to `next` on failure.
pub(crate) fn add_ethernet_header(code: &mut Assembler, next: &mut Vec<Jump>) {
    code.apply(Set, R1, R6);
    code.apply(Set, R2, ETH_HLEN);
    code.apply(Set, R3, 0);
    code.call(Helper::SkbChangeHead);
    next.push(code.jump_if(NotEqual, R0, 0));
}

/// Emits code that sends the packet out of the device in `R1`, to the neighbour in `NEIGH`.
pub(crate) fn redirect_to_neighbour(code: &mut Assembler) {
    stack_address(code, R2, NEIGH);
    code.apply(Set, R3, NEIGH_LEN);
    code.apply(Set, R4, 0);
    code.call(Helper::RedirectNeigh);
    code.finish_with_result();
}

/// Emits code that sends the unchanged frame out of `device`.
pub(crate) fn redirect(code: &mut Assembler, device: u32) {
    code.apply(Set, R1, device.cast_signed());
    code.apply(Set, R2, 0);
    code.call(Helper::Redirect);
    code.finish_with_result();
}

/// Emits code that stores an even number of bytes on the stack.
pub(crate) fn put_bytes(code: &mut Assembler, at: i16, bytes: &[u8]) {
    for (pair, offset) in bytes.chunks_exact(2).zip((at..).step_by(2)) {
        code.store_memory(Width::Half, R10, offset, i32::from(u16::from_ne_bytes([pair[0], pair[1]])));
    }
}

/// Emits code that sets `R7` to the packet's length on the wire. For a GSO packet that is the length of one segment.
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

/// Emits code that decrements the TTL or hop limit, or jumps to `next` if it would reach zero.
fn decrement_hop_limit(code: &mut Assembler, next: &mut Vec<Jump>, header: &Header, start: i32) {
    let at = start + header.hop_limit;
    // For IPv4, load the whole 16-bit word, which the checksum update needs.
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
    store_hop_limit(code, header, start);
}

/// Emits code that stores the TTL or hop limit in `FRAME`. For IPv4, `R3` and `R4` hold its old and new 16-bit word.
fn store_hop_limit(code: &mut Assembler, header: &Header, start: i32) {
    let at = start + header.hop_limit;
    if header.family == libc::AF_INET {
        code.apply(Set, R1, R6);
        code.apply(Set, R2, start + 10);
        code.apply(Set, R5, 2);
        code.call(Helper::L3CsumReplace);
    }
    // For IPv4, `skb->csum` needs no update: the change of the header checksum cancels that of the TTL.
    store(code, at, FRAME, 1, if header.family == libc::AF_INET { 0 } else { BPF_F_RECOMPUTE_CSUM });
}

/// Emits code that sets the TTL or hop limit. Jumps to `next` on failure.
pub(crate) fn set_hop_limit(code: &mut Assembler, next: &mut Vec<Jump>, header: &Header, start: i32, value: i32) {
    copy(code, next, start + header.hop_limit, FRAME, 2);
    code.load_memory(Width::Half, R3, R10, FRAME);
    code.store_memory(Width::Byte, R10, FRAME, value);
    code.load_memory(Width::Half, R4, R10, FRAME);
    store_hop_limit(code, header, start);
}

/// Emits `bpf_skb_store_bytes`, which copies bytes from the stack into the packet.
pub(crate) fn store(code: &mut Assembler, to: i32, from: i16, len: i32, flags: i32) {
    code.apply(Set, R1, R6);
    code.apply(Set, R2, to);
    stack_address(code, R3, from);
    code.apply(Set, R4, len);
    code.apply(Set, R5, flags);
    code.call(Helper::SkbStoreBytes);
}
