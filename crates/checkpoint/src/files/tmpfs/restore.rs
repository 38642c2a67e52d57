//! Restores the job's tmpfs mounts on the target.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use sys::fd;
use sys::fs::inodes;
use sys::{Pid, libc};

use super::early::EarlyFile;
use super::mounted::OwnTmpfs;
use super::{Entry, EntryKind, Identity, PLACE, TmpfsImage, provisional};
use crate::error::{Error, Result};
use crate::files::sparse;
use crate::init::allocator::Allocator;
use crate::obstacles::blocker::Blocker;
use crate::obstacles::cause::Cause;
use crate::preflight::offer::OfferedTmpfs;
use crate::sandbox::INIT;
use crate::sandbox::mount::TMPFS_RESERVED_INODES;

/// The tmpfs mounts of the target's sandbox.
#[derive(Debug)]
pub(crate) struct TargetTmpfs {
    shm: Option<OwnTmpfs>,
    /// The configured mounts, each with its device on the source.
    given: Vec<((u32, u32), OwnTmpfs)>,
}

fn failed(own: &OwnTmpfs) -> impl Fn(io::Error) -> Error {
    move |error| Error::system(format!("restoring {}", own.place.display()), error)
}

impl TargetTmpfs {
    /// Opens the mounts and reserves inode numbers. Fails if the sandbox lacks a tmpfs of the offer.
    pub fn new(init: Pid, offered: &[OfferedTmpfs]) -> Result<TargetTmpfs> {
        let mut all = OwnTmpfs::all(init)?;
        let mut take = |place: &Path| all.iter().position(|own| own.place == place).map(|index| all.remove(index));
        let mut target = TargetTmpfs { shm: take(Path::new(PLACE)), given: Vec::new() };
        for tmpfs in offered {
            let place = Path::new(OsStr::from_bytes(&tmpfs.place));
            let missing = || Blocker::new(INIT, format!("mount {}", place.display()), Cause::TmpfsMissing);
            let own = take(place).ok_or_else(|| Error::Rejected(vec![missing()]))?;
            provisional::reserve(&own.top, &tmpfs.inodes).map_err(failed(&own))?;
            target.given.push((tmpfs.device, own));
        }
        Ok(target)
    }

    /// Each tmpfs other than `/dev/shm`.
    pub fn given(&self) -> impl Iterator<Item = &OwnTmpfs> {
        self.given.iter().map(|(_, own)| own)
    }

    /// Opens the root of each [given](Self::given) tmpfs, by its device on the source.
    pub fn roots(&self) -> Result<Vec<((u32, u32), OwnedFd)>> {
        let root = |own: &OwnTmpfs| fd::open_at(None, own.mounted.as_os_str(), libc::O_PATH, 0).map_err(failed(own));
        self.given.iter().map(|(device, own)| Ok((*device, root(own)?))).collect()
    }

    fn of_device(&self, device: (u32, u32)) -> Option<&OwnTmpfs> {
        self.given.iter().find(|(of, _)| *of == device).map(|(_, own)| own)
    }

    /// Creates the files of a [pre-copy message](super::early), except those that `is_filled` reports as transferred
    /// with the memory.
    pub fn take_early(
        &self,
        message: &[u8],
        allocator: &Allocator,
        is_filled: impl Fn(Identity) -> bool,
    ) -> Result<()> {
        let files: Vec<EarlyFile> = codec::from_slice(message).map_err(|error| Error::Image(error.to_string()))?;
        for EarlyFile { device, inode, size, content } in files {
            let own = self.of_device(device).or(self.shm.as_ref()).ok_or_else(no_such_tmpfs)?;
            let write = |file: File| {
                fd::set_size(file.as_fd(), size)?;
                allocator.allocate(&file, content.iter().map(|(at, piece)| (*at, piece.len() as u64)).collect(), None);
                sparse::write(&file, &content)
            };
            if !is_filled((device, inode)) {
                provisional::open(&own.top, inode, !own.is_shm()).and_then(write).map_err(failed(own))?;
            }
        }
        Ok(())
    }

    /// Renames the provisional files into place, and creates all other entries.
    pub fn restore(&self, shm: &[Entry], given: &[TmpfsImage]) -> Result<()> {
        self.each(shm, given, |own, entries| {
            if !own.is_shm() {
                number_new_files(&own.top, entries)?;
            }
            restore_entries(&own.top, entries)
        })
    }

    /// Sets times and extended attributes. Nothing may be created in these file systems afterwards.
    pub fn finish(&self, shm: &[Entry], given: &[TmpfsImage]) -> Result<()> {
        self.each(shm, given, |own, entries| finish_entries(&own.top, entries))
    }

    fn each(&self, shm: &[Entry], given: &[TmpfsImage], work: fn(&OwnTmpfs, &[Entry]) -> io::Result<()>) -> Result<()> {
        match &self.shm {
            Some(own) => work(own, shm).map_err(failed(own))?,
            None if shm.is_empty() => {}
            None => return Err(no_such_tmpfs()),
        }
        given.iter().try_for_each(|image| {
            let own = self.of_device(image.device).ok_or_else(no_such_tmpfs)?;
            work(own, &image.entries).map_err(failed(own))
        })
    }
}

fn no_such_tmpfs() -> Error {
    Error::Image("it has files of a tmpfs that the sandbox doesn't have".into())
}

/// Reserves inode numbers for the first files created since the offer, before directories and links can take them.
fn number_new_files(top: &Path, entries: &[Entry]) -> io::Result<()> {
    let made = provisional::list(top)?;
    let inode = |entry: &Entry| if let EntryKind::File { inode, .. } = entry.what { Some(inode) } else { None };
    let is_new = |inode: &u64| *inode > TMPFS_RESERVED_INODES && !made.contains_key(inode);
    let new: BTreeSet<u64> = entries.iter().filter_map(inode).filter(is_new).collect();
    let last = new.first().map_or(0, |first| first.saturating_add(provisional::GAP_MAX));
    new.range(..=last).try_for_each(|inode| provisional::number(top, *inode))
}

/// Creates entries below `top`, and removes provisional files that no entry refers to. Mount points may already exist.
pub(crate) fn restore_entries(top: &Path, entries: &[Entry]) -> io::Result<()> {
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
pub(crate) fn finish_entries(top: &Path, entries: &[Entry]) -> io::Result<()> {
    for entry in entries {
        match finish(top.join(OsStr::from_bytes(&entry.path)).as_os_str(), entry) {
            // The entry was a temporary hard link, which has been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}

fn finish(path: &OsStr, entry: &Entry) -> io::Result<()> {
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

    fn file(path: &str, inode: u64, content: Option<&str>) -> Entry {
        let size = content.map_or("early".len(), str::len) as u64;
        let content = content.map(|content| vec![(0, ByteBuf::from(content))]);
        let what = EntryKind::File { device: (0, 9), inode, size, content };
        Entry { path: ByteBuf::from(path), mode: 0o640, owner: (0, 0), modified_ns: 1_000_000_007, what, details: None }
    }

    fn other(path: &str, what: EntryKind) -> Entry {
        Entry { what, ..file(path, 0, None) }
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
