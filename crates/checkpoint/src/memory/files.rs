//! The files behind mappings, and the paths by which a stub can open them.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sys::vm::{self, Mapping};
use sys::{Pid, libc};

use super::layout::MappedFile;
use crate::files::hard_links::{LinkFinder, Need, is_link_to};
use crate::namespaces::nested::scan::JobPaths;

const DELETED: &[u8] = b" (deleted)";

/// Looks up the files that one process maps, each once.
pub(super) struct Files {
    pub pid: Pid,
    /// The devices of the job's own `/dev/shm` and tmpfs.
    shm: Vec<u64>,
    memory_devices: Arc<HashSet<u64>>,
    /// Paths of files that differ at the target.
    travelling: Arc<HashSet<Vec<u8>>>,
    names: Option<LinkFinder>,
    paths: JobPaths,
    known: KnownFiles,
    /// States that can change while the name in `/proc/PID/maps` stays the same.
    volatile: KnownFiles,
}

/// States that hold for as long as a mapping has the same name: it changes when the file is renamed or unlinked.
pub(super) type KnownFiles = HashMap<FileKey, FileState>;

/// Device, inode, name, and whether the mapping is shared.
pub(super) type FileKey = ((u32, u32), u64, Vec<u8>, bool);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FileState {
    /// The mapping's name leads to the file.
    Present,
    /// The file was unlinked from that name, and has this one.
    Linked(Vec<u8>),
    /// The file has a name, but none was found.
    Unreachable,
    /// The file has no name, or its name doesn't matter.
    Deleted,
    /// Not a regular file.
    Device,
    /// It is in the job's own `/dev/shm` or tmpfs, or was.
    Shm,
}

impl Files {
    pub fn new(pid: Pid, shm: Vec<u64>, known: KnownFiles) -> Files {
        Files {
            pid,
            shm,
            memory_devices: Arc::default(),
            travelling: Arc::default(),
            names: None,
            paths: JobPaths::default(),
            known,
            volatile: KnownFiles::new(),
        }
    }

    /// Knows other file systems in memory that only the job has.
    pub fn with_memory_devices(self, memory_devices: Arc<HashSet<u64>>) -> Files {
        Files { memory_devices, ..self }
    }

    /// Treats these files as deleted.
    pub fn without(self, travelling: Arc<HashSet<Vec<u8>>>) -> Files {
        Files { travelling, ..self }
    }

    /// Also looks for files outside the root directory of the process, and under other names.
    pub fn with_names(self, names: Option<LinkFinder>) -> Files {
        Files { names, ..self }
    }

    /// Whether the content of the file at this path is transferred.
    pub fn is_travelling(&self, path: &[u8]) -> bool {
        self.travelling.contains(path)
    }

    /// Whether the job is known to be frozen.
    pub fn is_paused(&self) -> bool {
        self.names.as_ref().is_some_and(LinkFinder::is_paused)
    }

    /// Whether the same list of mappings may give other states next time.
    pub fn is_volatile(&self) -> bool {
        !self.volatile.is_empty()
    }

    pub fn into_known(self) -> KnownFiles {
        self.known
    }

    /// Fails if the mapping has changed since it was listed.
    pub fn state(&mut self, mapping: &Mapping) -> io::Result<FileState> {
        let key = (mapping.device, mapping.inode, mapping.name.clone(), mapping.shared);
        if let Some(state) = self.known.get(&key).or_else(|| self.volatile.get(&key)) {
            return Ok(state.clone());
        }
        // The link leads to the mapped file itself, whatever has become of its path. Device numbers in maps aren't
        // comparable with stat's on every file system, so both sides come from stat.
        let mapped = fs::metadata(self.opener(mapping))?;
        let state = if mapped.file_type().is_char_device() || mapped.file_type().is_block_device() {
            FileState::Device
        } else if self.shm.contains(&mapped.dev())
            // One without a name is as good as any other there.
            || mapped.nlink() > 0 && self.memory_devices.contains(&mapped.dev())
        {
            FileState::Shm
        } else if mapped.nlink() == 0 {
            FileState::Deleted
        } else if self.is_at(path(&mapping.name), &mapped) {
            FileState::Present
        } else {
            self.look_further(mapping, &mapped)?
        };
        let is_volatile = match state {
            FileState::Linked(_) | FileState::Unreachable => true,
            // A file made with O_TMPFILE can still be given a name.
            FileState::Deleted => mapping.shared || mapped.nlink() > 0,
            FileState::Present | FileState::Device | FileState::Shm => false,
        };
        if is_volatile { &mut self.volatile } else { &mut self.known }.insert(key, state.clone());
        Ok(state)
    }

    /// Whether a path in the process's mount namespace is a name of this file. A stub maps its files before its chroot(2).
    fn is_at(&mut self, name: &Path, mapped: &Metadata) -> bool {
        let file = (mapped.dev(), mapped.ino());
        is_link_to(self.pid, name, file) || self.in_job(name).is_some_and(|(init, path)| is_link_to(init, &path, file))
    }

    /// The job's init, and its path for one of the process.
    fn in_job(&mut self, name: &Path) -> Option<(Pid, PathBuf)> {
        let init = self.names.as_ref()?.init();
        let path = self.paths.of(init, self.pid, name.as_os_str().as_bytes())?;
        Some((init, OsString::from_vec(path).into()))
    }

    /// For a file that has a name, though not the mapping's.
    fn look_further(&mut self, mapping: &Mapping, mapped: &Metadata) -> io::Result<FileState> {
        let Some(names) = self.names.clone() else { return Ok(FileState::Deleted) };
        if !names.is_paused() && fs::read_link(self.opener(mapping))? != path(&mapping.name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let old = path(mapping.name.strip_suffix(DELETED).unwrap_or(&mapping.name));
        let old = self.in_job(old).map_or_else(|| old.to_owned(), |(_, old)| old);
        // A private mapping need not see later writes to its file, so a copy of the content does for a replaced library. A job's own data
        // may still grow, and a copy would raise SIGBUS there.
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

    /// Whether a mapping can write to its file, now or after mprotect(2). The mode of its link shows how the file was opened, which is
    /// much quicker to read than smaps.
    pub fn may_write(&self, mapping: &Mapping) -> bool {
        let is_open_for_writing =
            || fs::symlink_metadata(self.opener(mapping)).is_ok_and(|link| link.mode() & libc::S_IWUSR != 0);
        mapping.shared && (mapping.write || is_open_for_writing())
    }

    pub fn opener(&self, mapping: &Mapping) -> PathBuf {
        PathBuf::from(format!("/proc/{}/map_files/{:x}-{:x}", self.pid, mapping.start, mapping.end))
    }
}

fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// A mapping of a file that has a name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FileMapping {
    pub file: MappedFile,
    pub is_shared: bool,
    /// It can write to the file.
    pub is_writable: bool,
    /// The path leads to the file.
    pub is_reachable: bool,
}

/// The distinct mappings of named files in a running process, except those on `memory_devices`. Mappings that change meanwhile are left out.
pub(crate) fn file_mappings(pid: Pid, names: &LinkFinder, memory_devices: &HashSet<u64>) -> Vec<FileMapping> {
    let mut files = Files::new(pid, Vec::new(), KnownFiles::new())
        .with_memory_devices(Arc::new(memory_devices.clone()))
        .with_names(Some(names.clone()));
    let mut found = HashSet::new();
    for mapping in vm::maps(pid).unwrap_or_default().iter().filter(|mapping| mapping.name.starts_with(b"/")) {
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
