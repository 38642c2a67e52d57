//! Decides for each claimed path whether the target's entry may be replaced, and finds the paths beneath claimed directories.

use std::collections::{HashMap, HashSet};

use serde_bytes::ByteBuf;

use super::inspection::{Barrier, Inspected};
use super::paths::PathId;
use super::{Cause, Claim, Identity, Listed, Place, Purpose, Refusal, Seen, Standing, Theirs, version_of};
use crate::copies::mark::{CopyState, Mark};
use crate::error::{At, Result, StorageError, is_gone};
use crate::files::content::Digest;
use crate::files::leases::Leases;
use crate::files::scan::Item;
use crate::files::status::{FileKind, Status, Time};
use crate::files::tree::{is_staged, join, last_name, parent};
use crate::transfer::protocol::{Request, Response};
use crate::transfer::{Conflict, Transfer};

/// Paths in one request.
const BATCH: usize = 2048;
/// A repository is copied as a whole or not at all, because single files would change the history that the target has.
const REPOSITORIES: [&[u8]; 3] = [b".git", b".hg", b".svn"];

/// A path that is being planned.
struct Case {
    id: PathId,
    path: Vec<u8>,
    claim: Claim,
    cause: Cause,
    place: Place,
    ours: Inspected,
    /// Known only if the path is judged.
    theirs: Inspected,
    /// Whether the target's file is the source's, or the start of that if the job has written it.
    has_same_data: bool,
}

impl Case {
    fn is_written(&self) -> bool {
        self.claim.contains(Claim::WRITTEN)
    }

    /// The statuses of both sides' regular files.
    fn files(&self) -> Option<(Status, Status)> {
        self.ours
            .status
            .zip(self.theirs.status)
            .filter(|it| (it.0.kind, it.1.kind) == (FileKind::Regular, FileKind::Regular))
    }

    /// Archives and reproducible builds give different files the same mtime, in whole seconds.
    fn has_same_version(&self) -> bool {
        let is_distinctive = |time: Time| time.1 != 0 || self.theirs.mark.is_some() || self.ours.mark.is_some();
        self.files().is_some_and(|(it, other)| {
            (it.size, it.modified) == (other.size, other.modified) && is_distinctive(it.modified)
        })
    }
}

impl Listed {
    pub(super) fn plan(&mut self, transfer: &mut Transfer) -> Result<Vec<Refusal>> {
        let mut refusals = Vec::new();
        // The target's files that are removed are known by the versions beneath renamed directories.
        let renamed = self.unplanned.keys().copied().filter(|id| self.entries[*id].claim.contains(Claim::RENAMED));
        for id in Vec::from_iter(renamed) {
            if !self.place(transfer, &self.entries.path(id))?.is_shared {
                self.add_renamed_versions(id)?;
            }
        }
        while !self.unplanned.is_empty() {
            self.shortage.take().map_or(Ok(()), Err)?;
            transfer.connection.pace(0)?;
            let mut cases = Vec::new();
            for (id, cause) in Vec::from_iter(std::iter::from_fn(|| self.unplanned.pop_first()).take(BATCH)) {
                let (path, claim) = (self.entries.path(id), self.entries[id].claim);
                let place = self.place(transfer, &path)?;
                if place.is_shared {
                    // The path may lead to a mount that isn't shared.
                    self.entries[id].theirs = Theirs::Directory(Standing::Targets);
                    continue;
                }
                let (ours, theirs) =
                    (Inspected::read(&self.root.folder, &path).at(|| self.shown(id))?, Inspected::default());
                let is_linkable = |it: &Status| matches!(it.kind, FileKind::Regular | FileKind::Symlink);
                let is_relinked = ours.status.filter(is_linkable).is_some_and(|it| self.relinked.contains(&it.id()));
                if is_relinked && !claim.contains(Claim::WRITTEN) {
                    self.adopt(id);
                    continue;
                }
                cases.push(Case { id, path, claim, cause, place, ours, theirs, has_same_data: false });
            }
            self.inspect(transfer, &mut cases)?;
            self.compare(transfer, &mut cases)?;
            let mut writers = self.find_writers(transfer, &cases)?;
            for case in &cases {
                if self.is_open_to_judgment(case) {
                    let verdict = writers.remove(&case.id).map_or_else(|| self.judge(case), Err);
                    self.entries[case.id].theirs = verdict.clone().unwrap_or(Theirs::Kept);
                    match verdict {
                        Ok(_) => self.account_for(transfer, case)?,
                        Err(conflict) => {
                            refusals.push(Refusal { path: self.root.shown(&case.path), claim: case.claim, conflict });
                        }
                    }
                }
                case.ours
                    .status
                    .iter()
                    .filter(|_| !case.claim.is_empty())
                    .for_each(|it| self.note_version(&case.path, it));
                if !case.claim.is_empty() && self.theirs(case.id).is_followed() {
                    let ours = case.ours.status.filter(|status| status.kind != FileKind::Socket);
                    self.has_copies |= ours.is_some() || self.theirs(case.id) != Theirs::Absent;
                    self.written_directories.extend(case.is_written().then(|| self.entries.parent(case.id)));
                    self.unsent.insert(case.id, ours.as_ref().map(Identity::of));
                }
            }
            self.expand(transfer, &cases)?;
        }
        refusals.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(refusals)
    }

