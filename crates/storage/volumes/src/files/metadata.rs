//! Owner, mode, times, extended attributes and flags of a file.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::content::Digest;
use super::flags;
use super::status::{FileKind, Status, Time};
use super::tree::{ATTRIBUTE_MAX, DirHandle, FILE_MARK, MARK, proc_path};

/// Not copied: SELinux labels files according to each node's own policy.
pub(crate) const LABEL: &[u8] = b"security.selinux";
/// Enough for most lists and values of extended attributes.
const USUAL_BYTES: usize = 256;

type Attributes = Vec<(ByteBuf, ByteBuf)>;

/// A file's owner, mode, timestamps, extended attributes and flags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    mode: u32,
    uid: u32,
    gid: u32,
    accessed: Time,
    modified: Time,
    /// Extended attributes, with ACLs and capabilities among them.
    attributes: Attributes,
    /// See [`Metadata::with_flags`]. Release 0.5 lacks them.
    #[serde(default, skip_serializing_if = "is_zero")]
    flags: u32,
}

fn is_zero(flags: &u32) -> bool {
    *flags == 0
}

/// A file whose metadata is read or set.
pub(crate) enum Handle<'a> {
    Open(&'a File),
    /// The /proc link of an `O_PATH` fd. It refers to the file itself, even if that is a symbolic link.
    Path(PathBuf),
}

/// Calls `work` with a handle of any kind of file, without opening it.
pub(crate) fn with_path<T>(
    folder: &DirHandle,
    path: &[u8],
    work: impl FnOnce(&Handle<'_>) -> io::Result<T>,
) -> io::Result<T> {
    let pinned = folder.open_beneath(path, OFlags::PATH, 0)?;
    work(&Handle::Path(proc_path(&pinned)))
}

impl Metadata {
    pub fn read(file: &Handle<'_>, status: &Status) -> io::Result<Metadata> {
        let Status { mode, uid, gid, accessed, modified, .. } = *status;
        Ok(Metadata { mode, uid, gid, accessed, modified, attributes: file.attributes()?, flags: 0 })
    }

    /// Adds the flags of chattr(1) that a regular file or a directory has.
    pub fn with_flags(self, file: &File) -> io::Result<Metadata> {
        Ok(Metadata { flags: flags::read(file)?, ..self })
    }

    /// Drops overlayfs's reference to the lower file that this one was copied from. It is valid on one node only, where
    /// it would give the file another inode number than on the others.
    pub fn forget_overlay_origin(&mut self) {
        self.attributes.retain(|(name, _)| name[..] != *b"trusted.overlay.origin");
    }

    /// The size of the extended attributes.
    pub fn attribute_bytes(&self) -> usize {
        self.attributes.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Hashes the metadata except the atime, since reading a file is not a change.
    pub fn digest(&self) -> Digest {
        let Metadata { mode, uid, gid, accessed: _, modified, attributes, flags } = self;
        let mut bytes = rmp_serde::to_vec(&(mode, uid, gid, modified, attributes)).expect("it is plain data");
        // Without flags, it is the digest that release 0.5 computes.
        bytes.extend(flags.to_le_bytes().into_iter().filter(|_| *flags != 0));
        Digest::of(&bytes)
    }

    /// Applies the metadata and the flags to a regular file or a directory, whatever flags it has.
    pub fn apply_with_flags(&self, file: &File, kind: FileKind) -> io::Result<()> {
        flags::set_after(file, self.flags, || self.apply(&Handle::Open(file), kind))
    }

    /// Applies the metadata without the flags. Order matters: chown(2) clears set-user-ID bits and capabilities.
    pub fn apply(&self, file: &Handle<'_>, kind: FileKind) -> io::Result<()> {
        let (uid, gid) = (Some(Uid::from_raw_unchecked(self.uid)), Some(Gid::from_raw_unchecked(self.gid)));
        let mode = Mode::from_raw_mode(self.mode);
        let times = Timestamps { last_access: self.accessed.timespec(), last_modification: self.modified.timespec() };
        match file {
            Handle::Open(open) => {
                rustix::fs::fchown(open, uid, gid)?;
                file.set_attributes(&self.attributes)?;
                rustix::fs::fchmod(open, mode)?;
                Ok(rustix::fs::futimens(open, &times)?)
            }
            Handle::Path(path) => {
                rustix::fs::chown(path, uid, gid)?;
                file.set_attributes(&self.attributes)?;
                if kind != FileKind::Symlink {
                    rustix::fs::chmod(path, mode)?;
                }
                Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?)
            }
        }
    }
}

impl Handle<'_> {
    pub fn attributes(&self) -> io::Result<Attributes> {
        let list = match read_sized(|buffer| match self {
            Handle::Open(file) => rustix::fs::flistxattr(file.as_fd(), buffer),
            Handle::Path(path) => rustix::fs::listxattr(path, buffer),
        }) {
            Err(Errno::OPNOTSUPP) => Vec::new(),
            list => list?,
        };
        let mut attributes = Vec::new();
        for name in list
            .split(|byte| *byte == 0)
            .filter(|name| ![&[], MARK.as_bytes(), FILE_MARK.as_bytes(), LABEL].contains(name))
        {
            match read_sized(|buffer| match self {
                Handle::Open(file) => rustix::fs::fgetxattr(file.as_fd(), name, buffer),
                Handle::Path(path) => rustix::fs::getxattr(path, name, buffer),
            }) {
                Err(Errno::NODATA) => {}
                value => attributes.push((ByteBuf::from(name), ByteBuf::from(value?))),
            }
        }
        attributes.sort();
        Ok(attributes)
    }

    fn set_attributes(&self, wanted: &Attributes) -> io::Result<()> {
        let present = self.attributes()?;
        for (name, _) in present.iter().filter(|(name, _)| wanted.iter().all(|(wanted, _)| wanted != name)) {
            match self {
                Handle::Open(file) => rustix::fs::fremovexattr(file, &name[..])?,
                Handle::Path(path) => rustix::fs::removexattr(path, &name[..])?,
            }
        }
        for (name, value) in wanted.iter().filter(|attribute| !present.contains(attribute)) {
            match self {
                Handle::Open(file) => rustix::fs::fsetxattr(file, &name[..], value, XattrFlags::empty())?,
                Handle::Path(path) => rustix::fs::setxattr(path, &name[..], value, XattrFlags::empty())?,
            }
        }
        Ok(())
    }
}

/// Runs an xattr call, and retries with the maximum buffer on `ERANGE`: rustix doesn't report the required size.
fn read_sized(call: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Vec<u8>> {
    let read = |size| {
        let mut buffer = vec![0; size];
        let length = call(&mut buffer)?;
        buffer.truncate(length);
        Ok(buffer)
    };
    read(USUAL_BYTES).or_else(|error| if error == Errno::RANGE { read(ATTRIBUTE_MAX) } else { Err(error) })
}
