//! The details of the mounts that aren't volumes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A file or directory that stays on its node, its *origin*. On other nodes the job has a private copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bind {
    /// Identifies this mount of this job, and so its copies. It is empty before the first start.
    pub id: String,
    /// The name of its node.
    pub node: String,
    /// Its absolute path there, as the user gave it.
    pub path: String,
    /// That path without symbolic links, when it was last read.
    pub resolved: String,
    /// Whether it is a regular file.
    pub is_file: bool,
    /// Other nodes that see it through shared storage.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shared_with: Vec<String>,
    /// Whether the job migrates only to nodes that see it so. Only then may a directory be writable. Its path must
    /// have no symbolic link, because whatever else mounts that storage could have made one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub must_be_shared: bool,
    /// Whether its copies are kept in memory only. For a read-only bind with secrets.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_volatile: bool,
    /// The name of the scratch directory with the copy that a run of the job has in its place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// Why that copy was not read from the origin when the run started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outdated: Option<String>,
    /// The fingerprint that a writable file had when the job got that copy, `@`, and an ID of that loan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
}

impl Bind {
    /// A path of a node that a new job is to mount.
    pub fn new(node: &str, path: &str, is_file: bool) -> Bind {
        Bind { node: node.to_owned(), path: path.to_owned(), is_file, ..Bind::default() }
    }

    /// Whether a node has the origin itself.
    pub fn is_on(&self, node: &str) -> bool {
        self.node == node || self.shared_with.iter().any(|name| name == node)
    }

    /// The same origin, with this copy in its place.
    #[must_use]
    pub fn copied_to(&self, name: &str) -> Bind {
        Bind { copy: Some(name.to_owned()), ..self.origin() }
    }

    /// The same origin, without the state of a run.
    #[must_use]
    pub fn origin(&self) -> Bind {
        Bind { copy: None, outdated: None, base: None, ..self.clone() }
    }
}

impl fmt::Display for Bind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on node {}", self.path, self.node)
    }
}

/// A second mount of one of the job's volumes, or of a file or directory in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alias {
    /// The target of the volume's first mount.
    pub of: String,
    /// The relative path in the volume; empty for all of it.
    pub path: String,
}

/// The options of a tmpfs, in the syntax of mount(8).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TmpfsOptions {
    /// Its size; by default half of the node's memory.
    pub size_bytes: Option<u64>,
    /// The permissions of its root.
    pub mode: Option<u32>,
    /// The owner of its root.
    pub uid: Option<u32>,
    /// The group of its root.
    pub gid: Option<u32>,
    /// Whether its programs can't be executed.
    pub no_exec: bool,
    /// Whether set-user-ID bits take effect.
    pub suid: bool,
}

impl TmpfsOptions {
    /// Whether no option is set.
    pub fn is_empty(&self) -> bool {
        *self == TmpfsOptions::default()
    }
}

impl FromStr for TmpfsOptions {
    type Err = String;

    fn from_str(text: &str) -> Result<TmpfsOptions, String> {
        let mut options = TmpfsOptions::default();
        for option in text.split(',').filter(|option| !option.is_empty()) {
            let number = |text, radix, max| {
                let number = u32::from_str_radix(text, radix).ok().filter(|number| *number <= max);
                number.map(Some).ok_or_else(|| format!("the tmpfs option {option:?} has an invalid number"))
            };
            match option.split_once('=').unwrap_or((option, "")) {
                ("size", size) => options.size_bytes = Some(host::units::parse_size(size)?),
                ("mode", mode) => options.mode = number(mode, 8, 0o7777)?,
                ("uid", uid) => options.uid = number(uid, 10, u32::MAX - 1)?,
                ("gid", gid) => options.gid = number(gid, 10, u32::MAX - 1)?,
                (flag @ ("exec" | "noexec"), "") => options.no_exec = flag == "noexec",
                (flag @ ("suid" | "nosuid"), "") => options.suid = flag == "suid",
                ("rw" | "nodev" | "relatime" | "defaults" | "rprivate", "") => {}
                _ => {
                    return Err(format!(
                        "unknown tmpfs option {option:?}; expected size=, mode=, uid=, gid=, noexec, suid or ro"
                    ));
                }
            }
        }
        Ok(options)
    }
}

impl fmt::Display for TmpfsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = [
            self.size_bytes.map(|size| format!("size={size}")),
            self.mode.map(|mode| format!("mode={mode:o}")),
            self.uid.map(|uid| format!("uid={uid}")),
            self.gid.map(|gid| format!("gid={gid}")),
            self.no_exec.then(|| "noexec".to_owned()),
            self.suid.then(|| "suid".to_owned()),
        ];
        f.write_str(&Vec::from_iter(options.into_iter().flatten()).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_options_are_read_back() {
        let options: TmpfsOptions = "rw,noexec,nosuid,size=64k,mode=1770,uid=33".parse().unwrap();
        assert_eq!(options.to_string(), "size=65536,mode=1770,uid=33,noexec");
        assert_eq!(options.to_string().parse(), Ok(options));
        for invalid in ["size=50%", "size", "mode=8", "mode=17777", "uid=-1", "dev", "exec=1"] {
            assert!(invalid.parse::<TmpfsOptions>().is_err(), "{invalid}");
        }
    }
}
