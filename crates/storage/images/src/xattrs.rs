//! The extended attributes that belong to an image. No function follows a symbolic link in the last component.

use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr};
use rustix::io::Errno;

const USUAL_BYTES: usize = 256;
/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX`.
const MAX_BYTES: usize = 64 << 10;

/// Names and values.
pub(crate) type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// The attributes of a file, sorted by name.
pub(crate) fn read(path: &Path) -> io::Result<Xattrs> {
    let mut xattrs = Xattrs::new();
    for name in names(path)? {
        let value = fetch(|buffer| lgetxattr(path, &name[..], buffer))?;
        xattrs.push((name, value));
    }
    xattrs.sort();
    Ok(xattrs)
}

/// Adds attributes. Like Docker, it skips those that the file system or the type of file doesn't support.
pub(crate) fn add(path: &Path, xattrs: &Xattrs) -> io::Result<()> {
    for (name, value) in xattrs.iter().filter(|(name, _)| belongs_to_image(name)) {
        match lsetxattr(path, &name[..], value, XattrFlags::empty()) {
            Err(Errno::NOTSUP) => {}
            Err(Errno::PERM) if name.starts_with(b"user.") => {}
            result => result?,
        }
    }
    Ok(())
}

pub(crate) fn clear(path: &Path) -> io::Result<()> {
    names(path)?.iter().try_for_each(|name| Ok(lremovexattr(path, &name[..])?))
}

fn names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let list = match fetch(|buffer| llistxattr(path, buffer)) {
        Err(Errno::NOTSUP) => Vec::new(),
        list => list?,
    };
    Ok(list.split(|&byte| byte == 0).filter(|name| belongs_to_image(name)).map(Vec::from).collect())
}

/// Calls `get` with a small buffer, and if necessary with the largest.
fn fetch(get: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Vec<u8>> {
    let with_size = |size| {
        let mut buffer = vec![0; size];
        let length = get(&mut buffer)?;
        buffer.truncate(length);
        Ok(buffer)
    };
    match with_size(USUAL_BYTES) {
        Err(Errno::RANGE) => with_size(MAX_BYTES),
        result => result,
    }
}

/// overlayfs would obey its own attributes, and labels belong to the host.
fn belongs_to_image(name: &[u8]) -> bool {
    !name.starts_with(b"trusted.overlay.") && !matches!(name, b"" | b"security.selinux" | b"system.nfs4_acl")
}
