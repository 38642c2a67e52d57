//! The source's side of a round of listed files: first the removals, deepest first, and then the entries, each after its directory.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::Path;

use file_record::Page;
use rustix::fs::OFlags;

use super::paths::PathId;
use super::{Cause, Claim, Entry, Identity, Listed, Purpose, Seen, Standing, Theirs, file_mark};
use crate::copies::mark::CopyState;
use crate::error::{At, Result, StorageError, busy, is_gone};
use crate::files::content::{self, BlockSize, Blocks, Digest};
use crate::files::leases::Leases;
use crate::files::metadata::{Handle, Metadata};
use crate::files::ranges::WHOLE;
use crate::files::scan::Item;
use crate::files::status::{Class, FileKind, Status, Time};
use crate::files::tree::proc_path;
use crate::tracking::Tracker;
use crate::transfer::connection::Connection;
use crate::transfer::protocol::{Change, LinkTo, Request, Response, Summary};
use crate::transfer::{Round, delta};

/// Paths whose hashes are requested at once.
const BATCH: usize = 1000;
/// From this size on, the hashes of a closed file are kept.
const LARGE_BYTES: u64 = 256 << 10;
/// From this size on, reading an open file would prolong the pause noticeably, so its changes are tracked.
const TRACKED_BYTES: u64 = 4 << 20;

/// The state of one round.
struct Pass<'a> {
    connection: &'a mut Connection,
    round: &'a mut Round,
    is_last: bool,
    blocks: Blocks,
    /// Read when they are first needed.
    leases: Option<Leases>,
    /// The files that have lost their last name in this round, and get another.
    stashed: HashMap<Identity, u64>,
    /// The directories whose metadata follows their entries.
    touched: BTreeSet<PathId>,
    /// The state with which the target marks files.
    marking: Option<CopyState>,
    /// The marked files that are reused, which need new marks.
    reused: HashSet<Identity>,
}

impl Listed {
    /// Whether a round may send anything.
    pub fn is_due(&self, is_last: bool) -> bool {
        let has_open = !self.unnamed_writes.is_empty() || self.open.iter().any(|it| self.theirs(*it).is_followed());
        self.has_unsent() || has_open && !(is_last && self.is_complete)
    }

    /// Sends what is planned, and the changes of the open files. `spare` is as for [`Tracker::start`], if that may be used.
    pub fn round(
        &mut self,
        connection: &mut Connection,
        is_last: bool,
        spare: Option<&Path>,
        round: &mut Round,
    ) -> Result<()> {
        self.add_open_files(is_last, spare)?;
        let unsent = Vec::from_iter(std::mem::take(&mut self.unsent));
        let block_size = *self.block_size.get_or_insert_with(|| {
            let sizes =
                unsent.iter().filter_map(|(id, _)| Some(self.root.status(&self.entries.path(*id)).ok()??.allocated));
            BlockSize::for_tree(sizes.sum())
        });
        connection.queue(&Request::SelectList(self.spec.owner.clone(), block_size))?;
        let versions = Page { versions: std::mem::take(&mut self.new_versions), ..Page::default() };
        let pages = std::mem::take(&mut self.record.0).into_iter();
        let pages =
            pages.map(|it| lz4_flex::block::decompress_size_prepended(&it).expect("the list has compressed it"));
        for bytes in pages.chain((!versions.is_empty()).then(|| versions.encode())) {
            connection.queue(&Request::Record {
                bytes: bytes.into(),
                is_start: !std::mem::replace(&mut self.record.1, true),
            })?;
        }
        round.scanned += unsent.len() as u64;
        let mut pass = Pass {
            connection,
            round,
            is_last,
            blocks: Blocks::new(block_size),
            leases: None,
            stashed: HashMap::new(),
            touched: BTreeSet::new(),
            marking: None,
            reused: HashSet::new(),
        };
        let is_renamed = |&(id, ours): &(PathId, Option<Identity>)| {
            // A file whose hashes aren't kept is small, and is sent again.
            ours.filter(|ours| self.theirs(id) != Theirs::Sent(*ours) && self.summaries.contains_key(ours))
        };
        let renamed = HashSet::from_iter(unsent.iter().filter_map(is_renamed));
        unsent.iter().rev().try_for_each(|&(id, ours)| self.clear(&mut pass, id, ours, &renamed))?;
        for batch in unsent.chunks(BATCH) {
            let present = Vec::from_iter(batch.iter().filter_map(|&(id, ours)| Some((id, ours?))));
            self.fetch_hashes(&mut pass, &present)?;
            for (id, ours) in present {
                let sent = self.send(&mut pass, id, ours);
                self.unless_gone(&pass, id, sent)?;
            }
        }
        for id in std::mem::take(&mut pass.touched).into_iter().rev() {
            if matches!(self.theirs(id), Theirs::Directory(Standing::Jobs | Standing::New)) {
                let sent = self.send_metadata(&mut pass, id, Class::Directory);
                self.unless_gone(&pass, id, sent)?;
            }
        }
        let is_growing =
            |entry: &Entry| entry.seen.is_some_and(|seen| !seen.is_settled) && matches!(entry.theirs, Theirs::Sent(_));
        self.open.retain(|&id| self.entries[id].claim.contains(Claim::HELD) || is_growing(&self.entries[id]));
        self.is_complete = is_last;
        Ok(())
    }

