//! Grows the file system in an image, so that a power failure at any moment leaves it consistent.
//!
//! The kernel grows a mounted ext4 through its journal. resize2fs(8) has no such protection for an unmounted one, so
//! it works on a copy. Neither changes an inode's number or the number of inodes in a block group.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use sys::fs::loop_device::LoopDevice;

use super::disk::DiskUsage;
use super::reservation;

/// The search path for e2fsprogs and util-linux.
pub(crate) const PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";
/// How long the kernel may take to detach an unused loop device.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Excludes other openers of an image until the file is dropped, and removes the leftover of an interrupted
/// [`grow_copy`].
pub(crate) fn lock(path: &Path) -> io::Result<File> {
    loop {
        let file = File::options().read(true).write(true).open(path)?;
        file.lock()?;
        // The previous holder may have replaced the image.
        if file.metadata()?.ino() == path.metadata()?.ino() {
            let _ = fs::remove_file(copy_of(path));
            return Ok(file);
        }
    }
}

/// Whether the kernel lets this process grow a mounted file system. Containers often lack the capability.
pub(crate) fn may_grow_mounted() -> bool {
    // linux/capability.h
    const CAP_SYS_RESOURCE: u64 = 1 << 24;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    effective.is_none_or(|set| set & CAP_SYS_RESOURCE != 0)
}

/// Grows the mounted file system on `device` to the length of its image at `path`.
pub(crate) fn grow_mounted(device: &Path, path: &Path) -> io::Result<()> {
    // resize2fs looks for the device in its mount table, which lists neither the daemon's mount nor a job's.
    const SCRIPT: &str = r#"losetup --set-capacity "$0"; mount -n -t ext4 "$0" "$1"; resize2fs "$0"; sync -f "$1""#;
    run(Command::new("unshare").args(["--mount", "sh", "-ec", SCRIPT]).arg(device).arg(path.parent().unwrap_or(path)))
}

/// Replaces the image at `path` with a copy whose file system fills it. The caller holds the [`lock`], and has mounted
/// the image once, which replays its journal.
pub(crate) fn grow_copy(path: &Path) -> io::Result<()> {
    let (found, deadline) = (path.metadata()?, Instant::now() + DETACH_TIMEOUT);
    while LoopDevice::find(path.file_name().unwrap_or_default(), (found.dev(), found.ino()))?.is_some() {
        if Instant::now() > deadline {
            let cause = "it is in use, and the daemon lacks CAP_SYS_RESOURCE, which growing a mounted volume needs";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, cause));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let (disk, copy) = (DiskUsage::of(path)?, copy_of(path));
    if disk.lacks(found.blocks() * 512 + disk.margin_bytes()) {
        return Err(rustix::io::Errno::NOSPC.into());
    }
    let replace = || {
        reservation::create(&copy)?;
        run(Command::new("cp").args(["--reflink=auto", "--sparse=always", "--"]).arg(path).arg(&copy))?;
        run(Command::new("resize2fs").arg("-f").arg(&copy))?;
        File::open(&copy)?.sync_all()?;
        fs::rename(&copy, path)?;
        host::durable::sync_entry(path)
    };
    replace().inspect_err(|_| drop(fs::remove_file(&copy)))
}

fn copy_of(path: &Path) -> PathBuf {
    path.with_extension("grown")
}

fn run(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().display().to_string();
    let output = command.env("PATH", PATH).stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::other(format!("can't run {program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    // resize2fs prints its version first.
    let lines = Vec::from_iter(errors.lines().filter(|line| !line.is_empty() && !line.starts_with("resize2fs 1.")));
    Err(io::Error::other(format!("{} ({})", lines.join(" "), output.status)))
}
