//! Recognizes old versions of a volume's files at a target that has never had a copy.
//!
//! Nodes that were cloned from one image, or that have the same packages, already have the volume's directory. Its
//! files may be replaced only if the target hasn't changed them. Either of two facts proves that: the file matches the
//! source's version from when the directory became a volume, or the target's disk was cloned after the file's last
//! change.

use xxhash_rust::xxh3::Xxh3;

use crate::files::listing::Listing;
use crate::files::scan::Item;
use crate::files::status::{Status, Time};

/// The path, size and mtime of each file that a directory had when it became a volume, as sorted hashes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Baseline(Vec<u64>);

impl Baseline {
    /// Records the current versions of a tree's files.
    pub fn of(items: &Listing) -> Baseline {
        let mut versions: Vec<_> =
            items.iter().filter(|item| item.status.holds_data()).map(|it| version(&it)).collect();
        versions.sort_unstable();
        Baseline(versions)
    }

    /// Returns the non-empty files in `target` that are not known to be old versions of the volume's files, each with
    /// the status of the same path in `source`, the volume's current entries.
    pub(crate) fn unexplained(
        &self,
        source: &Listing,
        target: &Listing,
    ) -> impl Iterator<Item = (Item, Option<Status>)> {
        let twins = target.beside(source).filter(|(item, ours)| ours.is_some_and(|ours| is_clone(&ours, &item.status)));
        let cloned: Option<Time> = twins.map(|(item, _)| item.status.changed).max();
        let is_explained =
            move |item: &Item| Some(item.status.changed) <= cloned || self.0.binary_search(&version(item)).is_ok();
        target.beside(source).filter(move |(item, _)| item.status.holds_data() && !is_explained(item))
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|version| version.to_le_bytes()).collect()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Baseline {
        Baseline(bytes.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect())
    }
}

/// Whether two files on different disks prove that one disk was cloned from the other no earlier than their ctime.
///
/// Directories prove nothing: unrelated changes in the same clock tick leave them with equal ctimes and sizes. Neither
/// do whole-second timestamps, which the same cron job can produce on both nodes.
fn is_clone(ours: &Status, theirs: &Status) -> bool {
    let identity = |status: &Status| (status.inode, status.changed, status.born, status.size);
    ours.holds_data() && ours.changed.1 != 0 && identity(ours) == identity(theirs)
}

fn version(item: &Item) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&item.status.size.to_le_bytes());
    hasher.update(&item.status.modified.as_ns().to_le_bytes());
    hasher.update(&item.path);
    hasher.digest()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::status::FileKind;

    fn item(path: &str, kind: FileKind, changed: Time) -> Item {
        let any = Status::of(std::fs::File::open("/").unwrap()).unwrap();
        Item { path: path.into(), status: Status { kind, size: 1, changed, ..any } }
    }

    /// Whether `twin`, which both nodes have, allows an older file that only the target has to be removed.
    fn explains(twin: Item) -> bool {
        let own = item("own", FileKind::Regular, Time(1, 1));
        let (source, target) = (Listing::from_iter([twin.clone()]), Listing::from_iter([twin, own]));
        Baseline::default().unexplained(&source, &target).next().is_none()
    }

    #[test]
    fn timestamps_that_are_equal_by_chance_prove_no_clone() {
        assert!(explains(item("file", FileKind::Regular, Time(2, 1))));
        assert!(!explains(item("", FileKind::Directory, Time(2, 1))));
        assert!(!explains(item("file", FileKind::Regular, Time(2, 0))));
    }
}
