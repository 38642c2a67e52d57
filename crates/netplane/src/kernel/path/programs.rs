//! The tc programs of the [`Path`]. `R7` points to its shared words, and `R8` holds the TCP flags.

use std::net::IpAddr;

use sys::net::ebpf::Arithmetic::{Add, And, Set};
use sys::net::ebpf::Condition::{AnyBit, AtLeast, Equal, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R10};
use sys::net::ebpf::{Assembler, Helper, Jump, Operand, SkbField, Width};

use super::{CHECKS_OUTGOING_SYNS, CHECKS_SYNS, COUNTS, GATEWAY_DEVICE, MODE, Mode, Path};
use crate::resolver::RESOLVER;

const TCX_NEXT: i32 = -1;
const TCX_DROP: i32 = 2;
const BPF_F_INGRESS: i32 = 1;
const ETHERNET_LEN: i32 = 14;
const SYN: i32 = 0x02;
const RST: i32 = 0x04;
const ACK: i32 = 0x10;

// The stack frame: a copy of the packet's headers, the key of its flow, and an Ethernet header.
const HEADERS: i16 = -64;
const KEY: i16 = -88;
const REMOTE_PORT: i16 = KEY + 16;
const LOCAL_PORT: i16 = KEY + 18;
const FRAME: i16 = -104;

/// At the egress hook of the TUN device.
pub(super) fn incoming(path: &Path, hardware_address: [u8; 6]) -> Assembler {
    let mut code = Assembler::new();
    code.address(R7, &path.shared, 0);
    let mut to_pump = vec![unless_word(&mut code, MODE, Mode::Shortcut as i32)];
    to_pump.extend(parse(&mut code, None));
    let not_syn = code.jump_if(NotEqual, R8, SYN);
    to_pump.push(unless_word(&mut code, CHECKS_SYNS, 0));
    code.patch_jumps([not_syn]);
    let usual = look_up(&mut code, path, &[COUNTS + 3, COUNTS + 4]);
    code.load(R0, R0, 0);
    to_pump.push(code.jump_if(Equal, R0, 0));
    code.patch_jumps(usual);

    let [a, b, c, d, e, f] = hardware_address;
    code.set(R0, u64::from_ne_bytes([a, b, c, d, e, f, 2, 0]));
    code.store_memory(Width::Double, R10, FRAME, R0);
    code.store_memory(Width::Word, R10, FRAME + 8, 0);
    code.load_field(R0, SkbField::Protocol);
    code.store_memory(Width::Half, R10, FRAME + 12, R0);
    code.apply(Set, R1, R6);
    code.apply(Set, R2, ETHERNET_LEN);
    code.apply(Set, R3, 0);
    code.call(Helper::SkbChangeHead);
    to_pump.push(code.jump_if(NotEqual, R0, 0));
    code.stack_address(R3, FRAME);
    overwrite_start(&mut code, ETHERNET_LEN);
    redirect(&mut code, path.veth.cast_signed(), 0);
    code.patch_jumps(to_pump);
    code.finish(TCX_NEXT);
    code
}

/// At the ingress hook of the veth.
pub(super) fn outgoing(path: &Path, addresses: &[IpAddr], tun: u32, tap: u32) -> Assembler {
    let mut code = Assembler::new();
    code.address(R7, &path.shared, 0);
    let mut to_pump = parse(&mut code, Some(addresses));
    let is_up = unless_word(&mut code, MODE, Mode::Drop as i32);
    code.finish(TCX_DROP);
    code.patch_jumps([is_up]);
    to_pump.push(unless_word(&mut code, MODE, Mode::Shortcut as i32));
    // The pump's stack may know a connection that the kernel doesn't.
    to_pump.push(code.jump_if(Equal, R8, RST));
    let not_syn = code.jump_if(NotEqual, R8, SYN);
    to_pump.push(unless_word(&mut code, GATEWAY_DEVICE, 0));
    to_pump.push(unless_word(&mut code, CHECKS_OUTGOING_SYNS, 0));
    code.patch_jumps([not_syn]);

    let mut found = Vec::new();
    let counts: [&[usize]; 3] = [&[COUNTS, COUNTS + 4], &[COUNTS + 1], &[COUNTS + 2]];
    for (counts, ignored) in counts.into_iter().zip([None, Some(LOCAL_PORT), Some(REMOTE_PORT)]) {
        ignored.into_iter().for_each(|port| code.store_memory(Width::Half, R10, port, 0));
        let usual = look_up(&mut code, path, counts);
        if ignored.is_none() {
            // The entry is that of an earlier connection.
            to_pump.push(code.jump_if(Equal, R8, SYN | ACK));
        }
        found.push(code.jump());
        code.patch_jumps(usual);
    }
    redirect(&mut code, tun.cast_signed(), BPF_F_INGRESS);

    code.patch_jumps(found);
    code.load(R1, R0, 0);
    to_pump.push(code.jump_if(Equal, R1, 0));
    code.apply(Set, R3, R0);
    overwrite_start(&mut code, 6);
    // The gateway interface would take a frame that has arrived on a device for one from the network.
    code.set_marked(true);
    code.load(R0, R7, GATEWAY_DEVICE as i16);
    redirect(&mut code, R0, 0);

    code.patch_jumps(to_pump);
    redirect(&mut code, tap.cast_signed(), 0);
    code
}

