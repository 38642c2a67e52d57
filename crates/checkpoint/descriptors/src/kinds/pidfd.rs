//! pidfds that refer to the job's processes, including exited ones.

use std::io;
use std::os::fd::AsFd;

use checkpoint_model::image::descriptors::{ExitedPidfd, Kind};
use checkpoint_model::obstacles::cause::Cause;
use sys::Pid;

use super::{DumpContext, DumpError, Handler, ScanContext, epoll};
use crate::scan::{ScannedFile, is_gone};

const PIDFD_THREAD: i32 = sys::libc::O_EXCL;

/// A pidfd.
pub(crate) struct Process;

impl Process {
    fn target(seen: &ScannedFile) -> io::Result<Option<Pid>> {
        let pid = seen.info()?.value("Pid:").and_then(|text| text.parse::<i32>().ok());
        Ok(pid.filter(|pid| *pid > 0).map(Pid::from_raw))
    }
}

impl Handler for Process {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.is_anonymous("pidfd") || seen.link.starts_with(b"pidfd:[")
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        let Some(pid) = Process::target(seen)? else { return Ok(None) };
        if job_pid_of(pid, view)?.is_none() {
            return Ok(Some(Cause::PidfdOutside { host_pid: pid.as_raw() }));
        }
        // The target opens a thread's pidfd last, too late to queue it on a socket or add it to an epoll instance.
        Ok(match seen.info()?.flags & PIDFD_THREAD {
            0 => None,
            _ if seen.is_in_flight() => Some(Cause::DescriptorInFlight { name: "a pidfd of a thread".into() }),
            _ => is_watched(seen, view)?.then_some(Cause::ThreadPidfdWatched),
        })
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if let Some(cause) = self.obstacle(seen, dump.view)? {
            return Err(DumpError::Blocked(cause));
        }

        let is_of_thread = seen.info()?.flags & PIDFD_THREAD != 0;
        match Process::target(seen)? {
            Some(pid) => match job_pid_of(pid, dump.view)? {
                Some(thread) if thread != 0 && is_of_thread => Ok(Kind::Thread { thread }),
                Some(process) if process != 0 => Ok(Kind::Process { process }),
                _ => exited(seen),
            },
            None => exited(seen),
        }
    }
}

fn exited(seen: &ScannedFile) -> Result<Kind, DumpError> {
    let inode = seen.status.map_or(0, |status| status.inode);
    Ok(Kind::ExitedPidfd(ExitedPidfd { inode, status: sys::process::pidfd_exit_status(seen.file()?.as_fd()) }))
}

/// Whether an epoll instance of the job watches a pidfd.
fn is_watched(seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<bool> {
    let Some(status) = seen.status else { return Ok(false) };
    for instance in view.scan.files.iter().filter(|other| other.is_anonymous("eventpoll")) {
        let is_it = |line: epoll::Line| {
            let instance = (instance.pid, instance.number);
            line.inode == status.inode
                && sys::fd::kcmp_epoll_target((seen.pid, seen.number), instance, line.number, 0).unwrap_or(false)
        };
        if instance.info()?.values("tfd:").filter_map(epoll::parse).any(is_it) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Translates a host PID into the job's PID namespace. The process may be a zombie.
fn job_pid_of(pid: Pid, view: &ScanContext<'_>) -> io::Result<Option<u32>> {
    if let Some(number) = view.job.job_pid_of_host(pid) {
        return Ok(Some(number));
    }
    let namespace = |pid: Pid| std::fs::read_link(format!("/proc/{pid}/ns/pid"));
    let status = match std::fs::read_to_string(format!("/proc/{pid}/status")) {
        Ok(status) => status,
        // The process has been reaped since the scan.
        Err(error) if is_gone(&error) => return Ok(Some(0)),
        Err(error) => return Err(error),
    };
    // NSpid lists the host PID, then the job PID. A zombie has no namespace link.
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    let number = numbers.split_whitespace().nth(1).and_then(|number| number.parse().ok());
    let is_elsewhere = namespace(pid).is_ok_and(|own| namespace(view.job.init).is_ok_and(|job| own != job));
    Ok(number.filter(|_| !is_elsewhere))
}
