//! Triggers on the files of pressure stall information, in `/proc/pressure` and in cgroups.
//!
//! A program sets a trigger by writing to its open file. Without the trigger, that file is always ready.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use checkpoint_model::obstacles::cause::Cause;
use sys::file_internals::{self, PressureTrigger};
use sys::{fd, libc};

use super::unreadable;
use crate::scan::ScannedFile;

/// The text that sets the trigger of a file, if it has one.
pub(super) fn trigger(seen: &ScannedFile) -> io::Result<Result<Option<String>, Cause>> {
    let is_of_cgroup = seen.link.ends_with(b".pressure") && !seen.link.ends_with(b"/cgroup.pressure");
    if !is_of_cgroup && !seen.link.starts_with(b"/proc/pressure/") {
        return Ok(Ok(None));
    }
    let file = seen.file()?.as_fd();
    let system = if is_of_cgroup { libc::CGROUP2_SUPER_MAGIC } else { libc::PROC_SUPER_MAGIC };
    if fd::file_system(file)? != system || fd::status_flags(file)? & libc::O_ACCMODE == libc::O_RDONLY {
        return Ok(Ok(None));
    }
    let text = |PressureTrigger { is_full, threshold, window }| {
        format!("{} {} {}", if is_full { "full" } else { "some" }, threshold.as_micros(), window.as_micros())
    };
    let trigger = file_internals::pressure_trigger(file, is_of_cgroup);
    Ok(trigger.map(|trigger| trigger.map(text)).map_err(unreadable("a pressure trigger")))
}

/// Sets a trigger. The kernel ignores the last byte that is written.
pub(super) fn set(file: BorrowedFd<'_>, trigger: &str) -> io::Result<()> {
    fd::write(file, format!("{trigger}\n").as_bytes()).map(drop)
}
