//! Reports the file that a job is about to change with truncate(2). The kernel reports that call only together with every write.

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use sys::libc;
use sys::process::seccomp::{self, Notification};

const PAGE_BYTES: usize = 4096;

/// The file's path in the caller's mount namespace; `None` if the call is going to fail.
pub(super) fn file_of(call: &Notification) -> Option<PathBuf> {
    // The page after the string may be unmapped.
    let (address, mut bytes) = (call.args[0], [0; PAGE_BYTES]);
    let (first, second) = bytes.split_at_mut(PAGE_BYTES - address as usize % PAGE_BYTES);
    seccomp::read_memory(call.thread, address, first).ok()?;
    if !first.contains(&0) {
        seccomp::read_memory(call.thread, address + first.len() as u64, second).ok()?;
    }
    let path = Path::new(OsStr::from_bytes(CStr::from_bytes_until_nul(&bytes).ok()?.to_bytes()));
    let (start, rest) = path.strip_prefix("/").map_or(("cwd", path), |rest| ("root", rest));
    let path = Path::new(&format!("/proc/{}/{start}", call.thread)).join(rest);
    let file = File::options().read(true).custom_flags(libc::O_PATH).open(path).ok()?;
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
        .ok()
        .filter(|_| file.metadata().is_ok_and(|it| it.is_file()))
}
