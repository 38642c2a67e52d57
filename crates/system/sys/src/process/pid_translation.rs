//! Translates PIDs between namespaces through /proc, for kernels without the ioctls for it (before Linux 6.11).
//!
//! `NSpid` in /proc/PID/status lists a thread's ID in each namespace from the reader's down to the thread's own. So one
//! read translates the caller's PID into the namespace's. The reverse needs a scan of all processes, which is cached.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};

use crate::Pid;
use crate::errno::owned;
use crate::proc::{Proc, Task};

/// Translates between one PID namespace and the caller's.
#[derive(Debug)]
pub(super) struct Translator {
    /// The namespace's inode number, which is not reused while the namespace is held open.
    namespace: u64,
    /// The inode number of the caller's PID namespace.
    own: u64,
    /// The result of the last scan: maps the namespace's PIDs to the caller's.
    found: Mutex<HashMap<u32, Pid>>,
}

impl Translator {
    pub fn of(namespace: BorrowedFd<'_>) -> io::Result<Translator> {
        let namespace = File::from(namespace.try_clone_to_owned()?).metadata()?.ino();
        Ok(Translator { namespace, own: std::fs::metadata("/proc/self/ns/pid")?.ino(), found: Mutex::default() })
    }

    /// Translates a PID of the namespace into the caller's; `ESRCH` if it is unused.
    pub fn outside(&self, inside: u32) -> io::Result<Pid> {
        // Poisoning is harmless, because every entry is validated before use.
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(&pid) = found.get(&inside)
            // Either PID may have been reused since the scan.
            && self.inside(pid).is_ok_and(|number| number == inside)
        {
            return Ok(pid);
        }
        *found = self.search()?;
        found.get(&inside).copied().ok_or_else(no_such_process)
    }

    /// Translates the caller's PID into the namespace's; `ESRCH` if the thread is not in the namespace.
    pub fn inside(&self, outside: Pid) -> io::Result<u32> {
        let number = outside.as_raw().unsigned_abs();
        self.depth(number).and_then(|depth| number_at(number, depth)).map_err(|error| match error.raw_os_error() {
            // NS_GET_PARENT returns EPERM once the walk has reached the caller's own namespace.
            Some(libc::ENOENT | libc::EPERM) => no_such_process(),
            _ => error,
        })
    }

    /// Scans for all threads in the namespace and its descendants.
    fn search(&self) -> io::Result<HashMap<u32, Pid>> {
        let proc = Proc::own();
        let mut found = HashMap::new();
        for process in proc.processes()? {
            // Skip processes that are outside the namespace or have exited.
            let Ok(depth) = self.depth(process) else { continue };
            for thread in proc.threads(process).unwrap_or_default() {
                if let Ok(number) = number_at(thread, depth) {
                    found.insert(number, Pid::from_raw(thread.cast_signed()));
                }
            }
        }
        Ok(found)
    }

    /// How many levels the thread's PID namespace is below this one; `ESRCH` if it is not a descendant.
    fn depth(&self, thread: u32) -> io::Result<usize> {
        /// `MAX_PID_NS_LEVEL` of the kernel.
        const LEVELS: usize = 32;
        let path = Proc::own().path(Task::Process(thread), "ns/pid");
        let inode = std::fs::metadata(&path)?.ino();
        if inode == self.namespace {
            return Ok(0);
        }
        // Fast path: most processes are in the caller's namespace.
        if inode == self.own {
            return Err(no_such_process());
        }
        let mut namespace = File::open(path)?;
        for depth in 1..=LEVELS {
            namespace = parent(&namespace)?;
            if namespace.metadata()?.ino() == self.namespace {
                return Ok(depth);
            }
        }
        Err(no_such_process())
    }
}

fn no_such_process() -> io::Error {
    io::Error::from_raw_os_error(libc::ESRCH)
}

/// A thread's ID in the namespace `depth` levels above its own.
fn number_at(thread: u32, depth: usize) -> io::Result<u32> {
    let status = Proc::own().read_text(Task::Process(thread), "status")?;
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    numbers.split_whitespace().rev().nth(depth).and_then(|number| number.parse().ok()).ok_or_else(no_such_process)
}

/// The parent of a PID namespace.
fn parent(namespace: &File) -> io::Result<File> {
    /// `NS_GET_PARENT` (linux/nsfs.h): `_IO(0xb7, 2)`.
    const NS_GET_PARENT: libc::c_ulong = 0xb702;
    // SAFETY: this request has no argument.
    owned(unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_PARENT) }).map(File::from)
}

#[cfg(test)]
mod tests {
    use super::super::PidNamespace;
    use super::*;

    #[test]
    fn pids_in_the_own_namespace_translate_to_themselves() {
        let own = Pid::this();
        for namespace in [PidNamespace::of(own), PidNamespace::using_procfs(own)] {
            let namespace = namespace.expect("it can be opened");
            let number = own.as_raw().unsigned_abs();
            assert_eq!(namespace.outside(number).expect("it is there"), own);
            assert_eq!(namespace.inside(own).expect("it is there"), number);
            // Larger than any PID.
            let gone = namespace.outside(1 << 30).expect_err("the PID is unused");
            assert_eq!(gone.raw_os_error(), Some(libc::ESRCH), "{namespace:?}");
        }
    }
}
