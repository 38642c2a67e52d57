//! What the job has mounted itself. A move can't take that along.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use sys::Pid;

use crate::move_obstacle::MoveObstacle;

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
    pub fn obstacles(&self, init: Pid) -> Vec<MoveObstacle> {
        let now = mounts(&init.to_string());
        // Read after the job's, so that none is missing that has just come from there.
        let machines = mounts("self");
        let is_known = |mount: &Mount| self.all.contains(mount) || machines.contains(mount);
        let is_ours = |mount: &Mount| mount.is_hiding || OURS.contains(&mount.place.as_str());
        let own = now.into_iter().filter(|mount| !is_known(mount) && !is_ours(mount));
        let why = "the job has mounted this, which can't be moved; unmount it";
        own.map(|mount| MoveObstacle::new(1, format!("mount {}", mount.place), why)).collect()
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