    /// One probe tells whether a file system is shared.
    fn place(&mut self, transfer: &mut Transfer, path: &[u8]) -> Result<Place> {
        if self.places.is_none() {
            let Response::Names(mut theirs) = transfer.connection.call(&Request::MountPoints)? else {
                return Err(StorageError::unexpected());
            };
            let theirs = theirs.pop().into_iter().flatten().map(ByteBuf::into_vec);
            let points = theirs.chain(self.root.mount_points()?).chain([Vec::new()]);
            self.places = Some(points.map(|point| (point, None)).collect());
        }
        let places = self.places.get_or_insert_default();
        let mut point = path;
        while !places.contains_key(point) {
            point = parent(point);
        }
        if let Some(place) = places[point] {
            return Ok(place);
        }
        let shown = self.root.shown(point);
        let (ours, theirs) = (transfer.storage.look_up(&shown)?, transfer.look_up_one(&shown)?);
        // A server may deny root a probe where it lets the job write. Its files must not be copied onto themselves.
        let is_on_one_server = !ours.space.is_local
            && !theirs.space.is_local
            && ours
                .status
                .zip(theirs.status)
                .is_some_and(|(it, other)| (it.inode, it.changed) == (other.inode, other.changed));
        let is_shared = transfer.probe(&shown, &ours, &theirs)?.unwrap_or(is_on_one_server);
        let place = Place { is_shared, space: theirs.space };
        places.insert(point.to_vec(), Some(place));
        Ok(place)
    }

    /// Sockets belong to running programs, and a file that the job has only read may have been removed since.
    fn is_open_to_judgment(&self, case: &Case) -> bool {
        let is_in_their_repository = || {
            let mut above = self.entries.ancestors(case.id).skip(1);
            above.any(|it| REPOSITORIES.contains(&self.entries.name(it)) && !self.theirs(it).is_followed())
        };
        self.theirs(case.id) == Theirs::Unknown
            && case.ours.kind() != Some(FileKind::Socket)
            && (case.is_written() || case.ours.status.is_some() && (case.claim.is_empty() || !is_in_their_repository()))
    }

    /// Whether the target can have nothing at a path, because it is to get the directory above.
    fn is_vacant(&self, id: PathId) -> bool {
        let above = self.theirs(self.entries.parent(id));
        above.is_followed() && above != Theirs::Directory(Standing::Jobs)
    }

    fn inspect(&self, transfer: &mut Transfer, cases: &mut [Case]) -> Result<()> {
        let is_unknown = |case: &&mut Case| self.theirs(case.id) == Theirs::Unknown && !self.is_vacant(case.id);
        let cases = Vec::from_iter(cases.iter_mut().filter(is_unknown));
        if cases.is_empty() {
            return Ok(());
        }
        match transfer
            .connection
            .call(&Request::Inspect(cases.iter().map(|case| case.path.clone().into()).collect()))?
        {
            Response::Inspected(found) if found.len() == cases.len() => {
                cases.into_iter().zip(found).for_each(|(case, theirs)| case.theirs = theirs);
                Ok(())
            }
            _ => Err(StorageError::unexpected()),
        }
    }

