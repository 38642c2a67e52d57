//! A job's clocks, and the offsets with which they continue on a target.

use serde::{Deserialize, Serialize};

/// The length of a clock tick: `USER_HZ` is always 100.
pub const TICK_NS: i64 = 10_000_000;

/// Clock readings inside the job's time namespace, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clocks {
    /// CLOCK_MONOTONIC.
    pub monotonic_ns: i64,
    /// CLOCK_BOOTTIME.
    pub boottime_ns: i64,
    /// CLOCK_REALTIME.
    pub realtime_ns: i64,
}

/// The offsets of the job's time namespace from the node's clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffsets {
    /// Added to CLOCK_MONOTONIC, in nanoseconds.
    pub monotonic_ns: i64,
    /// Added to CLOCK_BOOTTIME, in nanoseconds.
    pub boottime_ns: i64,
}

impl ClockOffsets {
    /// Computes offsets with which the job's clocks continue from readings just taken on another node.
    ///
    /// The caller should add the possible transfer delay to the readings: a clock may jump forward, but never back.
    pub fn continuing(clocks: Clocks) -> ClockOffsets {
        let boottime_ns = clocks.boottime_ns - sys::process::clock_ns(sys::libc::CLOCK_BOOTTIME);
        ClockOffsets {
            monotonic_ns: clocks.monotonic_ns - sys::process::clock_ns(sys::libc::CLOCK_MONOTONIC),
            // Start times in the job then differ from those outside by a whole number of ticks.
            boottime_ns: boottime_ns.saturating_add((-boottime_ns).rem_euclid(TICK_NS)),
        }
    }
}
