//! Copy marks: a trusted extended attribute that records the owner and state of a volume's copy.
//!
//! The mark is set on a volume's root and on each file system mounted beneath it, or on a single copied file. The
//! cluster store records which complete copy is current; the mark keeps a stale or partial copy from being used when
//! the store is wrong.

use std::fs::File;
use std::io;
use std::time::Duration;

use rustix::fs::{OFlags, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::scan::Item;
use crate::status::{FileKind, Status, Time};
use crate::tree::{DirHandle, MARK};

/// The owner and state of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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
}

/// The state of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CopyState {
    /// A transfer to it has not finished, so it is inconsistent.
    Partial,
    /// It was the current copy when it was marked, or was about to become it.
    Complete,
    /// The volume has migrated to another node.
    Stale,
}

const STATES: [(CopyState, &str); 3] =
    [(CopyState::Partial, "partial"), (CopyState::Complete, "complete"), (CopyState::Stale, "stale")];

impl Mark {
    /// The mark of an entry, if it has one.
    pub(crate) fn read(folder: &DirHandle, path: &[u8]) -> io::Result<Option<Mark>> {
        Ok(folder.attribute(path, MARK)?.map(|value| Mark::parse(&String::from_utf8_lossy(&value))))
    }

    /// Parses `OWNER NODE STATE [NANOSECONDS [as-of=NANOSECONDS]]`. Release 0.2 wrote `JOB`, or `JOB NANOSECONDS` once the job had left.
    fn parse(text: &str) -> Mark {
        let time = |word: Option<&&str>| word.and_then(|word| word.parse().ok()).map(Time::from_ns);
        let words: Vec<&str> = text.split(' ').collect();
        let owner = words[0].to_owned();
        match STATES.iter().find(|(_, name)| words.get(2) == Some(name)) {
            Some((state, _)) => {
                let as_of = time(words.get(4).and_then(|word| word.strip_prefix("as-of=")).as_ref());
                Mark { owner, node: Some(words[1].to_owned()), state: *state, since: time(words.get(3)), as_of }
            }
            None => {
                let since = time(words.get(1));
                Mark {
                    owner,
                    node: None,
                    state: since.map_or(CopyState::Complete, |_| CopyState::Stale),
                    since,
                    as_of: None,
                }
            }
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
    pub fn first_change<'a>(&self, root: &[u8], items: impl IntoIterator<Item = &'a Item>) -> Option<&'a Item> {
        let since = self.since?;
        items.into_iter().find(|Item { path, status }| match status.kind {
            FileKind::Regular | FileKind::Symlink => status.changed >= since,
            // The directory was renamed into the copy, with all its content.
            FileKind::Directory => path != root && status.changed >= since && status.modified < since,
            _ => false,
        })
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
    pub fn set_stale(&self, file: &File, as_of: Time) -> io::Result<()> {
        self.set_with(file, CopyState::Stale, &format!(" as-of={}", as_of.as_ns()))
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
        Ok(rustix::fs::fsetxattr(file, MARK, value.as_bytes(), XattrFlags::empty())?)
    }
}

/// Opens a file or directory in order to mark it.
pub(crate) fn open(folder: &DirHandle, path: &[u8]) -> io::Result<File> {
    Ok(folder.open_beneath(path, OFlags::RDONLY | OFlags::NOCTTY, 0)?.into())
}

/// Removes the mark of an entry, if it has one.
pub(crate) fn remove(file: &File) -> io::Result<()> {
    match rustix::fs::fremovexattr(file, MARK) {
        Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_of_release_0_2_are_understood() {
        let mark = |state, since| Mark { owner: "job".into(), node: None, state, since, as_of: None };
        assert_eq!(Mark::parse("job"), mark(CopyState::Complete, None));
        assert_eq!(Mark::parse("job leaves"), mark(CopyState::Complete, None));
        assert_eq!(Mark::parse("job 5000000007"), mark(CopyState::Stale, Some(Time(5, 7))));
    }
}