    /// Compares the content of the files that their statuses and marks don't decide. Both nodes read at the same time.
    fn compare(&mut self, transfer: &mut Transfer, cases: &mut [Case]) -> Result<()> {
        let is_undecided = |case: &&mut Case| {
            case.files().is_some_and(|(ours, theirs)| match case.is_written() {
                true => theirs.size <= ours.size && !self.is_expendable(case),
                false => theirs.size == ours.size && !case.has_same_version() && self.is_open_to_judgment(case),
            })
        };
        let (mut cases, mut leases) = (Vec::from_iter(cases.iter_mut().filter(is_undecided)), None);
        for batch in cases.chunks_mut(crate::transfer::COMPARE_BATCH) {
            let paths = batch.iter().map(|case| crate::transfer::bytes(&self.root.shown(&case.path))).collect();
            transfer.connection.begin(&Request::Digests(None, paths))?;
            let digest = |case: &&mut Case| {
                let (ours, theirs) = case.files()?;
                leases.get_or_insert_with(Leases::read).check(&ours).ok()?;
                Digest::of_start(&self.root.folder.file(&case.path, false).ok()?, theirs.size).ok()
            };
            let ours = Vec::from_iter(batch.iter().map(digest));
            let Response::Digests(theirs) = transfer.connection.response()? else {
                return Err(StorageError::unexpected());
            };
            for ((case, ours), theirs) in batch.iter_mut().zip(ours).zip(theirs) {
                case.has_same_data = ours.is_some() && ours == theirs;
                // The job may yet change its equal file.
                case.theirs
                    .status
                    .iter()
                    .filter(|_| case.has_same_data)
                    .for_each(|it| self.note_version(&case.path, it));
            }
        }
        Ok(())
    }

    /// The files that the job has written, and that a process of the target writes to.
    fn find_writers(&self, transfer: &mut Transfer, cases: &[Case]) -> Result<HashMap<PathId, Conflict>> {
        let is_replaced = |case: &&Case| case.is_written() && matches!(self.judge(case), Ok(Theirs::Former { .. }));
        let files = cases.iter().filter(is_replaced).filter_map(|case| Some((case.theirs.status?, case.id)));
        let mut files = HashMap::<_, _>::from_iter(files.map(|(status, id)| ((status.device, status.inode), id)));
        let mut found = HashMap::new();
        while !files.is_empty() {
            let Response::User(user) =
                transfer.connection.call(&Request::FindWriter(files.keys().copied().collect()))?
            else {
                return Err(StorageError::unexpected());
            };
            let Some((id, user)) = user.and_then(|user| Some((files.remove(&user.file)?, user))) else { break };
            found.insert(id, Conflict::InUse(self.shown(id), Some(user)));
        }
        Ok(found)
    }

    /// Whether the target's entry is known to hold nothing of its own.
    fn is_expendable(&self, case: &Case) -> bool {
        case.theirs.mark.as_ref().is_some_and(|mark| mark.yields_to(&self.spec.owner))
            || case.theirs.status.is_some_and(|theirs| self.versions.contains(&version_of(&case.path, &theirs)))
            || case.has_same_version()
    }

    fn judge(&self, case: &Case) -> std::result::Result<Theirs, Conflict> {
        let path = || self.root.shown(&case.path);
        let verdict = match (case.ours.status, case.theirs.status) {
            _ if self.is_vacant(case.id) => Theirs::Absent,
            (None, None) => return Ok(Theirs::Unknown),
            (Some(_), None) => Theirs::Absent,
            (ours, Some(theirs)) if case.is_written() => self.judge_written(case, ours, theirs)?,
            (Some(ours), Some(theirs)) => self.judge_needed(case, ours, theirs)?,
            (None, Some(_)) => Theirs::Unknown,
        };
        let is_changed = verdict.is_followed() && !matches!(verdict, Theirs::Directory(_));
        let barrier = case.theirs.barrier.filter(|_| !self.is_vacant(case.id));
        Ok(match barrier {
            Some(_) if !is_changed && verdict.is_followed() => Theirs::Directory(Standing::Targets),
            _ if !is_changed => verdict,
            // The paths beneath are refused.
            Some(_) if case.claim.is_empty() => Theirs::Kept,
            Some(Barrier::Diverted) => return Err(Conflict::Diverted(path())),
            Some(Barrier::Volume(depth)) => return Err(Conflict::OtherVolume(path().iter().take(depth + 1).collect())),
            None if case.place.space.is_read_only && !case.claim.is_empty() => return Err(Conflict::ReadOnly(path())),
            None if case.theirs.status.is_some_and(|it| it.is_mount_root) => return Err(Conflict::MountPoint(path())),
            None => verdict,
        })
    }

