//! The attributes of a sleeping thread that other threads can change.

use std::cmp::Ordering;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use sys::Pid;
use sys::fd::{self, Compare};
use sys::proc::{Proc, StatusFile, Task};
use sys::process::SchedulingAttributes;

use crate::process::dump::StatusFiles;

/// The lines of `status` that change by a write to `comm`, a blocked signal, `SECCOMP_FILTER_FLAG_TSYNC` and
/// sched_setaffinity(2), in the kernel's order.
const LINES: [&str; 5] = ["Name:", "SigPnd:", "NoNewPrivs:", "Seccomp_filters:", "Cpus_allowed:"];

/// A thread's open files in /proc.
pub(super) struct AttributeFiles {
    status: StatusFile,
    timer_slack: File,
}

impl AttributeFiles {
    pub fn open(proc: &Proc, process: u32, thread: u32) -> io::Result<AttributeFiles> {
        // The directories in `task` lack this file.
        let timer_slack = File::open(proc.path(Task::Process(thread), "timerslack_ns"))?;
        Ok(AttributeFiles { status: StatusFiles::open_one(proc, process, thread)?, timer_slack })
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attributes {
    lines: String,
    scheduling: SchedulingAttributes,
    io_priority: i32,
    /// In decimal.
    timer_slack: [u8; 24],
    /// The main thread may call `unshare(CLONE_FS)`.
    shares_directories: bool,
}

impl Attributes {
    /// Reads a thread's attributes, and whether it is in an interruptible sleep.
    pub fn read(files: &AttributeFiles, thread: Pid, main_thread: Pid) -> io::Result<(Attributes, bool)> {
        let (mut buffer, mut timer_slack) = ([0; 4096], [0; 24]);
        files.timer_slack.read_at(&mut timer_slack, 0)?;
        let text = std::str::from_utf8(files.status.read_text(&mut buffer)?).map_err(io::Error::other)?;
        let mut rest = text.split_inclusive('\n');
        let lines = LINES.iter().map(|key| rest.find(|line| line.starts_with(key))).collect::<Option<String>>();
        let attributes = Attributes {
            lines: lines.ok_or(io::ErrorKind::InvalidData)?,
            scheduling: sys::process::scheduling(thread)?,
            io_priority: sys::process::io_priority(thread)?,
            timer_slack,
            shares_directories: fd::kcmp(Compare::Directories, (main_thread, 0), (thread, 0))? == Ordering::Equal,
        };
        Ok((attributes, text.lines().any(|line| line.starts_with("State:\tS"))))
    }
}
