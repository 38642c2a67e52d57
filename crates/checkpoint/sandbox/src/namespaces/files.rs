//! The contents of tmpfs mounts that exist only in nested mount namespaces.
//!
//! Mapped files are transferred with the processes' memory, as for `/dev/shm`.

use std::collections::HashSet;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use checkpoint_model::deadline::Deadline;
use checkpoint_model::image::MemoryFiles;
use checkpoint_model::image::layout::Layout;
use checkpoint_model::image::namespaces::{FileSystem, MountOrigin, Namespaces};
use checkpoint_model::image::tmpfs::{EntryKind, TmpfsEntry};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use sys::namespaces::mounts;
use sys::{Pid, fd, libc};

use super::mount_tree::root;
use super::restore::CreatedNamespaces;
use super::scan::{in_memory, os};
use crate::enter::enter_kinds;
use crate::mountinfo::below;
use crate::mounts::tmpfs;

/// The limit on the total size of unmapped files, which are read during the pause.
const UNMAPPED_BYTES: u64 = 64 << 20;

/// A subtree of a file system that is visible through some mount.
struct Part {
    /// Its path in the file system.
    path: PathBuf,
    /// A detached mount of it, without submounts.
    mount: OwnedFd,
    is_file: bool,
}

impl Part {
    fn top(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.mount.as_raw_fd()))
    }
}

/// The visible subtrees of a file system, none of them inside another. `pid_of` translates a job PID to a host PID.
fn parts(found: &Namespaces, system: &FileSystem, pid_of: &dyn Fn(u32) -> Option<Pid>) -> io::Result<Vec<Part>> {
    let mut shown = Vec::new();
    for namespace in &found.mounts {
        let mut members = found.members.iter().filter(|member| member.mounts == namespace.inode);
        let Some(pid) = members.find_map(|member| pid_of(member.process)) else { continue };
        for mount in &namespace.mounts {
            if let MountOrigin::Own { device, root } = &mount.shows
                && *device == system.device
            {
                shown.push((root.as_slice(), pid, mount));
            }
        }
    }
    let mut parts: Vec<Part> = Vec::new();
    let mut seen = HashSet::new();
    shown.sort_by_key(|(path, ..)| path.len());
    for (path, pid, mount) in shown {
        if seen.iter().any(|ancestor: &Vec<u8>| below(path, ancestor).is_some()) {
            continue;
        }
        let copied = enter_kinds(pid, libc::CLONE_NEWNS, || {
            let place = mount.place.strip_prefix(b"/").unwrap_or(&mount.place);
            let top = root()?;
            let copied = match mounts::copy(top.as_fd(), place, false) {
                // Locked submounts require a recursive clone.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => mounts::copy(top.as_fd(), place, true),
                other => other,
            }?;
            let status = fd::status(copied.as_fd())?;
            // If another mount covers it, it is invisible and is skipped.
            Ok((fd::device_numbers(status.device) == system.device).then_some(copied))
        })?;
        if let Some(copied) = copied {
            seen.insert(path.to_vec());
            parts.push(Part { path: Path::new(os(path)).to_owned(), mount: copied, is_file: mount.is_file });
        }
    }
    Ok(parts)
}

/// Reports unmapped files that exceed [`UNMAPPED_BYTES`] in total.
pub fn obstacles(
    found: &Namespaces,
    pid_of: &dyn Fn(u32) -> Option<Pid>,
    is_mapped: &dyn Fn(tmpfs::Identity) -> bool,
) -> io::Result<Vec<Blocker>> {
    let mut bytes = 0;
    for system in in_memory(found) {
        for part in parts(found, system, pid_of)?.iter().filter(|part| !part.is_file) {
            tmpfs::walk(&part.top(), Path::new(""), &mut |_, _, metadata| {
                if metadata.is_file() && !is_mapped(tmpfs::identity(metadata)) {
                    bytes += metadata.blocks() * 512;
                }
                Ok(())
            })?;
        }
    }
    let cause = Cause::PrivateTmpfsTooLarge { bytes, limit_bytes: UNMAPPED_BYTES };
    let process = found.members.iter().find(|member| member.mounts != 0).map_or(1, |member| member.process);
    Ok(if bytes > UNMAPPED_BYTES { vec![Blocker::process(process, cause)] } else { Vec::new() })
}

/// Dumps the files of a frozen job's nested tmpfs mounts.
pub fn dump(
    found: &Namespaces,
    layout: &Layout,
    pid_of: &dyn Fn(u32) -> Option<Pid>,
    deadline: Deadline,
) -> io::Result<Vec<MemoryFiles>> {
    let mut all = Vec::new();
    let mut known: HashSet<_> = layout.objects.iter().map(|object| (object.device, object.inode)).collect();
    for system in in_memory(found) {
        let mut entries: Vec<TmpfsEntry> = Vec::new();
        for part in parts(found, system, pid_of)? {
            let path = part.path.strip_prefix("/").unwrap_or(&part.path);
            let metadata = fs::metadata(part.top())?;
            let ancestor = path.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty());
            for ancestor in ancestor.collect::<Vec<_>>().into_iter().rev() {
                if !entries.iter().any(|entry| Path::new(os(&entry.path)) == ancestor) {
                    // This directory isn't visible through any mount, so it gets default metadata.
                    let entry = tmpfs::entry(ancestor, &metadata, EntryKind::Directory);
                    entries.push(TmpfsEntry { mode: 0o755, owner: (0, 0), ..entry });
                }
            }
            entries.push(tmpfs::read(path, &part.top(), &metadata, &mut known, &|_, _, _| false)?);
            if part.is_file {
                continue;
            }
            tmpfs::walk(&part.top(), Path::new(""), &mut |below, full, metadata| {
                deadline.check_io()?;
                entries.push(tmpfs::read(&path.join(below), full, metadata, &mut known, &|_, _, _| false)?);
                Ok(())
            })?;
        }
        all.push(MemoryFiles { device: system.device, entries });
    }
    Ok(all)
}

/// Restores the output of [`dump`].
pub fn restore(made: &CreatedNamespaces, namespaces: &Namespaces, files: &[MemoryFiles]) -> io::Result<()> {
    for MemoryFiles { device, entries } in files {
        let Some(system) = made.system(*device) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the image has files of an unknown file system"));
        };
        let top = PathBuf::from(format!("/proc/self/fd/{}", system.as_raw_fd()));
        tmpfs::entries::restore_entries(&top, entries)?;
        tmpfs::entries::finish_entries(&top, entries)?;
        let known = namespaces.file_systems.iter().find(|known| known.device == *device);
        if known.is_some_and(|known| known.options.split(|byte| *byte == b',').any(|option| option == b"ro")) {
            mounts::make_read_only(system)?;
        }
    }
    Ok(())
}
