//! Detects that a tmpfs file has been changed through a descriptor, mapped or opened, by any process.
//!
//! The modification time can't show the former, because write faults update it too, and inotify doesn't report writes
//! to a memfd. But write(2), truncate(2), fallocate(2) and `MADV_REMOVE` remove a file's capabilities, and write faults
//! don't. The file is therefore given an empty set of them, which grants nothing. mmap(2) and shmat(2) update the
//! access time, unless the descriptor or its mount prevents that; so inotify reports new descriptors.

use std::fs::{File, Metadata};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{io, thread};

use sys::fd;
use sys::fs::opens::{OpenWatch, OpenWatcher};
use sys::memory::memfd::{self, SharedMapping};

use crate::PAGE;

/// File times may lag behind the clock by one timer tick, which is at most 10 ms.
const TIME_GRANULARITY: Duration = Duration::from_millis(20);

/// The state of a file that no process has changed, mapped or opened. Dropping it removes the capabilities.
#[derive(Debug)]
pub(super) struct Tripwire {
    file: File,
    accessed: SystemTime,
    opens: OpenWatch,
    /// Device and inode, as `/proc/PID/maps` shows them.
    identity: ((u32, u32), u64),
}

impl Tripwire {
    /// Starts watching a file, after any write that is in progress. `file` must have `O_NOATIME` if it is read.
    ///
    /// # Errors
    /// The file has capabilities of its own, or its file system lacks them or access times.
    pub fn set(file: &File, opens: &OpenWatcher) -> io::Result<Tripwire> {
        let opens = opens.watch(file.as_fd())?;
        let metadata = file.metadata()?;
        let (file, accessed) = (file.try_clone()?, metadata.accessed()?);
        let age = accessed.elapsed().map_err(io::Error::other)?;
        if !memfd::has_access_times(&file)? {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // From here on, an access yields a different time.
        thread::sleep(TIME_GRANULARITY.saturating_sub(age));
        // This also updates the change time, so that the next access counts under `relatime`.
        memfd::set_empty_capabilities(&file)?;
        Ok(Tripwire { file, accessed, opens, identity: (fd::device_numbers(metadata.dev()), metadata.ino()) })
    }

    /// Whether the file hasn't been changed through a descriptor, mapped, opened or read since.
    pub fn is_intact(&self) -> bool {
        memfd::has_empty_capabilities(&self.file)
            && self.file.metadata().is_ok_and(|now| self.may_be(&now))
            && self.opens.is_quiet()
    }

    /// Device and inode. System V segments of different IPC namespaces may have the same ones.
    pub fn identity(&self) -> ((u32, u32), u64) {
        self.identity
    }

    /// Whether a file with the same identity may be this one, provided that the tripwire is intact.
    pub fn may_be(&self, other: &Metadata) -> bool {
        other.accessed().is_ok_and(|accessed| accessed == self.accessed)
    }
}

impl Drop for Tripwire {
    fn drop(&mut self) {
        if memfd::has_empty_capabilities(&self.file) {
            // This fails only if a write has just removed them.
            let _ = memfd::remove_capabilities(&self.file);
        }
    }
}

/// Whether the kernel behaves as the module describes. Probed once.
pub(super) fn works() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| probe().unwrap_or(false))
}

fn probe() -> io::Result<bool> {
    let operations: [fn(&File) -> io::Result<()>; 5] = [
        |file| file.set_len(2 * PAGE),
        |file| file.write_all_at(&[1], 0),
        |file| memfd::punch_hole(file, 0, PAGE),
        |file| SharedMapping::new(file, PAGE).map(drop),
        |file| File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map(drop),
    ];
    let (file, opens) = (memfd::create(c"probe")?, OpenWatcher::new()?);
    file.set_times(std::fs::FileTimes::new().set_accessed(UNIX_EPOCH))?;
    for operation in operations {
        let tripwire = Tripwire::set(&file, &opens)?;
        let was_intact = tripwire.is_intact();
        operation(&file)?;
        if !was_intact || tripwire.is_intact() {
            return Ok(false);
        }
    }
    Ok(true)
}
