//! The owner, mode, mtime and extended attributes that a file gets from its entry.

use std::io;
use std::os::fd::AsFd;

use rustix::fs::{AtFlags, CWD, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags};
use tar_reader::{Entry, Kind, display};

use super::acl::Acl;
use super::error::{ArchiveError, Result};
use crate::files::metadata::LABEL;
use crate::files::tree::{FILE_MARK, MARK, proc_path};

/// The set-user-ID and set-group-ID bits.
const SET_ID_BITS: u32 = 0o6000;
const GROUP_BITS: u32 = 0o070;
/// The namespaces of xattr(7).
const NAMESPACES: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system."];
/// The attribute of each kind of ACL, and the PAX record with its text.
const ACCESS_ACL: (&[u8], &str) = (b"system.posix_acl_access", "SCHILY.acl.access");
const DEFAULT_ACL: (&[u8], &str) = (b"system.posix_acl_default", "SCHILY.acl.default");

pub(super) struct Attributes {
    owner: Option<(u32, u32)>,
    /// A symbolic link has none.
    mode: Option<u32>,
    mtime: Timespec,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Attributes {
    /// Unless it `preserves` them, the file gets no owner and no extended attributes.
    pub fn of(entry: &Entry, preserves: bool) -> Result<Attributes> {
        let (is_directory, mtime) = (entry.kind == Kind::Directory, entry.mtime);
        let mut mode = (!matches!(entry.kind, Kind::Symlink(_))).then_some(entry.mode);
        if !preserves {
            // They would now grant the privileges of another owner.
            let mode = mode.map(|mode| if is_directory { mode } else { mode & !SET_ID_BITS });
            return Ok(Attributes { owner: None, mode, mtime, xattrs: Vec::new() });
        }
        let mut xattrs = entry.xattrs.clone();
        xattrs.retain(|(name, _)| ![MARK.as_bytes(), FILE_MARK.as_bytes(), LABEL].contains(&&name[..]));
        if let Some(mode) = &mut mode
            && let Some(acl) = acl_in_text(entry, ACCESS_ACL)?
            && let Some(mask) = acl.mask()
        {
            // chmod(2) sets the mask from these bits, in which bsdtar stores the permissions of the owning group.
            *mode = (*mode & !GROUP_BITS) | (mask << 3);
            xattrs.push((ACCESS_ACL.0.to_vec(), acl.to_attribute()));
        }
        if is_directory && let Some(acl) = acl_in_text(entry, DEFAULT_ACL)?.filter(|acl| !acl.is_empty()) {
            xattrs.push((DEFAULT_ACL.0.to_vec(), acl.to_attribute()));
        }
        Ok(Attributes { owner: Some((entry.uid, entry.gid)), mode, mtime, xattrs })
    }

    /// The memory that the extended attributes take.
    pub fn heap_bytes(&self) -> usize {
        self.xattrs.iter().map(|xattr| size_of_val(xattr) + xattr.0.len() + xattr.1.len()).sum()
    }

    /// The order matters: chown(2) clears set-user-ID bits and capabilities.
    pub fn apply(&self, file: impl AsFd) -> io::Result<()> {
        let path = proc_path(&file);
        if let Some((uid, gid)) = self.owner {
            rustix::fs::chown(&path, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
        }
        for (name, value) in &self.xattrs {
            // Linux has no place for the attributes of other systems, such as `com.apple.quarantine`.
            if let Err(error) = rustix::fs::setxattr(&path, &name[..], value, XattrFlags::empty())
                && NAMESPACES.iter().any(|namespace| name.starts_with(namespace))
            {
                let message = format!("can't set the attribute {}: {error}", display(name));
                return Err(io::Error::new(error.kind(), message));
            }
        }
        if let Some(mode) = self.mode {
            rustix::fs::chmod(&path, Mode::from_raw_mode(mode))?;
        }
        let times = Timestamps { last_access: self.mtime, last_modification: self.mtime };
        Ok(rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty())?)
    }
}

/// An ACL that the entry has only as text. The attribute is preferred, because it has IDs instead of names.
fn acl_in_text(entry: &Entry, (attribute, key): (&[u8], &str)) -> Result<Option<Acl>> {
    let text = entry.record(key).filter(|_| entry.xattrs.iter().all(|(name, _)| name != attribute));
    text.map(Acl::parse).transpose().map_err(|why| ArchiveError::of_entry(&entry.path, &why))
}
