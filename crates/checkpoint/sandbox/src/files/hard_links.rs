//! Finds another hard link to a file that was unlinked from the path by which the job opened it.
//!
//! The kernel doesn't record the names of an inode, so the search starts in the old directory and widens to its
//! ancestors, up to a limit. Results are cached for the migration, so a file that was found during pre-copy costs one
//! stat(2) in the pause.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::Pid;

/// The name prefix of migd's temporary hard links, which the search ignores.
pub const TEMPORARY_LINK: &str = ".migd-link-";

/// Limits on the directory entries that a search reads. The one for the pause amounts to about a millisecond.
const ENTRIES_IN_PAUSE: usize = 2_000;
const ENTRIES_OPTIONAL: usize = 20_000;
const ENTRIES_REQUIRED: usize = 200_000;
/// Opening a directory costs as much as this many entries.
const DIRECTORY_COST: usize = 10;

/// Device and inode.
pub type Inode = (u64, u64);

/// How important it is to find a name, which sets the search limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The file can be transferred without one.
    Optional,
    /// The job can't migrate without one.
    Required,
}

/// Searches for hard links in the job's mount namespace. Clones share their cache.
#[derive(Clone, Debug)]
pub struct LinkFinder {
    init: Pid,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    found: HashMap<Inode, PathBuf>,
    /// The highest limit with which a search failed. Repeating that search could change a decision that the offer was
    /// based on.
    failed: HashMap<Inode, usize>,
    /// Files in copied directories that weren't found while the job ran. A search can miss a file that is being
    /// renamed, and the target receives all names in those directories regardless of the offer, so the search is
    /// repeated in the pause.
    missed: HashSet<Inode>,
    copied: Vec<PathBuf>,
    is_paused: bool,
}

impl LinkFinder {
    pub fn of(init: Pid) -> LinkFinder {
        LinkFinder { init, state: Arc::default() }
    }

