//! Detects `O_DIRECT` I/O, which bypasses dirty page tracking.
//!
//! The kernel pins a read buffer before the device writes to it. If a pre-copy round write-protects and copies the page
//! in between, the device's write causes no fault, and the target keeps stale data. A read that begins after the
//! protection dirties its buffer as usual. So a round waits for the reads in progress before it copies the pages that it
//! has protected. Any stop of the process, such as the freeze, waits for them too.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use sys::{Pid, libc};

pub(crate) const O_DIRECT: u32 = libc::O_DIRECT.cast_unsigned();
pub(crate) const O_NOATIME: u32 = libc::O_NOATIME.cast_unsigned();

/// A file that a process has open.
#[derive(Debug)]
pub(crate) struct OpenFile {
    /// Its link in `/proc/PID/fd`.
    pub link: PathBuf,
    pub flags: u32,
    pub inode: u64,
}

/// Whether the process has a file open with `O_DIRECT`; false if it has exited.
pub(crate) fn is_used_by(pid: Pid) -> bool {
    open_files(pid).iter().any(|file| file.flags & O_DIRECT != 0)
}

/// Whether the process may have begun a direct read. The file of such a read is either still open, or the read has been
/// counted; hence the order of the checks.
pub(crate) fn may_have_read(pid: Pid) -> bool {
    is_used_by(pid) || !fs::read_to_string(format!("/proc/{pid}/io")).is_ok_and(|io| io.contains("\nread_bytes: 0\n"))
}

/// The files that the process has open.
pub(crate) fn open_files(pid: Pid) -> Vec<OpenFile> {
    let directory = format!("/proc/{pid}");
    let Ok(descriptors) = fs::read_dir(format!("{directory}/fd")) else { return Vec::new() };
    // Skip sockets and pipes: there may be thousands, and on a pipe O_DIRECT only selects packet mode.
    let is_file =
        |entry: &fs::DirEntry| fs::read_link(entry.path()).is_ok_and(|to| to.as_os_str().as_bytes().starts_with(b"/"));
    let describe = |entry: fs::DirEntry| {
        let text = fs::read_to_string(Path::new(&directory).join("fdinfo").join(entry.file_name())).ok()?;
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let flags = u32::from_str_radix(field("flags:")?, 8).ok()?;
        Some(OpenFile { link: entry.path(), flags, inode: field("ino:")?.parse().ok()? })
    };
    descriptors.flatten().filter(is_file).filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::OpenOptionsExt;

    #[test]
    fn detects_o_direct_files() {
        let own = Pid::from_raw(i32::try_from(std::process::id()).unwrap());
        assert!(!is_used_by(own));
        let program = std::env::current_exe().unwrap();
        let file = fs::OpenOptions::new().read(true).custom_flags(O_DIRECT as i32).open(program).unwrap();
        assert!(is_used_by(own));
        drop(file);
        assert!(!is_used_by(own));
    }
}
