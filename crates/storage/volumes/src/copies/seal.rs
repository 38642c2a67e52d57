//! Proves that no program has changed a stale copy since it was marked.
//!
//! Any change to an entry sets its `ctime`, and adding, removing or renaming one sets that of its directory. Marking sets
//! the `ctime` of the marked directories too, so for these the mark has a digest of the metadata instead.

use super::mark::{self, Mark};
use super::root::{Root, is_marked};
use crate::error::{At, Result};
use crate::files::listing::Listing;
use crate::files::scan::Item;
use crate::files::status::{Status, Time};

/// The state of a tree at one time.
#[derive(Debug, Clone)]
pub(crate) struct Seal {
    /// All entries have changed before this time.
    since: Time,
    /// The [digests](mark::digest) of the marked directories.
    tops: Vec<(Vec<u8>, String)>,
}

impl Root {
    /// Whether another program has changed the stale copy of the volume `owner` in any way. A copy without a seal, as
    /// release 0.5 has left them, doesn't tell.
    ///
    /// # Errors
    /// As [`Root::scan`].
    pub fn is_altered(&self, owner: &str) -> Result<bool> {
        let Some(Mark { since: Some(since), seal: Some(_), .. }) = self.mark()? else { return Ok(false) };
        let items = self.scan(&self.own_selection(owner)?)?;
        let is_breached = Seal::of_marks(self, &items, since)?.first_breach(self, &items)?.is_some();
        // A transfer may have changed and marked the copy during the scan.
        Ok(is_breached && self.mark()?.is_some_and(|mark| mark.since == Some(since)))
    }
}

impl Seal {
    /// The seal that the marks of a tree with these entries record.
    fn of_marks(root: &Root, items: &Listing, since: Time) -> Result<Seal> {
        let mut tops = Vec::new();
        for Item { path, .. } in items.iter().filter(is_marked) {
            let mark = Mark::read(&root.folder, &path).at(|| root.shown(&path))?;
            tops.extend(mark.and_then(|mark| mark.seal).map(|digest| (path, digest)));
        }
        Ok(Seal { since, tops })
    }

    /// Seals a tree whose entries have all changed before `since`.
    pub fn take(root: &Root, marked: &[Vec<u8>], since: Time) -> Result<Seal> {
        let tops = marked.iter().map(|path| Ok((path.clone(), digest_at(root, path)?)));
        Ok(Seal { since, tops: tops.collect::<Result<_>>()? })
    }

    /// Whether an entry has changed since. A time in the future is from before the node's clock was set back.
    pub fn is_broken_by(&self, status: &Status) -> bool {
        status.changed >= self.since && status.changed <= Time::now()
    }

    /// The path of an entry that has changed, or whose entries have.
    pub fn first_breach(&self, root: &Root, items: &Listing) -> Result<Option<Vec<u8>>> {
        if let Some(item) = items.iter().rev().find(|item| !is_marked(item) && self.is_broken_by(&item.status)) {
            return Ok(Some(item.path));
        }
        for (path, digest) in &self.tops {
            if digest_at(root, path)? != *digest {
                return Ok(Some(path.clone()));
            }
        }
        Ok(None)
    }
}

fn digest_at(root: &Root, path: &[u8]) -> Result<String> {
    mark::open(&root.folder, path).and_then(|it| mark::digest(&it)).at(|| root.shown(path))
}
