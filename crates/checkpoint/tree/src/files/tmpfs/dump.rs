//! Checks, offers and dumps the job's tmpfs mounts on the source.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::layout::Layout;
use checkpoint_model::image::tmpfs::{Details, EntryKind, TmpfsEntry, TmpfsImage};
use checkpoint_model::job::{INIT, TrackedProcess};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::sparse;
use checkpoint_sandbox::mounts::tmpfs::mounted::OwnTmpfs;
use checkpoint_sandbox::mounts::tmpfs::{Identity, entry, identity, read, walk};
use serde_bytes::ByteBuf;
use sys::fs::inodes;
use sys::fs::leases::WriteLeases;
use sys::memory::vm;
use sys::{Pid, fd};

use super::early::Sent;

/// The default mode of `/dev/shm`.
const SHM_MODE: u32 = 0o1777;
/// The limit on the total size of small unmapped files in `/dev/shm`, which are read during the pause and may be held
/// in memory.
const SHM_UNMAPPED_BYTES: u64 = 64 << 20;
/// The corresponding limit for all other tmpfs mounts together.
const UNMAPPED_BYTES: u64 = 256 << 20;

pub(crate) fn unreadable(own: &OwnTmpfs) -> impl Fn(io::Error) -> Error {
    move |error| Error::system(format!("reading {}", own.place.display()), error)
}

/// Reports tmpfs contents that can't be migrated.
pub(crate) fn obstacles(init: Pid, processes: &[TrackedProcess]) -> Result<Vec<Blocker>> {
    let (shm, given): (Vec<_>, Vec<_>) = OwnTmpfs::all(init)?.into_iter().partition(OwnTmpfs::is_shm);
    let mut reasons = Vec::new();
    let leased = LazyCell::new(WriteLeases::read);
    for (systems, limit_bytes) in [(shm, SHM_UNMAPPED_BYTES), (given, UNMAPPED_BYTES)] {
        let mut files = HashMap::new();
        for own in &systems {
            let walked = walk(&own.top, Path::new(""), &mut |path, _, metadata| {
                let kind = metadata.file_type();
                if own.is_shm() && (kind.is_char_device() || kind.is_block_device()) {
                    reasons.push(Blocker::new(INIT, own.place.join(path).to_string_lossy(), Cause::ShmDeviceNode));
                } else if kind.is_file() && leased.contains(metadata.dev(), metadata.ino()) {
                    reasons.push(Blocker::new(INIT, own.place.join(path).to_string_lossy(), Cause::TmpfsWriteLease));
                } else if kind.is_file() && !sparse::is_large(metadata) {
                    files.insert(identity(metadata), metadata.blocks() * 512);
                }
                Ok(())
            });
            walked.map_err(unreadable(own))?;
        }
        let is_large = |files: &HashMap<_, u64>| files.values().sum::<u64>() > limit_bytes;
        if is_large(&files) {
            for mapping in processes.iter().flat_map(|process| vm::maps(process.pid).unwrap_or_default()) {
                files.remove(&(mapping.device, mapping.inode));
            }
        }
        if is_large(&files) {
            let places: Vec<_> = systems.iter().map(|own| own.place.to_string_lossy()).collect();
            let cause = match systems.iter().any(OwnTmpfs::is_shm) {
                true => Cause::ShmTooLarge { limit_bytes, file_bytes: sparse::LARGE_BYTES },
                false => Cause::TmpfsTooLarge { limit_bytes, file_bytes: sparse::LARGE_BYTES },
            };
            reasons.push(Blocker::new(INIT, places.join(", "), cause));
        }
    }
    Ok(reasons)
}

/// Dumps `/dev/shm` and the other tmpfs mounts of a frozen job.
pub(crate) fn dump(
    systems: &[OwnTmpfs],
    layout: &Layout,
    sent: &Sent,
    deadline: Deadline,
) -> Result<(Vec<TmpfsEntry>, Vec<TmpfsImage>)> {
    let mut known = layout.objects.iter().map(|object| (object.device, object.inode)).collect();
    let (mut shm, mut given) = (Vec::new(), Vec::new());
    for own in systems {
        let entries = entries(own, &mut known, sent, deadline).map_err(unreadable(own))?;
        match own.is_shm() {
            true => shm = entries,
            false => given.push(TmpfsImage { device: fd::device_numbers(own.device), entries }),
        }
    }
    Ok((shm, given))
}

fn entries(
    own: &OwnTmpfs,
    known: &mut HashSet<Identity>,
    sent: &Sent,
    deadline: Deadline,
) -> io::Result<Vec<TmpfsEntry>> {
    // In /dev/shm, only attributes such as ACLs are worth their space in the image.
    let details = |full: &Path, metadata: &Metadata| {
        details(full, metadata).map(|it| Some(it).filter(|it| !own.is_shm() || !it.attributes.is_empty()))
    };
    let mut entries = Vec::new();
    // The trailing slash makes system calls follow the magic link in /proc.
    let top = own.top.join("");
    let metadata = fs::metadata(&top)?;
    let root =
        TmpfsEntry { details: details(&top, &metadata)?, ..entry(Path::new(""), &metadata, EntryKind::Directory) };
    if root.details.is_some() || (metadata.mode() & 0o7777, metadata.uid(), metadata.gid()) != (SHM_MODE, 0, 0) {
        entries.push(root);
    }
    walk(&top, Path::new(""), &mut |path, full, metadata| {
        deadline.check_io()?;
        // Sockets in /dev/shm are skipped: bind(2) recreates the file of a bound socket.
        if !(own.is_shm() && metadata.file_type().is_socket()) {
            let entry = read(path, full, metadata, known, &|file, size, content| sent.has(file, size, content))?;
            entries.push(TmpfsEntry { details: details(full, metadata)?, ..entry });
        }
        Ok(())
    })?;
    Ok(entries)
}

fn details(full: &Path, metadata: &Metadata) -> io::Result<Details> {
    let attributes = inodes::attributes_at(full.as_os_str())?;
    Ok(Details {
        inode: metadata.ino(),
        accessed_ns: metadata.atime().saturating_mul(1_000_000_000).saturating_add(metadata.atime_nsec()),
        attributes: attributes.into_iter().map(|(name, value)| (ByteBuf::from(name), ByteBuf::from(value))).collect(),
    })
}