/// At the ingress hook of the TAP device.
pub(super) fn from_pump(path: &Path, mtu: u32) -> Assembler {
    let mut code = Assembler::new();
    code.load_field(R0, SkbField::GsoSize);
    let is_segmented = code.jump_if(NotEqual, R0, 0);
    code.load_field(R0, SkbField::Len);
    let is_too_long = code.jump_if(AtLeast, R0, mtu.cast_signed() + ETHERNET_LEN + 1);
    code.patch_jumps([is_segmented]);
    redirect(&mut code, path.veth.cast_signed(), 0);

    // The veth would drop a datagram that the pump's stack has reassembled.
    code.patch_jumps([is_too_long]);
    code.redirect_to_peer(path.veth);
    code
}

/// Sets the key and the flags. The jumps are taken unless the packet is a whole TCP segment after a plain IP header. With the
/// job's addresses, the packet is an outgoing frame, and must come from one of them and not be for the resolver.
fn parse(code: &mut Assembler, own: Option<&[IpAddr]>) -> Vec<Jump> {
    let (mut other, mut done) = (Vec::new(), Vec::new());
    let unless = |code: &mut Assembler, width, at: i16, value: u32| {
        code.load_memory(width, R0, R10, HEADERS + at);
        code.set(R1, value.into());
        code.jump_if(NotEqual, R0, R1)
    };
    let copy = |code: &mut Assembler, width, from: i16, to: i16| {
        code.load_memory(width, R0, R10, HEADERS + from);
        code.store_memory(width, R10, to, R0);
    };
    for (ethertype, protocol, source, address_len, tcp) in [(0x0800_u16, 9, 12, 4, 20), (0x86dd, 6, 8, 16, 40_i16)] {
        let (is_v4, destination) = (address_len == 4, source + address_len);
        code.load_field(R0, SkbField::Protocol);
        let other_family = code.jump_if(NotEqual, R0, i32::from(ethertype.to_be()));
        code.stack_address(R3, HEADERS);
        code.apply(Set, R4, i32::from(tcp) + 16);
        code.copy_packet(if own.is_some() { ETHERNET_LEN } else { 0 });
        other.push(code.jump_if(NotEqual, R0, 0));
        other.push(unless(code, Width::Byte, protocol, libc::IPPROTO_TCP.cast_unsigned()));
        if is_v4 {
            other.push(unless(code, Width::Byte, 0, 0x45));
            // The flag "more fragments", and the offset.
            code.load_memory(Width::Half, R0, R10, HEADERS + 6);
            other.push(code.jump_if(AnyBit, R0, i32::from(0x3fff_u16.to_be())));
            let not_resolver = unless(code, Width::Word, destination, RESOLVER.to_bits().to_be());
            other.push(code.jump());
            code.patch_jumps([not_resolver]);
            code.store_memory(Width::Double, R10, KEY, 0);
            code.store_memory(Width::Word, R10, KEY + 8, 0xffff_i32.to_be());
        }
        if let Some(own) = own {
            let octets = match own.iter().find(|address| address.is_ipv4() == is_v4) {
                Some(IpAddr::V4(address)) => address.octets().to_vec(),
                Some(IpAddr::V6(address)) => address.octets().to_vec(),
                // No valid source address begins like this.
                None => vec![0xff; 4],
            };
            let words = (source..).step_by(4).zip(octets.as_chunks().0);
            other.extend(words.map(|(at, word)| unless(code, Width::Word, at, u32::from_ne_bytes(*word))));
        }
        let (remote, remote_port, local_port) =
            if own.is_some() { (destination, tcp + 2, tcp) } else { (source, tcp, tcp + 2) };
        (0..address_len).step_by(4).for_each(|at| copy(code, Width::Word, remote + at, REMOTE_PORT - address_len + at));
        copy(code, Width::Half, remote_port, REMOTE_PORT);
        copy(code, Width::Half, local_port, LOCAL_PORT);
        code.load_memory(Width::Byte, R8, R10, HEADERS + tcp + 13);
        done.push(code.jump());
        code.patch_jumps([other_family]);
    }
    other.push(code.jump());
    code.patch_jumps(done);
    code.apply(And, R8, SYN | RST | ACK);
    other
}

fn unless_word(code: &mut Assembler, word: usize, value: i32) -> Jump {
    code.load(R0, R7, word as i16);
    code.jump_if(NotEqual, R0, value)
}

/// Points `R0` to the key's exception. The jumps are taken if there is none, or if all these counts are 0.
fn look_up(code: &mut Assembler, path: &Path, counts: &[usize]) -> [Jump; 2] {
    code.apply(Set, R0, 0);
    for count in counts {
        code.load(R1, R7, *count as i16);
        code.apply(Add, R0, R1);
    }
    let none = code.jump_if(Equal, R0, 0);
    code.look_up(&path.map, KEY);
    [none, code.jump_if(Equal, R0, 0)]
}

/// Copies the bytes at `R3` to the start of the packet.
fn overwrite_start(code: &mut Assembler, len: i32) {
    code.apply(Set, R1, R6);
    [(R2, 0), (R4, len), (R5, 0)].into_iter().for_each(|(register, value)| code.apply(Set, register, value));
    code.call(Helper::SkbStoreBytes);
}

fn redirect(code: &mut Assembler, device: impl Into<Operand>, flags: i32) {
    code.apply(Set, R1, device);
    code.apply(Set, R2, flags);
    code.call(Helper::Redirect);
    code.finish_with_result();
}
