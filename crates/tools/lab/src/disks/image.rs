//! Sparse images with an ext4 file system.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use rustix::fs::{SeekFrom, seek};
use sys::fs::loop_device::LoopDevice;

/// The size of a disk. An image takes only the space of what was written to it.
const SIZE_BYTES: u64 = 32 << 30;
/// A new sparse file reads as zeros, so neither inode tables nor the journal need to be written.
const FORMAT_OPTIONS: &str = "-q -F -t ext4 -b 4096 -m 0 -J size=128 -O sparse_super2,^resize_inode \
                              -E num_backup_sb=0,lazy_itable_init=1,lazy_journal_init=1,nodiscard";
/// The host's page cache plays the storage medium. It survives a node's power cut, so flushes need not reach the host's
/// disk.
const MOUNT_OPTIONS: &[u8] = b"nobarrier,noinit_itable,no_prefetch_block_bitmaps";

/// Creates an image with an empty file system.
pub(super) fn format(image: &Path) -> anyhow::Result<()> {
    create(image)?;
    let output = Command::new("mke2fs").args(FORMAT_OPTIONS.split_whitespace()).arg(image).output();
    let output = output.context("can't run mke2fs; install it (Debian: apt-get install e2fsprogs)")?;
    if !output.status.success() {
        bail!("mke2fs failed on {}: {}", image.display(), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Copies an image and keeps its holes.
pub(super) fn copy(source: &Path, target: &Path) -> anyhow::Result<()> {
    let (mut from, mut to) = (File::open(source)?, create(target)?);
    let mut end = 0;
    loop {
        let start = match seek(&from, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => return Ok(()),
            found => found?,
        };
        end = seek(&from, SeekFrom::Hole(start))?;
        from.seek(io::SeekFrom::Start(start))?;
        to.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut (&from).take(end - start), &mut to)
            .with_context(|| format!("can't write {}", target.display()))?;
    }
}

/// Returns a detached mount of an image. Its loop device is released with the last mount.
pub(super) fn mount(image: &Path) -> anyhow::Result<OwnedFd> {
    let file = File::options().read(true).write(true).open(image)?;
    let device = LoopDevice::attach(file.as_fd()).context("can't get a loop device")?;
    sys::namespaces::mounts::make("ext4", device.path().as_os_str().as_bytes(), MOUNT_OPTIONS)
        .with_context(|| format!("can't mount {}", image.display()))
}

/// A path to the top directory of a mount.
pub(super) fn path_of(mount: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", mount.as_raw_fd()).into()
}

fn create(image: &Path) -> anyhow::Result<File> {
    let file = File::create_new(image).and_then(|file| file.set_len(SIZE_BYTES).map(|()| file));
    file.with_context(|| format!("can't create {}", image.display()))
}
