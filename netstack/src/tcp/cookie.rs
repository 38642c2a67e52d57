//! SYN cookies (RFC 4987): a stateless handshake, used while a listener's SYN queue is full.
//!
//! The ISN holds a counter of 64 s ticks (8 bits), and a keyed hash of the connection plus an index of the peer's MSS
//! (24 bits). The low 6 bits of the timestamp hold the negotiated options. As on Linux, a peer without timestamps gets
//! neither window scaling nor SACK.

use std::net::IpAddr;

use super::Agreed;
use super::receive::SCALE_MAX;
use crate::Instant;
use crate::hash::Keys;
use crate::tuple::Tuple;

/// The number of ticks for which a cookie is valid, including the current one.
const TICKS_VALID: u32 = 2;
/// Mask of the timestamp bits that carry options.
const OPTION_MASK: u32 = 0x3f;
/// The value of the scale bits that means no window scaling.
const NO_SCALE: u32 = 0xf;
const SACK_BIT: u32 = 1 << 4;
const ECN_BIT: u32 = 1 << 5;
const HASH_MASK: u32 = 0x00ff_ffff;

/// The MSS values that a cookie can encode, the same as on Linux.
pub(crate) const fn sizes(local: IpAddr) -> [u16; 4] {
    match local {
        IpAddr::V4(_) => [536, 1300, 1440, 1460],
        IpAddr::V6(_) => [1220, 1420, 1440, 8940],
    }
}

pub(crate) fn tick(now: Instant) -> u32 {
    u32::try_from((now.as_millis() / 64_000) & 0xff).unwrap_or(0)
}

/// The ISN for a SYN with number `irs` and the given MSS.
pub(crate) fn make(keys: &Keys, tuple: &Tuple, irs: u32, mss: u16, now: Instant) -> u32 {
    let tick = tick(now);
    let fitting = sizes(tuple.local).iter().rposition(|&size| size <= mss).unwrap_or(0);
    let index = u32::try_from(fitting).unwrap_or(0);
    tick << 24 | (keys.cookie(tuple, irs, tick).wrapping_add(index) & HASH_MASK)
}

/// The MSS that the cookie `iss` carries, if it is genuine and fresh.
pub(crate) fn check(keys: &Keys, tuple: &Tuple, irs: u32, iss: u32, now: Instant) -> Option<u16> {
    let made_at = iss >> 24;
    if tick(now).wrapping_sub(made_at) & 0xff >= TICKS_VALID {
        return None;
    }
    let index = iss.wrapping_sub(keys.cookie(tuple, irs, made_at)) & HASH_MASK;
    sizes(tuple.local).get(usize::try_from(index).ok()?).copied()
}

/// Encodes the negotiated options in a timestamp that is no later than `value`.
pub(crate) fn encode_options(value: u32, agreed: Agreed, snd_scale: u8) -> u32 {
    let scale = if agreed.scaling { u32::from(snd_scale) & NO_SCALE } else { NO_SCALE };
    let bits = scale | if agreed.sack { SACK_BIT } else { 0 } | if agreed.ecn { ECN_BIT } else { 0 };
    let candidate = (value & !OPTION_MASK) | bits;
    if candidate.wrapping_sub(value).cast_signed() > 0 { candidate.wrapping_sub(OPTION_MASK + 1) } else { candidate }
}

/// Decodes the negotiated options and the peer's window scale from an echoed timestamp.
pub(crate) fn decode_options(echo: u32) -> (Agreed, u8) {
    let scale = echo & NO_SCALE;
    let scaling = scale != NO_SCALE;
    let agreed = Agreed { timestamps: true, sack: echo & SACK_BIT != 0, scaling, ecn: echo & ECN_BIT != 0 };
    (agreed, if scaling { u8::try_from(scale).unwrap_or(0).min(SCALE_MAX) } else { 0 })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Secrets;

    fn tuple(port: u16) -> Tuple {
        Tuple { local: [10, 0, 0, 1].into(), local_port: 80, remote: [10, 0, 0, 2].into(), remote_port: port }
    }

    proptest! {
        #[test]
        fn a_cookie_expires_and_is_valid_for_one_connection(irs in any::<u32>(), mss in 500u16..2000, at in 0u64..1 << 40, other in any::<u32>()) {
            let keys = Keys::new(&Secrets([1; 32]));
            let now = Instant::from_millis(at);
            let iss = make(&keys, &tuple(5), irs, mss, now);
            let decoded = check(&keys, &tuple(5), irs, iss, now);
            prop_assert!(decoded.is_some_and(|decoded| decoded <= mss.max(536)));
            let later = Instant::from_millis(at + 64_000);
            prop_assert_eq!(check(&keys, &tuple(5), irs, iss, later), decoded);
            prop_assert_eq!(check(&keys, &tuple(5), irs, iss, Instant::from_millis(at + 128_000)), None);
            prop_assert_eq!(check(&keys, &tuple(6), irs, iss, now), None);
            if other != iss {
                // Only 4 of 2^24 hashes in 2 of 2^8 ticks are valid, so a random guess almost never succeeds.
                prop_assert!(other.wrapping_sub(iss) < 4 || iss.wrapping_sub(other) < 4 || check(&keys, &tuple(5), irs, other, now).is_none());
            }
        }

        #[test]
        fn options_round_trip(value in any::<u32>(), sack: bool, scaling: bool, ecn: bool, scale in 0u8..=14) {
            let agreed = Agreed { timestamps: true, sack, scaling, ecn };
            let scale = if scaling { scale } else { 0 };
            let encoded = encode_options(value, agreed, scale);
            prop_assert_eq!(decode_options(encoded), (agreed, scale));
            prop_assert!(value.wrapping_sub(encoded) <= 2 * OPTION_MASK);
        }
    }
}
