//! This process's mounts, from `/proc/self/mountinfo`. Reading it touches no mounted file system.

use std::io;
use std::path::PathBuf;

use sys::mountinfo::{self, Line};

/// File systems on which any call can block until a server responds.
const REMOTE: [&str; 10] = ["9p", "afs", "autofs", "ceph", "cifs", "fuse", "lustre", "nfs", "nfs4", "smb3"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The mount ID, the parent's, the device and the mounted directory.
    identity: (u32, u32, (u32, u32), Vec<u8>),
    pub point: Vec<u8>,
}

/// The mount points of network and FUSE file systems.
///
/// # Errors
/// When /proc can't be read.
pub fn remote_mounts() -> io::Result<Vec<PathBuf>> {
    let is_remote = |line: &&Line| line.kind.split('.').next().is_some_and(|kind| REMOTE.contains(&kind));
    Ok(mountinfo::read("self")?.iter().filter(is_remote).map(|line| line.path().to_owned()).collect())
}

pub(crate) fn read() -> io::Result<Vec<Mount>> {
    let mount = |line: Line| Mount { identity: (line.id, line.parent, line.device, line.root), point: line.place };
    Ok(mountinfo::read("self")?.into_iter().map(mount).collect())
}
