//! A job's user, privileges and resource limits, as set by the options of `migd run`.

use std::fmt;
use std::str::FromStr;

use host::Limits;
use serde::{Deserialize, Serialize};

/// A job's privileges and resource limits. They are preserved by migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolation {
    /// Capabilities removed from the bounding set, unless they are in `cap_add`.
    #[serde(default)]
    pub cap_drop: Capabilities,
    /// Capabilities that the job always has, even as a user other than root.
    #[serde(default)]
    pub cap_add: Capabilities,
    /// Sets `no_new_privs`, so that setuid programs such as `sudo` can't raise privileges.
    #[serde(default)]
    pub no_new_privileges: bool,
    /// Whether the job's multicast and broadcast packets reach its node's networks.
    #[serde(default)]
    pub multicast: bool,
    /// The resource limits.
    #[serde(default)]
    pub limits: Limits,
}

impl Isolation {
    /// The job's capability bounding set.
    pub fn bounding(&self) -> Capabilities {
        Capabilities(!self.cap_drop.0 | self.cap_add.0)
    }
}

/// The user and groups that a job runs as. The numeric IDs are used on every node; names are not looked up again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user as given on the command line.
    pub name: String,
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
}

/// A set of capabilities (capabilities(7)). In JSON it is a list of names, or `["ALL"]`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub struct Capabilities(pub u64);

/// The names in the order of linux/capability.h, without `CAP_`.
const NAMES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Docker's default capabilities.
const OF_CONTAINER: [&str; 14] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

impl Capabilities {
    /// Every capability, including those that later kernels add.
    pub const ALL: Capabilities = Capabilities(u64::MAX);

    /// The capabilities that a container has by default.
    pub fn of_container() -> Capabilities {
        OF_CONTAINER.iter().filter_map(|name| name.parse::<Capabilities>().ok()).collect()
    }

    /// Whether the set has the capability with this name.
    pub fn contains(self, name: &str) -> bool {
        name.parse().is_ok_and(|Capabilities(wanted)| self.0 & wanted == wanted)
    }

    fn names(self) -> Vec<String> {
        if self == Capabilities::ALL {
            return vec!["ALL".to_owned()];
        }
        let has = |(number, _): &(usize, &&str)| self.0 >> number & 1 == 1;
        NAMES.iter().enumerate().filter(has).map(|(_, name)| format!("CAP_{name}")).collect()
    }
}

impl FromStr for Capabilities {
    type Err = String;

    /// Parses `ALL` or one capability name, case-insensitively and with or without `CAP_`.
    fn from_str(text: &str) -> Result<Self, String> {
        let name = text.to_ascii_uppercase();
        if name == "ALL" {
            return Ok(Capabilities::ALL);
        }
        let name = name.strip_prefix("CAP_").unwrap_or(&name);
        let number = NAMES.iter().position(|known| *known == name);
        let number =
            number.ok_or_else(|| format!("there is no capability {text:?}; `man 7 capabilities` lists them"))?;
        Ok(Capabilities(1 << number))
    }
}

impl FromIterator<Capabilities> for Capabilities {
    fn from_iter<I: IntoIterator<Item = Capabilities>>(sets: I) -> Self {
        Capabilities(sets.into_iter().fold(0, |all, set| all | set.0))
    }
}

impl TryFrom<Vec<String>> for Capabilities {
    type Error = String;

    fn try_from(names: Vec<String>) -> Result<Self, String> {
        names.iter().map(|name| name.parse::<Capabilities>()).collect()
    }
}

impl From<Capabilities> for Vec<String> {
    fn from(set: Capabilities) -> Self {
        set.names()
    }
}

impl fmt::Debug for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().join(","))
    }
}

/// The placeholder for the values of a job's environment variables.
pub const HIDDEN_VALUE: &str = "(hidden)";

/// Hides the values of an environment, which may contain secrets, in messages and files that outlive a job's start.
pub(crate) mod names_only {
    use serde::{Serialize, Serializer};

    use crate::HIDDEN_VALUE;

    /// Serializes the names with placeholder values.
    pub fn serialize<S: Serializer>(environment: &[(String, String)], serializer: S) -> Result<S::Ok, S::Error> {
        hide(environment).serialize(serializer)
    }

    /// Replaces each value with [`HIDDEN_VALUE`].
    pub fn hide(environment: &[(String, String)]) -> Vec<(&str, &str)> {
        environment.iter().map(|(name, _)| (name.as_str(), HIDDEN_VALUE)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_have_names() {
        let two: Capabilities = ["cap_setuid", "NET_BIND_SERVICE"].iter().map(|name| name.parse().unwrap()).collect();
        assert_eq!(two.0, 1 << 7 | 1 << 10);
        assert_eq!(serde_json::to_string(&two).unwrap(), r#"["CAP_SETUID","CAP_NET_BIND_SERVICE"]"#);
        assert_eq!(serde_json::from_str::<Capabilities>(r#"["ALL"]"#).unwrap(), Capabilities::ALL);
        assert!("CAP_FLY".parse::<Capabilities>().is_err());
    }

    #[test]
    fn cap_add_overrides_cap_drop() {
        let isolation =
            |drop, add| Isolation { cap_drop: Capabilities(drop), cap_add: Capabilities(add), ..Isolation::default() };
        assert_eq!(isolation(0, 0).bounding(), Capabilities::ALL);
        assert_eq!(isolation(u64::MAX, 6).bounding(), Capabilities(6));
        assert_eq!(isolation(6, 2).bounding(), Capabilities(!4));
    }
}
