//! A job's records in the store.
//!
//! | key | exists | value |
//! | --- | --- | --- |
//! | `manifest/ID` | From `run` until `rm` | [`Manifest`] |
//! | `definition/ID` | Likewise | The definition, apart so that listings stay small |
//! | `job/ID` | While the job runs or waits to be restarted | Its ownership record or *claim*, the only one that a migration's pause changes |
//! | `lost/ID` | After the loss of its node | Its last claim |
//! | `restart/ID` | While that loss would restart it | The definition, with its secrets |
//!
//! A store of release 0.3 or earlier has only the last three.

use std::collections::BTreeMap;

use api::{ApiError, ExitFile, Failover, ImageRef, RestartPolicy, unix_ms};
use cluster_addr::cluster::JobChange;
use cluster_addr::records::{JOBS, LOST, LostJob, decode, encode, job_key, lost_key, restart_key};
use cluster_addr::store::{ClusterStore, Expect, Outcome, Transaction};
use cluster_addr::{ClusterError, JobId, JobRecord, StoreError};
use lifecycle::{Custody, Intent, ManifestView, Ownership, StoreView, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::handle::Store;
use crate::task::boxed;

const MANIFESTS: &str = "manifest/";
/// The prefixes of the records of automatic failover.
pub(crate) const LEASES: &str = "lease/";
pub(crate) const REASONS: &str = "lost-reason/";

/// The lasting record of a job. While the job's node has the job, another node writes it only to stop the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The job's name, addresses and node, as in its last claim.
    pub job: JobRecord,
    pub version: Version,
    pub status: Status,
    /// The IDs of the volumes that the job mounts.
    pub volumes: Vec<String>,
    /// The IDs of the volumes that are deleted with it.
    pub own_volumes: Vec<String>,
    pub image: Option<ImageRef>,
    /// The images of its added containers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added_images: Vec<ImageRef>,
    pub restart_policy: RestartPolicy,
    #[serde(default, skip_serializing_if = "Failover::is_manual")]
    pub failover: Failover,
    /// How its last run ended, unless it runs.
    pub exit: Option<ExitFile>,
    /// When this was written, by the writer's clock.
    pub updated_ms: u64,
}

/// The state of a job when its manifest was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The job had a claim. If it has none now and isn't lost, it has exited on a node of an earlier release.
    Claimed,
    Idle,
    /// See [`Custody::Missing`].
    Missing,
    /// See [`Custody::Removed`].
    Removed,
}

/// A record with its stored bytes, for a compare-and-swap. Unlike a revision, they outlast a change of the backend.
#[derive(Debug, Clone)]
pub struct Read<T> {
    pub value: T,
    pub bytes: Vec<u8>,
}

impl<T: Serialize + DeserializeOwned> Read<T> {
    /// A record that has just been written.
    pub fn written(value: T) -> Self {
        Read { bytes: encode(&value), value }
    }

    #[boxed]
    pub async fn get(store: &dyn ClusterStore, key: &str) -> Result<Option<Self>, StoreError> {
        store.get(key).await?.map(|found| Self::decode(key, found.value)).transpose()
    }

    /// The condition that a record is still as it was read.
    pub fn unchanged(read: Option<&Self>) -> Expect {
        read.map_or(Expect::Absent, |read| Expect::value(read.bytes.clone()))
    }

    async fn list(store: &dyn ClusterStore, prefix: &str) -> Result<Vec<Self>, StoreError> {
        store.list(prefix).await?.entries.into_iter().map(|it| Self::decode(&it.key, it.versioned.value)).collect()
    }

    fn decode(key: &str, bytes: Vec<u8>) -> Result<Self, StoreError> {
        Ok(Read { value: decode(key, &bytes)?, bytes })
    }
}

/// The records of one job.
#[derive(Debug, Clone)]
pub struct Records {
    pub id: JobId,
    pub claim: Option<Read<JobRecord>>,
    pub lost: Option<Read<LostJob>>,
    pub manifest: Option<Read<Manifest>>,
}

impl Records {
    pub fn empty(id: JobId) -> Records {
        Records { id, claim: None, lost: None, manifest: None }
    }

