//! Reads the counters in /proc and in cgroups, and turns them into rates.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use balance::load::{Cpus, Pressure};

/// The length of a clock tick in /proc: USER_HZ is always 100.
pub const TICK: Duration = Duration::from_millis(10);

/// Reads a small file. `None` if it is gone, as the files of a process are at any time.
pub fn read(path: impl AsRef<Path>) -> Option<String> {
    let mut bytes = Vec::with_capacity(4096);
    // `take` saves the system calls with which a `File` asks for its size.
    File::open(path).ok()?.take(u64::MAX).read_to_end(&mut bytes).ok()?;
    // The name of a process need not be UTF-8.
    Some(String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// The numbers in a text, up to the first word that is none.
pub fn numbers<T: std::str::FromStr>(text: &str) -> impl Iterator<Item = T> {
    text.split_ascii_whitespace().map_while(|word| word.parse().ok())
}

/// The number after `key` in a file with one key per line.
pub fn value(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key).filter(|rest| rest.starts_with([' ', '\t'])))?;
    numbers(rest).next()
}

/// The CPU time that the processes in a cgroup and below it have used.
pub fn cgroup_cpu_time(group: &Path) -> Option<Duration> {
    value(&read(group.join("cpu.stat"))?, "usage_usec").map(Duration::from_micros)
}

/// The CPUs that are busy if `time` is used within `elapsed`.
pub fn cpus(time: Duration, elapsed: Duration) -> Cpus {
    Cpus::from_f64(time.div_duration_f64(elapsed))
}

/// The growth of a counter per second; zero if the counter has restarted.
pub fn rate(before: u64, now: u64, elapsed: Duration) -> u64 {
    (now.saturating_sub(before) as f64 / elapsed.as_secs_f64()) as u64
}

/// For how long some task has waited for each resource (Documentation/accounting/psi.rst).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stalls {
    pub cpu: Duration,
    memory: Duration,
    io: Duration,
}

impl Stalls {
    /// The stalls of the whole machine.
    pub fn of_machine() -> Option<Stalls> {
        Stalls::read(|resource| read(format!("/proc/pressure/{resource}")))
    }

    /// The stalls of a cgroup.
    pub fn of_cgroup(group: &Path) -> Option<Stalls> {
        Stalls::read(|resource| read(group.join(format!("{resource}.pressure"))))
    }

    fn read(file: impl Fn(&str) -> Option<String>) -> Option<Stalls> {
        let total = |resource| {
            let text = file(resource)?;
            let (_, total) = text.lines().find(|line| line.starts_with("some "))?.split_once("total=")?;
            total.parse().ok().map(Duration::from_micros)
        };
        Some(Stalls { cpu: total("cpu")?, memory: total("memory")?, io: total("io")? })
    }

    /// The pressure since `before`.
    pub fn since(self, before: Stalls, elapsed: Duration) -> Pressure {
        let percent = |now: Duration, before| {
            (now.saturating_sub(before).div_duration_f64(elapsed) * 100.0).round().min(100.0) as u8
        };
        Pressure {
            cpu_percent: percent(self.cpu, before.cpu),
            memory_percent: percent(self.memory, before.memory),
            io_percent: percent(self.io, before.io),
        }
    }
}

/// The bytes that a network interface has received and transmitted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub received: u64,
    pub transmitted: u64,
}

/// The counters of all network interfaces at one moment.
pub struct Interfaces(std::collections::HashMap<String, Traffic>);

impl Interfaces {
    pub fn read() -> Interfaces {
        Interfaces::parse(&read("/proc/thread-self/net/dev").unwrap_or_default())
    }

    fn parse(text: &str) -> Interfaces {
        let interface = |line: &str| {
            let (name, counters) = line.rsplit_once(':')?;
            let mut counters = numbers(counters);
            Some((name.trim().to_owned(), Traffic { received: counters.next()?, transmitted: counters.nth(7)? }))
        };
        Interfaces(text.lines().filter_map(interface).collect())
    }

    pub fn get(&self, name: &str) -> Option<Traffic> {
        self.0.get(name).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_matches_only_as_a_whole() {
        let text = "anon_thp 1\nanon 2\nRssAnon:\t  3 kB\n";
        assert_eq!((value(text, "anon"), value(text, "RssAnon:"), value(text, "file")), (Some(2), Some(3), None));
    }

    #[test]
    fn pressure_is_the_share_of_the_period_with_a_stall() {
        let at = |total: u64| Stalls::read(|_| Some(format!("some avg10=0.00 total={total}\nfull total=0\n"))).unwrap();
        assert_eq!(at(1_500_000).since(at(1_000_000), Duration::from_secs(2)).cpu_percent, 25);
        assert_eq!(at(0).since(at(1_000_000), Duration::from_secs(2)).io_percent, 0);
    }

    #[test]
    fn interfaces_have_their_byte_counters() {
        let interfaces = Interfaces::parse("Inter-| Receive\n  eth0: 10 1 0 0 0 0 0 0 20 2 0 0 0 0 0 0\n");
        assert_eq!(interfaces.get("eth0"), Some(Traffic { received: 10, transmitted: 20 }));
    }
}
