//! Detects file systems that the job mounted itself, which can't be migrated.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use sys::Pid;
use sys::mountinfo::{self, Line};

use crate::container::{CGROUPS, hub};
use crate::mounts::COVER_DIRECTORY;

/// Mount points that init sets up after the sandbox was created.
const INIT_MOUNTS: [&str; 7] =
    ["/proc", "/dev/shm", "/dev/pts", "/dev/ptmx", "/dev/mqueue", "/etc/hosts", "/etc/resolv.conf"];
/// The mount option that identifies the tmpfs mounts which hide directories from a job.
const HIDING_OPTION: &str = "size=4k";

/// The mounts that a sandbox had at creation: the node's at that time, and its own.
#[derive(Debug, Clone)]
pub struct InitialMounts {
    all: Arc<Mutex<Vec<Line>>>,
    /// The mount points of the job's [`crate::mounts::Mount`]s.
    given: Arc<[PathBuf]>,
    /// Those of the containers that the job has now.
    points: Arc<Mutex<Vec<PathBuf>>>,
    /// A container's root, its cgroup and the masks in its /proc are mounted later.
    is_container: bool,
}

impl InitialMounts {
    /// Records the mounts of a sandbox in which no program runs yet.
    pub fn of(init: Pid, given: Vec<PathBuf>, is_container: bool) -> InitialMounts {
        let all = Arc::new(mounts(&init.to_string()).into());
        InitialMounts { all, points: Arc::new(given.clone().into()), given: given.into(), is_container }
    }

    /// Records the mount points of the container at `root`.
    pub fn set_points(&self, root: &Path, points: impl IntoIterator<Item = PathBuf>) {
        let mut all = self.points.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|point| hub::split(point).0 != root);
        all.extend(points);
    }

    /// Whether a container has a [`crate::mounts::Mount`] at this path of the job.
    pub fn is_given(&self, place: &Path) -> bool {
        self.all_given().iter().any(|point| point == place)
    }

    fn all_given(&self) -> Vec<PathBuf> {
        self.points.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records that the sandbox's owner has replaced the mounts at and below `place`.
    pub fn accept(&self, init: Pid, place: &Path) {
        let new = mounts(&init.to_string()).into_iter().filter(|mount| mount.path().starts_with(place));
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|mount| !mount.path().starts_with(place));
        all.extend(new);
    }

    /// The mount points of the job's [`crate::mounts::Mount`]s.
    pub fn given(&self) -> &[PathBuf] {
        &self.given
    }

    /// Reports mounts that the job created, and configured mounts that it lost. Mounts propagated from the node are
    /// ignored.
    pub fn obstacles(&self, init: Pid) -> Vec<Blocker> {
        self.obstacles_in(init, mounts)
    }

    /// As [`InitialMounts::obstacles`], with a function that reads the table of a process.
    fn obstacles_in(&self, init: Pid, mut read: impl FnMut(&str) -> Vec<Line>) -> Vec<Blocker> {
        let now = read(&init.to_string());
        // Read after the job's table, so that it includes every mount that has just propagated into the job.
        let node_mounts = read("thread-self");
        let all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known = |mount: &Line| all.iter().chain(&node_mounts).any(|known| is_same(known, mount));
        let is_later = |place: &Path| {
            let is_below = |directory| place.starts_with(directory);
            self.is_container
                && (["/", CGROUPS].map(Path::new).contains(&place) || is_below("/proc") || is_below(hub::DIRECTORY))
        };
        // The node may rename or remove the directory under a cover.
        let covers = || all.iter().filter(|mount| mount.root_path().ends_with(COVER_DIRECTORY));
        let is_cover =
            |mount: &Line| covers().any(|cover| (&cover.device, &cover.root) == (&mount.device, &mount.root));
        let is_ours = |mount: &Line| {
            mount.has_option(HIDING_OPTION)
                || is_cover(mount)
                || INIT_MOUNTS.map(Path::new).contains(&mount.path())
                || is_later(mount.path())
        };
        let blocker = |path: &PathBuf, cause| Blocker::new(1, format!("mount {}", path.display()), cause);
        let mut made: Vec<_> = now.iter().filter(|mount| !is_known(mount) && !is_ours(mount)).collect();
        if !made.is_empty() {
            // A mount that the node removed between the two reads has left the job too.
            let later = read(&init.to_string());
            made.retain(|mount| later.iter().any(|remaining| is_same(remaining, mount)));
        }
        let made = made.into_iter().map(|mount| mount.path().to_owned());
        let made = made.map(|path| blocker(&path, Cause::MountedByJob { path: path.clone(), host_pid: init.as_raw() }));
        // An init that has exited has no mounts.
        let is_lost =
            |path: &&PathBuf| !now.is_empty() && now.iter().chain(covers()).all(|mount| mount.path() != **path);
        made.chain(self.all_given().iter().filter(is_lost).map(|path| blocker(path, Cause::MountLost))).collect()
    }
}

fn mounts(process: &str) -> Vec<Line> {
    mountinfo::read(process).unwrap_or_default()
}

fn is_same(one: &Line, other: &Line) -> bool {
    // The root of a bind changes when its source is renamed.
    (&one.place, one.device) == (&other.place, other.device) && (one.root == other.root || one.id == other.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_that_the_node_removes_during_the_check_is_no_obstacle() {
        let mount =
            |place: &str| mountinfo::parse(format!("2 1 0:4 / {place} rw - tmpfs none rw").as_bytes()).remove(0);
        let initial =
            InitialMounts { all: Arc::default(), given: [].into(), points: Arc::default(), is_container: false };
        let mut tables = [vec![mount("/own"), mount("/run/netns/a")], vec![], vec![mount("/own")]].into_iter();
        let found = initial.obstacles_in(Pid::from_raw(2), |_| tables.next().unwrap());
        assert_eq!(found.iter().map(|blocker| blocker.what.as_str()).collect::<Vec<_>>(), ["mount /own"]);
    }
}
