//! Disk space that a state directory sets aside, so that jobs can be stopped, removed and moved when its disk is full.
//!
//! The reserve is released in small parts, and only when a write has failed, because the program that has filled the
//! disk may take whatever becomes free. All functions block.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

/// The reserve's name in the state directory.
const FILE: &str = "migd.reserve";
const SIZE_BYTES: u64 = 12 << 20;
/// The size on tmpfs, where the reserve takes memory.
const SIZE_IN_MEMORY_BYTES: u64 = 1 << 20;
/// How much is released beyond the size of a write, for the file system's metadata.
const EXTRA_BYTES: u64 = 32 << 10;
/// How deep files lie in the state directory: `jobs/ID/FILE`.
const DEPTH: usize = 3;
const RETRIES: usize = 3;

/// Creates or refills the reserve of a state directory, unless that would take more than half of the free space.
///
/// # Errors
/// As fallocate(2).
pub fn fill(state: &Path) -> io::Result<()> {
    let (path, (size, free)) = (state.join(FILE), size_and_free(state)?);
    let held = path.metadata().map_or(0, |found| found.len());
    let open = || File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
    if held > size {
        // The directory was copied to a smaller disk.
        open()?.set_len(size)?;
    } else if held < size && size - held <= free / 2 {
        fallocate(open()?, FallocateFlags::empty(), 0, size)?;
    }
    Ok(())
}

/// Allocates the holes of a database file in a state directory, and some space past its end, so that writes to it
/// succeed on a full disk.
///
/// # Errors
/// As open(2) and fallocate(2).
pub fn preallocate(path: &Path) -> io::Result<()> {
    let found = path.metadata()?;
    let wanted = found.len() + size_and_free(path)?.0 / 6;
    match wanted.saturating_sub(found.blocks() * 512) {
        0 => Ok(()),
        missing => {
            let file = File::options().write(true).open(path)?;
            retry(path, missing, &|| Ok(fallocate(&file, FallocateFlags::KEEP_SIZE, 0, wanted)?))
        }
    }
}

/// Calls `write`, which needs `bytes` for `path`. If the disk is full and `path` is in a state directory, releases that
/// much of its reserve and calls `write` again.
///
/// # Errors
/// The last error of `write`.
pub fn retry(path: &Path, bytes: u64, write: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    for _ in 0..RETRIES {
        match write() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull && release(path, bytes).is_some() => {}
            result => return result,
        }
    }
    write()
}

fn release(path: &Path, bytes: u64) -> Option<()> {
    let mut options = File::options();
    options.write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = path.ancestors().skip(1).take(DEPTH).find_map(|above| options.open(above.join(FILE)).ok())?;
    file.lock().ok()?;
    let held = file.metadata().ok().filter(|found| found.nlink() == 1 && found.len() > bytes)?.len();
    file.set_len(held.saturating_sub(bytes + EXTRA_BYTES)).ok()?;
    // ext4 reuses blocks only after the transaction that has freed them.
    file.sync_all().ok()
}

/// The size of a full reserve on the file system of `path`, and the free bytes there.
fn size_and_free(path: &Path) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::statfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize.unsigned_abs());
    let size = if disk.f_type == libc::TMPFS_MAGIC { SIZE_IN_MEMORY_BYTES } else { SIZE_BYTES };
    Ok((size.min(bytes(disk.f_blocks) / 32), bytes(disk.f_bavail)))
}
