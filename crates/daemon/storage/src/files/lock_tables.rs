//! Finds the files whose device and inode number a job has written into a table of its own locks, as Samba does.
//!
//! The processes that share such a table lock parts of it. A lock on a whole file is no sign: most databases have one.
//! All functions block.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use rustix::process::{Flock, FlockType};

use super::job_root::JobRoot;

/// How much of a table is read. One record of a file that the job holds suffices.
const BYTES_MAX: u64 = 4 << 20;

/// The tables of one job. They are remembered, because it may hold none of their locks in the pause.
#[derive(Debug, Default)]
pub struct LockTables(BTreeSet<PathBuf>);

impl LockTables {
    /// Adds a file if a part of it is locked.
    pub fn examine(&mut self, path: &Path, file: &File) {
        let lock = rustix::process::fcntl_getlk(file, &Flock::from(FlockType::WriteLock));
        self.0.extend(lock.ok().flatten().filter(|lock| lock.length != 0).map(|_| path.to_owned()));
    }

    /// Returns a test of whether a table has a device and an inode number side by side.
    pub fn search(&self, root: &JobRoot) -> impl FnMut(u64, u64) -> bool {
        let mut by_device = HashMap::<u64, HashSet<u64>>::new();
        move |device, inode| by_device.entry(device).or_insert_with(|| self.neighbors(root, device)).contains(&inode)
    }

    /// The 64-bit words before and after each occurrence of this one.
    fn neighbors(&self, root: &JobRoot, word: u64) -> HashSet<u64> {
        let mut found = HashSet::new();
        for table in self.0.iter().filter_map(|path| root.pin(path)?.open()) {
            let mut bytes = Vec::new();
            // The bytes before an error still count.
            let _ = table.take(BYTES_MAX).read_to_end(&mut bytes);
            for at in memchr::memmem::find_iter(&bytes, &word.to_ne_bytes()) {
                let beside = [bytes[..at].last_chunk(), bytes[at + size_of::<u64>()..].first_chunk()];
                found.extend(beside.into_iter().flatten().copied().map(u64::from_ne_bytes));
            }
        }
        found
    }
}
