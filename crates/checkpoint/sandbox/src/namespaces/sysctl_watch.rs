//! Tells whether a job has written to a sysctl, so that the pause needn't read hundreds of them.
//!
//! inotify reports only the writes through a watched `/proc`. Those are the job's and the node's, which `nsenter` uses, so it
//! misses the writes through one that is mounted later.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;

use sys::{Pid, fd, libc};

use crate::enter::visit;

/// See the module documentation.
#[derive(Debug)]
pub(super) struct SysctlWatch {
    inotify: OwnedFd,
    /// `/proc` would give a directory a new inode, without the watch, once its dentry has been reclaimed.
    directories: Vec<OwnedFd>,
}

impl SysctlWatch {
    /// Watches the namespaced sysctls as each of these processes sees them.
    pub fn new(processes: impl Iterator<Item = Pid>) -> io::Result<SysctlWatch> {
        let mut watch = SysctlWatch { inotify: fd::events::inotify()?, directories: Vec::new() };
        let mut views = HashSet::new();
        for pid in processes {
            if views.insert(["mnt", "net", "ipc"].map(|name| sys::proc::namespace(pid, name).ok())) {
                // The process may have exited, or have no /proc.
                let _ = visit(pid, libc::CLONE_NEWNET | libc::CLONE_NEWIPC, || watch.add(pid));
            }
        }
        Ok(watch)
    }

    fn add(&mut self, pid: Pid) -> io::Result<()> {
        let top = |name| PathBuf::from(format!("/proc/{pid}/root/proc/sys/{name}"));
        let nodes = PathBuf::from("/proc/sys/net");
        let mut paths = vec![(top("fs/mqueue"), false), (top("kernel"), false), (top("net"), true), (nodes, true)];
        while let Some((path, is_recursive)) = paths.pop() {
            let directory = fd::open_at(None, path.as_os_str(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
            if fd::file_system(directory.as_fd())? != libc::PROC_SUPER_MAGIC {
                continue;
            }
            let path = format!("/proc/self/fd/{}", directory.as_raw_fd());
            let number = i32::try_from(self.directories.len() + 1).map_err(io::Error::other)?;
            match fd::events::inotify_watch(self.inotify.as_fd(), path.as_ref(), libc::IN_MODIFY, number) {
                // Another process has the same directory.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                added => added?,
            }
            if is_recursive {
                let entries = fs::read_dir(path)?.flatten();
                let below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
                paths.extend(below.map(|entry| (entry.path(), true)));
            }
            self.directories.push(directory);
        }
        Ok(())
    }

    /// Whether a sysctl has been written since the watch was created.
    pub fn has_fired(&self) -> bool {
        !matches!(fd::readiness(self.inotify.as_fd(), libc::POLLIN), Ok(0))
    }
}
