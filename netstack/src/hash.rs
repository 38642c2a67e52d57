//! Keyed hashing (SipHash-2-4) for initial sequence numbers, timestamp offsets, ports, SYN cookies and hash tables.
//!
//! The results are unpredictable without the stack's secrets. They must also stay the same after a thaw, even by
//! another release, or SYN cookies in flight would become invalid and timestamps would jump.

use std::hash::{BuildHasher, Hasher};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

use crate::tuple::Tuple;
use crate::{Instant, Secrets};

/// A SipHash key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Key(u64, u64);

/// SipHash-2-4 that zero-pads each write to whole 64-bit words. The padding determines the output, so it must stay.
#[derive(Clone)]
pub(crate) struct WordHasher(SipHasher24);

impl Hasher for WordHasher {
    #[inline]
    fn finish(&self) -> u64 {
        self.0.finish()
    }

    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    #[inline]
    fn write_u8(&mut self, value: u8) {
        self.write_u64(value.into());
    }

    #[inline]
    fn write_u16(&mut self, value: u16) {
        self.write_u64(value.into());
    }

    #[inline]
    fn write_u32(&mut self, value: u32) {
        self.write_u64(value.into());
    }

    #[inline]
    fn write_u64(&mut self, value: u64) {
        self.0.write_u64(value);
    }

    #[inline]
    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }
}

impl BuildHasher for Key {
    type Hasher = WordHasher;

    #[inline]
    fn build_hasher(&self) -> WordHasher {
        WordHasher(SipHasher24::new_with_keys(self.0, self.1))
    }
}

impl Key {
    fn of(self, parts: impl IntoIterator<Item = u64>) -> u64 {
        let mut hasher = self.build_hasher();
        for part in parts {
            hasher.write_u64(part);
        }
        hasher.finish()
    }

    fn of_tuple(self, tuple: &Tuple, extra: u64) -> u64 {
        self.hash_one((tuple, extra))
    }
}

/// All keys of a stack, and its source of random numbers.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Keys {
    isn: Key,
    timestamp: Key,
    port: Key,
    pub(crate) table: Key,
    cookie: Key,
    random: Key,
    drawn: u64,
    ports_given: u64,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Keys(..)")
    }
}

impl Keys {
    pub(crate) fn new(secrets: &Secrets) -> Self {
        let mut words = secrets.0.as_chunks::<8>().0.iter().map(|word| u64::from_be_bytes(*word));
        let mut next = || words.next().unwrap_or_default();
        let (low, high) = (Key(next(), next()), Key(next(), next()));
        let derive = |index: u64| Key(low.of([index, high.0, high.1]), high.of([index, low.0, low.1]));
        Keys {
            isn: derive(1),
            timestamp: derive(2),
            port: derive(3),
            table: derive(4),
            cookie: derive(6),
            random: derive(5),
            drawn: 0,
            ports_given: 0,
        }
    }

    /// RFC 6528: a clock with 64 ns ticks (as on Linux) plus a keyed hash of the 4-tuple.
    pub(crate) fn initial_sequence(&self, tuple: &Tuple, now: Instant) -> u32 {
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.4.1
        //# A TCP implementation MUST use the above type of "clock" for clock-driven selection of initial sequence
        //# numbers (MUST-8), and SHOULD generate its initial sequence numbers with the expression:
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.4.1
        //# where M is the 4 microsecond timer, and F() is a pseudorandom function (PRF) of the connection's identifying
        //# parameters ("localip, localport, remoteip, remoteport") and a secret key ("secretkey") (SHLD-1).
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.4.1
        //# F() MUST NOT be computable from the outside (MUST-9), or an attacker could still guess at sequence numbers
        //# from the ISN used for some other connection.
        //= https://www.rfc-editor.org/rfc/rfc6528#section-3
        //# The initial sequence number is a clock value plus a keyed hash of the connection's 4-tuple.
        let clock = now.as_nanos() >> 6;
        (self.isn.of_tuple(tuple, 0).wrapping_add(clock) & 0xffff_ffff) as u32
    }

    /// The offset of the timestamp clock towards a peer; the same for all connections between two addresses, so that
    /// RFC 6191 works across connections.
    pub(crate) fn timestamp_offset(&self, tuple: &Tuple) -> u32 {
        //= https://www.rfc-editor.org/rfc/rfc7323#section-5.4
        //# The timestamp clock starts at a random offset for each pair of hosts.
        let ends = Tuple { local_port: 0, remote_port: 0, ..*tuple };
        (self.timestamp.of_tuple(&ends, 0) & 0xffff_ffff) as u32
    }

    pub(crate) fn flow_label(&self, tuple: &Tuple) -> u32 {
        (self.timestamp.of_tuple(tuple, 1) & 0xf_ffff) as u32
    }

    /// The hash that selects one of several `SO_REUSEPORT` listeners.
    pub(crate) fn spread(&self, tuple: &Tuple) -> u64 {
        self.port.of_tuple(tuple, 1)
    }

    /// RFC 6056, algorithm 3: the offset at which the search for an ephemeral port starts.
    pub(crate) fn port_offset(&mut self, tuple: &Tuple) -> u64 {
        //= https://www.rfc-editor.org/rfc/rfc6056#section-3.3.3
        //# Ephemeral ports are chosen by a keyed hash of the peer and a counter.
        self.ports_given = self.ports_given.wrapping_add(1);
        self.port.of_tuple(tuple, 0).wrapping_add(self.ports_given)
    }

    /// The keyed part of a SYN cookie.
    pub(crate) fn cookie(&self, tuple: &Tuple, irs: u32, tick: u32) -> u32 {
        (self.cookie.of_tuple(tuple, u64::from(irs) << 32 | u64::from(tick)) & 0xffff_ffff) as u32
    }

    /// The keys of a SYN cookie and of its timestamp.
    pub(crate) fn of_cookies(&self) -> [[u64; 2]; 2] {
        [self.cookie, self.timestamp].map(|Key(first, second)| [first, second])
    }

    /// A random number.
    pub(crate) fn random(&mut self) -> u64 {
        self.drawn = self.drawn.wrapping_add(1);
        self.random.of([self.drawn])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the output of earlier releases. They also depend on how `std` hashes an `IpAddr`.
    #[test]
    fn output_matches_earlier_releases() {
        let expected: [(&str, &str, [u64; 7]); 2] = [
            (
                "10.0.0.1",
                "192.0.2.7",
                [
                    4190079315,
                    3025024918,
                    596735,
                    4230269550,
                    9610722397734269296,
                    14087951507388823562,
                    13728592562807394418,
                ],
            ),
            (
                "fd00::1",
                "2001:db8::7",
                [
                    3257799140,
                    2433264128,
                    212491,
                    680754995,
                    11185615774211318252,
                    1547540778692011277,
                    4278054864751034476,
                ],
            ),
        ];
        let mut keys = Keys::new(&Secrets(std::array::from_fn(|index| index as u8)));
        for (local, remote, expected) in expected {
            let (local, remote) = (local.parse().unwrap(), remote.parse().unwrap());
            let tuple = Tuple { local, local_port: 443, remote, remote_port: 50_000 };
            let output = [
                keys.initial_sequence(&tuple, Instant::from_millis(1234)).into(),
                keys.timestamp_offset(&tuple).into(),
                keys.flow_label(&tuple).into(),
                keys.cookie(&tuple, 0xdead_beef, 17).into(),
                keys.spread(&tuple),
                keys.port_offset(&tuple),
                keys.random(),
            ];
            assert_eq!(output, expected, "{tuple:?}");
        }
    }
}