    /// Marks the files that the job has written as stale copies, because it has left.
    pub fn leave(&self) {
        let written = self.entries.iter().filter(|(_, entry)| self.state_on_target(entry.claim) == CopyState::Complete);
        for (id, entry) in written {
            let Theirs::Sent(identity @ Identity { class: Class::Regular, .. }) = entry.theirs else { continue };
            let mark = |(file, status): (File, Status)| match entry.seen.is_some_and(|seen| seen.matches(&status)) {
                true => file_mark::set(&file, &self.spec.owner, CopyState::Stale),
                false => Ok(()),
            };
            if let Err(error) = self.open_entry(id, identity, OFlags::RDONLY).and_then(mark) {
                tracing::debug!(path = ?self.shown(id), %error, "can't mark a file as stale");
            }
        }
    }

    fn state_on_target(&self, claim: Claim) -> CopyState {
        let is_moved = claim.contains(Claim::WRITTEN) && self.spec.purpose != Purpose::Copy;
        if is_moved { CopyState::Complete } else { CopyState::Stale }
    }

    fn add_open_files(&mut self, is_last: bool, spare: Option<&Path>) -> Result<()> {
        let mut large = Vec::new();
        for &id in self.open.iter().filter(|_| !(is_last && self.is_complete)) {
            let Some(status) = self.status(id)?.filter(|_| self.theirs(id).is_followed()) else { continue };
            if self.theirs(id) == Theirs::Sent(Identity::of(&status)) {
                self.unsent.entry(id).or_insert(Some(Identity::of(&status)));
            }
            self.unnamed_writes.extend(self.entries[id].claim.contains(Claim::HELD).then(|| status.id()));
            large.extend((status.size >= TRACKED_BYTES).then_some(id));
        }
        for file in self.unnamed_writes.iter().filter(|_| !(is_last && self.is_complete)) {
            for (identity, name) in Vec::from_iter(self.names_of(*file)) {
                if self.status(name)?.is_some_and(|status| Identity::of(&status) == identity) {
                    self.unsent.entry(name).or_insert(Some(identity));
                }
            }
        }
        if let Some((id, spare)) = large.first().zip(spare).filter(|_| self.tracker.is_none() && !is_last) {
            let path = self.entries.path(self.entries.parent(*id));
            let directory = self.root.status(&path)?.map(|status| Status { is_mount_root: true, ..status });
            let items = Vec::from_iter(directory.map(|status| Item { path, status }));
            let started = Tracker::start(&self.root, &items, spare);
            let log = |error| tracing::info!(%error, "can't track changes; each round reads the job's open files");
            self.tracker = Some(started.map_err(log).ok());
        }
        if let Some(Some(tracker)) = &mut self.tracker
            && tracker.take(&self.root, |file| self.tracked.contains(&file)).is_none()
        {
            self.tracked.clear();
        }
        Ok(())
    }

