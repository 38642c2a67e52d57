//! The machine that is examined.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use sys::ebpf::SharedWords;
use sys::pagemap;
use sys::uffd::{self, WriteTracker};

/// A machine, as files and the kernel's answers show it. Tests make one of their own files.
#[derive(Debug, Clone)]
pub struct Machine {
    /// `/proc`.
    pub proc: PathBuf,
    /// `/dev`.
    pub dev: PathBuf,
    /// The daemon's state directory, if known.
    pub state: Option<PathBuf>,
    /// What the kernel can do.
    pub abilities: Abilities,
    /// The daemon's unit of systemd.
    pub unit: Option<Unit>,
}

/// What the kernel can do, tried out on this process alone. An error is the kernel's.
#[derive(Debug, Clone)]
pub struct Abilities {
    /// Its release.
    pub release: String,
    /// It says which pages a running process writes: by write protection (Linux 6.7), or by soft-dirty bits.
    pub tracks_writes: bool,
    /// eBPF maps.
    pub bpf: Result<(), String>,
}

/// A unit of systemd.
#[derive(Debug, Clone)]
pub struct Unit {
    /// Its name.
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

    /// Adds the unit of this process if it is a service, otherwise the one that is usual for the daemon. Asks systemd.
    #[must_use]
    pub fn with_unit(mut self) -> Self {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        self.unit = Unit::ask(service_in(&groups).unwrap_or_else(|| "migd.service".to_owned()));
        self
    }

    /// A file below /proc without the white space around it; `None` if it can't be read.
    pub fn proc(&self, path: &str) -> Option<String> {
        std::fs::read_to_string(self.proc.join(path)).ok().map(|text| text.trim().to_owned())
    }

    /// A kernel parameter, named with slashes.
    pub fn sysctl(&self, name: &str) -> Option<String> {
        self.proc(&format!("sys/{name}"))
    }

    /// A kernel parameter that is a number.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.sysctl(name)?.parse().ok()
    }

    /// A line of /proc/self/status.
    pub fn status(&self, name: &str) -> Option<String> {
        let status = self.proc("self/status")?;
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(line.trim().to_owned())
    }

    /// The names of the network devices.
    pub fn devices(&self) -> Vec<String> {
        // Not from /sys, which shows the devices of the namespace where it was mounted.
        let table = self.proc("self/net/dev").unwrap_or_default();
        table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())).collect()
    }
}

impl Abilities {
    /// Tried out once: a kernel doesn't change.
    fn of_this_kernel() -> &'static Self {
        static KNOWN: OnceLock<Abilities> = OnceLock::new();
        let words = |error: std::io::Error| error.to_string();
        let protects = || uffd::create().and_then(WriteTracker::new).is_ok_and(|tracker| tracker.protects());
        KNOWN.get_or_init(|| Self {
            release: sys::process::kernel_release(),
            tracks_writes: protects() || pagemap::has_soft_dirty(),
            bpf: SharedWords::new(1).map(drop).map_err(words),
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

    /// One of its properties.
    pub fn property(&self, name: &str) -> Option<&str> {
        self.properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    }
}

/// The service that the control groups of a process name; /proc/PID/cgroup has lines of `NUMBER:CONTROLLERS:PATH`.
fn service_in(groups: &str) -> Option<String> {
    let path = groups.lines().find_map(|line| match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        [_, "" | "name=systemd", path] if path.contains(".service") => Some(path),
        _ => None,
    })?;
    // Below a user's manager, the innermost service counts.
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
