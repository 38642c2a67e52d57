//! Opens the `status` files of a job's threads before the pause, because opening one takes as long as reading it.

use std::os::fd::{AsFd, AsRawFd};

use rustc_hash::FxHashMap;
use sys::proc::{Proc, Status, StatusFile, Task};
use sys::{Pid, libc};

/// By TID in the job, the files of the threads that existed at the preview, and their start times.
#[derive(Debug, Default)]
pub(crate) struct StatusFiles(FxHashMap<u32, (StatusFile, u64)>);

impl StatusFiles {
    /// Opens the files of these threads, each a PID and a TID.
    pub fn open(proc: &Proc, threads: &[(u32, u32)]) -> StatusFiles {
        let open = |&(process, thread): &(u32, u32)| {
            let file = StatusFiles::open_one(proc, process, thread).ok()?;
            Some((thread, (file, proc.stat(Task::Thread(process, thread)).ok()?.start_time)))
        };
        StatusFiles(threads.iter().filter_map(open).collect())
    }

    /// Opens a thread's file, unless that would leave the caller less than half of its fds.
    pub fn open_one(proc: &Proc, process: u32, thread: u32) -> std::io::Result<StatusFile> {
        let (limit, _) = sys::process::limit(Pid::this(), libc::RLIMIT_NOFILE)?;
        let file = proc.open_status(Task::Thread(process, thread))?;
        let is_spare = u64::from(file.as_fd().as_raw_fd().unsigned_abs()) < limit / 2;
        is_spare.then_some(file).ok_or_else(|| std::io::Error::from_raw_os_error(libc::EMFILE))
    }

    /// Reads a thread's current status, and its start time.
    pub fn read(&self, proc: &Proc, process: u32, thread: u32) -> std::io::Result<(Status, u64)> {
        // The read fails if the thread has exited, even if another one has its TID now.
        let read = self.0.get(&thread).and_then(|(file, start_time)| Some((file.read().ok()?, *start_time)));
        let task = Task::Thread(process, thread);
        read.map_or_else(|| Ok((proc.status(task)?, proc.stat(task)?.start_time)), Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_is_current_whether_or_not_its_file_was_opened_early() {
        let proc = Proc::own();
        let own = std::fs::read_link("/proc/thread-self").unwrap();
        let (process, thread) = (std::process::id(), own.file_name().unwrap().to_str().unwrap().parse().unwrap());
        for files in [StatusFiles::open(&proc, &[(process, thread)]), StatusFiles::default()] {
            let (before, _) = files.read(&proc, process, thread).unwrap();
            // A sleep that is preempted until its timer has expired is no voluntary switch.
            while proc.status(Task::Thread(process, thread)).unwrap().voluntary_switches == before.voluntary_switches {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            let (after, _) = files.read(&proc, process, thread).unwrap();
            assert_eq!(after.numbers.first(), Some(&thread));
            assert!(after.voluntary_switches > before.voluntary_switches);
        }
    }
}
