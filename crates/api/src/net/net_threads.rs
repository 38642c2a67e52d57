//! The number of threads that serve a job's TCP connections.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The highest number of net threads of a job.
const THREADS_MAX: u8 = 64;
/// The highest number that [`NetThreads::AUTO`] allows.
const AUTO_MAX: usize = 16;

/// The value of `--net-threads`: `auto`, `N` or `MIN-MAX`. Within its range, the number follows the job's load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NetThreads(Option<(u8, u8)>);

impl NetThreads {
    /// From one thread to one for every two CPUs, which leaves the job's own threads at least as many.
    pub(crate) const AUTO: NetThreads = NetThreads(None);

    /// The possible numbers on a node with this many CPUs.
    pub fn range(self, cpus: usize) -> RangeInclusive<usize> {
        self.0.map_or(1..=(cpus / 2).clamp(1, AUTO_MAX), |(min, max)| min.into()..=max.into())
    }
}

impl FromStr for NetThreads {
    type Err = String;

    fn from_str(text: &str) -> Result<NetThreads, String> {
        if text == "auto" {
            return Ok(NetThreads::AUTO);
        }
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        match (min.parse(), max.parse()) {
            (Ok(min), Ok(max)) if 1 <= min && min <= max && max <= THREADS_MAX => Ok(NetThreads(Some((min, max)))),
            _ => Err(format!("expected auto, a number from 1 to {THREADS_MAX}, or a range such as 1-4")),
        }
    }
}

impl fmt::Display for NetThreads {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => formatter.write_str("auto"),
            Some((min, max)) if min == max => write!(formatter, "{min}"),
            Some((min, max)) => write!(formatter, "{min}-{max}"),
        }
    }
}

impl TryFrom<String> for NetThreads {
    type Error = String;

    fn try_from(text: String) -> Result<NetThreads, String> {
        text.parse()
    }
}

impl From<NetThreads> for String {
    fn from(threads: NetThreads) -> String {
        threads.to_string()
    }
}

/// The present state of a job's net threads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetThreadStatus {
    /// The setting that applies.
    pub setting: NetThreads,
    /// The number of threads, including the first.
    pub running: usize,
    /// The number of connections that the additional threads serve.
    pub delegated: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_give_their_range() {
        for (text, cpus, range) in [
            ("auto", 1, 1..=1),
            ("auto", 3, 1..=1),
            ("auto", 8, 1..=4),
            ("auto", 128, 1..=16),
            ("4", 2, 4..=4),
            ("2-64", 2, 2..=64),
        ] {
            let threads: NetThreads = text.parse().unwrap();
            assert_eq!((threads.range(cpus), threads.to_string().as_str()), (range, text));
        }
    }

    #[test]
    fn other_values_are_rejected() {
        for text in ["", "0", "65", "4-2", "-4", "1-", "1-2-3", "many", "1000"] {
            assert!(text.parse::<NetThreads>().is_err(), "{text}");
        }
    }
}