    /// Reads a job's records. The claim comes first, because its deletion writes one of the others.
    ///
    /// # Errors
    /// If the store is unreachable.
    #[boxed]
    pub async fn read(store: &Store, id: &JobId) -> Result<Records, ApiError> {
        let client = store.cluster().map(|_| store.client())?;
        let read = async {
            let claim = Read::get(&*client, &job_key(id)).await?;
            let lost = if claim.is_none() { Read::get(&*client, &lost_key(id)).await? } else { None };
            Ok(Records { id: *id, claim, lost, manifest: Read::get(&*client, &manifest_key(id)).await? })
        };
        read.await.map_err(|error| store.report_error(error))
    }

    /// The records of all jobs, with the one that was started last first.
    ///
    /// # Errors
    /// If the store is unreachable.
    #[boxed]
    pub async fn list(store: &Store) -> Result<Vec<Records>, ApiError> {
        fn of(all: &mut BTreeMap<JobId, Records>, id: JobId) -> &mut Records {
            all.entry(id).or_insert_with(|| Records::empty(id))
        }
        let (client, mut all) = (store.cluster().map(|_| store.client())?, BTreeMap::new());
        let explain = |error: StoreError| store.report_error(error.into());
        for claim in Read::<JobRecord>::list(&*client, JOBS).await.map_err(explain)? {
            of(&mut all, claim.value.id).claim.replace(claim);
        }
        for lost in Read::<LostJob>::list(&*client, LOST).await.map_err(explain)? {
            of(&mut all, lost.value.job.id).lost.replace(lost);
        }
        for manifest in Read::<Manifest>::list(&*client, MANIFESTS).await.map_err(explain)? {
            of(&mut all, manifest.value.job.id).manifest.replace(manifest);
        }
        let mut all = Vec::from_iter(all.into_values());
        all.sort_by_key(|records| std::cmp::Reverse(records.job().map(|job| job.started_ms)));
        Ok(all)
    }

    pub fn claim(&self) -> Option<&JobRecord> {
        self.claim.as_ref().map(|claim| &claim.value)
    }

    pub fn manifest(&self) -> Option<&Manifest> {
        self.manifest.as_ref().map(|manifest| &manifest.value)
    }

    /// The manifest, if the job's node has published it beside an earlier claim, which is from a backup.
    pub fn later_manifest(&self) -> Option<&Manifest> {
        self.manifest().filter(|it| self.claim().is_some_and(|claim| claim.owner.epoch < it.job.owner.epoch))
    }

    /// The record of the job's loss, unless the job has turned up since.
    pub fn lost(&self) -> Option<&LostJob> {
        let lost = &self.lost.as_ref().filter(|_| self.claim.is_none())?.value;
        self.manifest().is_none_or(|manifest| manifest.version.epoch <= lost.job.owner.epoch).then_some(lost)
    }

    /// The job's name, addresses and node; `None` if there is no such job.
    pub fn job(&self) -> Option<&JobRecord> {
        self.claim().or_else(|| self.holder().filter(|(_, custody)| *custody != Custody::Removed).map(|(job, _)| job))
    }

    /// Whether the job's node still has it.
    pub fn custody(&self) -> Option<Custody> {
        self.claim().map(|_| Custody::Held).or_else(|| Some(self.holder()?.1))
    }

    /// Whether the store knows the job to have automatic failover. Only then can it have a lease.
    pub fn has_failover(&self) -> bool {
        self.manifest().is_some_and(|manifest| !manifest.failover.is_manual())
    }

    /// Whether the job exists in any state, and mounts or owns the volume with this ID.
    pub fn has_volume(&self, id: &str) -> bool {
        let manifest = self.job().and(self.manifest());
        manifest.is_some_and(|manifest| manifest.volumes.iter().chain(&manifest.own_volumes).any(|volume| volume == id))
    }

    /// Whether the job has arrived on a node that has yet to update its manifest. The transaction of the arrival has
    /// written the records of all volumes that the job mounts.
    pub fn awaits_manifest(&self) -> bool {
        let arrived = self.claim().filter(|claim| !claim.is_in_file());
        arrived.zip(self.manifest()).is_some_and(|(claim, manifest)| claim.owner.epoch > manifest.version.epoch)
    }

    /// The records as the state machine of node `node` sees them, in a store that was never restored.
    pub fn seen_from(&self, node: &str) -> StoreView {
        let claim = self.claim().map(|claim| match claim.owner.epoch {
            epoch if claim.owner.node == node => Ownership::Own(epoch),
            epoch if claim.is_in_file() => Ownership::InFile(epoch),
            epoch => Ownership::Foreign(epoch),
        });
        let entry = self.holder().map(|(job, custody)| {
            let mut version = self.manifest().map(|manifest| manifest.version).unwrap_or_default();
            version.epoch = job.owner.epoch;
            ManifestView { is_own: job.owner.node == node, version, custody }
        });
        StoreView { manifest: entry, ownership: claim, restore: 0, is_complete: true }
    }

