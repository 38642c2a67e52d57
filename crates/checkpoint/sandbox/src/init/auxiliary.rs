//! Auxiliary processes: those that the owner starts in a running job, and their descendants.
//!
//! They don't keep the job alive, so init has to tell them from the job's own processes. Init knows the ones that it
//! started by their PIDs. Their orphans are recognized by a marker that survives fork, exec, setsid and migrations: a
//! soft `RLIMIT_LOCKS`, which Linux has not enforced since 2.4.25.
//!
//! The PID 1 of an added container is reported in the same way, but keeps the job alive.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Seek, Write};

use sys::proc::Proc;
use sys::process::{self, WaitStatus};
use sys::{Pid, libc};

use super::protocol::Watch;
use crate::attachments::Attachments;

/// The marker: "migd" in ASCII.
pub(super) const FILE_LOCKS_MAX: u64 = 0x6d69_6764;

/// Init's auxiliary children.
#[derive(Debug)]
pub(super) struct Auxiliaries {
    /// The processes that init started or adopted, each with the pipe that gets its wait status.
    known: HashMap<i32, File>,
    /// Those of them that are the PID 1 of a container.
    containers: HashSet<u32>,
    /// The list of init's children. It stays open, because a container's /proc doesn't show init.
    list: Option<File>,
    /// In a container, its own PID 1 adopts the orphans.
    adopts_orphans: bool,
}

impl Auxiliaries {
    /// Call this while init's own /proc is mounted.
    pub fn new(adopts_orphans: bool) -> Auxiliaries {
        let list = File::open("/proc/1/task/1/children").ok();
        Auxiliaries { known: HashMap::new(), containers: HashSet::new(), list, adopts_orphans }
    }

    /// Records a child of init.
    pub fn insert(&mut self, pid: Pid, status: File, is_container: bool) {
        self.containers.extend(is_container.then_some(pid.as_raw().cast_unsigned()));
        self.known.insert(pid.as_raw(), status);
    }

    /// Records a restored child of init. If it doesn't exist, the owner reads end of file instead of a status.
    pub fn adopt(&mut self, Watch { pid, status, is_container }: Watch, attachments: &mut Attachments) {
        let pid = Pid::from_raw(pid);
        if let Ok(status) = process::kill(pid, 0).and_then(|()| attachments.take(status)) {
            self.insert(pid, status.into(), is_container);
        }
    }

    /// Reports the status of a reaped child, if it is a recorded one.
    pub fn reaped(&mut self, pid: Pid, status: WaitStatus) {
        self.containers.remove(&pid.as_raw().cast_unsigned());
        if let Some(mut pipe) = self.known.remove(&pid.as_raw()) {
            // The owner may have closed its end.
            let _ = pipe.write_all(&status.0.to_le_bytes());
        }
    }

    /// The children of init that are auxiliary.
    pub fn children(&self) -> io::Result<Vec<u32>> {
        Ok(self.all_children()?.into_iter().filter(|child| self.contains(*child)).collect())
    }

    /// Whether the job has no process of its own. Only init reaps its children, so every process descends from one of
    /// the listed ones, even if that has just exited.
    pub fn are_alone(&self) -> bool {
        self.containers.is_empty()
            && self.all_children().is_ok_and(|all| !all.is_empty() && all.into_iter().all(|child| self.contains(child)))
    }

    fn contains(&self, child: u32) -> bool {
        let is_marked = |limits: Vec<(u64, u64)>| {
            limits.get(libc::RLIMIT_LOCKS as usize).is_some_and(|(soft, _)| *soft == FILE_LOCKS_MAX)
        };
        self.known.contains_key(&child.cast_signed())
            || self.adopts_orphans && Proc::own().limits(child).is_ok_and(is_marked)
    }

    fn all_children(&self) -> io::Result<Vec<u32>> {
        let mut list = self.list.as_ref().ok_or(io::ErrorKind::NotFound)?;
        list.rewind()?;
        Ok(io::read_to_string(list)?.split_whitespace().filter_map(|child| child.parse().ok()).collect())
    }
}
