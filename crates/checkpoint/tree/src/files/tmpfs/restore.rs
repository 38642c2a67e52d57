//! Restores the job's tmpfs mounts on the target.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::tmpfs::{EntryKind, TmpfsEntry, TmpfsImage};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::sparse;
use checkpoint_sandbox::init::allocator::Allocator;
use checkpoint_sandbox::mounts::TMPFS_RESERVED_INODES;
use checkpoint_sandbox::mounts::tmpfs::entries::{finish_entries, restore_entries};
use checkpoint_sandbox::mounts::tmpfs::mounted::OwnTmpfs;
use checkpoint_sandbox::mounts::tmpfs::{Identity, PLACE, provisional};
use sys::{Pid, fd, libc};

use super::early::EarlyFile;
use crate::files::tmpfs::OfferedTmpfs;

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
    pub fn restore(&self, shm: &[TmpfsEntry], given: &[TmpfsImage]) -> Result<()> {
        self.each(shm, given, |own, entries| {
            if !own.is_shm() {
                number_new_files(&own.top, entries)?;
            }
            restore_entries(&own.top, entries)
        })
    }

    /// Sets times and extended attributes. Nothing may be created in these file systems afterwards.
    pub fn finish(&self, shm: &[TmpfsEntry], given: &[TmpfsImage]) -> Result<()> {
        self.each(shm, given, |own, entries| finish_entries(&own.top, entries))
    }

    fn each(
        &self,
        shm: &[TmpfsEntry],
        given: &[TmpfsImage],
        work: fn(&OwnTmpfs, &[TmpfsEntry]) -> io::Result<()>,
    ) -> Result<()> {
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
fn number_new_files(top: &Path, entries: &[TmpfsEntry]) -> io::Result<()> {
    let made = provisional::list(top)?;
    let inode = |entry: &TmpfsEntry| if let EntryKind::File { inode, .. } = entry.what { Some(inode) } else { None };
    let is_new = |inode: &u64| *inode > TMPFS_RESERVED_INODES && !made.contains_key(inode);
    let new: BTreeSet<u64> = entries.iter().filter_map(inode).filter(is_new).collect();
    let last = new.first().map_or(0, |first| first.saturating_add(provisional::GAP_MAX));
    new.range(..=last).try_for_each(|inode| provisional::number(top, *inode))
}
