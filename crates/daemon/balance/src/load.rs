//! The load of a node and of a job, and MOSIX's smoothing of it (Barak, Guday and Wheeler, "The MOSIX Distributed
//! Operating System", chapter 8).

use std::fmt;
use std::iter::Sum;
use std::ops::{Add, AddAssign};
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// How often load is measured and gossiped.
pub const PERIOD: Duration = Duration::from_secs(1);

/// An amount of CPU, to a thousandth. A task that is always runnable needs [`Cpus::ONE`]. In JSON it is a number of
/// CPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cpus(u32);

impl Cpus {
    /// No CPU.
    pub const ZERO: Cpus = Cpus(0);
    /// One whole CPU.
    pub const ONE: Cpus = Cpus(1000);

    /// This many thousandths of a CPU.
    pub const fn from_millis(millis: u32) -> Cpus {
        Cpus(millis)
    }

    /// The nearest amount; zero if `cpus` is negative or not a number.
    pub fn from_f64(cpus: f64) -> Cpus {
        Cpus((cpus * 1000.0).round() as u32)
    }

    /// In thousandths of a CPU.
    pub const fn millis(self) -> u32 {
        self.0
    }

    /// In CPUs.
    pub fn as_f64(self) -> f64 {
        f64::from(self.0) / 1000.0
    }

    /// The difference, or zero if `other` is larger.
    #[must_use]
    pub const fn saturating_sub(self, other: Cpus) -> Cpus {
        Cpus(self.0.saturating_sub(other.0))
    }

    /// The weighted mean of `eighths` eighths of `sample` and the rest of `self`, rounded down.
    fn toward(self, sample: Cpus, eighths: u64) -> Cpus {
        let mean = (u64::from(self.0) * (8 - eighths) + u64::from(sample.0) * eighths) / 8;
        Cpus(u32::try_from(mean).unwrap_or(u32::MAX))
    }
}

/// Saturates, because amounts come from other nodes.
impl Add for Cpus {
    type Output = Cpus;

    fn add(self, other: Cpus) -> Cpus {
        Cpus(self.0.saturating_add(other.0))
    }
}

impl AddAssign for Cpus {
    fn add_assign(&mut self, other: Cpus) {
        *self = *self + other;
    }
}

impl Sum for Cpus {
    fn sum<I: Iterator<Item = Cpus>>(amounts: I) -> Cpus {
        amounts.fold(Cpus::ZERO, Add::add)
    }
}

impl fmt::Display for Cpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:.2}", self.as_f64()))
    }
}

impl Serialize for Cpus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { self.as_f64().serialize(serializer) } else { self.0.serialize(serializer) }
    }
}

impl<'de> Deserialize<'de> for Cpus {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Cpus, D::Error> {
        if deserializer.is_human_readable() {
            f64::deserialize(deserializer).map(Cpus::from_f64)
        } else {
            u32::deserialize(deserializer).map(Cpus)
        }
    }
}

/// The share of the last period in which some task waited for a resource (the kernel's pressure stall information).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pressure {
    /// Waiting for a CPU.
    pub cpu_percent: u8,
    /// Waiting for memory to be reclaimed or paged in.
    pub memory_percent: u8,
    /// Waiting for block devices.
    pub io_percent: u8,
}

/// The load of a node. A node is the CPUs and the memory that its daemon's jobs may use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLoad {
    /// The node's CPUs.
    pub cpus: Cpus,
    /// The CPU used in the last period.
    pub cpu_used: Cpus,
    /// The part of `cpu_used` that belongs neither to jobs nor to migd.
    pub host_cpu_used: Cpus,
    /// The mean number of runnable tasks: [`LoadAverage::mean`].
    pub runnable: Cpus,
    /// The number of runnable tasks that other nodes should assume: [`LoadAverage::upper`].
    pub runnable_upper: Cpus,
    /// `None` if the kernel doesn't report it.
    pub pressure: Option<Pressure>,
    /// The node's memory.
    pub memory_total_bytes: u64,
    /// The memory that can be allocated without swapping.
    pub memory_available_bytes: u64,
    /// Incoming traffic on the node's network interfaces.
    pub receive_bytes_per_second: u64,
    /// Outgoing traffic on the node's network interfaces.
    pub transmit_bytes_per_second: u64,
    /// The number of running jobs.
    pub jobs: u32,
    /// Whether the node is lent and its own load has returned, so that it takes no guests.
    pub is_reclaimed: bool,
}

/// The load of a job, including that of its TCP/IP stack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobLoad {
    /// The CPU used in the last period.
    pub cpu_used: Cpus,
    /// The CPU that the job would use on an idle node: its mean number of runnable threads, by [`smooth`].
    pub runnable: Cpus,
    /// `None` if the job has no cgroup of its own, or the kernel doesn't report it.
    pub pressure: Option<Pressure>,
    /// The job's resident anonymous and shared memory, which a migration copies.
    pub memory_bytes: u64,
    /// How fast the job changes its memory; `None` until it is measured.
    pub dirty_bytes_per_second: Option<u64>,
    /// Traffic to the job's addresses.
    pub receive_bytes_per_second: u64,
    /// Traffic from the job's addresses.
    pub transmit_bytes_per_second: u64,
}

/// Two estimates of a node's runnable tasks, updated once per [`PERIOD`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadAverage {
    mean: Cpus,
    upper: Cpus,
}

impl LoadAverage {
    /// Adds the mean number of runnable tasks in the last period.
    pub fn update(&mut self, sample: Cpus) {
        self.mean = smooth(self.mean, sample).min(sample);
        self.upper = self.upper.toward(sample, 1).max(sample);
    }

    /// Rises slowly and falls at once, so that a node sheds jobs only under lasting load.
    pub fn mean(&self) -> Cpus {
        self.mean
    }

    /// Rises at once and falls slowly, so that a node that has just become idle isn't flooded.
    pub fn upper(&self) -> Cpus {
        self.upper
    }
}

/// The next value of an average that is updated once per [`PERIOD`].
pub fn smooth(average: Cpus, sample: Cpus) -> Cpus {
    average.toward(sample, 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mean_rises_slowly_and_the_upper_estimate_falls_slowly() {
        let mut average = LoadAverage::default();
        average.update(Cpus::from_millis(8000));
        assert_eq!((average.mean().millis(), average.upper().millis()), (3000, 8000));
        average.update(Cpus::ZERO);
        assert_eq!((average.mean().millis(), average.upper().millis()), (0, 7000));
        (0..100).for_each(|_| average.update(Cpus::ZERO));
        assert_eq!(average.upper(), Cpus::ZERO);
    }
}