    fn name_of(&self, file: Identity) -> Option<PathId> {
        self.names_of(file.id).find(|(it, _)| *it == file).map(|(_, name)| name)
    }

    /// Removes the target's entry, unless it can become the source's.
    fn clear(
        &mut self,
        pass: &mut Pass<'_>,
        id: PathId,
        ours: Option<Identity>,
        renamed: &HashSet<Identity>,
    ) -> Result<()> {
        match (self.theirs(id), ours) {
            (
                Theirs::Unknown | Theirs::Kept | Theirs::Equal | Theirs::Absent | Theirs::Directory(Standing::Targets),
                _,
            ) => {
                return Ok(());
            }
            (Theirs::Directory(_), Some(Identity { class: Class::Directory, .. })) => return Ok(()),
            (Theirs::Sent(theirs), Some(ours)) if theirs == ours => return Ok(()),
            (Theirs::Former { is_reusable: true, is_marked }, Some(ours @ Identity { class: Class::Regular, .. }))
                if self.name_of(ours).is_none() && !renamed.contains(&ours) =>
            {
                pass.reused.extend(is_marked.then_some(ours));
                self.set_sent(id, ours);
                return Ok(());
            }
            (Theirs::Sent(theirs), _) => {
                if self.names.remove(&(theirs.id.inode, id)) && self.name_of(theirs).is_none() {
                    if renamed.contains(&theirs) {
                        let slot = pass.stashed.len() as u64;
                        pass.connection.change(Change::Stash { path: self.entries.path(id).into(), slot })?;
                        pass.stashed.insert(theirs, slot);
                    } else {
                        self.summaries.remove(&theirs);
                        self.tracked.remove(&theirs.id);
                    }
                }
            }
            (Theirs::Former { .. } | Theirs::Directory(_), _) => {}
        }
        (self.entries[id].theirs, self.entries[id].seen) = (Theirs::Absent, None);
        pass.touched.insert(self.entries.parent(id));
        pass.connection.change(Change::Remove { path: self.entries.path(id).into() })
    }

    fn set_sent(&mut self, id: PathId, ours: Identity) {
        (self.entries[id].theirs, self.entries[id].seen) = (Theirs::Sent(ours), None);
        self.names.insert((ours.id.inode, id));
    }