    /// The conditions that the records are as they were read.
    pub fn unchanged(&self) -> Transaction {
        let unchanged = Transaction::default()
            .expect(manifest_key(&self.id), Read::unchanged(self.manifest.as_ref()))
            .expect(job_key(&self.id), Read::unchanged(self.claim.as_ref()));
        match self.claim {
            Some(_) => unchanged,
            None => unchanged.expect(lost_key(&self.id), Read::unchanged(self.lost.as_ref())),
        }
    }

    /// The manifest with this status, and with the node and epoch of [`Records::job`].
    pub fn marked(&self, status: Status) -> Option<Manifest> {
        let job = self.job().cloned()?;
        let mut manifest = match self.manifest() {
            Some(manifest) => Manifest { job, status, updated_ms: unix_ms(), ..manifest.clone() },
            None => Manifest::new(job, status),
        };
        manifest.version.epoch = manifest.job.owner.epoch;
        Some(manifest)
    }

    /// The transaction that writes the [marked](Records::marked) manifest.
    pub fn mark(&self, status: Status, change: impl FnOnce(&mut Manifest)) -> Transaction {
        let Some(mut manifest) = self.marked(status) else { return self.unchanged() };
        change(&mut manifest);
        self.unchanged().put(manifest_key(&self.id), encode(&manifest))
    }

    /// The transaction for the release of an outdated claim. The job counts as missing, unless it has turned up.
    pub fn mark_missing(&self) -> Transaction {
        if self.later_manifest().is_some() { self.unchanged() } else { self.mark(Status::Missing, |_| {}) }
    }

    /// The transaction that deletes all records but the claim.
    pub fn erase(&self) -> Transaction {
        let keys = [manifest_key, definition_key, lost_key, restart_key, lease_key, reason_key];
        keys.iter().fold(self.unchanged(), |transaction, key| transaction.delete(key(&self.id)))
    }

    /// As [`Records::erase`], but leaves a tombstone.
    pub fn bury(&self) -> Transaction {
        let tombstone = self.mark(Status::Removed, |manifest| manifest.job.command.clear());
        self.erase().and(&Transaction { conditions: Vec::new(), ..tombstone })
    }

    /// The transaction that records the job as lost. With `restarts`, its restart policy applies.
    pub fn lose(&self, restarts: bool) -> Transaction {
        let mut transaction = self.mark(Status::Idle, |_| {});
        if let Some(job) = self.job().cloned() {
            transaction = transaction.put(lost_key(&self.id), encode(&LostJob { job, since_ms: unix_ms() }));
        }
        if restarts { transaction } else { transaction.delete(restart_key(&self.id)) }
    }

    /// Applies a transaction, and releases the job's claim in the same step.
    ///
    /// # Errors
    /// [`api::ErrorKind::Conflict`] if a record has changed; if the store is unreachable.
    #[boxed]
    pub async fn release_with(&self, store: &Store, transaction: &Transaction) -> Result<(), ApiError> {
        let released = match self.claim() {
            Some(claim) => {
                // Only the release of a lost job keeps its restart record.
                let is_lost = transaction.writes.iter().any(|(key, value)| key.starts_with(LOST) && value.is_some());
                let change = JobChange::Release(claim.clone(), is_lost.then(unix_ms));
                store.cluster()?.change_job(change, &|_| transaction.clone()).await.map(drop)
            }
            None => commit(store, transaction).await,
        };
        released.map_err(|error| store.report_error(error))
    }

    /// Whether the store knows that the job was stopped.
    pub fn is_stopped(&self) -> bool {
        self.manifest().is_some_and(|manifest| manifest.version.intent >= Intent::Stop)
    }

    /// Keeps a job from being restarted, if it is lost.
    ///
    /// # Errors
    /// As [`Records::release_with`].
    #[boxed]
    pub async fn stop_lost(&self, store: &Store) -> Result<(), ApiError> {
        let stopped = self.mark(Status::Idle, |manifest| manifest.version.raise(Intent::Stop));
        if self.lost().is_some() {
            self.release_with(store, &stopped.delete(restart_key(&self.id)).delete(reason_key(&self.id))).await
        } else {
            Ok(())
        }
    }

