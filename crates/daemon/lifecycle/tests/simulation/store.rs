//! The cluster store, with the records of the daemon's `store::{manifests, census}`.

use lifecycle::{Custody, ManifestView, Ownership, StoreView, Version};

use super::job::{Definition, JobId, NodeId};
use super::volume::VolumeRecord;

pub const NODES: usize = 3;
pub const JOBS_MAX: usize = 12;

#[derive(Debug, Clone, Default)]
pub struct Store {
    pub jobs: [Records; JOBS_MAX],
    pub volume: Option<VolumeRecord>,
    /// The time of the latest restore.
    pub restore: u64,
    /// For each member, the restore after which it has registered.
    pub members: [Option<u64>; NODES],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Records {
    pub claim: Option<Owner>,
    /// The name that is claimed. A job whose claim was restored may have lost it.
    pub name: Option<u8>,
    pub lost: Option<Owner>,
    pub manifest: Option<Manifest>,
    /// Whether the restart record exists.
    pub restarts: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub node: NodeId,
    pub epoch: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Manifest {
    pub node: NodeId,
    pub version: Version,
    pub status: Status,
    pub definition: Definition,
    pub started_ms: u64,
    pub updated_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Claimed,
    Idle,
    Missing,
    Removed,
}

/// A compare-and-swap of a job's records.
#[derive(Debug, Clone, Copy)]
pub struct Transaction {
    pub job: JobId,
    pub restore: u64,
    pub before: Records,
    pub after: Records,
    /// The records of another job, which must be unchanged too.
    pub guard: Option<(JobId, Records)>,
    /// The index of a write in `World::volume_writes`.
    pub volume: Option<usize>,
}

impl Store {
    pub fn awaits(&self, node: NodeId) -> bool {
        self.members[node].is_some_and(|registered| registered != self.restore)
    }

    pub fn is_complete(&self) -> bool {
        !(0..NODES).any(|node| self.awaits(node))
    }

    /// The job other than `job` that has claimed this name.
    pub fn rival(&self, job: JobId, name: u8) -> Option<JobId> {
        (0..JOBS_MAX).find(|other| *other != job && self.jobs[*other].name == Some(name))
    }

    pub fn accepts(&self, transaction: &Transaction) -> bool {
        let Transaction { job, restore, before, after, guard, .. } = *transaction;
        (self.restore, self.jobs[job]) == (restore, before)
            && guard.is_none_or(|(other, records)| self.jobs[other] == records)
            && after.name.is_none_or(|name| self.rival(job, name).is_none())
    }
}

impl Records {
    pub fn seen_from(&self, node: NodeId) -> StoreView {
        let claim =
            self.claim.map(|it| if it.node == node { Ownership::Own(it.epoch) } else { Ownership::Foreign(it.epoch) });
        let entry = self.holder().zip(self.manifest).map(|((owner, custody), Manifest { mut version, .. })| {
            version.epoch = owner.epoch;
            ManifestView { is_own: owner.node == node, version, custody }
        });
        StoreView { manifest: entry, ownership: claim, restore: 0, is_complete: true }
    }

    /// `None` if there is no such job.
    pub fn owner(&self) -> Option<Owner> {
        self.claim.or(self.holder().filter(|(_, custody)| *custody != Custody::Removed).map(|(owner, _)| owner))
    }

    pub fn later_manifest(&self) -> Option<Manifest> {
        self.manifest.filter(|it| self.claim.is_some_and(|claim| claim.epoch < it.version.epoch))
    }

    pub fn custody(&self) -> Option<Custody> {
        self.claim.map(|_| Custody::Held).or(self.holder().map(|(_, custody)| custody))
    }

    pub fn is_lost(&self) -> bool {
        self.custody() == Some(Custody::Lost)
    }

    pub fn is_claimed_by(&self, node: NodeId) -> bool {
        self.claim.is_some_and(|claim| claim.node == node)
    }

    pub fn released(self) -> Records {
        Records { claim: None, name: None, restarts: false, ..self }
    }

    pub fn marked(mut self, status: Status, now_ms: u64) -> Records {
        if let Some((owner, manifest)) = self.owner().zip(self.manifest.as_mut()) {
            (manifest.node, manifest.version.epoch) = (owner.node, owner.epoch);
            (manifest.status, manifest.updated_ms) = (status, now_ms);
        }
        self.released()
    }

    pub fn marked_missing(self, now_ms: u64) -> Records {
        if self.later_manifest().is_some() { self.released() } else { self.marked(Status::Missing, now_ms) }
    }

    pub fn buried(self, now_ms: u64) -> Records {
        Records { manifest: self.owner().and(self.marked(Status::Removed, now_ms).manifest), ..Records::default() }
    }

    pub fn given_up(self, restarts: bool, now_ms: u64) -> Records {
        Records { lost: self.owner(), restarts: restarts && self.restarts, ..self.marked(Status::Idle, now_ms) }
    }

    fn holder(&self) -> Option<(Owner, Custody)> {
        let manifest = self.manifest?;
        if let Some(lost) = self.lost.filter(|lost| self.claim.is_none() && manifest.version.epoch <= lost.epoch) {
            return Some((lost, Custody::Lost));
        }
        let custody = match manifest.status {
            Status::Claimed if self.claim.is_none() => return None,
            Status::Claimed | Status::Idle => Custody::Held,
            Status::Missing => Custody::Missing,
            Status::Removed => Custody::Removed,
        };
        Some((Owner { node: manifest.node, epoch: manifest.version.epoch }, custody))
    }
}
