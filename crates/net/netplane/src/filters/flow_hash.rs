//! A keyed hash of a TCP connection's addresses and ports, which bpf/flow_hash.h and the net threads compute alike.

use std::net::{IpAddr, SocketAddr};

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
                address.octets().as_chunks::<4>().0.iter().for_each(|word| mix(u32::from_be_bytes(*word)));
            }
        }
    }
    mix(u32::from(source.port()) << 16 | u32::from(destination.port()));
    flow_hash
}
