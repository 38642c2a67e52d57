//! The work directory of one mount of a container's root.
//!
//! Each mount has its own, because a migration still copies the source's after the target has mounted the root.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

#[derive(Debug)]
pub struct WorkDirectory {
    pub own: File,
    name: String,
    parent: File,
}

impl WorkDirectory {
    pub(crate) fn create_in(parent: &Path) -> io::Result<WorkDirectory> {
        let numbers = fs::read_dir(parent)?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u64>().ok());
        let name = numbers.max().unwrap_or(0).wrapping_add(1).to_string();
        fs::create_dir(parent.join(&name))?;
        Ok(WorkDirectory { own: File::open(parent.join(&name))?, name, parent: File::open(parent)? })
    }

    /// Removes the work directories of earlier mounts. The next mount removes any that stays.
    pub fn remove_others(&self) {
        let entries =
            fs::read_dir(format!("/proc/self/fd/{}", self.parent.as_raw_fd())).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_name() != *self.name) {
            if let Err(error) = fs::remove_dir_all(entry.path()) {
                tracing::debug!(%error, "can't remove a former work directory of the container's root");
            }
        }
    }
}
