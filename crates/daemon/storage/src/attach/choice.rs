//! Chooses the volume for each mount of a starting job: its current copy, a stale one, or a new volume.

use std::sync::Arc;

use api::{ApiError, Bind, ErrorKind, JobDefinition, JobStorage, Mount, Recovery, RequestedSource, User};
use cluster_addr::{JobId, StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::store::census::Census;

use super::fetch::{self, FetchScope, Fetched};
use super::managed::Size;
use super::{directory, fallback};
use crate::binds::provide::{self, Need};
use crate::binds::spares;
use crate::context::StorageContext;
use crate::copies::{Gap, records};
use crate::upkeep::{own_copy, registration, survey};

/// The job that is to start.
pub struct Start<'a> {
    pub node: &'a Arc<StorageContext>,
    pub id: &'a JobId,
    pub name: &'a str,
    pub user: Option<&'a User>,
    /// Its storage in its last run.
    pub last: &'a JobStorage,
    /// Whether it takes the place of a lost job.
    pub is_replacement: bool,
    pub recovery: Recovery,
}

/// The volume for one mount.
pub(crate) enum Choice {
    /// An existing one, with its record on this node.
    Existing(StoredVolume, VolumeRecord),
    New(Blank),
    /// A new one in place of a lost one, which is kept.
    Substitute(Blank, StoredVolume),
}

/// A volume to create.
pub(crate) enum Blank {
    /// The job's writable layer or anonymous volume.
    Own,
    Managed(String, Size),
    Directory(String),
}

