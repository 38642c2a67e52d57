//! Copy marks: a trusted extended attribute that records the owner and state of a volume's copy.
//!
//! The mark is set on a volume's root and on each file system mounted beneath it, or on a single copied file. The
//! cluster store records which complete copy is current; the mark keeps a stale or partial copy from being used when
//! the store is wrong.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::fs::{OFlags, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::files::metadata::{Handle, Metadata};
use crate::files::scan::Item;
use crate::files::status::{FileKind, Status, Time};
use crate::files::tree::{DirHandle, MARK, is_within};

/// The owner and state of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The id of the volume, or of the job for a single file.
    pub owner: String,
    /// The node that wrote the mark; another node sees it only on shared storage or a cloned disk. Release 0.2 didn't
    /// record it.
    pub node: Option<String>,
    /// The state of the copy.
    pub state: CopyState,
    /// Entries that changed at or after this time were changed on this node. `None` while a transfer writes to the
    /// copy.
    pub since: Option<Time>,
    /// The point in time of a stale copy's content, which is earlier than `since`. It isn't sent to other nodes.
    #[serde(skip)]
    as_of: Option<Time>,
    /// The [digest] of the marked directory, if any later change to the stale copy makes it unusable. It isn't sent to
    /// other nodes.
    #[serde(skip)]
    pub(crate) seal: Option<String>,
}

/// Whether a stale copy's mark gets a seal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sealing {
    Sealed,
    /// A job's shim may still add entries to the copy.
    Open,
}

/// The state of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// A transfer to it has not finished, so it is inconsistent.
    Partial,
    /// It was the current copy when it was marked, or was about to become it.
    Complete,
    /// The volume has migrated to another node.
    Stale,
}

pub(crate) const STATES: [(CopyState, &str); 3] =
    [(CopyState::Partial, "partial"), (CopyState::Complete, "complete"), (CopyState::Stale, "stale")];

impl Mark {
    /// The mark of an entry, if it has one.
    pub(crate) fn read(folder: &DirHandle, path: &[u8]) -> io::Result<Option<Mark>> {
        Ok(folder.attribute(path, MARK)?.map(|value| Mark::parse(&String::from_utf8_lossy(&value))))
    }

    /// Parses `OWNER NODE STATE [NANOSECONDS [as-of=NANOSECONDS [seal=DIGEST]]]`.
    fn parse(text: &str) -> Mark {
        let time = |word: Option<&&str>| word.and_then(|word| word.parse().ok()).map(Time::from_ns);
        let words: Vec<&str> = text.split(' ').collect();
        let Some(&(state, _)) = STATES.iter().find(|(_, name)| words.get(2) == Some(name)) else {
            let (owner, since) = crate::stored::short_mark(text);
            let state = if since.is_some() { CopyState::Stale } else { CopyState::Complete };
            return Mark { owner, node: None, state, since, as_of: None, seal: None };
        };
        let as_of = time(words.get(4).and_then(|word| word.strip_prefix("as-of=")).as_ref());
        let seal = words.get(5).and_then(|word| word.strip_prefix("seal=")).map(str::to_owned);
        Mark {
            owner: words[0].to_owned(),
            node: Some(words[1].to_owned()),
            state,
            since: time(words.get(3)),
            as_of,
            seal,
        }
    }

    /// When the copy was last equal to the current one.
    pub fn current_at(&self) -> Option<Time> {
        self.as_of.or(self.since)
    }

    /// Whether a single file was modified after it was marked. Uses the mtime, because marking changes the ctime.
    pub fn is_modified(&self, status: &Status) -> bool {
        self.since.is_some_and(|since| status.modified >= since)
    }

    /// The first of these entries of the copy that was created or modified after the mark was set. `root` is the marked
    /// entry's path.
    ///
    /// Entries that were only removed don't count: replacing the copy then loses nothing.
    pub fn first_change(&self, root: &[u8], items: impl IntoIterator<Item = Item>) -> Option<Item> {
        self.since.and_then(|_| items.into_iter().find(|item| self.is_change(root, item)))
    }

    fn is_change(&self, root: &[u8], Item { path, status }: &Item) -> bool {
        self.since.is_some_and(|since| match status.kind {
            FileKind::Regular | FileKind::Symlink => status.changed >= since,
            // The directory was renamed into the copy, with all its content.
            FileKind::Directory => path != root && status.changed >= since && status.modified < since,
            _ => false,
        })
    }

    /// All entries that [`Mark::first_change`] could return, and those beneath them. `items` are in the order of a walk.
    pub(crate) fn changes(&self, root: &[u8], items: impl IntoIterator<Item = Item>) -> Vec<Item> {
        let mut top: Option<Vec<u8>> = None;
        let is_changed = |item: &Item| {
            let above = top.take().filter(|top| is_within(&item.path, top));
            top = above.or_else(|| self.is_change(root, item).then(|| item.path.clone()));
            top.is_some()
        };
        items.into_iter().filter(is_changed).collect()
    }
}

