//! Provides the volumes of a checkpoint that has their data.
//!
//! A volume that hasn't changed is used as it is. Otherwise the checkpoint's data takes its name or path, and the newer
//! data is kept under another.

use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use api::archive::{ArchiveEvent, ArchiveOutcome};
use api::{ApiError, ErrorKind, Mount, Source, StorageSnapshot};
use cluster_addr::{JobId, StoredVolume, VolumeKind, VolumeRecord};

use super::incoming::Incoming;
use super::session::Session;
use crate::attach::{Size, directory, fetch};
use crate::copies::records;
use crate::files::dependents;
use crate::snapshot;

/// One volume of a checkpoint.
struct Restore<'a> {
    session: &'a Session,
    action: String,
    job: JobId,
    snapshot: &'a StorageSnapshot,
    index: usize,
    mount: &'a Mount<Source>,
    saved: &'a VolumeRecord,
}

/// Handles [`api::archive::ArchiveRequest::RestoreVolume`].
pub fn restore(
    session: &Session,
    cluster: &str,
    job: &str,
    snapshot: &StorageSnapshot,
    index: usize,
) -> Result<ArchiveOutcome, ApiError> {
    let (node, invalid) = (&session.node, || ApiError::new(ErrorKind::Invalid, "the checkpoint has no such volume"));
    let mount = snapshot.storage.mounts.get(index).ok_or_else(invalid)?;
    let Source::Volume(saved) = &mount.source else { return Err(invalid()) };
    let (action, job) = (format!("restore volume {}", saved.name()), job.parse().map_err(|_| invalid())?);
    let own = node.store.cluster()?;
    if own.record().id != cluster {
        let cause = format!("the checkpoint is from cluster {cluster}, not {}", own.record().id);
        return Err(session.failed(&action, cause).hint("restore it on a node of its own cluster"));
    }
    let (jobs, _) = session.wait(own.jobs()).map_err(|error| node.store.report_error(error))?;
    if let Some(running) = jobs.iter().find(|other| other.id == job && !other.is_in_file()) {
        let message = format!("job {} runs on node {}", running.name, running.owner.node);
        let hint = format!("to return to the checkpoint, kill the job first: migd kill -s KILL {}", running.name);
        return Err(ApiError::new(ErrorKind::Conflict, message).hint(hint));
    }
    let volume = Restore { session, action, job, snapshot, index, mount, saved }.run()?;
    Ok(session.outcome(vec![volume]))
}

impl Restore<'_> {
    fn run(&self) -> Result<VolumeRecord, ApiError> {
        let (session, node) = (self.session, &self.session.node);
        let mut candidates = session.wait(records::list(&node.store))?;
        // An earlier restore may have replaced the volume.
        candidates.retain(|stored| match self.saved.directory() {
            Some(path) => {
                stored.record.id == self.saved.id || stored.record.name() == path && stored.record.node == node.name
            }
            None => stored.record.name() == self.saved.name(),
        });
        candidates.sort_by_key(|stored| stored.record.node != node.name);
        let (mut present, mut is_here) = (candidates.into_iter().next(), false);
        if let Some(stored) = present.take() {
            if stored.record.job.as_ref() != Some(&self.job) {
                session.wait(records::refuse_if_used(&node.store, &stored.record))?;
            }
            let fetched = session.wait(fetch::fetch(node, stored, fetch::FetchScope::AnyNode))?;
            if let Ok(current) = fetched.current {
                let found = snapshot::of_mount(&node.volumes, &self.mount.with(Source::Volume(current.clone())));
                if found.is_ok_and(|found| Some(&found) == self.snapshot.mounts.get(self.index)) {
                    return Ok(current);
                }
                is_here = true;
            }
            present = Some(fetched.stored);
        }
        match self.saved.kind {
            VolumeKind::Managed { size_bytes, device, .. } => self.managed(present, size_bytes, device),
            _ => self.directory(present, is_here),
        }
    }

    fn managed(&self, present: Option<StoredVolume>, size_bytes: u64, device: u32) -> Result<VolumeRecord, ApiError> {
        let size = Size { bytes: Some(size_bytes), is_preallocated: self.saved.preallocated };
        let mut incoming = Incoming::image(self.session, &self.action, self.saved.name(), size)?;
        let files = self.snapshot.identities.iter().filter(|file| file.mount == Some(self.index));
        let inodes = files.filter_map(|file| {
            Some((dependents::in_volume(self.mount, file).into_os_string().into_vec(), file.inode?))
        });
        incoming.fill((&self.saved.id, false), &Vec::from_iter(inodes))?;
        incoming.volume.job = Some(self.job);
        let mut kept = present.as_ref().map(|stored| self.released(&records::renamed(&stored.record)));
        // The job's files get their former device number, unless another volume has reserved it.
        let mut others = self.session.wait(records::list(&self.session.node.store))?;
        others.retain(|other| kept.as_ref().is_none_or(|kept| kept.id != other.record.id));
        if others.iter_mut().all(|other| device_of(&mut other.record).is_none_or(|other| *other != device)) {
            let spare = device_of(&mut incoming.volume).map_or(device, |new| std::mem::replace(new, device));
            kept.iter_mut().filter_map(device_of).filter(|old| **old == device).for_each(|old| *old = spare);
        }
        let transaction = incoming.volume.replace(present.as_ref());
        let volume = incoming.commit_image(&kept.iter().fold(transaction, |all, kept| all.and(&kept.replace(None))))?;
        if let Some(kept) = kept {
            self.note(&format!("as volume {0}; to delete it: migd volume rm {0}", kept.name()))?;
        }
        Ok(volume)
    }

    fn directory(&self, mut present: Option<StoredVolume>, is_here: bool) -> Result<VolumeRecord, ApiError> {
        let (session, path) = (self.session, self.saved.name());
        let node = &session.node;
        let elsewhere = present.take_if(|stored| !is_here && stored.record.node != node.name);
        let mut volume = match &present {
            Some(stored) => stored.record.moved_to(&node.name),
            None => directory::new(node, path)?,
        };
        volume.job = Some(self.job);
        let incoming = Incoming::directory(session, &self.action, volume.clone())?;
        incoming.fill((&self.saved.id, false), &[])?;
        let kept = PathBuf::from(format!("{path}.before-restore-{}", api::unix_ms()));
        if incoming.commit_directory(present.as_ref(), &kept)? {
            self.note(&format!("in {} on node {}", kept.display(), node.name))?;
        }
        if let Some(stored) = elsewhere {
            session.wait(records::put(&node.store, Some(&stored), &self.released(&stored.record)))?;
            self.note(&format!("on node {} as volume {:.12}", stored.record.node, stored.record.id))?;
        }
        Ok(volume)
    }

    /// The record of a volume that the job no longer has.
    fn released(&self, volume: &VolumeRecord) -> VolumeRecord {
        let mut released = volume.clone();
        released.job.take_if(|job| *job == self.job);
        released
    }

    fn note(&self, place: &str) -> Result<(), ApiError> {
        let name = self.saved.name();
        self.session.tell(&ArchiveEvent::Note(format!(
            "volume {name} has the checkpoint's data again, and its previous data is kept {place}"
        )))
    }
}

fn device_of(volume: &mut VolumeRecord) -> Option<&mut u32> {
    if let VolumeKind::Managed { device, .. } = &mut volume.kind { Some(device) } else { None }
}
