//! Distinguishes paths on the node's file systems from those on virtual file systems and on the job's own tmpfs mounts.

use std::collections::HashSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use sys::{Pid, libc};

use crate::container::hub;
use crate::mountinfo::{self, Line};

/// Virtual file system types. Mounts below `/proc` and `/sys` are recognized by their path instead.
const GENERATED: [&str; 7] = ["proc", "sysfs", "cgroup", "cgroup2", "devpts", "mqueue", "nsfs"];

/// The mounts of a job's init.
#[derive(Debug)]
pub struct NodePaths {
    /// Mount points, longest first, and whether the node's files are visible at each.
    mounts: Vec<(Vec<u8>, bool)>,
    /// The devices of the job's own tmpfs mounts.
    pub own_devices: HashSet<u64>,
}

impl NodePaths {
    pub fn read(init: Pid) -> io::Result<NodePaths> {
        let job = mountinfo::read(init)?;
        // Read second, so that it has every mount that has propagated into the job.
        let node = mountinfo::read("self")?;
        Ok(NodePaths::new(&job, &node))
    }

    fn new(job: &[Line], node: &[Line]) -> NodePaths {
        let node_devices: HashSet<(u32, u32)> = node.iter().map(|line| line.device).collect();
        let is_own = |line: &Line| line.kind == "tmpfs" && !node_devices.contains(&line.device);
        let is_nodes = |line: &Line| !is_own(line) && !GENERATED.contains(&line.kind.as_str());
        let visible = |line: &Line| (line.place.clone(), mountinfo::mount_at(job, &line.place).is_none_or(is_nodes));
        let mut mounts: Vec<_> = job.iter().map(visible).collect();
        mounts.sort_by_key(|(place, _)| std::cmp::Reverse(place.len()));
        let own = job.iter().filter(|line| is_own(line));
        NodePaths { mounts, own_devices: own.map(|line| libc::makedev(line.device.0, line.device.1)).collect() }
    }

    pub fn contains(&self, path: &Path) -> bool {
        let (_, inner) = hub::split(path);
        let path = path.as_os_str().as_bytes();
        let is_below = |directory: &[u8]| mountinfo::below(path, directory).is_some();
        let mount = self.mounts.iter().find(|(place, _)| is_below(place));
        path.starts_with(b"/")
            && !inner.starts_with("/proc")
            && !inner.starts_with("/sys")
            && mount.is_none_or(|(_, is_nodes)| *is_nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_file_systems_count() {
        let node = "\
83 82 254:0 / / rw - ext4 /dev/vda rw
84 83 0:20 / /run rw - tmpfs tmpfs rw
100 83 0:24 / /dev/shm rw - tmpfs tmpfs rw
";
        let job = node.to_owned()
            + "\
102 100 0:45 / /dev/shm rw - tmpfs tmpfs rw
112 83 0:44 /hosts /etc/hosts rw - tmpfs tmpfs rw
113 83 0:46 / /srv/jail/proc rw - proc proc rw
114 83 7:0 / /var/lib/db rw - ext4 /dev/loop0 rw
";
        let paths = NodePaths::new(&mountinfo::parse(job.as_bytes()), &mountinfo::parse(node.as_bytes()));
        for path in ["/", "/run/a.sock", "/etc/hosts.allow", "/var/lib/db/data", "/system"] {
            assert!(paths.contains(Path::new(path)), "{path}");
        }
        for path in ["/dev/shm/a", "/etc/hosts", "/srv/jail/proc/1/stat", "/sys/fs", "/proc"] {
            assert!(!paths.contains(Path::new(path)), "{path}");
        }
    }
}
