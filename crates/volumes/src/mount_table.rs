//! This process's mounts, from `/proc/self/mountinfo`. Reading it touches no mounted file system.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// File systems on which any call can block until a server responds.
const REMOTE: [&str; 10] = ["9p", "afs", "autofs", "ceph", "cifs", "fuse", "lustre", "nfs", "nfs4", "smb3"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The mount ID, the parent's, the device and the mounted directory.
    identity: Vec<Vec<u8>>,
    pub point: Vec<u8>,
    is_remote: bool,
}

/// The mount points of network and FUSE file systems.
///
/// # Errors
/// When /proc can't be read.
pub fn remote_mounts() -> io::Result<Vec<PathBuf>> {
    Ok(read()?
        .into_iter()
        .filter(|mount| mount.is_remote)
        .map(|mount| OsString::from_vec(mount.point).into())
        .collect())
}

pub(crate) fn read() -> io::Result<Vec<Mount>> {
    Ok(std::fs::read("/proc/self/mountinfo")?.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// Parses a line such as `36 35 0:52 / /mnt rw shared:1 - fuse.sshfs host:/ rw`.
fn parse(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let identity = fields.by_ref().take(4).map(<[u8]>::to_vec).collect();
    let point = unescape(fields.next()?);
    let kind = fields.skip_while(|field| *field != b"-").nth(1)?.split(|byte| *byte == b'.').next()?;
    Some(Mount { identity, point, is_remote: REMOTE.iter().any(|remote| remote.as_bytes() == kind) })
}

/// mountinfo writes a space, a tab, a newline and a backslash in octal.
fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = text {
        let octal = rest.get(..3).and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        let (byte, length) = octal.filter(|_| *first == b'\\').map_or((*first, 1), |byte| (byte, 4));
        bytes.push(byte);
        text = &text[length..];
    }
    bytes
}
