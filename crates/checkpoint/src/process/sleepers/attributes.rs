//! The attributes of a sleeping thread that other threads can change.

use std::cmp::Ordering;
use std::io;

use sys::Pid;
use sys::fd::{self, Compare};
use sys::proc::StatusFile;
use sys::process::SchedulingAttributes;

/// The lines of `status` that change by a write to `comm`, a blocked signal, `SECCOMP_FILTER_FLAG_TSYNC` and
/// sched_setaffinity(2), in the kernel's order.
const LINES: [&str; 5] = ["Name:", "SigPnd:", "NoNewPrivs:", "Seccomp_filters:", "Cpus_allowed:"];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attributes {
    lines: String,
    scheduling: SchedulingAttributes,
    io_priority: i32,
    /// The main thread may call `unshare(CLONE_FS)`.
    shares_directories: bool,
}

impl Attributes {
    /// Reads a thread's attributes, and whether it is in an interruptible sleep.
    pub fn read(status: &StatusFile, thread: Pid, main_thread: Pid) -> io::Result<(Attributes, bool)> {
        let mut buffer = [0; 4096];
        let text = std::str::from_utf8(status.read_text(&mut buffer)?).map_err(io::Error::other)?;
        let mut rest = text.split_inclusive('\n');
        let lines = LINES.iter().map(|key| rest.find(|line| line.starts_with(key))).collect::<Option<String>>();
        let attributes = Attributes {
            lines: lines.ok_or(io::ErrorKind::InvalidData)?,
            scheduling: sys::process::scheduling(thread)?,
            io_priority: sys::process::io_priority(thread)?,
            shares_directories: fd::kcmp(Compare::Directories, (main_thread, 0), (thread, 0))? == Ordering::Equal,
        };
        Ok((attributes, text.lines().any(|line| line.starts_with("State:\tS"))))
    }
}
