//! Sequence numbers.
//!
//! On the wire they have 32 bits and wrap around. A [`Seq`] has 64 bits, the upper half counting the wraps, so that
//! comparison and subtraction are ordinary arithmetic. Only [`Seq::expand`], which converts a wire number, deals with
//! wraparound.

use std::ops::{Add, AddAssign, Sub};

use serde::{Deserialize, Serialize};

/// A position in one direction of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Seq(u64);

impl Seq {
    /// Converts an ISN. The wrap count starts at 1, so that numbers below the ISN can be represented.
    pub(crate) const fn initial(wire: u32) -> Self {
        Seq((1 << 32) + wire as u64)
    }

    /// The number as the wire carries it.
    pub(crate) const fn wire(self) -> u32 {
        (self.0 & 0xffff_ffff) as u32
    }

    /// Converts a wire number to the position with those low 32 bits that is nearest to `self`.
    pub(crate) const fn expand(self, wire: u32) -> Seq {
        let distance = wire.wrapping_sub(self.wire()).cast_signed();
        Seq(self.0.wrapping_add_signed(distance as i64))
    }

    /// How far `self` is beyond `earlier`; zero if it isn't.
    pub(crate) const fn since(self, earlier: Seq) -> usize {
        self.0.saturating_sub(earlier.0) as usize
    }

    /// Subtracts `bytes`, saturating at zero, which no real connection reaches.
    pub(crate) const fn back(self, bytes: usize) -> Seq {
        Seq(self.0.saturating_sub(bytes as u64))
    }
}

impl Add<usize> for Seq {
    type Output = Seq;

    fn add(self, bytes: usize) -> Seq {
        Seq(self.0.saturating_add(bytes as u64))
    }
}

impl AddAssign<usize> for Seq {
    fn add_assign(&mut self, bytes: usize) {
        *self = *self + bytes;
    }
}

impl Sub<Seq> for Seq {
    type Output = usize;

    fn sub(self, earlier: Seq) -> usize {
        self.since(earlier)
    }
}

/// Whether `a` precedes `b` in 32-bit serial number arithmetic. For timestamps and TIME-WAIT sequence numbers.
pub(crate) const fn wire_before(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() < 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn expand_inverts_wire(base in any::<u32>(), distance in 0u64..1 << 40, offset in -(1i64 << 31) + 1..1 << 31) {
            let known = Seq(Seq::initial(base).0 + distance);
            let other = Seq(known.0.wrapping_add_signed(offset));
            prop_assert_eq!(known.expand(other.wire()), other);
        }

        #[test]
        fn wire_before_handles_wraparound(a in any::<u32>(), ahead in 1u32..1 << 31) {
            prop_assert!(wire_before(a, a.wrapping_add(ahead)));
            prop_assert!(!wire_before(a.wrapping_add(ahead), a));
            prop_assert!(!wire_before(a, a));
        }
    }
}