    fn judge_written(
        &self,
        case: &Case,
        ours: Option<Status>,
        theirs: Status,
    ) -> std::result::Result<Theirs, Conflict> {
        let (foreign, is_expendable) = (Conflict::ForeignData(self.root.shown(&case.path)), self.is_expendable(case));
        let is_own = case.theirs.mark.as_ref().is_none_or(|mark| mark.owner == self.spec.owner);
        let is_reusable = theirs.kind == FileKind::Regular && theirs.links == 1;
        let former = Theirs::Former { is_reusable, is_marked: case.theirs.mark.is_some() };
        let has_left = case.ours.mark.as_ref().is_some_and(|mark| mark.state == CopyState::Stale);
        Ok(match (ours, theirs.kind) {
            (None, FileKind::Socket) => Theirs::Unknown,
            (None, _) if !case.claim.contains(Claim::REMOVED) && !(is_expendable && is_own) => Theirs::Unknown,
            (Some(ours), FileKind::Directory) if ours.kind == FileKind::Directory => {
                let is_alike = (ours.mode, ours.uid, ours.gid) == (theirs.mode, theirs.uid, theirs.gid);
                match is_expendable || is_alike {
                    true if !theirs.is_mount_root => Theirs::Directory(Standing::Jobs),
                    // The check of the exposure decides whether other permissions matter.
                    _ if ours.uid == theirs.uid || ours.uid == 0 || theirs.mode & 0o3 == 0o3 => {
                        Theirs::Directory(Standing::Targets)
                    }
                    _ => return Err(foreign),
                }
            }
            // Its entries are judged next.
            (_, FileKind::Directory) => Theirs::Directory(Standing::Jobs),
            _ if has_left && self.spec.purpose == Purpose::Restore => Theirs::Unknown,
            (Some(ours), FileKind::Fifo) if ours.kind == FileKind::Fifo => Theirs::Unknown,
            (Some(_), FileKind::Symlink) if case.ours.link == case.theirs.link => former,
            (Some(_), FileKind::Regular) if theirs.size == 0 && case.files().is_some() => former,
            _ if is_expendable || case.has_same_data => former,
            _ => return Err(foreign),
        })
    }

    fn judge_needed(&self, case: &Case, ours: Status, theirs: Status) -> std::result::Result<Theirs, Conflict> {
        let is_stale = |it: &Inspected| it.mark.as_ref().is_some_and(|mark| mark.state == CopyState::Stale);
        let is_outdated = case.theirs.mark.as_ref().is_some_and(|mark| mark.yields_to(&self.spec.owner))
            && (!is_stale(&case.ours) || theirs.modified < ours.modified || !is_stale(&case.theirs));
        Ok(match (ours.kind, theirs.kind) {
            (FileKind::Directory, FileKind::Directory) => Theirs::Directory(Standing::Targets),
            // The paths beneath are compared through the link.
            (FileKind::Directory, _) if case.claim.is_empty() || theirs.kind == FileKind::Symlink => Theirs::Kept,
            (FileKind::Regular, FileKind::Regular) if case.has_same_version() || case.has_same_data => Theirs::Equal,
            // Other jobs may use the target's copy, so it gets a new inode.
            (FileKind::Regular, FileKind::Regular) if is_outdated => {
                Theirs::Former { is_reusable: false, is_marked: true }
            }
            // The source has only a copy, and the target has the original.
            (FileKind::Regular, _) if is_stale(&case.ours) => Theirs::Kept,
            (FileKind::Regular, _) => return Err(Conflict::ForeignData(self.root.shown(&case.path))),
            (kind, other) if kind == other && case.ours.link == case.theirs.link => Theirs::Kept,
            _ => return Err(Conflict::ForeignData(self.root.shown(&case.path))),
        })
    }

    /// Notes the space and the permissions of an entry that the target is to get.
    fn account_for(&mut self, transfer: &mut Transfer, case: &Case) -> Result<()> {
        let verdict = self.theirs(case.id);
        self.equal.extend(case.ours.status.filter(|_| verdict == Theirs::Equal).map(|it| (it.id(), case.id)));
        let is_copied = !case.claim.is_empty() && verdict.is_followed();
        let Some(status) = case.ours.status.filter(|it| is_copied && it.kind != FileKind::Symlink) else {
            return Ok(());
        };
        let is_updated = verdict == Theirs::Former { is_reusable: true, is_marked: true };
        if !case.has_same_version() && !matches!(verdict, Theirs::Directory(_)) {
            let reused = case.theirs.status.filter(|_| is_updated).map_or(0, |theirs| theirs.allocated);
            let bytes = (status.allocated / u64::from(status.links.max(1))).saturating_sub(reused);
            transfer.needs.add_entry(&self.root, parent(&case.path), &case.place.space, bytes, !is_updated);
            transfer.outdated_bytes += status.size.min(status.allocated);
        }
        let above = self.entries.parent(case.id);
        let is_covered = self.theirs(above).is_followed() && !self.entries[above].claim.is_empty();
        let is_top = !is_covered && self.exposed.insert((above, status.mode & 0o77, status.uid, status.gid));
        transfer.exposure.add_items(&self.root, true, |_| is_top, [Item { path: case.path.clone(), status }])
    }

