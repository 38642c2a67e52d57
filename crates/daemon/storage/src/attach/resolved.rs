//! The volumes of one start of a job.
//!
//! [`Resolved::resolve`] prepares the copies on this node. Apart from a fetch, which loses nothing, only the
//! transaction of [`Resolved::claim`] changes their records. [`Resolved::confirm`] or [`Resolved::abandon`] follows.

use std::path::PathBuf;
use std::sync::Arc;

use api::{ApiError, Event, JobDefinition, JobStorage, Mount, RequestedSource, Source, StorageRequest};
use cluster_addr::records::encode;
use cluster_addr::store::{Expect, Transaction};
use cluster_addr::{ClusterError, StoredVolume, VolumeRecord};
use daemon_node::store::census::Census;
use daemon_node::store::manifests;
use daemon_node::task::boxed;

use super::choice::{Blank, Choice, Start};
use super::directory::{self, Reservation};
use super::{adopt, fallback, fetch, invalid, managed, request};
use crate::binds::{classify, spares, write_back};
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, records};
use crate::upkeep::{registration, retirement, survey, unclaimed};

/// A job's storage whose volumes are on this node.
#[derive(Debug, Default)]
pub struct Resolved {
    pub storage: JobStorage,
    /// The records to write, each with the one that its key has now.
    writes: Vec<(Option<StoredVolume>, VolumeRecord)>,
    /// The volumes that were created for this start.
    created: Vec<VolumeRecord>,
    /// The directories that were created for them, in the order of their creation.
    directories: Vec<PathBuf>,
    /// The IDs of the lost volumes that empty ones replace.
    lost: Vec<String>,
    /// The reports of the stale copies that become current.
    events: Vec<Event>,
    is_claimed: bool,
    reservation: Option<Reservation>,
    /// See [`unclaimed::begin`].
    locks: Vec<volumes::Lock>,
    /// The registrations before any volume was looked up. A later one doesn't make those lookups complete.
    census: Option<Census>,
}

impl Resolved {
    /// Finds or creates the job's volumes, brings them to this node, and enters them in its definition.
    ///
    /// # Errors
    /// If the request is invalid, a volume is in use, or its current copy can't be had.
    #[boxed]
    pub async fn resolve(&mut self, start: &Start<'_>, definition: &mut JobDefinition) -> Result<(), ApiError> {
        let (node, wanted) = (start.node, definition.storage.clone());
        write_back::note_owed(node, start.last).await?;
        let mounts = classify::on_job_node(node, &wanted).await?;
        let mounts = request::normalize(&node.paths, &mounts, wanted.has_images())?;
        (self.storage.ship, self.storage.close_sockets, self.storage.image) =
            (wanted.ship, wanted.close_sockets, wanted.image);
        self.storage.allow_lock_gap = wanted.allow_lock_gap;
        (self.storage.ignore_file_identity, self.storage.added_images) =
            (wanted.ignore_file_identity, wanted.added_images);
        self.add_all(start, &mounts, definition).await?;
        record(node, &self.storage, definition).await
    }

    /// As [`Resolved::resolve`], for the mounts of a container that is added to a running job. [`Resolved::storage`]
    /// gets only those. Returns the job's whole storage.
    ///
    /// # Errors
    /// As [`Resolved::resolve`].
    #[boxed]
    pub async fn resolve_added(
        &mut self,
        start: &Start<'_>,
        mut wanted: StorageRequest,
        definition: &mut JobDefinition,
    ) -> Result<JobStorage, ApiError> {
        let (node, mut all) = (start.node, start.last.clone());
        if all.mounts.len() + wanted.mounts.len() > request::MOUNTS_MAX {
            return Err(invalid(format!("a job's containers can have {} mounts together", request::MOUNTS_MAX)));
        }
        for mount in &mut wanted.mounts {
            request::as_alias(&node.paths, mount, &all).into_iter().for_each(|alias| *mount = alias);
        }
        let mounts = request::normalize(&node.paths, &classify::on_job_node(node, &wanted).await?, true)?;
        (self.storage.image, self.storage.added_images) = (all.image.clone(), wanted.added_images.clone());
        self.add_all(start, &mounts, definition).await?;
        all.mounts.extend(self.storage.mounts.iter().cloned());
        all.added_images.extend(wanted.added_images);
        record(node, &all, definition).await.map(|()| all)
    }

