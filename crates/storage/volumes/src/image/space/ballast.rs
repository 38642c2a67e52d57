//! Disk space that is held for the writes that volumes have accepted when their disk fills up.
//!
//! The file has no name, so its space becomes free when the guard exits and can no longer release it.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{FallocateFlags, Mode, OFlags};

#[derive(Debug, Default)]
pub(super) struct Ballast(Option<File>);

impl Ballast {
    pub fn bytes(&self) -> u64 {
        self.0.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |found| found.len())
    }

    /// Grows to `bytes`, on the disk of `directory`.
    pub fn grow(&mut self, directory: &Path, bytes: u64) -> io::Result<()> {
        let held = self.bytes();
        if bytes <= held {
            return Ok(());
        }
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = match self.0.take() {
            Some(file) => file,
            None => rustix::fs::open(directory, flags, Mode::empty())?.into(),
        };
        Ok(rustix::fs::fallocate(self.0.insert(file), FallocateFlags::empty(), held, bytes - held)?)
    }

    /// Frees up to `bytes`.
    pub fn release(&self, bytes: u64) -> io::Result<()> {
        let held = self.bytes();
        let Some(file) = self.0.as_ref().filter(|_| bytes.min(held) > 0) else { return Ok(()) };
        file.set_len(held.saturating_sub(bytes))?;
        // ext4 reuses blocks only after the transaction that has freed them.
        file.sync_all()
    }
}
