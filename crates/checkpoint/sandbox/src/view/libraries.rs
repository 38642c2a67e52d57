//! The device and inode numbers by which a job's dynamic loaders know their libraries.
//!
//! A loader keeps the numbers of the node on which it has loaded a library, and takes any file with these numbers for
//! that library. So the list migrates with the job, and a target can look for such files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::Pid;
use sys::memory::vm::{self, Mapping};

/// A file whose code a job has mapped, as it was at that time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Library {
    /// `st_dev`.
    pub device: u64,
    /// `st_ino`.
    pub inode: u64,
    path: ByteBuf,
}

/// Libraries, each with the addresses of its code. A forked process has the same addresses and knows the same numbers,
/// and a new program has others.
pub type Loaded = Vec<(Library, BTreeSet<u64>)>;

/// The libraries with which a job has arrived.
#[derive(Clone, Debug, Default)]
pub struct Inherited(Arc<Mutex<Loaded>>);

impl Library {
    /// Its path in the job.
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// The numbers in `maps` differ from those of stat(2) on Btrfs and overlayfs.
    fn of(pid: Pid, Mapping { start, end, inode, name, .. }: &Mapping) -> Option<Library> {
        let status = (*inode != 0).then(|| fs::metadata(format!("/proc/{pid}/map_files/{start:x}-{end:x}")))?.ok()?;
        let path = ByteBuf::from(name.strip_suffix(b" (deleted)").unwrap_or(name));
        Some(Library { device: status.dev(), inode: status.ino(), path })
    }
}

impl Inherited {
    pub fn set(&self, loaded: Loaded) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = loaded;
    }

    /// The libraries of these processes, which may exit meanwhile.
    pub fn current(&self, processes: impl Iterator<Item = Pid>) -> Loaded {
        let inherited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = BTreeMap::from_iter(inherited.iter().flat_map(|(it, all)| all.iter().map(move |at| (*at, it))));
        let (mut found, mut seen) = (BTreeMap::<_, BTreeSet<u64>>::new(), BTreeSet::new());
        for pid in processes {
            for code in vm::maps(pid).unwrap_or_default().iter().filter(|it| it.execute && seen.insert(it.start)) {
                if let Some(library) = earlier.get(&code.start).copied().cloned().or_else(|| Library::of(pid, code)) {
                    found.entry(library).or_default().insert(code.start);
                }
            }
        }
        found.into_iter().collect()
    }
}
