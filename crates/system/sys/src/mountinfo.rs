//! Mount tables (proc_pid_mountinfo(5)). Reading one touches no mounted file system.

use std::ffi::OsStr;
use std::fmt::Display;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

bitflags::bitflags! {
    /// Mount attributes (`MOUNT_ATTR_*` in linux/mount.h). Without `NO_ATIME` or `STRICT_ATIME`, a mount is `relatime`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    pub struct Attributes: u64 {
        /// The mount is read-only.
        const READ_ONLY = 0x1;
        /// Set-user-id bits have no effect.
        const NO_SUID = 0x2;
        /// Device nodes can't be opened.
        const NO_DEVICES = 0x4;
        /// Programs can't be executed.
        const NO_EXEC = 0x8;
        /// Access times are never updated.
        const NO_ATIME = 0x10;
        /// Access times are always updated.
        const STRICT_ATIME = 0x20;
        /// Access times of directories are not updated.
        const NO_DIRECTORY_ATIME = 0x80;
        /// Symbolic links aren't followed.
        const NO_SYMLINK_FOLLOW = 0x20_0000;
    }
}

/// The propagation of a mount, as peer group IDs on the source; 0 means none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sharing {
    /// Its own peer group.
    pub shared: u32,
    /// The peer group that it is a slave of.
    pub master: u32,
    /// It is unbindable.
    pub unbindable: bool,
}

/// One line of mountinfo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub id: u32,
    pub parent: u32,
    pub device: (u32, u32),
    /// The directory of the file system that forms the root of the mount.
    pub root: Vec<u8>,
    pub place: Vec<u8>,
    pub attributes: Attributes,
    pub sharing: Sharing,
    pub kind: String,
    pub source: Vec<u8>,
    /// The superblock options.
    pub options: Vec<u8>,
}

impl Line {
    /// The mount point.
    pub fn path(&self) -> &Path {
        OsStr::from_bytes(&self.place).as_ref()
    }

    /// [`Line::root`] as a path.
    pub fn root_path(&self) -> &Path {
        OsStr::from_bytes(&self.root).as_ref()
    }

    /// Whether the superblock has this option.
    pub fn has_option(&self, option: &str) -> bool {
        self.options.split(|byte| *byte == b',').any(|it| it == option.as_bytes())
    }
}

/// Reads the table of a PID, of `self` or of `thread-self`.
///
/// # Errors
/// If the process has exited.
pub fn read(process: impl Display) -> io::Result<Vec<Line>> {
    Ok(parse(&std::fs::read(format!("/proc/{process}/mountinfo"))?))
}

/// The source of the mounts over files in `/proc/PID`. They belong to their tasks, rather than to their namespace.
pub const TASK_COVERS: &[u8] = b"migd-proc";

/// Parses a mount table, skipping malformed lines and the [`TASK_COVERS`].
pub fn parse(text: &[u8]) -> Vec<Line> {
    text.split(|byte| *byte == b'\n').filter_map(line).filter(|line| line.source != TASK_COVERS).collect()
}

/// "36 35 98:0 /root /place rw,noatime master:1 - ext4 /dev/root rw"
fn line(text: &[u8]) -> Option<Line> {
    let words: Vec<&[u8]> = text.split(|byte| *byte == b' ').collect();
    let number = |word: &[u8]| std::str::from_utf8(word).ok()?.parse::<u32>().ok();
    let end = words.iter().position(|word| *word == b"-")?;
    let device = std::str::from_utf8(words.get(2)?).ok()?.split_once(':')?;
    let mut sharing = Sharing::default();
    for word in words.get(6..end)? {
        if let Some(group) = word.strip_prefix(b"shared:") {
            sharing.shared = number(group)?;
        } else if let Some(group) = word.strip_prefix(b"master:") {
            sharing.master = number(group)?;
        } else if *word == b"unbindable" {
            sharing.unbindable = true;
        }
    }
    Some(Line {
        id: number(words.first()?)?,
        parent: number(words.get(1)?)?,
        device: (device.0.parse().ok()?, device.1.parse().ok()?),
        root: unescape(words.get(3)?),
        place: unescape(words.get(4)?),
        attributes: attributes(words.get(5)?),
        sharing,
        kind: String::from_utf8_lossy(words.get(end + 1)?).into_owned(),
        source: unescape(words.get(end + 2)?),
        options: unescape(words.get(end + 3)?),
    })
}

fn attributes(options: &[u8]) -> Attributes {
    let mut attributes = Attributes::STRICT_ATIME;
    for option in options.split(|byte| *byte == b',') {
        match option {
            b"ro" => attributes |= Attributes::READ_ONLY,
            b"nosuid" => attributes |= Attributes::NO_SUID,
            b"nodev" => attributes |= Attributes::NO_DEVICES,
            b"noexec" => attributes |= Attributes::NO_EXEC,
            b"nodiratime" => attributes |= Attributes::NO_DIRECTORY_ATIME,
            b"nosymfollow" => attributes |= Attributes::NO_SYMLINK_FOLLOW,
            b"relatime" => attributes -= Attributes::STRICT_ATIME,
            b"noatime" => attributes = (attributes - Attributes::STRICT_ATIME) | Attributes::NO_ATIME,
            _ => {}
        }
    }
    attributes
}

/// Decodes the octal escapes, such as `\040`, in a mountinfo field.
fn unescape(word: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(word.len());
    let mut at = 0;
    while let Some(&byte) = word.get(at) {
        let digits = word.get(at + 1..at + 4).filter(|_| byte == b'\\').and_then(|d| std::str::from_utf8(d).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(decoded) => {
                text.push(decoded);
                at += 4;
            }
            None => {
                text.push(byte);
                at += 1;
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_unescaped_and_malformed_lines_are_skipped() {
        let table = parse(b"36 35\n36 35 98:0 / /mnt/with\\040blank rw,noatime master:1 - ext3 /dev/root rw");
        assert_eq!(Vec::from_iter(table.iter().map(Line::path)), [Path::new("/mnt/with blank")]);
    }
}
