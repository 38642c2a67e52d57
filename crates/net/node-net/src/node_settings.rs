//! Applies and reverts the sysctls that a node needs for its jobs' packets.
//!
//! With [`Firewall::Respect`], forwarding is enabled on the devices that receive packets for jobs. That would forward
//! any traffic, so the daemon restricts it to the cluster's networks.
//!
//! With [`Firewall::Bypass`], the programs of [`crate::bypass`] forward instead of the kernel. Their route lookups need
//! a device with forwarding enabled, so it is enabled on loopback, where it has no other effect.
//!
//! Enabling forwarding on any device makes the kernel drop default routes learned from IPv6 router advertisements,
//! except on devices with `accept_ra` = 2. Without forwarding, 2 is equivalent to 1.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

/// Whether a node's firewall sees the packets of its jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firewall {
    /// eBPF programs redirect the packets before the firewall sees them.
    #[default]
    Bypass,
    /// The kernel forwards the packets, subject to the firewall's rules.
    Respect,
}

impl FromStr for Firewall {
    type Err = String;

    fn from_str(text: &str) -> Result<Firewall, String> {
        match text {
            "bypass" => Ok(Firewall::Bypass),
            "respect" => Ok(Firewall::Respect),
            _ => Err(format!("{text:?} is neither bypass nor respect")),
        }
    }
}

impl fmt::Display for Firewall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Firewall::Bypass => "bypass",
            Firewall::Respect => "respect",
        })
    }
}

/// A sysctl that migd has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Its path below /proc/sys/net.
    pub name: String,
    /// Its value before.
    pub before: String,
    /// The value that it was given.
    pub after: String,
}

/// The sysctls that enable forwarding on all devices.
const FORWARDS4: &str = "ipv4/ip_forward";
const FORWARDS6: &str = "ipv6/conf/all/forwarding";

/// A sysctl and its required value.
type Setting = (String, &'static str);

/// Sets the sysctls for this firewall mode, and returns those that changed. `ingress_devices` are the devices that
/// receive packets for jobs. Idempotent.
pub fn apply(firewall: Firewall, ingress_devices: &[String]) -> Vec<Change> {
    let wanted = accepted_advertisements().into_iter().chain(mode_settings(firewall, ingress_devices));
    wanted.filter_map(|(name, value)| set(&name, value)).collect()
}

/// Removes and returns the entries of `changes` that this firewall mode doesn't need.
pub fn take_outdated(changes: &mut Vec<Change>, firewall: Firewall, ingress_devices: &[String]) -> Vec<Change> {
    let wanted = mode_settings(firewall, ingress_devices);
    let is_wanted = |name: &str| name.ends_with("/accept_ra") || wanted.iter().any(|(wanted, _)| wanted == name);
    let (kept, outdated) = std::mem::take(changes).into_iter().partition(|change| is_wanted(&change.name));
    *changes = kept;
    outdated
}

/// The sysctls that depend on the firewall mode.
fn mode_settings(firewall: Firewall, ingress_devices: &[String]) -> Vec<Setting> {
    match firewall {
        Firewall::Bypass => ["ipv4", "ipv6"].map(|ip| (format!("{ip}/conf/lo/forwarding"), "1")).into(),
        Firewall::Respect => forwarding(ingress_devices),
    }
}

/// Reverts changes in reverse order. Skips sysctls that were modified since, and forwarding settings if other software
/// has enabled global forwarding in the meantime.
pub fn undo(changes: &[Change]) {
    let is_needed = |name: &str| {
        let is_v4 = name.starts_with("ipv4/");
        (name.ends_with("/forwarding") || name.ends_with("/accept_ra")) && forwards_for_all(is_v4, changes)
    };
    for change in changes.iter().rev() {
        if read(&change.name).is_some_and(|value| value == change.after) && !is_needed(&change.name) {
            set(&change.name, &change.before);
        }
    }
}

fn accepted_advertisements() -> Vec<Setting> {
    let devices = fs::read_dir(path("ipv6/conf")).into_iter().flatten().flatten();
    let names = devices.map(|device| format!("ipv6/conf/{}/accept_ra", device.file_name().to_string_lossy()));
    let general = |name: &String| name.starts_with("ipv6/conf/all/") || name.starts_with("ipv6/conf/default/");
    names
        .filter(|name| !general(name) && read(name).is_some_and(|value| value == "1"))
        .map(|name| (name, "2"))
        .collect()
}

/// Whether global forwarding is enabled by something other than migd. `changes` are migd's own changes.
pub fn forwards_for_all(v4: bool, changes: &[Change]) -> bool {
    let name = if v4 { FORWARDS4 } else { FORWARDS6 };
    read(name).is_some_and(|value| value != "0") && !changes.iter().any(|change| change.name == name)
}

/// Makes the kernel forward for all devices.
pub fn forward_for_all() {
    set(FORWARDS4, "1");
    set(FORWARDS6, "1");
}

/// The sysctls that the kernel needs to forward jobs' packets and to proxy ARP and NDP for them.
fn forwarding(ingress_devices: &[String]) -> Vec<Setting> {
    let mut wanted = vec![
        // An ICMP redirect would point peers at a node that the job may leave again. IPv6 needs no such setting: the
        // kernel sends no redirects for routes with a global next hop, like those between nodes.
        ("ipv4/conf/all/send_redirects".to_owned(), "0"),
    ];
    for device in ingress_devices {
        wanted.extend([
            (format!("ipv4/conf/{device}/forwarding"), "1"),
            (format!("ipv4/conf/{device}/send_redirects"), "0"),
            // By default, proxy ARP and NDP replies are delayed by up to 0.8 s.
            (format!("ipv4/neigh/{device}/proxy_delay"), "0"),
            (format!("ipv6/neigh/{device}/proxy_delay"), "0"),
            (format!("ipv6/conf/{device}/proxy_ndp"), "1"),
        ]);
    }
    // IPv6 forwards for all devices or for none.
    wanted.push((FORWARDS6.to_owned(), "1"));
    wanted
}

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys/net").join(name)
}

fn read(name: &str) -> Option<String> {
    Some(fs::read_to_string(path(name)).ok()?.trim().to_owned())
}

/// Sets a sysctl, and returns the change if there was one. Errors are logged.
pub(crate) fn set(name: &str, value: &str) -> Option<Change> {
    let before = match fs::read_to_string(path(name)) {
        Ok(before) => before.trim().to_owned(),
        // A kernel without IPv6, or a device that is gone.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(_) => String::new(),
    };
    if before == value {
        return None;
    }
    if let Err(error) = fs::write(path(name), value) {
        tracing::warn!(path = %path(name).display(), value, %error, "can't set a sysctl");
        return None;
    }
    Some(Change { name: name.to_owned(), before, after: value.to_owned() })
}