    /// Gets the hashes of the target's copies, where they aren't kept. A file that gets another name needs none yet.
    fn fetch_hashes(&mut self, pass: &mut Pass<'_>, batch: &[(PathId, Identity)]) -> Result<()> {
        let mut wanted = HashMap::new();
        for &(id, ours) in
            batch.iter().filter(|(_, ours)| ours.class == Class::Regular && !self.summaries.contains_key(ours))
        {
            if let Some(name) = self.name_of(ours).filter(|_| !self.is_unchanged(id, ours)) {
                wanted.insert(ours, self.entries.path(name).into());
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        pass.connection.pace(0)?;
        let (files, paths): (Vec<_>, Vec<_>) = wanted.into_iter().unzip();
        match pass.connection.call(&Request::Hashes(paths))? {
            Response::Hashes(found) if found.len() == files.len() => {
                self.summaries.extend(files.into_iter().zip(found))
            }
            _ => return Err(StorageError::unexpected()),
        }
        Ok(())
    }

    fn is_unchanged(&self, id: PathId, ours: Identity) -> bool {
        let entry = self.entries[id];
        let seen = entry.seen.filter(|seen| seen.is_settled && entry.theirs == Theirs::Sent(ours));
        seen.is_some_and(|seen| self.status(id).is_ok_and(|now| now.is_some_and(|now| seen.matches(&now))))
    }

    fn send(&mut self, pass: &mut Pass<'_>, id: PathId, ours: Identity) -> Result<()> {
        let is_absent = self.theirs(id) == Theirs::Absent;
        if is_absent {
            self.create_parents(pass, id)?;
            pass.touched.insert(self.entries.parent(id));
        }
        match ours.class {
            Class::Regular if self.is_unchanged(id, ours) => Ok(()),
            Class::Regular => self.send_file(pass, id, ours),
            _ if is_absent => self.create(pass, id, ours),
            Class::Directory => {
                pass.touched.insert(id);
                // Its permissions protect the entries that follow.
                self.send_metadata(pass, id, ours.class)
            }
            Class::Other => self.send_metadata(pass, id, ours.class),
        }
    }

    fn create_parents(&mut self, pass: &mut Pass<'_>, id: PathId) -> Result<()> {
        let above = self.entries.ancestors(id).skip(1);
        let missing = Vec::from_iter(above.take_while(|id| !matches!(self.theirs(*id), Theirs::Directory(_))));
        for id in missing.into_iter().rev() {
            let ours = self.status(id)?.map(|status| Identity::of(&status));
            match ours.filter(|ours| ours.class == Class::Directory && self.theirs(id) == Theirs::Absent) {
                Some(ours) => self.create(pass, id, ours)?,
                // The job has just replaced it.
                None => return Err(rustix::io::Errno::NOENT).at(|| self.shown(id)),
            }
        }
        Ok(())
    }

    /// Creates anything but a regular file.
    fn create(&mut self, pass: &mut Pass<'_>, id: PathId, ours: Identity) -> Result<()> {
        let (pinned, status) = self.open_entry(id, ours, OFlags::PATH).at(|| self.shown(id))?;
        let symlink = match status.kind {
            FileKind::Symlink => rustix::fs::readlinkat(pinned, c"", Vec::new()).at(|| self.shown(id))?.into_bytes(),
            _ => Vec::new(),
        };
        let (path, symlink) = (self.entries.path(id).into(), symlink.into());
        pass.connection.change(match self.name_of(ours) {
            Some(name) => Change::Link { path, to: LinkTo::Path(self.entries.path(name).into()) },
            None => Change::Create { path, kind: status.kind, inode: status.inode, symlink },
        })?;
        match ours.class {
            Class::Directory => self.entries[id].theirs = Theirs::Directory(Standing::New),
            _ => self.set_sent(id, ours),
        }
        // Another job may use a directory before its entries are complete.
        self.send_metadata(pass, id, ours.class)
    }

    fn send_metadata(&self, pass: &mut Pass<'_>, id: PathId, class: Class) -> Result<()> {
        let read = || {
            let pinned = File::from(self.root.folder.open_beneath(&self.entries.path(id), OFlags::PATH, 0)?);
            let status = Status::of(&pinned)?;
            let metadata = Metadata::read(&Handle::Path(proc_path(&pinned)), &status)?;
            match status.class() {
                found if found != class => Err(rustix::io::Errno::NOENT.into()),
                Class::Directory => Ok((status.kind, metadata.with_flags(&File::open(proc_path(&pinned))?)?)),
                _ => Ok::<_, io::Error>((status.kind, metadata)),
            }
        };
        let (kind, metadata) = read().at(|| self.shown(id))?;
        pass.connection.change(Change::SetMetadata { path: self.entries.path(id).into(), kind, metadata })
    }

    fn send_file(&mut self, pass: &mut Pass<'_>, id: PathId, ours: Identity) -> Result<()> {
        let (now, shown, is_open) =
            (Time::now(), self.shown(id), self.open.contains(&id) || self.unnamed_writes.contains(&ours.id));
        pass.connection.pace(0)?;
        let (_, status) = self.open_entry(id, ours, OFlags::PATH).at(|| shown.clone())?;
        let is_tracked = self.tracked.contains(&ours.id);
        let may_be_leased = |tracker: &Tracker| !is_tracked || tracker.may_be_leased(&status);
        if (is_open || !pass.is_last) && self.tracker.iter().flatten().all(may_be_leased) {
            pass.leases.get_or_insert_with(Leases::read).check(&status).at(|| shown.clone())?;
        }
        let (file, mut status) = self.open_entry(id, ours, OFlags::RDONLY | OFlags::NOATIME).at(|| shown.clone())?;
        let state = self.state_on_target(self.entries[id].claim);
        if pass.marking.replace(state) != Some(state) {
            pass.connection.change(Change::Marking(state))?;
        }
        let mut before = self.place_file(pass, id, ours)?;
        if pass.reused.remove(&ours) {
            before.metadata = Some(Digest::of(&[]));
        }

        let covers = |tracker: &&mut Tracker| tracker.covers(&status);
        let mut tracker = self
            .tracker
            .iter_mut()
            .flatten()
            .find(covers)
            .filter(|_| is_tracked || is_open && status.size >= TRACKED_BYTES);
        let mut is_settled =
            status.is_settled(now) && self.protection.is_possible(&file, &status).at(|| shown.clone())?;
        if is_open && !pass.is_last && (is_settled || tracker.is_some()) {
            is_settled &= content::wait_for_all_writers(&file);
            self.protection.protect(&file, &status).at(|| shown.clone())?;
            // A write dirties its pages before it extends the file.
            content::wait_for_writer(&file);
            let protected = Status::of(&file).at(|| shown.clone())?;
            is_settled &= protected.is_unchanged(&status);
            status = protected;
        }
        tracker.iter_mut().for_each(|tracker| {
            tracker.add(ours.id, if is_tracked && before.metadata.is_some() { 0..0 } else { WHOLE })
        });
        let changed = tracker.as_mut().and_then(|tracker| tracker.ranges(&file, &status));
        // The `ctime` may stem from a write whose range is not yet pending.
        is_settled &= changed.is_none() && !(is_open && pass.is_last);
        let path = &self.entries.path(id);
        let source = delta::Source { root: &self.root, path, file: &file, status: &status, changed, has_flags: true };
        let summary = delta::send(&source, before, &mut pass.blocks, pass.connection, pass.round)?;
        if let Some(tracker) = tracker.filter(|_| is_open && !pass.is_last) {
            tracker.clear(ours.id);
            self.tracked.insert(ours.id);
        }
        self.entries[id].seen = Some(Seen::of(&status, is_settled));
        if is_open || !status.is_settled(now) || status.size >= LARGE_BYTES || status.links > 1 {
            self.summaries.insert(ours, summary);
        }
        Ok(())
    }

    /// Gives the target's copy of a file this name, if it has one. Returns the state of that copy, or the default.
    fn place_file(&mut self, pass: &mut Pass<'_>, id: PathId, ours: Identity) -> Result<Summary> {
        if self.theirs(id) == Theirs::Absent {
            let named = self.name_of(ours).map(|name| LinkTo::Path(self.entries.path(name).into()));
            let link = named.or_else(|| pass.stashed.get(&ours).map(|slot| LinkTo::Stashed(*slot)));
            self.set_sent(id, ours);
            let Some(to) = link else { return Ok(Summary::default()) };
            pass.connection.change(Change::Link { path: self.entries.path(id).into(), to })?;
        }
        // The file may have changed since the hashes of the others were fetched.
        self.entries[id].seen = None;
        self.fetch_hashes(pass, &[(id, ours)])?;
        self.summaries.remove(&ours).ok_or_else(StorageError::unexpected)
    }

    /// Fails with `ENOENT` if the path now has another entry.
    fn open_entry(&self, id: PathId, identity: Identity, flags: OFlags) -> io::Result<(File, Status)> {
        let file = File::from(self.root.folder.open_beneath(&self.entries.path(id), flags, 0)?);
        let status = Status::of(&file)?;
        if Identity::of(&status) == identity { Ok((file, status)) } else { Err(rustix::io::Errno::NOENT.into()) }
    }

    /// Leaves an entry that has changed since it was planned to the next round. In the last round this is an error.
    fn unless_gone(&mut self, pass: &Pass<'_>, id: PathId, sent: Result<()>) -> Result<()> {
        match sent {
            Err(StorageError::File { source, .. }) if is_gone(&source) && pass.is_last => {
                Err(busy("a process outside the job is changing it")).at(|| self.shown(id))
            }
            Err(StorageError::File { source, .. }) if is_gone(&source) => {
                self.add(id, Claim::empty(), Cause::Claim);
                Ok(())
            }
            sent => sent,
        }
    }
}
