//! Resolves the files that back mappings to paths that a stub can open.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use checkpoint_model::image::layout::MappedFile;
use checkpoint_sandbox::files::hard_links::{LinkFinder, Need, is_link_to};
use checkpoint_sandbox::namespaces::scan::JobPaths;
use sys::memory::vm::{self, Mapping};
use sys::{Pid, libc};

const DELETED: &[u8] = b" (deleted)";

/// What is known about the files of the whole job.
#[derive(Default)]
pub(crate) struct JobFiles {
    /// The devices of the job's own `/dev/shm` and tmpfs.
    pub shm: Vec<u64>,
    /// The devices of its other private in-memory file systems.
    pub memory_devices: Arc<HashSet<u64>>,
    /// Paths of files that differ on the target. They are treated as deleted, so that their content is copied.
    pub copied_files: Arc<HashSet<Vec<u8>>>,
    /// Finds files outside the root directory of a process, and under other names.
    pub names: Option<LinkFinder>,
}

/// Looks up and caches the files that one process maps.
pub(crate) struct Files {
    pub pid: Pid,
    job: JobFiles,
    paths: JobPaths,
    known: KnownFiles,
    /// States that can change while the name in `/proc/PID/maps` stays the same.
    volatile: KnownFiles,
}

/// Cached file states. Each is valid while the mapping's name is unchanged; renaming or unlinking the file changes it.
pub(crate) type KnownFiles = HashMap<FileKey, FileState>;

/// Device, inode, name, and whether the mapping is shared.
pub(crate) type FileKey = ((u32, u32), u64, Vec<u8>, bool);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FileState {
    /// The mapping's name leads to the file.
    Present,
    /// The original name was unlinked, but the file has this other hard link.
    Linked(Vec<u8>),
    /// The file still has a hard link, but it couldn't be found.
    Unreachable,
    /// The file has no name, or its name doesn't matter.
    Deleted,
    /// Not a regular file.
    Device,
    /// The file is or was in the job's own `/dev/shm` or tmpfs.
    Shm,
}

impl Files {
    pub fn new(pid: Pid, job: JobFiles, known: KnownFiles) -> Files {
        Files { pid, job, paths: JobPaths::default(), known, volatile: KnownFiles::new() }
    }

    /// Whether the content of the file at this path is transferred.
    pub fn is_copied(&self, path: &[u8]) -> bool {
        self.job.copied_files.contains(path)
    }

    /// Whether the job is known to be frozen.
    pub fn is_paused(&self) -> bool {
        self.job.names.as_ref().is_some_and(LinkFinder::is_paused)
    }

    /// Whether any state may change even if the mappings don't.
    pub fn is_volatile(&self) -> bool {
        !self.volatile.is_empty()
    }

    pub fn into_known(self) -> KnownFiles {
        self.known
    }

    /// Fails if the mapping has changed since it was listed.
    pub fn state(&mut self, mapping: &Mapping) -> io::Result<FileState> {
        let key = key(mapping);
        if let Some(state) = self.known.get(&key).or_else(|| self.volatile.get(&key)) {
            return Ok(state.clone());
        }
        // The map_files link refers to the mapped file, even after a rename or unlink. Device numbers in maps differ
        // from stat's on some file systems, so compare two stat results.
        let mapped = fs::metadata(self.opener(mapping))?;
        let state = if mapped.file_type().is_char_device() || mapped.file_type().is_block_device() {
            FileState::Device
        } else if self.job.shm.contains(&mapped.dev())
            // An unlinked file on such a device is handled like any deleted file.
            || mapped.nlink() > 0 && self.job.memory_devices.contains(&mapped.dev())
        {
            FileState::Shm
        } else if mapped.nlink() == 0 {
            FileState::Deleted
        } else if self.is_at(path(&mapping.name), &mapped) {
            FileState::Present
        } else {
            self.find_other_link(mapping, &mapped)?
        };
        let is_volatile = match state {
            FileState::Present => false,
            // A running process may have put another file at these addresses since they were listed, and may map the
            // listed one again before the pause.
            _ if mapped.ino() != mapping.inode => true,
            FileState::Linked(_) | FileState::Unreachable => true,
            // A file made with O_TMPFILE can still be given a name.
            FileState::Deleted => mapping.shared || mapped.nlink() > 0,
            FileState::Device | FileState::Shm => false,
        };
        if is_volatile { &mut self.volatile } else { &mut self.known }.insert(key, state.clone());
        Ok(state)
    }

    /// Drops the state of a file that couldn't be opened, since another file may get its inode number.
    pub fn forget(&mut self, mapping: &Mapping) {
        self.known.remove(&key(mapping));
    }

    /// Whether a path in the process's mount namespace is a name of this file. A stub maps its files before its
    /// chroot(2).
    fn is_at(&mut self, name: &Path, mapped: &Metadata) -> bool {
        let file = (mapped.dev(), mapped.ino());
        is_link_to(self.pid, name, file) || self.in_job(name).is_some_and(|(init, path)| is_link_to(init, &path, file))
    }