impl Start<'_> {
    /// The volume for a mount; `None` for a mount of another kind.
    pub(super) async fn choose(
        &self,
        mount: &Mount<RequestedSource>,
        definition: &JobDefinition,
    ) -> Result<Option<Choice>, ApiError> {
        let (node, allowed_ms) = (self.node, self.recovery.allow_stale_ms.or(definition.storage.allow_stale_ms));
        let former = if let RequestedSource::Volume(id) = &mount.source { Some(id) } else { None };
        let is_own = mount.is_root() || former.is_some_and(|id| definition.own_volumes.contains(id));
        let found = match &mount.source {
            RequestedSource::Anonymous => Err(Blank::Own),
            RequestedSource::Directory(path) => {
                directory::find(node, path, allowed_ms).await?.ok_or_else(|| Blank::Directory(path.clone()))
            }
            RequestedSource::Managed { name, .. } => {
                self.find_managed(name).await?.ok_or_else(|| Blank::Managed(name.clone(), Size::default()))
            }
            RequestedSource::Volume(id) => self.find_former(id, &mount.target, is_own).await?,
            _ => return Ok(None),
        };
        let stored = match found {
            Ok(stored) => stored,
            Err(blank) => return Ok(Some(Choice::New(blank))),
        };
        self.refuse_if_taken(&stored).await?;
        // If the lost node sent only some volumes, they would be of different times. It refreshes all at once instead.
        let reach = if self.is_replacement && !definition.failover.is_manual() {
            FetchScope::ThisNode
        } else {
            FetchScope::AnyNode
        };
        let Fetched { stored, current } = fetch::fetch(node, stored, reach).await?;
        self.refuse_if_taken(&stored).await?;
        let volume = stored.record.clone();
        let absence = match current {
            Ok(volume) => {
                registration::confirm(node, &volume, Some(self.id)).await?;
                self.refuse_if_taken_here(&volume)?;
                return Ok(Some(Choice::Existing(stored, volume)));
            }
            Err(absence) => absence,
        };
        if let Some(volume) = absence.use_stale(node, &volume, allowed_ms).await? {
            return Ok(Some(Choice::Existing(stored, volume)));
        }
        let is_dispensable = match self.is_replacement && mount.is_root() {
            true => absence.is_lost || self.recovery.empty_volumes || fallback::is_new_layer(&volume, allowed_ms),
            false => absence.is_lost && self.recovery.empty_volumes,
        };
        if is_dispensable {
            return Ok(Some(Choice::Substitute(self.blank_for((!is_own).then_some(&volume)).await?, stored)));
        }
        // The user has deleted the directory and asks for it again, which loses nothing if it has no other copy.
        if former.is_none() && absence.gap == Some(Gap::Deleted) && survey::one(node, &volume).await.is_nowhere() {
            directory::create(node, &volume, self.user).await?;
            return Ok(Some(Choice::Existing(stored, volume.moved_to(&node.name))));
        }
        Err(absence.explain(node, &volume, former.map(|_| self.name)).await)
    }

    /// The origin or copy for a bind.
    pub(super) async fn provide(
        &self,
        mount: &Mount<RequestedSource>,
        bind: &Bind,
        definition: &JobDefinition,
    ) -> Result<Bind, ApiError> {
        let allow_stale_ms = self.recovery.allow_stale_ms.or(definition.storage.allow_stale_ms);
        let need = Need { job: self.id.as_str(), spare: spares::find(definition, &mount.target), allow_stale_ms };
        let mut bind = provide::for_start(self.node, need, bind).await?;
        if definition.request.restart && bind.copy.is_none() && bind.node == self.node.name {
            let others = fetch::find_sharing(self.node, Some(&bind.resolved)).await;
            bind.shared_with = others.into_iter().filter_map(|(name, is_shared)| is_shared.then_some(name)).collect();
        }
        Ok(bind)
    }

    /// The volume that the job has had, or else the one that has its name now, or else the one to create.
    async fn find_former(&self, id: &str, target: &str, is_own: bool) -> Result<Result<StoredVolume, Blank>, ApiError> {
        let node = self.node;
        if let Some(stored) = records::find(&node.store, id).await? {
            return Ok(Ok(stored));
        }
        // Only a complete store proves a removal.
        let census = Census::read(&node.store).await?;
        registration::register(node, &census).await?;
        census.require_complete()?;
        match records::find(&node.store, id).await? {
            Some(stored) => return Ok(Ok(stored)),
            None if is_own => return Ok(Err(Blank::Own)),
            None => {}
        }
        let removed = records::tombstones(&node.store).await?;
        let former = removed.iter().chain(self.last.volumes()).find(|volume| volume.id == id);
        let namesake = match former {
            Some(former) if former.directory().is_some() => directory::find(node, former.name(), None).await?,
            Some(former) => self.find_managed(former.name()).await?,
            None => None,
        };
        match namesake {
            Some(stored) => Ok(Ok(stored)),
            None if self.recovery.empty_volumes => Ok(Err(self.blank_for(former).await?)),
            None => {
                let (job, name) = (self.name, former.map_or(id, VolumeRecord::name));
                let hint = match former.and_then(VolumeRecord::directory) {
                    Some(_) => format!(
                        "to use that directory as it is on node {}: migd start {job} --empty-volumes",
                        node.name
                    ),
                    None => fallback::start_empty(job),
                };
                let message = format!("volume {name}, which job {job} had at {target}, was removed");
                Err(ApiError::new(ErrorKind::Conflict, message).hint(hint))
            }
        }
    }

    async fn find_managed(&self, name: &str) -> Result<Option<StoredVolume>, ApiError> {
        Ok(records::list(&self.node.store).await?.into_iter().find(|stored| stored.record.name() == name))
    }

    /// A new volume with the name and size of `former`.
    async fn blank_for(&self, former: Option<&VolumeRecord>) -> Result<Blank, ApiError> {
        Ok(match former.map(|volume| &volume.kind) {
            Some(VolumeKind::Managed { name, size_bytes, .. }) => {
                let is_preallocated = former.is_some_and(|volume| volume.preallocated);
                Blank::Managed(name.clone(), Size { bytes: Some(*size_bytes), is_preallocated })
            }
            Some(VolumeKind::Directory { path }) => {
                directory::require_unmarked(self.node, path).await?;
                Blank::Directory(path.clone())
            }
            _ => Blank::Own,
        })
    }

    async fn refuse_if_taken(&self, stored: &StoredVolume) -> Result<(), ApiError> {
        match stored.record.job.as_ref() == Some(self.id) {
            true => Ok(()),
            false => records::refuse_if_used(&self.node.store, &stored.record).await,
        }
    }

    /// The record doesn't name a job of this node that is still starting, or that was declared lost.
    fn refuse_if_taken_here(&self, volume: &VolumeRecord) -> Result<(), ApiError> {
        let user = own_copy::running_user(self.node, volume).filter(|user| user.id() != *self.id);
        let Some(user) = user else { return Ok(()) };
        let job = format!("{} on node {}", user.label(), self.node.name);
        Err(records::in_use(volume, &job, &format!("migd stop {:.12}", user.id())))
    }
}
