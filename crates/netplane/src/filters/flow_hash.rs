//! A keyed hash of a TCP connection's addresses and ports, which eBPF programs and the net threads compute alike.

use std::net::{IpAddr, SocketAddr};

use sys::net::ebpf::Arithmetic::{And, Multiply, Set, ShiftLeft, ShiftRight, Xor};
use sys::net::ebpf::Condition::{AnyBit, Equal, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R7, R8};
use sys::net::ebpf::{Assembler, Jump, Register, Size};

/// Knuth's multiplier, 2^64 divided by the golden ratio.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// The hash of the packets from `source` to `destination`.
pub(crate) fn flow_hash(seed: u64, source: SocketAddr, destination: SocketAddr) -> u64 {
    let mut flow_hash = seed;
    let mut mix = |word: u32| {
        flow_hash = (flow_hash ^ u64::from(word)).wrapping_mul(GOLDEN);
        flow_hash ^= flow_hash >> 32;
    };
    for address in [source.ip(), destination.ip()] {
        match address {
            IpAddr::V4(address) => mix(address.to_bits()),
            IpAddr::V6(address) => {
                address.octets().chunks_exact(4).for_each(|word| {
                    mix(u32::from_be_bytes([word[0], word[1], word[2], word[3]]));
                });
            }
        }
    }
    mix(u32::from(source.port()) << 16 | u32::from(destination.port()));
    flow_hash
}

/// Emits code that sets `R7` to the packet's [`flow_hash`], and `R8` to the offset of its TCP header. Fragments and
/// other protocols take the returned jumps.
pub(crate) fn hash_packet(code: &mut Assembler, seed: u64) -> Vec<Jump> {
    let mut others = Vec::new();
    code.set(R7, seed);
    code.load_packet(Size::Byte, None, 0);
    code.apply(Set, R8, R0);
    code.apply(ShiftRight, R0, 4);
    let v6 = code.jump_if(Equal, R0, 6);
    others.push(code.jump_if(NotEqual, R0, 4));

    code.load_packet(Size::Byte, None, 9);
    others.push(code.jump_if(NotEqual, R0, libc::IPPROTO_TCP));
    // Test the More Fragments flag and the fragment offset.
    code.load_packet(Size::Half, None, 6);
    others.push(code.jump_if(AnyBit, R0, 0x3fff));
    code.apply(And, R8, 15);
    code.apply(ShiftLeft, R8, 2);
    for offset in [12, 16] {
        mix(code, None, offset);
    }
    let v4 = code.jump();

    code.patch_jumps([v6]);
    code.load_packet(Size::Byte, None, 6);
    others.push(code.jump_if(NotEqual, R0, libc::IPPROTO_TCP));
    code.apply(Set, R8, 40);
    for offset in (8..40).step_by(4) {
        mix(code, None, offset);
    }

    code.patch_jumps([v4]);
    mix(code, Some(R8), 0);
    others
}

/// Mixes a word of the packet into the hash.
fn mix(code: &mut Assembler, base: Option<Register>, offset: i32) {
    code.load_packet(Size::Word, base, offset);
    code.apply(Xor, R7, R0);
    code.set(R1, GOLDEN);
    code.apply(Multiply, R7, R1);
    code.apply(Set, R1, R7);
    code.apply(ShiftRight, R1, 32);
    code.apply(Xor, R7, R1);
}