    pub fn init(&self) -> Pid {
        self.init
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the job is paused, which lowers the limit for later searches.
    pub fn pause(&self) {
        self.state().is_paused = true;
    }

    pub fn is_paused(&self) -> bool {
        self.state().is_paused
    }

    /// Allows the searches in copied directories that failed while the job ran to be repeated.
    pub fn forget_misses(&self) {
        self.state().missed.clear();
    }

    pub fn set_copied(&self, copied: &[PathBuf]) {
        self.state().copied = copied.to_vec();
    }

    /// Whether the target has its own copy of this path, in which a temporary hard link wouldn't appear.
    pub fn is_copied(&self, path: &Path) -> bool {
        self.state().copied.iter().any(|copied| path.starts_with(copied))
    }

    /// Finds a current name of the file that was unlinked from `old`.
    pub fn find(&self, file: Inode, old: &Path, need: Need) -> Option<PathBuf> {
        let is_copied = self.is_copied(old);
        let mut state = self.state();
        let last = state.found.remove(&file);
        if let Some(last) = last.as_ref().filter(|last| is_link_to(self.init, last, file)) {
            state.found.insert(file, last.clone());
            return Some(last.clone());
        }
        let limit = match need {
            Need::Required => ENTRIES_REQUIRED,
            // Transferring its content would detach it from a file that the job may still write to by name.
            Need::Optional if is_copied => ENTRIES_REQUIRED,
            // The offer may already list the file by name, so the target expects one.
            Need::Optional if last.is_some() || !state.is_paused => ENTRIES_OPTIONAL,
            Need::Optional => ENTRIES_IN_PAUSE,
        };
        if state.failed.get(&file).is_some_and(|failed| *failed >= limit)
            || !state.is_paused && state.missed.contains(&file)
        {
            return None;
        }
        let found = search(self.init, file, last.as_deref().unwrap_or(old), limit);
        match &found {
            Some(found) => drop(state.found.insert(file, found.clone())),
            None if is_copied && !state.is_paused => drop(state.missed.insert(file)),
            None => drop(state.failed.insert(file, limit)),
        }
        found
    }
}

/// Prefixes an absolute path with `/proc/PID/root`, to resolve it as that process would.
pub fn below_root(process: Pid, path: &Path) -> PathBuf {
    let full = [format!("/proc/{process}/root").as_bytes(), path.as_os_str().as_bytes()].concat();
    PathBuf::from(OsStr::from_bytes(&full))
}

/// Whether a path below the root directory of a process is a name of this file.
pub fn is_link_to(process: Pid, path: &Path, file: Inode) -> bool {
    fs::symlink_metadata(below_root(process, path)).is_ok_and(|found| (found.dev(), found.ino()) == file)
}

/// The nearest existing directory at or above this path, below the root directory of a process.
pub fn existing_directory(process: Pid, directory: &Path) -> PathBuf {
    let exists = |path: &&Path| below_root(process, path).is_dir();
    directory.ancestors().find(exists).unwrap_or(Path::new("/")).to_owned()
}

fn search(init: Pid, file: Inode, old: &Path, mut entries_left: usize) -> Option<PathBuf> {
    let (device, inode) = file;
    let mut searched: Option<&Path> = None;
    for top in old.ancestors().skip(1) {
        let mut queue = VecDeque::from([top.to_owned()]);
        while let Some(directory) = queue.pop_front() {
            entries_left = entries_left.checked_sub(DIRECTORY_COST)?;
            let full = below_root(init, &directory);
            let Ok(metadata) = fs::symlink_metadata(&full) else { continue };
            if metadata.dev() != device {
                // Hard links can't cross file systems.
                if directory == top {
                    return None;
                }
                continue;
            }
            for entry in fs::read_dir(&full).into_iter().flatten().flatten() {
                entries_left = entries_left.checked_sub(1)?;
                let path = || directory.join(entry.file_name());
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    queue.extend(Some(path()).filter(|path| Some(path.as_path()) != searched));
                } else if entry.ino() == inode
                    && !entry.file_name().as_bytes().starts_with(TEMPORARY_LINK.as_bytes())
                    && is_link_to(init, &path(), file)
                {
                    return Some(path());
                }
            }
        }
        searched = Some(top);
    }
    None
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::fs::OpenOptionsExt;

    use super::*;

    #[test]
    fn a_name_is_found_in_a_sibling_directory_and_after_a_rename() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        fs::create_dir(path("new")).unwrap();
        fs::write(path("new/mail"), "text").unwrap();
        let file = fs::metadata(path("new/mail")).map(|file| (file.dev(), file.ino())).unwrap();
        let names = LinkFinder::of(Pid::this());
        assert_eq!(names.find(file, &path("tmp/mail"), Need::Optional), Some(path("new/mail")));
        fs::rename(path("new/mail"), path("read")).unwrap();
        names.pause();
        assert_eq!(names.find(file, &path("tmp/mail"), Need::Optional), Some(path("read")));
        assert_eq!(search(Pid::this(), file, &path("new/mail"), DIRECTORY_COST), None);
    }

    #[test]
    fn a_name_that_was_missed_in_a_copied_directory_is_found_in_the_pause() {
        // On a small file system, so that the search that fails is short.
        let top = tempfile::tempdir_in("/dev/shm").unwrap();
        let (old, new) = (top.path().join("old"), top.path().join("new"));
        let nameless = fs::File::options().write(true).custom_flags(sys::libc::O_TMPFILE).open(&top).unwrap();
        let file = nameless.metadata().map(|file| (file.dev(), file.ino())).unwrap();
        let names = LinkFinder::of(Pid::this());
        names.set_copied(&[top.path().to_owned()]);
        assert_eq!(names.find(file, &old, Need::Required), None);
        sys::fs::inodes::link(nameless.as_fd(), new.as_os_str()).unwrap();
        names.pause();
        assert_eq!(names.find(file, &old, Need::Required), Some(new));
    }
}