    /// The job's node and custody, apart from its claim.
    fn holder(&self) -> Option<(&JobRecord, Custody)> {
        if let Some(lost) = self.lost() {
            return Some((&lost.job, Custody::Lost));
        }
        let manifest = self.manifest()?;
        let custody = match manifest.status {
            Status::Claimed if self.claim.is_none() => return None,
            Status::Claimed | Status::Idle => Custody::Held,
            Status::Missing => Custody::Missing,
            Status::Removed => Custody::Removed,
        };
        Some((&manifest.job, custody))
    }
}

impl Manifest {
    /// The manifest of a job of which only its claim is known.
    pub fn new(job: JobRecord, status: Status) -> Manifest {
        let (version, volumes, own_volumes, image, restart_policy, failover, exit) = Default::default();
        Manifest {
            job,
            version,
            status,
            volumes,
            own_volumes,
            image,
            added_images: Vec::new(),
            restart_policy,
            failover,
            exit,
            updated_ms: unix_ms(),
        }
    }
}

/// Applies a transaction.
///
/// # Errors
/// [`ClusterError::Contended`] if a condition fails; if the store is unreachable.
#[boxed]
pub async fn commit(store: &Store, transaction: &Transaction) -> Result<(), ClusterError> {
    match store.client().transact(transaction).await? {
        Outcome::Done(_) => Ok(()),
        Outcome::Conflict { .. } => Err(ClusterError::Contended),
    }
}

pub fn manifest_key(id: &JobId) -> String {
    format!("{MANIFESTS}{id}")
}

pub fn lease_key(id: &JobId) -> String {
    format!("{LEASES}{id}")
}

pub(crate) fn reason_key(id: &JobId) -> String {
    format!("{REASONS}{id}")
}

/// The directory of the keys of the jobs' definitions.
pub const DEFINITIONS: &str = "definition/";

pub fn definition_key(id: &JobId) -> String {
    format!("{DEFINITIONS}{id}")
}

#[cfg(test)]
mod tests {
    use cluster_addr::records::{IN_FILE, Owner};

    use super::*;

    fn job((node, epoch): (&str, u64)) -> JobRecord {
        JobRecord {
            id: JobId::from_entropy([1; 12]),
            name: "db".to_owned(),
            address: [10, 77, 0, 1].into(),
            address6: None,
            reservation: None,
            owner: Owner { node: node.to_owned(), epoch },
            home: None,
            command: Vec::new(),
            started_ms: 0,
        }
    }

    /// The records of a job with this owner, and with a manifest that node `a` has written at this epoch.
    fn records(owner: Option<(&str, u64)>, written_at: Option<u64>) -> Records {
        let manifest = |epoch| {
            let mut manifest = Manifest::new(job(("a", epoch)), Status::Claimed);
            manifest.version.epoch = epoch;
            Read::written(manifest)
        };
        let (claim, manifest) = (owner.map(job).map(Read::written), written_at.map(manifest));
        Records { claim, manifest, ..Records::empty(job(("a", 0)).id) }
    }

    #[test]
    fn an_arrived_job_awaits_the_manifest_of_its_epoch() {
        for (case, owner, written_at, awaits) in [
            ("migrated", Some(("b", 2)), Some(1), true),
            ("restored on the same node", Some(("a", 3)), Some(1), true),
            ("updated", Some(("a", 3)), Some(3), false),
            ("migrated between the two reads", Some(("b", 2)), Some(3), false),
            ("in a checkpoint", Some((IN_FILE, 2)), Some(1), false),
            ("stopped", None, Some(1), false),
            ("of an earlier release", Some(("b", 2)), None, false),
        ] {
            assert_eq!(records(owner, written_at).awaits_manifest(), awaits, "{case}");
        }
    }

    #[test]
    fn the_release_of_an_outdated_claim_keeps_a_later_manifest() {
        for written_at in [None, Some(1), Some(2)] {
            let writes = records(Some(("b", 2)), written_at).mark_missing().writes;
            let [(key, Some(bytes))] = &writes[..] else { panic!("{written_at:?}: {writes:?}") };
            let Manifest { status, job, .. } = decode(key, bytes).unwrap();
            assert_eq!((status, &*job.owner.node, job.owner.epoch), (Status::Missing, "b", 2));
        }
        assert_eq!(records(Some(("b", 2)), Some(3)).mark_missing().writes, []);
    }
}
