//! Numbers of another PID namespace on kernels that don't translate them (before Linux 6.11).
//!
//! `NSpid` in /proc/PID/status has a thread's number in each namespace from the reader's down to the thread's own. So one
//! read leads from the caller's number to the other namespace's. The way back is a search through all processes, whose
//! result is kept.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};

use crate::Pid;
use crate::errno::owned;
use crate::proc::{Proc, Task};

/// The numbers of one namespace.
#[derive(Debug)]
pub(super) struct Numbers {
    /// Inode of the namespace. It stays the namespace's own as long as somebody holds that open.
    namespace: u64,
    /// Inode of the caller's.
    own: u64,
    /// The caller's numbers by the namespace's, as of the last search.
    found: Mutex<HashMap<u32, Pid>>,
}

impl Numbers {
    pub fn of(namespace: BorrowedFd<'_>) -> io::Result<Numbers> {
        let namespace = File::from(namespace.try_clone_to_owned()?).metadata()?.ino();
        Ok(Numbers { namespace, own: std::fs::metadata("/proc/self/ns/pid")?.ino(), found: Mutex::default() })
    }

    /// Translates a number of the namespace into the caller's; `ESRCH` when nothing has it.
    pub fn outside(&self, inside: u32) -> io::Result<Pid> {
        // What is in it is right or shows that it isn't.
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(&pid) = found.get(&inside)
            // Either number may be another thread's by now.
            && self.inside(pid).is_ok_and(|number| number == inside)
        {
            return Ok(pid);
        }
        *found = self.search()?;
        found.get(&inside).copied().ok_or_else(nobody)
    }

    /// Translates the caller's number into the namespace's; `ESRCH` when nothing there has it.
    pub fn inside(&self, outside: Pid) -> io::Result<u32> {
        let number = outside.as_raw().unsigned_abs();
        self.depth(number).and_then(|depth| number_at(number, depth)).map_err(|error| match error.raw_os_error() {
            // The second is what the kernel says at the caller's own namespace, above which nothing can be seen.
            Some(libc::ENOENT | libc::EPERM) => nobody(),
            _ => error,
        })
    }

    /// Every thread in the namespace and in those below it.
    fn search(&self) -> io::Result<HashMap<u32, Pid>> {
        let proc = Proc::own();
        let mut found = HashMap::new();
        for process in proc.processes()? {
            // What ends meanwhile has no number.
            let Ok(depth) = self.depth(process) else { continue };
            for thread in proc.threads(process).unwrap_or_default() {
                if let Ok(number) = number_at(thread, depth) {
                    found.insert(number, Pid::from_raw(thread.cast_signed()));
                }
            }
        }
        Ok(found)
    }

    /// How many levels below this namespace a thread's own is; `ESRCH` when it isn't below it.
    fn depth(&self, thread: u32) -> io::Result<usize> {
        /// `MAX_PID_NS_LEVEL` of the kernel.
        const LEVELS: usize = 32;
        let path = Proc::own().path(Task::Process(thread), "ns/pid");
        let inode = std::fs::metadata(&path)?.ino();
        if inode == self.namespace {
            return Ok(0);
        }
        // Most of a machine's processes are there.
        if inode == self.own {
            return Err(nobody());
        }
        let mut namespace = File::open(path)?;
        for depth in 1..=LEVELS {
            namespace = parent(&namespace)?;
            if namespace.metadata()?.ino() == self.namespace {
                return Ok(depth);
            }
        }
        Err(nobody())
    }
}

fn nobody() -> io::Error {
    io::Error::from_raw_os_error(libc::ESRCH)
}

/// A thread's number so many levels above its own namespace.
fn number_at(thread: u32, depth: usize) -> io::Result<u32> {
    let status = Proc::own().read_text(Task::Process(thread), "status")?;
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    numbers.split_whitespace().rev().nth(depth).and_then(|number| number.parse().ok()).ok_or_else(nobody)
}

/// The PID namespace in which another one was made.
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
    fn own_numbers_stay_as_they_are() {
        let own = Pid::this();
        for way in [PidNamespace::of(own), PidNamespace::using_procfs(own)] {
            let way = way.expect("it can be opened");
            let number = own.as_raw().unsigned_abs();
            assert_eq!(way.outside(number).expect("it is there"), own);
            assert_eq!(way.inside(own).expect("it is there"), number);
            // More than any number.
            let gone = way.outside(1 << 30).expect_err("nobody has it");
            assert_eq!(gone.raw_os_error(), Some(libc::ESRCH), "{way:?}");
        }
    }
}