    async fn add_all(
        &mut self,
        start: &Start<'_>,
        mounts: &[Mount<RequestedSource>],
        definition: &mut JobDefinition,
    ) -> Result<(), ApiError> {
        let node = start.node;
        let paths = mounts.iter().filter_map(|mount| match &mount.source {
            RequestedSource::Directory(path) => Some(path.clone()),
            _ => None,
        });
        self.reservation = Some(Reservation::new(paths.collect()).await);
        if !mounts.is_empty() {
            let census = Census::read(&node.store).await?;
            if census.awaits(&node.name) {
                registration::register(node, &census).await?;
            }
            self.census = Some(census);
        }
        for mount in mounts {
            let source = match (Box::pin(start.choose(mount, definition)).await?, &mount.source) {
                (Some(choice), _) => Source::Volume(Box::pin(self.add(start, mount, choice, definition)).await?),
                (None, RequestedSource::Bind(bind)) => {
                    Source::Bind(Box::pin(start.provide(mount, bind, definition)).await?)
                }
                (None, RequestedSource::Alias(alias)) => Source::Alias(alias.clone()),
                (None, _) => Source::Tmpfs,
            };
            self.storage.mounts.push(mount.with(source));
        }
        Ok(())
    }

    /// The transaction that records the volumes with the job as their user, unless one has changed.
    pub fn claim(&mut self) -> Transaction {
        self.is_claimed = true;
        self.writes
            .iter()
            .fold(Transaction::default(), |all, (before, volume)| all.and(&volume.replace(before.as_ref())))
    }

    /// Marks the copies as current, once nothing can refuse the start any more.
    ///
    /// # Errors
    /// If a mark can't be written.
    #[boxed]
    pub async fn confirm(&mut self, node: &Arc<StorageContext>) -> Result<(), ApiError> {
        // A stale copy loses its age with its mark, so its record is no longer undone.
        self.writes
            .retain(|(before, now)| now.job.is_none() || before.as_ref().is_none_or(|it| it.record.id != now.id));
        // An import that has rewritten a record before this start read it may still be replacing the directory.
        let directories = self.storage.volumes().filter_map(VolumeRecord::directory);
        let others = directories.filter(|path| !self.reservation.as_ref().is_some_and(|own| own.overlaps(path)));
        drop(Reservation::new(others.map(str::to_owned).collect()).await);
        for volume in self.storage.volumes() {
            adopt(node, volume).await?;
        }
        self.events.drain(..).for_each(|event| node.events.emit(event));
        // This leaves no tombstone, so a forgotten node that returns registers its copy again.
        for id in &self.lost {
            if let Ok(Some(lost)) = records::find(&node.store, id).await
                && survey::one(node, &lost.record).await.is_nowhere()
                && let Err(error) = node.store.cluster()?.remove_volume(&lost).await
            {
                tracing::warn!(%error, "can't remove the record of a lost volume");
            }
        }
        Ok(())
    }

    /// Undoes a start that has failed. If the claim `may_arrive` at the store later, the new copies stay.
    pub async fn abandon(self, node: &Arc<StorageContext>, may_arrive: bool) {
        if let Err(error) = self.undo(node, may_arrive).await {
            tracing::warn!(%error, "can't remove the new volumes of a job that did not start");
        }
    }

    async fn undo(mut self, node: &Arc<StorageContext>, may_arrive: bool) -> Result<(), ApiError> {
        write_back::owe(node, &self.storage).await?;
        self.writes.retain(|(before, volume)| before.as_ref().is_none_or(|before| before.record != *volume));
        if self.is_claimed && !self.writes.is_empty() {
            let reverse = self.writes.iter().fold(Transaction::default(), |all, (before, volume)| {
                let all = all.expect(volume.key(), Expect::value(encode(volume)));
                match before {
                    Some(before) => all.put(volume.key(), encode(&before.record)),
                    None => all.delete(volume.key()),
                }
            });
            match manifests::commit(&node.store, &reverse).await {
                Ok(()) => {}
                Err(ClusterError::Contended) if !may_arrive => {
                    let all = records::list(&node.store).await?;
                    // Another job has taken the volume since the claim.
                    if all.iter().any(|stored| self.created.iter().any(|new| new.id == stored.record.id)) {
                        return Ok(());
                    }
                }
                Err(error) => return Err(node.store.report_error(error)),
            }
        }
        let (created, directories) = (self.created, self.directories);
        blocking(node, move |node| {
            created.iter().try_for_each(|volume| copies::discard_new(&node.volumes, volume))?;
            // A directory stays if another program has written to it.
            directories.iter().rev().for_each(|path| drop(std::fs::remove_dir(path)));
            Ok(())
        })
        .await
    }