    /// Adds the entries of the directories whose content is needed, or has changed without claims of its own.
    fn expand(&mut self, transfer: &mut Transfer, cases: &[Case]) -> Result<()> {
        let mut emptied = Vec::new();
        for case in cases {
            let Case { id, path, claim, cause, .. } = case;
            let directory = case.ours.status.filter(|status| status.kind == FileKind::Directory);
            let (entry, theirs) = (self.entries[*id], self.theirs(*id));
            let is_unchanged = directory.zip(entry.seen).is_some_and(|(now, it)| it.is_settled && it.matches(&now));
            let is_renamed =
                *cause == Cause::Move || *cause == Cause::Claim && claim.contains(Claim::RENAMED) && !is_unchanged;
            let is_removed = directory.is_none() && matches!(theirs, Theirs::Directory(Standing::Jobs | Standing::New));
            if is_renamed || is_removed {
                let children = Vec::from_iter(self.entries.children(*id));
                // An entry of the target's own may stay, unless a file takes the directory's place or the job has removed that.
                let must_go = directory.is_none() && (case.ours.status.is_some() || claim.contains(Claim::REMOVED));
                let inherited = if must_go { Claim::WRITTEN | Claim::REMOVED } else { Claim::WRITTEN };
                children.into_iter().for_each(|child| self.add(child, inherited, Cause::Move));
                if matches!(theirs, Theirs::Directory(Standing::Jobs | Standing::Targets)) {
                    emptied.push((path, inherited));
                }
            }
            let is_repository = REPOSITORIES.contains(&last_name(path)) && !theirs.is_followed();
            let is_needed = claim.contains(Claim::CONTENTS) && entry.seen.is_none() && !is_repository;
            let Some(status) = directory.filter(|_| is_renamed || is_needed) else { continue };
            let is_settled = status.is_settled(Time::now());
            self.entries[*id].seen = Some(Seen::of(&status, is_settled));
            let inherited = *claim & Claim::CONTENTS | if is_renamed { Claim::WRITTEN } else { Claim::empty() };
            let cause = if is_renamed { Cause::Move } else { Cause::Claim };
            for child in self.children(path)? {
                self.add_path(&child, inherited, cause);
            }
        }
        if emptied.is_empty() {
            return Ok(());
        }
        let request = Request::Names(emptied.iter().map(|(directory, _)| (*directory).clone().into()).collect());
        let Response::Names(names) = transfer.connection.call(&request)? else {
            return Err(StorageError::unexpected());
        };
        for ((directory, claim), names) in emptied.into_iter().zip(names) {
            for path in names.iter().map(|name| join(directory, name)) {
                if self.entries.find(&path).is_none() && !self.is_excluded(&self.root.shown(&path)) {
                    self.add_path(&path, claim, Cause::Move);
                }
            }
        }
        Ok(())
    }

    /// The paths in a directory of the source. A volume has none, because it is copied as a whole.
    fn children(&self, directory: &[u8]) -> Result<Vec<Vec<u8>>> {
        let folder = &self.root.folder;
        let names = match Mark::read(folder, directory)
            .and_then(|mark| mark.map_or_else(|| folder.names(directory), |_| Ok(Vec::new())))
        {
            Err(error) if is_gone(&error) => Vec::new(),
            names => names.at(|| self.root.shown(directory))?,
        };
        let paths = names.iter().filter(|name| !super::receiving::is_internal(name)).map(|name| join(directory, name));
        Ok(paths.filter(|path| !is_staged(path) && !self.is_excluded(&self.root.shown(path))).collect())
    }

    fn add_renamed_versions(&mut self, id: PathId) -> Result<()> {
        let (top, seen) = (self.entries.path(id), self.entries[id].seen);
        let (mut waiting, mut visited) = (vec![top.clone()], HashSet::new());
        while let Some(path) = waiting.pop() {
            let Some(status) = self.root.status(&path)? else { continue };
            if path == top && seen.is_some_and(|seen| seen.is_settled && seen.matches(&status)) {
                break;
            }
            self.note_version(&path, &status);
            if status.kind == FileKind::Directory && visited.insert(status.id()) {
                waiting.extend(self.children(&path)?);
            }
        }
        Ok(())
    }
}