    /// Translates a path of the process into the job's mount namespace. Also returns the job's init.
    fn in_job(&mut self, name: &Path) -> Option<(Pid, PathBuf)> {
        let init = self.job.names.as_ref()?.init();
        let path = self.paths.of(init, self.pid, name.as_os_str().as_bytes())?;
        Some((init, OsString::from_vec(path).into()))
    }

    /// Classifies a file that still has a hard link, but not under the mapping's name.
    fn find_other_link(&mut self, mapping: &Mapping, mapped: &Metadata) -> io::Result<FileState> {
        let Some(names) = self.job.names.clone() else { return Ok(FileState::Deleted) };
        if !names.is_paused() && fs::read_link(self.opener(mapping))? != path(&mapping.name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let old = path(mapping.name.strip_suffix(DELETED).unwrap_or(&mapping.name));
        let old = self.in_job(old).map_or_else(|| old.to_owned(), |(_, old)| old);
        // A private mapping need not see later writes to its file, so a copy suffices for a replaced library. The job's
        // own data files may still grow, and access beyond the end of a copy would raise SIGBUS.
        let is_wanted = |name: &Path| mapping.shared || names.is_copied(name);
        if !is_wanted(&old) {
            return Ok(FileState::Deleted);
        }
        let need = if self.may_write(mapping) { Need::Required } else { Need::Optional };
        let found = names.find((mapped.dev(), mapped.ino()), &old, need);
        let found = found.filter(|name| is_wanted(name) && self.is_at(name, mapped));
        let nameless = if mapping.shared { FileState::Unreachable } else { FileState::Deleted };
        Ok(found.map_or(nameless, |name| FileState::Linked(name.into_os_string().into_vec())))
    }

    /// Whether a mapping can write to its file, now or after mprotect(2). The mode of its map_files link shows how the
    /// file was opened, and is much faster to read than smaps.
    fn may_write(&self, mapping: &Mapping) -> bool {
        let is_open_for_writing =
            || fs::symlink_metadata(self.opener(mapping)).is_ok_and(|link| link.mode() & libc::S_IWUSR != 0);
        mapping.shared && (mapping.write || is_open_for_writing())
    }

    pub fn opener(&self, mapping: &Mapping) -> PathBuf {
        PathBuf::from(format!("/proc/{}/map_files/{:x}-{:x}", self.pid, mapping.start, mapping.end))
    }
}

fn key(mapping: &Mapping) -> FileKey {
    (mapping.device, mapping.inode, mapping.name.clone(), mapping.shared)
}

fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// A mapping of a file that has a name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FileMapping {
    pub file: MappedFile,
    pub is_shared: bool,
    /// Whether the mapping can write to the file.
    pub is_writable: bool,
    /// Whether the path leads to the file.
    pub is_reachable: bool,
}

/// Lists the distinct mappings of named files in a running process, except those on `memory_devices`. Mappings that
/// change during the scan are skipped.
pub fn file_mappings(pid: Pid, names: &LinkFinder, memory_devices: &HashSet<u64>) -> Vec<FileMapping> {
    let (memory_devices, names) = (Arc::new(memory_devices.clone()), Some(names.clone()));
    let mut files = Files::new(pid, JobFiles { memory_devices, names, ..JobFiles::default() }, KnownFiles::new());
    let mut found = HashSet::new();
    for mapping in vm::maps(pid).unwrap_or_default().iter().filter(|it| it.name.starts_with(b"/") && !it.is_aio_ring())
    {
        let (path, is_reachable) = match files.state(mapping) {
            Ok(FileState::Present) => (mapping.name.clone(), true),
            Ok(FileState::Linked(name)) => (name, true),
            Ok(FileState::Unreachable) => (mapping.name.clone(), false),
            Ok(FileState::Deleted | FileState::Device | FileState::Shm) | Err(_) => continue,
        };
        let file = MappedFile { path, device: mapping.device, inode: mapping.inode };
        let is_writable = files.may_write(mapping);
        found.insert(FileMapping { file, is_shared: mapping.shared, is_writable, is_reachable });
    }
    found.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_state_of_a_file_that_has_replaced_the_listed_one_is_not_kept() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("cat");
        assert!(Command::new("cp").arg("/bin/cat").arg(&program).status().unwrap().success());
        let mut child = Command::new(&program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        fs::remove_file(&program).unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());
        let actual = vm::maps(pid).unwrap().into_iter().find(|mapping| mapping.name.ends_with(DELETED)).unwrap();
        let listed = Mapping { inode: actual.inode + 1, name: b"/srv/data".to_vec(), ..actual.clone() };

        let mut files = Files::new(pid, JobFiles::default(), KnownFiles::new());
        for mapping in [&listed, &actual] {
            files.state(mapping).unwrap();
        }
        child.wait().unwrap();
        assert!(files.is_volatile());
        assert_eq!(files.into_known(), KnownFiles::from([(key(&actual), FileState::Deleted)]));
    }
}
