//! The values of `--ulimit` and `--sysctl`.

use std::fmt;
use std::str::FromStr;

use nix::libc;
use serde::{Deserialize, Serialize};

use crate::wire::text_form::stored_as_text;

/// Docker's names, and `as`. `locks` is left out: Linux ignores it, and it marks the processes of `migd exec`.
const RESOURCES: [(&str, u32); 15] = [
    ("as", libc::RLIMIT_AS),
    ("core", libc::RLIMIT_CORE),
    ("cpu", libc::RLIMIT_CPU),
    ("data", libc::RLIMIT_DATA),
    ("fsize", libc::RLIMIT_FSIZE),
    ("memlock", libc::RLIMIT_MEMLOCK),
    ("msgqueue", libc::RLIMIT_MSGQUEUE),
    ("nice", libc::RLIMIT_NICE),
    ("nofile", libc::RLIMIT_NOFILE),
    ("nproc", libc::RLIMIT_NPROC),
    ("rss", libc::RLIMIT_RSS),
    ("rtprio", libc::RLIMIT_RTPRIO),
    ("rttime", libc::RLIMIT_RTTIME),
    ("sigpending", libc::RLIMIT_SIGPENDING),
    ("stack", libc::RLIMIT_STACK),
];
/// Maximum length of a `--sysctl`.
const SYSCTL_BYTES_MAX: usize = 1024;

/// A resource limit (getrlimit(2)) with which a job's processes start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ulimit {
    name: String,
    /// The resource's `RLIMIT_` constant.
    pub resource: u32,
    /// The soft limit.
    pub soft: u64,
    /// The hard limit.
    pub hard: u64,
}

/// A value for a sysctl in a job's namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Sysctl {
    /// Its name, with dots.
    pub name: String,
    pub value: String,
}

impl FromStr for Ulimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Ulimit, String> {
        let (name, values) = text.split_once('=').ok_or("expected NAME=SOFT[:HARD], such as nofile=1024:4096")?;
        let &(name, resource) = RESOURCES.iter().find(|(known, _)| *known == name).ok_or_else(|| {
            format!("unknown limit {name:?}; expected one of {}", RESOURCES.map(|(name, _)| name).join(", "))
        })?;
        let number = |text: &str| match text {
            "-1" | "unlimited" => Ok(libc::RLIM_INFINITY),
            _ => text.parse().map_err(|_| format!("{text:?} is neither a number nor -1")),
        };
        let (soft, hard) = values.split_once(':').unwrap_or((values, values));
        match (number(soft)?, number(hard)?) {
            (soft, hard) if soft > hard => Err("the soft limit exceeds the hard limit".to_owned()),
            (soft, hard) => Ok(Ulimit { name: name.to_owned(), resource, soft, hard }),
        }
    }
}

impl fmt::Display for Ulimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |limit: u64| if limit == libc::RLIM_INFINITY { "-1".to_owned() } else { limit.to_string() };
        write!(f, "{}={}:{}", self.name, shown(self.soft), shown(self.hard))
    }
}

impl FromStr for Sysctl {
    type Err = String;

    fn from_str(text: &str) -> Result<Sysctl, String> {
        match text.split_once('=') {
            _ if text.len() > SYSCTL_BYTES_MAX => Err(format!("a sysctl is limited to {SYSCTL_BYTES_MAX} bytes")),
            Some((name, value)) if !name.is_empty() && !value.is_empty() && !text.contains(char::is_control) => {
                Ok(Sysctl { name: name.replace('/', "."), value: value.to_owned() })
            }
            _ => Err("expected NAME=VALUE, such as kernel.shmmni=8192".to_owned()),
        }
    }
}

impl fmt::Display for Sysctl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.value)
    }
}

stored_as_text!(Ulimit, Sysctl);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_have_dockers_syntax() {
        for (text, shown) in
            [("nofile=64", "nofile=64:64"), ("core=0:unlimited", "core=0:-1"), ("memlock=-1:-1", "memlock=-1:-1")]
        {
            let limit: Ulimit = text.parse().unwrap();
            assert_eq!(limit.to_string(), shown);
            assert_eq!(serde_json::from_value::<Ulimit>(serde_json::json!(limit)).unwrap(), limit);
        }
        for bad in ["nofile", "nofile=", "nofile=2:1", "nofile=-1:1", "nofile=-2", "nofile=1:2:3", "files=1", "locks=1"]
        {
            assert!(bad.parse::<Ulimit>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_sysctl_has_a_name_and_a_value() {
        assert_eq!("kernel/sem=1 2 3 4".parse::<Sysctl>().unwrap().to_string(), "kernel.sem=1 2 3 4");
        for bad in ["a", "a=", "=1", "a=1\n2", &format!("a={}", "1".repeat(2000))] {
            assert!(bad.parse::<Sysctl>().is_err(), "{bad}");
        }
    }
}
