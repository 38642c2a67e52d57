//! The machine and the software that were measured.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use crate::testbed::Testbed;

/// A machine and the versions of what ran on it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Machine {
    /// CPU model.
    pub(crate) cpu: String,
    /// Number of CPUs.
    pub(crate) cpus: usize,
    pub(crate) memory_mb: u64,
    /// Kernel release.
    pub(crate) kernel: String,
    /// The kernel's default congestion control algorithm.
    pub(crate) congestion_control: String,
    /// Version of each program involved.
    pub(crate) versions: BTreeMap<String, String>,
    /// Date of the measurement, UTC.
    pub(crate) date: String,
}

impl Machine {
    /// Describes this machine.
    pub(crate) fn detect(testbed: &Testbed) -> Machine {
        let mut versions = BTreeMap::new();
        let mut add = |name: &str, version: Option<String>| {
            versions.insert(name.to_owned(), version.unwrap_or_else(|| "?".to_owned()));
        };
        add("migd", Some(env!("CARGO_PKG_VERSION").to_owned()));
        add("smoltcp", Some("0.14".to_owned()));
        add("redis-server", word_after(&["redis-server", "--version"], "v="));
        add("redis-benchmark", word_after(&["redis-benchmark", "--version"], "redis-benchmark "));
        add("nginx", word_after(&["nginx", "-v"], "nginx/"));
        add("wrk", word_after(&["wrk", "--version"], "wrk "));
        add("iperf3", word_after(&["iperf3", "--version"], "iperf "));
        // Debian's pasta doesn't know its version.
        add("pasta", word_after(&["dpkg-query", "--show", "passt"], "passt"));
        let binary = testbed.lab().binary();
        if std::env::current_exe().is_ok_and(|own| own != *binary) {
            add("migd-other", word_after(&[&binary.to_string_lossy(), "--version"], " "));
        }
        if let Some(version) = testbed.criu_version() {
            add("criu", Some(version.to_owned()));
        }
        let congestion_control = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control").unwrap_or_default();
        Machine {
            cpu: value_of("/proc/cpuinfo", "model name").unwrap_or_else(|| "?".to_owned()),
            cpus: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            memory_mb: value_of("/proc/meminfo", "MemTotal")
                .and_then(|text| text.split(' ').next()?.parse::<u64>().ok())
                .map_or(0, |kilobytes| kilobytes / 1024),
            kernel: sys::process::kernel_release(),
            congestion_control: congestion_control.trim().to_owned(),
            versions,
            date: word_after(&["date", "-u", "+at %Y-%m-%d.%H:%MZ"], "at ")
                .map_or_else(String::new, |date| date.replace('.', " ")),
        }
    }

    /// The description in one line.
    pub(crate) fn line(&self) -> String {
        let versions = self.versions.iter().map(|(name, version)| format!("{name} {version}"));
        format!(
            "{} x {}, {} MB, Linux {} ({}); {}; {}",
            self.cpus,
            self.cpu,
            self.memory_mb,
            self.kernel,
            self.congestion_control,
            versions.collect::<Vec<_>>().join(", "),
            self.date
        )
    }
}

/// The word after `mark` in the output of a command.
fn word_after(command: &[&str], mark: &str) -> Option<String> {
    let output = Command::new(command[0]).args(&command[1..]).stdin(Stdio::null()).output().ok()?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let (_, rest) = text.split_once(mark)?;
    Some(rest.split_ascii_whitespace().next()?.to_owned())
}

/// The value after the colon in the first line that starts with `key`.
fn value_of(path: &str, key: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find(|line| line.starts_with(key))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}
