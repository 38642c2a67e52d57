//! Whether space that is allocated for an image stays its own, so that writing to it succeeds on a full disk.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{FallocateFlags, IFlags};
use rustix::io::Errno;
use sys::fs::flags;

const PROBE_BYTES: u64 = 64 << 10;

/// Creates an empty file for an image. Btrfs overwrites it in place, instead of needing new space for each write.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    // linux/magic.h
    const BTRFS_MAGIC: i64 = 0x9123_683e;
    let file = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?;
    if rustix::fs::fstatfs(&file)?.f_type == BTRFS_MAGIC {
        let compression = IFlags::COMPRESSED.bits() | NO_COMPRESSION;
        flags::set(file.as_fd(), flags::get(file.as_fd())? & !compression | IFlags::NOCOW.bits())?;
    }
    Ok(file)
}

/// `FS_NOCOMP_FL`. Btrfs refuses it together with `FS_NOCOW_FL`.
const NO_COMPRESSION: u32 = 0x400;

/// Fails if the file system of `directory` can't allocate space ahead. ZFS accepts the request, but allocates nothing.
pub(crate) fn require(directory: &Path) -> io::Result<()> {
    let probe = tempfile::tempfile_in(directory)?;
    let reserves = match rustix::fs::fallocate(&probe, FallocateFlags::KEEP_SIZE, 0, PROBE_BYTES) {
        Ok(()) => probe.metadata()?.blocks() * 512 >= PROBE_BYTES,
        Err(error) => error != Errno::OPNOTSUPP,
    };
    if reserves {
        return Ok(());
    }
    let cause = "this file system can't reserve space, so a managed volume or a container would lose writes if it filled up; \
                 mount ext4, XFS or Btrfs there, or set unreserved-volumes = true in that node's migd.toml";
    Err(io::Error::new(io::ErrorKind::Unsupported, cause))
}
