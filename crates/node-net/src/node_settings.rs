//! The kernel's settings that a node needs for its jobs' packets, made and undone.
//!
//! With [`Firewall::Respect`] the kernel forwards what the devices receive through which packets for jobs come. It would
//! forward for everybody; the daemon limits that to the cluster's networks.
//!
//! With [`Firewall::Bypass`] the node forwards nothing by itself: the programs of [`crate::bypass`] do. The kernel
//! answers their questions to the routing table only for a device with forwarding switched on, and the loopback device
//! has no packets that could be forwarded.
//!
//! Switching forwarding on for any device makes the kernel drop the default routes that it learned from IPv6 router
//! advertisements, except on devices whose `accept_ra` is 2. Without forwarding, 2 means the same as 1.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::make;

/// Whether a node's firewall sees the packets of its jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firewall {
    /// It doesn't: eBPF programs pass the packets on before the firewall's rules.
    #[default]
    Bypass,
    /// It does: the kernel forwards the packets like any others.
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

/// A setting that was changed, by its path below /proc/sys/net.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Its path below /proc/sys/net.
    pub name: String,
    /// Its value before.
    pub before: String,
    /// The value that it was given.
    pub after: String,
}

/// Whether the kernel forwards for all devices, by version of the Internet Protocol.
const FORWARDS4: &str = "ipv4/ip_forward";
const FORWARDS6: &str = "ipv6/conf/all/forwarding";

/// A setting and the value that it needs.
type Setting = (String, &'static str);

/// Makes the settings that a node needs, whose packets for jobs come through `ingress_devices`, and returns those that were
/// different. Repeating it changes nothing.
pub fn apply(firewall: Firewall, ingress_devices: &[String]) -> Vec<Change> {
    let wanted = accepted_advertisements().into_iter().chain(mode_settings(firewall, ingress_devices));
    wanted.filter_map(|(name, value)| set(&name, value)).collect()
}

/// Takes those changes out of `changes` that only the other [`Firewall`] needs.
pub fn take_outdated(changes: &mut Vec<Change>, firewall: Firewall, ingress_devices: &[String]) -> Vec<Change> {
    let wanted = mode_settings(firewall, ingress_devices);
    let is_wanted = |name: &str| name.ends_with("/accept_ra") || wanted.iter().any(|(wanted, _)| wanted == name);
    let (kept, outdated) = std::mem::take(changes).into_iter().partition(|change| is_wanted(&change.name));
    *changes = kept;
    outdated
}

/// The settings that differ between the ways to treat the firewall.
fn mode_settings(firewall: Firewall, ingress_devices: &[String]) -> Vec<Setting> {
    match firewall {
        Firewall::Bypass => ["ipv4", "ipv6"].map(|ip| (format!("{ip}/conf/lo/forwarding"), "1")).into(),
        Firewall::Respect => forwarding(ingress_devices),
    }
}

/// Undoes changes, the last first. Settings that somebody else has changed since stay as they are, and so do those that a
/// machine needs which by now forwards for others.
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

/// Whether the kernel forwards for all devices because somebody else wants that. `changes` are those made here.
pub fn forwards_for_all(v4: bool, changes: &[Change]) -> bool {
    let name = if v4 { FORWARDS4 } else { FORWARDS6 };
    read(name).is_some_and(|value| value != "0") && !changes.iter().any(|change| change.name == name)
}

/// Makes the kernel forward for all devices.
pub(crate) fn forward_for_all() {
    set(FORWARDS4, "1");
    set(FORWARDS6, "1");
}

/// What the kernel needs to forward for jobs, and to answer for their addresses.
fn forwarding(ingress_devices: &[String]) -> Vec<Setting> {
    let mut wanted = vec![
        // A redirect would make peers bypass this node and send to one that the job may leave again. IPv6 has no such
        // switch: the kernel sends none for routes whose next hop is a global address, as those between nodes are.
        ("ipv4/conf/all/send_redirects".to_owned(), "0"),
    ];
    for device in ingress_devices {
        wanted.extend([
            (format!("ipv4/conf/{device}/forwarding"), "1"),
            (format!("ipv4/conf/{device}/send_redirects"), "0"),
            // By default, proxied answers are delayed by up to 0.8 s.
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

/// Gives a setting a value, and returns the change if there was one. What fails is logged.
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