    async fn add(
        &mut self,
        start: &Start<'_>,
        mount: &Mount<RequestedSource>,
        choice: Choice,
        definition: &mut JobDefinition,
    ) -> Result<VolumeRecord, ApiError> {
        let (before, mut volume) = match choice {
            Choice::Existing(stored, volume) => {
                self.events.extend(fallback::stale_start(start, &stored.record, &volume));
                (Some(stored), volume)
            }
            Choice::New(blank) => (None, self.create(start, mount, blank, definition).await?),
            Choice::Substitute(blank, lost) => {
                let (volume, mut kept) = (self.create(start, mount, blank, definition).await?, lost.record.clone());
                tracing::warn!(volume = kept.name(), "an empty volume is to replace the lost one");
                kept.job = None;
                self.lost.push(kept.id.clone());
                if volume.key() == kept.key() {
                    self.writes.push((None, records::renamed(&kept)));
                    (Some(lost), volume)
                } else {
                    self.writes.push((Some(lost), kept));
                    (None, volume)
                }
            }
        };
        let name = volume.name();
        if let Some(other) = self.storage.volumes().map(VolumeRecord::name).find(|it| retirement::overlap(it, name)) {
            return Err(match other == name {
                true => invalid(format!("volume {name} is given twice")),
                false => invalid(format!("{name} overlaps the volume {other} on node {}", start.node.name)),
            });
        }
        // As in Docker, a new container also seeds an empty volume that was used before.
        let is_new_container =
            self.storage.has_images() && matches!(mount.source, RequestedSource::Managed { no_copy: false, .. });
        if volume.directory().is_none() && (volume.job.is_none() || is_new_container) && !mount.is_root() {
            let owner = start.user.filter(|_| volume.job.is_none());
            let no_copy = matches!(mount.source, RequestedSource::Managed { no_copy: true, .. });
            // The files that a named volume covers on the node may be an old version of its data.
            let no_copy = no_copy || !self.storage.has_images() && matches!(mount.source, RequestedSource::Volume(_));
            let (container, target) = mount.place();
            managed::fill(start.node, &volume, target, no_copy, self.storage.image_of(container), owner).await?;
        }
        if definition.request.restart {
            for (name, is_shared) in fetch::find_sharing(start.node, volume.directory()).await {
                volume.set_shared(&name, is_shared);
            }
        }
        if let RequestedSource::Volume(former) = &mount.source {
            definition.own_volumes.retain(|id| id != former || *id == volume.id);
        }
        volume.job = Some(*start.id);
        self.writes.push((before, volume.clone()));
        Ok(volume)
    }

    async fn create(
        &mut self,
        start: &Start<'_>,
        mount: &Mount<RequestedSource>,
        blank: Blank,
        definition: &mut JobDefinition,
    ) -> Result<VolumeRecord, ApiError> {
        let node = start.node;
        if let Some(census) = self.census.as_ref().filter(|_| mount.source != RequestedSource::Anonymous) {
            // A node that has not registered yet may have the volume.
            census.require_complete()?;
        }
        let volume = match &blank {
            Blank::Own => managed::format(node, &managed::own_name(mount.is_root())?, managed::Size::default()).await?,
            Blank::Managed(name, size) => managed::format(node, name, *size).await?,
            Blank::Directory(path) => directory::new(node, path)?,
        };
        self.created.push(volume.clone());
        match blank {
            Blank::Own => definition.own_volumes.push(volume.id.clone()),
            Blank::Managed(..) => {}
            Blank::Directory(_) => {
                self.locks.push(unclaimed::begin(node, volume.clone()).await?);
                self.directories.extend(directory::create(node, &volume, start.user).await?.into_iter().rev())
            }
        }
        Ok(volume)
    }
}

/// Enters a job's storage in its definition.
async fn record(
    node: &Arc<StorageContext>,
    storage: &JobStorage,
    definition: &mut JobDefinition,
) -> Result<(), ApiError> {
    definition.set_storage(storage);
    let storage = storage.clone();
    spares::enter(definition, blocking(node, move |node| Ok(spares::read(&node.volumes, &storage))).await?);
    Ok(())
}
