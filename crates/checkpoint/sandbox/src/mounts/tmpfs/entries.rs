//! Creates the entries of an image in a tmpfs.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use checkpoint_model::image::tmpfs::{EntryKind, TmpfsEntry};
use checkpoint_model::sparse;
use sys::fs::inodes;
use sys::{fd, libc};

use super::provisional;

/// Creates entries below `top`, and removes provisional files that no entry refers to. Mount points may already exist.
pub fn restore_entries(top: &Path, entries: &[TmpfsEntry]) -> io::Result<()> {
    let mut made = provisional::list(top)?;
    let mut directories: HashSet<&Path> = HashSet::from([Path::new("")]);
    let mut named: HashMap<u64, PathBuf> = HashMap::new();
    for entry in entries {
        let path = Path::new(OsStr::from_bytes(&entry.path));
        let full = top.join(path);
        let is_below = path.components().all(|part| matches!(part, Component::Normal(_)));
        // The parent must be a directory from this image, so that no symbolic link can lead out of the tree.
        if !is_below || path.parent().is_some_and(|parent| !directories.contains(parent)) {
            return Err(invalid(path, "isn't in a directory of the image"));
        }
        let inode = match entry.what {
            EntryKind::Directory => None,
            EntryKind::File { inode, .. } => Some(inode),
            _ => entry.details.as_ref().map(|details| details.inode),
        };
        if let Some(other) = inode.and_then(|inode| named.get(&inode)) {
            fs::hard_link(other, &full)?;
            continue;
        }
        let exists_as = |is_kind: fn(&Metadata) -> bool| full.symlink_metadata().is_ok_and(|found| is_kind(&found));
        match &entry.what {
            EntryKind::Directory => {
                if directories.insert(path) && !exists_as(Metadata::is_dir) {
                    fs::create_dir(&full)?;
                }
            }
            EntryKind::Link(target) => {
                // Init creates the links in a container's /dev.
                if exists_as(Metadata::is_symlink) {
                    fs::remove_file(&full)?;
                }
                symlink(OsStr::from_bytes(target), &full)?;
            }
            EntryKind::Fifo => fd::make_fifo(&full)?,
            EntryKind::Socket => inodes::make_node(full.as_os_str(), libc::S_IFSOCK, (0, 0))?,
            EntryKind::Device(is_character, number) => {
                let kind = if *is_character { libc::S_IFCHR } else { libc::S_IFBLK };
                inodes::make_node(full.as_os_str(), kind, *number)?;
            }
            EntryKind::File { inode, size, content: None, .. } => {
                let file = made.remove(inode).filter(|file| fs::metadata(file).is_ok_and(|file| file.len() == *size));
                fs::rename(file.ok_or_else(|| invalid(path, "has content that isn't in the image"))?, &full)?;
            }
            EntryKind::File { inode, size, content: Some(content), .. } => {
                let mut exists = exists_as(Metadata::is_file);
                if !exists && let Some(file) = made.remove(inode) {
                    fs::rename(file, &full)?;
                    exists = true;
                }
                let file = File::options().write(true).create_new(!exists).truncate(true).open(&full)?;
                fd::set_size(file.as_fd(), *size)?;
                sparse::write(&file, content)?;
            }
        }
        lchown(&full, Some(entry.owner.0), Some(entry.owner.1))?;
        if !matches!(entry.what, EntryKind::Link(_)) {
            fs::set_permissions(&full, Permissions::from_mode(entry.mode & 0o7777))?;
        }
        named.extend(inode.map(|inode| (inode, full)));
    }
    made.into_values().try_for_each(fs::remove_file)
}

/// Sets times and extended attributes after [`restore_entries`]. This comes last because new files change a directory's
/// time and inherit its default ACL.
pub fn finish_entries(top: &Path, entries: &[TmpfsEntry]) -> io::Result<()> {
    for entry in entries {
        match finish(top.join(OsStr::from_bytes(&entry.path)).as_os_str(), entry) {
            // The entry was a temporary hard link, which has been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}

fn finish(path: &OsStr, entry: &TmpfsEntry) -> io::Result<()> {
    for (name, value) in entry.details.iter().flat_map(|details| &details.attributes) {
        // Security labels are node-specific, so failing to set one is ignored.
        let is_label = name.starts_with(b"security.") && name.as_slice() != b"security.capability";
        inodes::set_attribute_at(path, name, value).or_else(|error| if is_label { Ok(()) } else { Err(error) })?;
    }
    inodes::set_times_at(path, entry.details.as_ref().map(|details| details.accessed_ns), entry.modified_ns)
}

fn invalid(path: &Path, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::{FileTypeExt, MetadataExt};

    use serde_bytes::ByteBuf;

    use super::*;

    fn file(path: &str, inode: u64, content: Option<&str>) -> TmpfsEntry {
        let size = content.map_or("early".len(), str::len) as u64;
        let content = content.map(|content| vec![(0, ByteBuf::from(content))]);
        let what = EntryKind::File { device: (0, 9), inode, size, content };
        TmpfsEntry {
            path: ByteBuf::from(path),
            mode: 0o640,
            owner: (0, 0),
            modified_ns: 1_000_000_007,
            what,
            details: None,
        }
    }

    fn other(path: &str, what: EntryKind) -> TmpfsEntry {
        TmpfsEntry { what, ..file(path, 0, None) }
    }

    #[test]
    fn entries_reuse_their_provisional_files() {
        let place = tempfile::tempdir().unwrap();
        let top = place.path();
        // Inode 7 has changed since pre-copy, 8 is unchanged, and 20 was deleted.
        for inode in [7, 8, 20] {
            provisional::open(top, inode, false).unwrap().write_all(b"early").unwrap();
        }
        let entries = [
            other("queue", EntryKind::Directory),
            file("queue/one", 7, Some("new")),
            file("two", 8, None),
            file("zwei", 8, None),
            file("uno", 7, None),
            other("link", EntryKind::Link(ByteBuf::from("two"))),
            other("pipe", EntryKind::Fifo),
        ];
        restore_entries(top, &entries).and_then(|()| finish_entries(top, &entries)).unwrap();
        let content = |name: &str| fs::read_to_string(top.join(name)).unwrap();
        assert_eq!(["queue/one", "uno"].map(content), ["new"; 2]);
        assert_eq!(["two", "zwei", "link"].map(content), ["early"; 3]);
        assert!(top.join("pipe").symlink_metadata().unwrap().file_type().is_fifo());
        let metadata = fs::metadata(top.join("queue/one")).unwrap();
        assert_eq!((metadata.mode() & 0o7777, metadata.nlink(), metadata.mtime_nsec()), (0o640, 2, 7));
        assert_eq!(fs::read_dir(top).unwrap().count(), 6, "nothing else is left");
    }

    #[test]
    fn an_image_cannot_escape_the_tmpfs() {
        let place = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        let leads_out = other("out", EntryKind::Link(ByteBuf::from(elsewhere.path().as_os_str().as_bytes())));
        for path in ["/etc/x", "../x", "a/../../x", "none/x", "out/x"] {
            let top = place.path().join(path.replace('/', "-"));
            fs::create_dir(&top).unwrap();
            let refused = restore_entries(&top, &[leads_out.clone(), file(path, 1, Some("x"))]);
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData, "{path}");
        }
        assert!(restore_entries(place.path(), &[file("x", 1, None)]).is_err(), "no content");
        let as_directory = [leads_out, other("out", EntryKind::Directory), file("out/x", 1, Some("x"))];
        assert!(restore_entries(place.path(), &as_directory).is_err(), "a link is no mount point");
        assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);
    }
}
