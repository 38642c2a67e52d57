//! What the job has mounted itself. A move can't take that along.

use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;

use sys::Pid;

use crate::blocker::Blocker;
use crate::cause::Cause;

/// What a sandbox gets of its own after it was made.
const OURS: [&str; 6] = ["/proc", "/dev/shm", "/dev/pts", "/dev/ptmx", "/dev/mqueue", "/etc/hosts"];
/// An option of the mounts that hide directories from a job.
const HIDING: &str = "size=4k";

/// The mounts with which a sandbox began: the machine's at that time, and its own.
#[derive(Debug, Clone)]
pub(crate) struct FirstMounts {
    all: Arc<HashSet<Mount>>,
    /// Where the job's [`crate::Mount`]s are.
    given: Arc<[PathBuf]>,
}

/// A mount by what it shows and where.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Mount {
    what: String,
    place: String,
    is_hiding: bool,
}

impl FirstMounts {
    /// Those of a sandbox in which nothing runs yet.
    pub fn of(init: Pid, given: Vec<PathBuf>) -> FirstMounts {
        FirstMounts { all: Arc::new(mounts(&init.to_string()).into_iter().collect()), given: given.into() }
    }

    /// Where the mounts are that the job was given.
    pub fn given(&self) -> &[PathBuf] {
        &self.given
    }

    /// What was mounted since, by the job: the machine's later mounts show there as well.
    pub fn obstacles(&self, init: Pid) -> Vec<Blocker> {
        let now = mounts(&init.to_string());
        // Read after the job's, so that none is missing that has just come from there.
        let machines = mounts("self");
        let is_known = |mount: &Mount| self.all.contains(mount) || machines.contains(mount);
        let is_ours = |mount: &Mount| mount.is_hiding || OURS.contains(&mount.place.as_str());
        let own = now.into_iter().filter(|mount| !is_known(mount) && !is_ours(mount));
        let blocker = |mount: Mount| {
            let path = PathBuf::from(OsString::from_vec(unescape(mount.place.as_bytes())));
            Blocker::new(1, format!("mount {}", path.display()), Cause::MountedByJob { path, host_pid: init.as_raw() })
        };
        own.map(blocker).collect()
    }
}

fn mounts(process: &str) -> Vec<Mount> {
    let text = std::fs::read_to_string(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    // "36 35 98:0 /root /place rw,noatime master:1 - ext4 /dev/root rw"
    let mount = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let what = format!("{} {}", words.get(2)?, words.get(3)?);
        Some(Mount { what, place: (*words.get(4)?).to_owned(), is_hiding: line.contains(HIDING) })
    };
    text.lines().filter_map(mount).collect()
}

/// Spaces and the like are octal numbers behind a backslash.
pub(crate) fn unescape(word: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(word.len());
    let mut at = 0;
    while let Some(&byte) = word.get(at) {
        let digits = word.get(at + 1..at + 4).filter(|_| byte == b'\\').and_then(|d| std::str::from_utf8(d).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(meant) => {
                text.push(meant);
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