/// Writes marks for one owner on one node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Marker<'a> {
    pub owner: &'a str,
    pub node: &'a str,
}

impl Marker<'_> {
    /// Marks a file as being written by a transfer.
    pub fn begin(&self, file: &File) -> io::Result<()> {
        self.write(file, "partial")
    }

    /// Marks a file or directory. [`Mark::since`] is taken from the file system's clock, and is later than all previous
    /// changes.
    pub fn set(&self, file: &File, state: CopyState) -> io::Result<()> {
        self.set_with(file, state, "")
    }

    /// Marks a stale copy of this point in time.
    pub fn set_stale(&self, file: &File, as_of: Time, sealing: Sealing) -> io::Result<()> {
        let seal = (sealing == Sealing::Sealed).then(|| digest(file)).transpose()?;
        self.set_with(file, CopyState::Stale, &stale_suffix(as_of, seal.as_deref()))
    }

    /// Changes the mark of a stale copy, but not the time from which on changes count. Any other mark stays.
    pub fn amend(&self, file: &File, change: impl FnOnce(&mut Time, &mut Option<String>)) -> io::Result<()> {
        let folder = DirHandle::of(file.try_clone()?.into(), Default::default());
        let Some(Mark { state: CopyState::Stale, since: Some(since), as_of, mut seal, .. }) = Mark::read(&folder, &[])?
        else {
            return Ok(());
        };
        let mut as_of = as_of.unwrap_or(since);
        change(&mut as_of, &mut seal);
        self.write(file, &format!("stale {}{}", since.as_ns(), stale_suffix(as_of, seal.as_deref())))
    }

    fn set_with(&self, file: &File, state: CopyState, suffix: &str) -> io::Result<()> {
        let (_, name) = STATES.iter().find(|(known, _)| *known == state).expect("every state has a name");
        // Only a new value changes the ctime.
        let touch = |count: u32| {
            self.write(file, &format!("{name} {}{suffix} {count}", Time::now().as_ns()))?;
            Ok::<_, io::Error>(Status::of(file)?.changed)
        };
        let before = touch(0)?;
        let mut since = before.after(Duration::from_nanos(1));
        // The file system's clock advances in ticks. Wait for the next one, so that a change right after the mark isn't
        // missed. Only stale copies need this, and they are never marked during the pause.
        for count in (1..20).take_while(|_| state == CopyState::Stale) {
            match touch(count)? {
                now if now > before => {
                    since = now;
                    break;
                }
                _ => std::thread::sleep(Duration::from_millis(1)),
            }
        }
        self.write(file, &format!("{name} {}{suffix}", since.as_ns()))
    }

    /// Marks a copy as stale since an earlier time.
    pub fn backdate(&self, file: &File, since_ms: u64) -> io::Result<()> {
        self.write(file, &format!("stale {}", Duration::from_millis(since_ms).as_nanos()))
    }

    fn write(&self, file: &File, rest: &str) -> io::Result<()> {
        let value = format!("{} {} {rest}", self.owner, self.node);
        unprotected(file, || rustix::fs::fsetxattr(file, MARK, value.as_bytes(), XattrFlags::empty()))
    }
}

/// Covers the owner, mode, flags, attributes and `mtime` of a directory.
pub(crate) fn digest(directory: &File) -> io::Result<String> {
    Ok(Metadata::read(&Handle::Open(directory), &Status::of(directory)?)?.with_flags(directory)?.digest().to_string())
}

fn stale_suffix(as_of: Time, seal: Option<&str>) -> String {
    format!(" as-of={}{}", as_of.as_ns(), seal.map(|seal| format!(" seal={seal}")).unwrap_or_default())
}

/// An immutable or append-only file takes no attribute.
fn unprotected(file: &File, change: impl Fn() -> rustix::io::Result<()>) -> io::Result<()> {
    sys::fs::flags::overriding(|| vec![file.as_fd()], || Ok(change()?))
}

/// Opens a file or directory in order to mark it.
pub(crate) fn open(folder: &DirHandle, path: &[u8]) -> io::Result<File> {
    Ok(folder.open_beneath(path, OFlags::RDONLY | OFlags::NOCTTY, 0)?.into())
}

/// Removes the mark of an entry, if it has one.
pub(crate) fn remove(file: &File) -> io::Result<()> {
    unprotected(file, || match rustix::fs::fremovexattr(file, MARK) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        removed => removed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_of_release_0_2_are_understood() {
        let mark = |state, since| Mark { owner: "job".into(), node: None, state, since, as_of: None, seal: None };
        assert_eq!(Mark::parse("job"), mark(CopyState::Complete, None));
        assert_eq!(Mark::parse("job leaves"), mark(CopyState::Complete, None));
        assert_eq!(Mark::parse("job 5000000007"), mark(CopyState::Stale, Some(Time(5, 7))));
    }
}
