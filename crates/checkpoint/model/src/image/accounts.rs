//! Start times and resource usage, as the job has seen them. Linux can set neither.

use serde::{Deserialize, Serialize};
use sys::proc::Counters;

const TICK_US: u64 = 10_000;

/// The account of a thread or of a whole process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// On the job's `CLOCK_BOOTTIME`.
    pub start_ticks: u64,
    pub usage: ResourceUsage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessAccount {
    pub own: Account,
    /// Of the children that it has waited for.
    pub children: ResourceUsage,
    pub io: IoCounters,
    /// How far its result of times(2) is ahead of the job's `CLOCK_MONOTONIC`.
    pub lead_ticks: i64,
}

/// The numbers in `/proc/PID/io`, in their order.
pub type IoCounters = [u64; 7];

/// The lines of `cpu.stat` of each of a job's cgroups, by the root of its container.
pub type CgroupTimes = Vec<(String, Vec<(String, u64)>)>;

/// A CPU clock, and the members of `struct rusage` that Linux fills in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceUsage {
    pub cpu_ns: u64,
    pub user_us: u64,
    pub system_us: u64,
    pub peak_resident_kb: u64,
    pub minor_faults: u64,
    pub major_faults: u64,
    pub blocks_read: u64,
    pub blocks_written: u64,
    pub voluntary_switches: u64,
    pub involuntary_switches: u64,
}

impl ResourceUsage {
    /// The length of `struct rusage`.
    pub const WORDS: usize = 18;

    /// Reads a `struct rusage`, given a function from the index of a word to its value.
    pub fn from_rusage(word: impl Fn(usize) -> u64) -> ResourceUsage {
        ResourceUsage {
            cpu_ns: 0,
            user_us: word(0) * 1_000_000 + word(1),
            system_us: word(2) * 1_000_000 + word(3),
            peak_resident_kb: word(4),
            minor_faults: word(8),
            major_faults: word(9),
            blocks_read: word(11),
            blocks_written: word(12),
            voluntary_switches: word(16),
            involuntary_switches: word(17),
        }
    }

    pub fn rusage(&self) -> [u64; ResourceUsage::WORDS] {
        let mut words = [0; ResourceUsage::WORDS];
        (words[0], words[1]) = (self.user_us / 1_000_000, self.user_us % 1_000_000);
        (words[2], words[3]) = (self.system_us / 1_000_000, self.system_us % 1_000_000);
        (words[4], words[8], words[9]) = (self.peak_resident_kb, self.minor_faults, self.major_faults);
        (words[11], words[12]) = (self.blocks_read, self.blocks_written);
        (words[16], words[17]) = (self.voluntary_switches, self.involuntary_switches);
        words
    }

    /// The part that `/proc/PID/stat` shows.
    pub fn counters(&self) -> Counters {
        let ResourceUsage { minor_faults, major_faults, user_us, system_us, .. } = *self;
        Counters { minor_faults, major_faults, user_ticks: user_us / TICK_US, system_ticks: system_us / TICK_US }
    }

    /// The part that `io` shows, as `read_bytes` and `write_bytes`.
    pub fn io(&self) -> IoCounters {
        const BLOCK_BYTES: u64 = 512;
        let [read, written] = [self.blocks_read, self.blocks_written].map(|blocks| blocks.saturating_mul(BLOCK_BYTES));
        [0, 0, 0, 0, read, written, 0]
    }

    /// The usage of two periods together.
    #[must_use]
    pub fn plus(self, other: ResourceUsage) -> ResourceUsage {
        let peak_resident_kb = self.peak_resident_kb.max(other.peak_resident_kb);
        ResourceUsage { peak_resident_kb, ..self.combine(other, u64::saturating_add) }
    }

    /// The larger value of each member.
    #[must_use]
    pub fn max(self, other: ResourceUsage) -> ResourceUsage {
        self.combine(other, u64::max)
    }

    fn combine(self, other: ResourceUsage, with: fn(u64, u64) -> u64) -> ResourceUsage {
        ResourceUsage {
            cpu_ns: with(self.cpu_ns, other.cpu_ns),
            user_us: with(self.user_us, other.user_us),
            system_us: with(self.system_us, other.system_us),
            peak_resident_kb: with(self.peak_resident_kb, other.peak_resident_kb),
            minor_faults: with(self.minor_faults, other.minor_faults),
            major_faults: with(self.major_faults, other.major_faults),
            blocks_read: with(self.blocks_read, other.blocks_read),
            blocks_written: with(self.blocks_written, other.blocks_written),
            voluntary_switches: with(self.voluntary_switches, other.voluntary_switches),
            involuntary_switches: with(self.involuntary_switches, other.involuntary_switches),
        }
    }
}

impl From<Counters> for ResourceUsage {
    fn from(Counters { minor_faults, major_faults, user_ticks, system_ticks }: Counters) -> ResourceUsage {
        let (user_us, system_us) = (user_ticks * TICK_US, system_ticks * TICK_US);
        let cpu_ns = (user_us + system_us) * 1000;
        ResourceUsage { cpu_ns, user_us, system_us, minor_faults, major_faults, ..ResourceUsage::default() }
    }
}
