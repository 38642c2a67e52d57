//! pidfds of processes of the job, also of those that have ended.

use std::io;

use sys::Pid;

use super::super::image::Kind;
use super::super::scan::{Seen, is_gone};
use super::{Dumping, Handler, Problem, View};
use crate::cause::Cause;

/// A pidfd.
pub(in super::super) struct Process;

impl Process {
    fn target(seen: &Seen) -> io::Result<Option<Pid>> {
        let pid = seen.info()?.value("Pid:").and_then(|text| text.parse::<i32>().ok());
        Ok(pid.filter(|pid| *pid > 0).map(Pid::from_raw))
    }
}

impl Handler for Process {
    fn recognises(&self, seen: &Seen) -> bool {
        seen.is_anonymous("pidfd") || seen.link.starts_with(b"pidfd:[")
    }

    fn obstacle(&self, seen: &Seen, view: &View<'_>) -> io::Result<Option<Cause>> {
        let Some(pid) = Process::target(seen)? else { return Ok(None) };
        Ok(if number_in_job(pid, view)?.is_none() {
            Some(Cause::PidfdOutside { host_pid: pid.as_raw() })
        } else {
            None
        })
    }

    fn dump(&self, seen: &Seen, _: usize, dump: &mut Dumping<'_>) -> Result<Kind, Problem> {
        if let Some(cause) = self.obstacle(seen, dump.view)? {
            return Err(Problem::Blocked(cause));
        }
        const PIDFD_THREAD: i32 = sys::libc::O_EXCL;
        let is_of_thread = seen.info()?.flags & PIDFD_THREAD != 0;
        match Process::target(seen)? {
            Some(pid) => match number_in_job(pid, dump.view)? {
                Some(thread) if thread != 0 && is_of_thread => Ok(Kind::Thread { thread }),
                Some(process) if process != 0 => Ok(Kind::Process { process }),
                _ => Ok(Kind::EndedProcess),
            },
            None => Ok(Kind::EndedProcess),
        }
    }
}

/// The job's number for a process, which may have ended and not been collected yet.
fn number_in_job(pid: Pid, view: &View<'_>) -> io::Result<Option<u32>> {
    if let Some(number) = view.job.number_of(pid) {
        return Ok(Some(number));
    }
    let namespace = |pid: Pid| std::fs::read_link(format!("/proc/{pid}/ns/pid"));
    let status = match std::fs::read_to_string(format!("/proc/{pid}/status")) {
        Ok(status) => status,
        // It was collected since we saw it.
        Err(error) if is_gone(&error) => return Ok(Some(0)),
        Err(error) => return Err(error),
    };
    // Our number, then the job's. An ended process shows no namespace any more.
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    let number = numbers.split_whitespace().nth(1).and_then(|number| number.parse().ok());
    let is_elsewhere = namespace(pid).is_ok_and(|own| namespace(view.job.init).is_ok_and(|job| own != job));
    Ok(number.filter(|_| !is_elsewhere))
}
