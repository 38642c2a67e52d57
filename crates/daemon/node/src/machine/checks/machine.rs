//! The machine that the checks examine.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use sys::memory::pagemap;
use sys::memory::uffd::{self, WriteTracker};
use sys::net::ebpf::Shared;

/// A machine as its files and kernel features show it. Tests point it at their own files.
#[derive(Debug, Clone)]
pub struct Machine {
    /// `/proc`.
    pub proc: PathBuf,
    /// `/dev`.
    pub dev: PathBuf,
    /// The daemon's state directory, if known.
    pub state: Option<PathBuf>,
    /// The kernel's features.
    pub abilities: Abilities,
    /// The daemon's systemd unit.
    pub unit: Option<Unit>,
}

/// The kernel's features, probed within this process.
#[derive(Debug, Clone)]
pub struct Abilities {
    /// The kernel release, as `uname -r` prints it.
    pub release: String,
    /// Whether the kernel tracks dirty pages, by userfaultfd write protection (Linux 6.7) or by soft-dirty bits.
    pub tracks_writes: bool,
    /// Whether an eBPF map can be created, or the kernel's error.
    pub bpf: Result<(), String>,
}

/// A systemd unit.
#[derive(Debug, Clone)]
pub struct Unit {
    /// The node's name.
    pub name: String,
    /// Its properties, as `systemctl show` prints them.
    pub properties: String,
}

impl Machine {
    /// This machine, without the daemon's unit.
    pub fn own(state: Option<&Path>) -> Self {
        Self {
            proc: "/proc".into(),
            dev: "/dev".into(),
            state: state.map(Path::to_owned),
            abilities: Abilities::of_this_kernel().clone(),
            unit: None,
        }
    }

    /// Queries systemd for the daemon's unit: this process's own if it is a service, otherwise `migd.service`.
    #[must_use]
    pub fn with_unit(mut self) -> Self {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        self.unit = Unit::ask(service_in(&groups).unwrap_or_else(|| "migd.service".to_owned()));
        self
    }

    /// The trimmed content of a file under /proc; `None` if it can't be read.
    pub fn proc(&self, path: &str) -> Option<String> {
        std::fs::read_to_string(self.proc.join(path)).ok().map(|text| text.trim().to_owned())
    }

    /// The value of a sysctl, whose name is written with slashes.
    pub fn sysctl(&self, name: &str) -> Option<String> {
        self.proc(&format!("sys/{name}"))
    }

    /// The value of a numeric sysctl.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.sysctl(name)?.parse().ok()
    }

    /// A line of /proc/self/status.
    pub fn status(&self, name: &str) -> Option<String> {
        let status = self.proc("self/status")?;
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(line.trim().to_owned())
    }

    /// The names of the network interfaces.
    pub fn devices(&self) -> Vec<String> {
        // Not from /sys, which shows the devices of the namespace where it was mounted.
        let table = self.proc("self/net/dev").unwrap_or_default();
        table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())).collect()
    }
}

impl Abilities {
    /// Probes the kernel once and caches the result.
    fn of_this_kernel() -> &'static Self {
        static KNOWN: OnceLock<Abilities> = OnceLock::new();
        let words = |error: std::io::Error| error.to_string();
        let protects = || uffd::create().and_then(WriteTracker::new).is_ok_and(|tracker| tracker.protects());
        KNOWN.get_or_init(|| Self {
            release: sys::process::kernel_release(),
            tracks_writes: protects() || pagemap::has_soft_dirty(),
            bpf: Shared::<u64>::new().map(drop).map_err(words),
        })
    }
}

impl Unit {
    /// `None` if there is no such unit, or no systemd.
    fn ask(name: String) -> Option<Self> {
        let show = ["show", "--property=LoadState,KillMode,OOMPolicy", &name];
        let output = Command::new("systemctl").args(show).output().ok()?;
        let unit = Self { properties: String::from_utf8_lossy(&output.stdout).into_owned(), name };
        (unit.property("LoadState") == Some("loaded")).then_some(unit)
    }

    /// The value of a property of the unit.
    pub(crate) fn property(&self, name: &str) -> Option<&str> {
        self.properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    }
}

/// The service named in a process's cgroup paths. /proc/PID/cgroup has lines of `NUMBER:CONTROLLERS:PATH`.
fn service_in(groups: &str) -> Option<String> {
    let path = groups.lines().find_map(|line| match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        [_, "" | "name=systemd", path] if path.contains(".service") => Some(path),
        _ => None,
    })?;
    // Under a user's service manager, use the innermost service.
    path.split('/').rev().find(|part| part.ends_with(".service")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_service_is_found() {
        for (groups, service) in [
            ("0::/system.slice/migd.service\n", Some("migd.service")),
            ("0::/system.slice/migd.service/daemon\n", Some("migd.service")),
            ("8:pids:/x.service\n1:name=systemd:/system.slice/migd.service\n0::/\n", Some("migd.service")),
            ("0::/user.slice/user-0.slice/user@0.service/app.slice/own.service\n", Some("own.service")),
            ("0::/user.slice/user-0.slice/session-3.scope\n", None),
            ("", None),
        ] {
            assert_eq!(service_in(groups).as_deref(), service, "{groups}");
        }
    }
}
