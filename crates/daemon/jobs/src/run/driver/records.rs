//! Reads and writes the records of a job that this node has. Each write is a compare-and-swap on what was read.

use std::sync::Arc;

use api::{ApiError, ErrorKind};
use cluster_addr::cluster::JobChange;
use cluster_addr::records::{encode, encode_over, job_key, lost_key, restart_key};
use cluster_addr::store::Transaction;
use cluster_addr::{ClusterError, JobId, JobRecord, Owner, VolumeRecord};
use daemon_cluster::network::gateway;
use daemon_node::node::Node;
use daemon_node::node::description::Description;
use daemon_node::peer::protocol::RestoreRecord;
use daemon_node::store::census::Census;
use daemon_node::store::handle::Store;
use daemon_node::store::keys::RESTORED;
use daemon_node::store::manifests::{self, Manifest, Read, Records, Status, definition_key, lease_key, manifest_key};
use daemon_node::store::restart_record;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_storage::upkeep::registration;
use lifecycle::copies::Reclaim;
use lifecycle::{Intent, StoreView, Version, Write};

use super::{Failure, Step};
use crate::context::JobContext;
use crate::recovery::{held_addresses, reassigned_addresses, receipts, sweep_request, tombstones};

/// A job's records as its driver last read or wrote them.
pub struct Writer {
    pub records: Records,
    restore: Option<Read<RestoreRecord>>,
    is_complete: bool,
}

/// How a publication changes the job's claim.
pub enum Change {
    /// It stays as it is. The record has the job's name and addresses.
    Keep(JobRecord),
    /// This node has it, and replaces it with this one.
    Amend(JobRecord),
    Other(Box<JobChange>),
}

impl Writer {
    pub fn new(id: JobId) -> Writer {
        Writer { records: Records::empty(id), restore: None, is_complete: false }
    }

    pub fn seen_from(&self, node: &str) -> StoreView {
        StoreView { restore: self.restore(), is_complete: self.is_complete, ..self.records.seen_from(node) }
    }

    /// The job's claim, if this node has it.
    pub fn own_claim(&self, node: &str) -> Option<&JobRecord> {
        self.records.claim().filter(|claim| claim.owner.node == node)
    }

    /// The volumes that are deleted with the job. Only the manifest knows those of a job whose creation has failed.
    pub fn own_volumes(&self, step: &Step) -> Vec<String> {
        self.records.manifest().map_or_else(|| step.description.own_volumes(), |it| it.own_volumes.clone())
    }

    pub async fn read(&mut self, node: &JobContext, step: &Step) -> Result<StoreView, ApiError> {
        let store = &*node.store;
        let client = store.cluster().map(|_| store.client())?;
        let restore = Read::<RestoreRecord>::get(&*client, RESTORED).await;
        let restore = restore.map_err(|error| store.report_error(error.into()))?;
        // The census must be older than the records.
        let is_complete = step.may_have_left
            && restore.as_ref().map_or(0, |restore| restore.value.at_ms) != step.state.restore
            && Census::read(store).await?.require_complete().is_ok();
        *self = Writer { records: Records::read(store, &self.records.id).await?, restore, is_complete };
        Ok(self.seen_from(&node.name))
    }

    pub async fn write(
        &mut self,
        node: &Arc<JobContext>,
        step: &Step,
        write: Write,
        version: Version,
    ) -> Result<StoreView, Failure> {
        let (store, description) = (&*node.store, &step.description);
        let known = description.claim(version.epoch).or_else(|| self.records.job().cloned());
        let job = known.ok_or(Failure::Conflict)?;
        // After a crash, only its intent shows that a replacement has failed.
        let has_taken_over = !step.is_new && version.intent != Intent::Remove;
        if let Some(former) =
            description.definition.as_ref().and_then(|it| it.replaces.as_ref()).filter(|_| has_taken_over)
        {
            tombstones::bury_replaced(node, former).await.map_err(Failure::Store)?;
        }
        let keeps_addresses = version.intent == Intent::Stop
            && description.definition.is_some()
            && description.lifecycle().remove_after_ms.is_none();
        let former = self.records.manifest().map(|manifest| manifest.version.intent);
        let is_reserved = self.records.claim().is_some_and(|claim| claim.reservation.is_some());
        // A job that is about to start takes its addresses from the reservation.
        if !keeps_addresses && version.intent != Intent::Run && (is_reserved || former != Some(Intent::Run)) {
            held_addresses::release(store, &job.id).await.map_err(Failure::Store)?;
        }
        // No node sweeps a checkpointed job. A job that doesn't run would find its name taken at its next start.
        if self.restore() != step.state.restore && self.records.claim.is_none() && write == Write::Publish {
            evict_outdated_rivals(node, &job, Rivals::Checkpoints).await.map_err(Failure::Store)?;
        }
        let change = match (write, self.own_claim(&node.name).cloned()) {
            (Write::Erase | Write::Bury, _) => {
                let erase = if write == Write::Bury { self.records.bury() } else { self.records.erase() };
                manifests::commit(store, &erase).await.map_err(|error| classify(store, error))?;
                if write == Write::Bury {
                    receipts::keep_removal(node, &self.records).await;
                }
                self.records = Records::empty(job.id);
                return Ok(self.seen_from(&node.name));
            }
            (Write::Reclaim, _) => return self.reclaim(node, step, job, version).await,
            (Write::Release, own) => {
                if let Some(own) = own.filter(|_| keeps_addresses) {
                    let reserved = held_addresses::reserve(store, &own).await.map_err(Failure::Store)?;
                    self.records.claim = reserved.map(Read::written).or(self.records.claim.take());
                }
                let claim = self.records.claim().cloned().ok_or(Failure::Conflict)?;
                Change::Other(Box::new(JobChange::Release(claim, None)))
            }
            (Write::Fence, Some(own)) => Change::Amend(JobRecord { owner: job.owner, home: None, ..own }),
            (Write::Publish, Some(own)) => Change::Amend(JobRecord { command: job.command, ..own }),
            (Write::Publish | Write::Fence, None) => {
                if keeps_addresses && self.restore() != step.state.restore {
                    held_addresses::reserve_again(store, &job).await;
                }
                Change::Keep(job)
            }
        };
        let twin = self.records.manifest().filter(|_| self.seen_from(&node.name).has_twin(version.epoch));
        let twin = twin.map(|manifest| manifest.job.owner.node.clone());
        let written =
            self.publish(node, description, step.exit.clone(), version, change, &Transaction::default()).await;
        // A write without a response may have been applied.
        if let Some(twin) = twin {
            sweep_request::send(node, &twin).await;
        }
        written.map(|_| self.seen_from(&node.name))
    }

    /// Writes the job's manifest and definition, changes its claim, and applies `also`, all in one transaction.
    pub async fn publish(
        &mut self,
        node: &JobContext,
        description: &Description,
        exit: Option<api::ExitFile>,
        version: Version,
        change: Change,
        also: &Transaction,
    ) -> Result<JobRecord, Failure> {
        let (store, id) = (&*node.store, &description.id);
        let is_release = matches!(&change, Change::Other(change) if matches!(**change, JobChange::Release(..)));
        let is_claimed = !is_release && !matches!(change, Change::Keep(_));
        let updated_ms = api::unix_ms();
        let manifest = |job: &JobRecord| Manifest {
            job: JobRecord {
                owner: Owner { node: node.name.clone(), epoch: version.epoch },
                // A released claim may be from a backup.
                ..description.claim(0).filter(|_| is_release).unwrap_or_else(|| job.clone())
            },
            version,
            status: if is_claimed { Status::Claimed } else { Status::Idle },
            volumes: description.volumes(),
            own_volumes: match self.records.manifest().filter(|_| description.file.is_none()) {
                Some(first) => first.own_volumes.clone(),
                None => description.own_volumes(),
            },
            image: description.requested_storage().image,
            added_images: description.requested_storage().added_images.into_values().collect(),
            restart_policy: description.policy(),
            failover: description.definition.as_ref().map(|it| it.failover).unwrap_or_default(),
            exit: exit.clone(),
            updated_ms,
        };
        let common = self.records.unchanged().expect(RESTORED, Read::unchanged(self.restore.as_ref()));
        let restarts = is_claimed && version.intent == Intent::Run;
        let ends_lease = self.records.has_failover() && !(is_claimed && description.has_failover());
        let common = if ends_lease { common.delete(lease_key(id)) } else { common };
        let common = common.delete(lost_key(id)).and(&definition_writes(description, restarts)).and(also);
        let companion = |job: &JobRecord| common.clone().put(manifest_key(id), encode(&manifest(job)));
        let written = match change {
            Change::Other(change) => store.cluster().map_err(Failure::Store)?.change_job(*change, &companion).await,
            Change::Amend(job) if self.records.claim() != Some(&job) => {
                let former = self.records.claim.as_ref().ok_or(Failure::Conflict)?;
                let bytes = encode_over(&job, &former.bytes).map_err(|error| classify(store, error.into()))?;
                manifests::commit(store, &companion(&job).put(job_key(id), bytes)).await.map(|()| job)
            }
            Change::Keep(job) | Change::Amend(job) => manifests::commit(store, &companion(&job)).await.map(|()| job),
        };
        let job = written.map_err(|error| classify(store, error))?;
        (self.records.manifest, self.records.lost) = (Some(Read::written(manifest(&job))), None);
        if is_release || is_claimed && self.records.claim() != Some(&job) {
            self.records.claim = is_claimed.then(|| Read::written(job.clone()));
            node.job_cache.update(*id, self.records.claim().cloned());
        }
        Ok(job)
    }

    /// Writes the claim of a job that runs or waits to be restarted, after the store has lost it.
    async fn reclaim(
        &mut self,
        node: &Arc<JobContext>,
        step: &Step,
        mut job: JobRecord,
        version: Version,
    ) -> Result<StoreView, Failure> {
        let description = &step.description;
        let running = node.jobs.get(job.id).filter(|_| step.exit.is_none());
        let storage = &description.storage.storage;
        let reclaim = Reclaim { is_running: running.is_some(), is_after_restore: self.restore() != step.state.restore };
        if !reclaim.is_running
            && let Some(volume) =
                registration::find_taken(&node.store, reclaim, storage).await.map_err(Failure::Store)?
        {
            return Err(Failure::Other(volume_taken(&description.name, &node.name, &volume)));
        }
        let is_replacement = description.definition.as_ref().is_some_and(|it| it.replaces.is_some());
        let rivals = if is_replacement && reclaim.is_running { Rivals::Predecessors } else { Rivals::All };
        let rival = evict_outdated_rivals(node, &job, rivals).await.map_err(Failure::Store)?;
        match (&running, rival) {
            (Some(run), _) => {
                let status = run.shim().status().await.ok();
                job.home = status.and_then(|status| status.home).map(|home| home.node);
            }
            (None, Some(rival)) => {
                let message =
                    format!("job {} has the name or the address of job {}", rival.short(), description.label());
                return Err(Failure::Other(ApiError::new(ErrorKind::Conflict, message)));
            }
            (None, None) => {}
        }
        let change = Change::Other(Box::new(JobChange::Restore(job)));
        let job = self.publish(node, description, step.exit.clone(), version, change, &Transaction::default()).await;
        if let (Err(Failure::Other(error)), Some(run)) = (&job, &running) {
            reassigned_addresses::cut_off(run, &error.message).await;
        }
        let job = job?;
        tracing::warn!(name = job.name, "restored the job's record, which the store had lost");
        registration::restore_records(&node.store, reclaim, &node.name, storage).await;
        if let Some(definition) = &description.definition
            && let Err(error) = gateway::commands::publish(&node.network, &job, &definition.network).await
        {
            tracing::warn!(%error, "can't publish the job's ports again");
        }
        Ok(self.seen_from(&node.name))
    }

    fn restore(&self) -> u64 {
        self.restore.as_ref().map_or(0, |restore| restore.value.at_ms)
    }
}

/// The writes of a job's definition. With `restarts`, the loss of its node restarts a job that has a policy.
fn definition_writes(description: &Description, restarts: bool) -> Transaction {
    let id = &description.id;
    let writes = match description.definition.as_deref() {
        Some(definition) => vec![
            (definition_key(id), StoredDefinition::encode(definition)),
            (restart_key(id), restart_record::encode(definition).ok().flatten().filter(|_| restarts)),
        ],
        // The restart record is then the only definition.
        None if restarts => Vec::new(),
        None => vec![(restart_key(id), None)],
    };
    let writes = writes.into_iter().map(|(key, value)| (key, value.map(Into::into))).collect();
    Transaction { conditions: Vec::new(), writes }
}

fn volume_taken(job: &str, node: &str, volume: &VolumeRecord) -> ApiError {
    let (name, holder) = (volume.name(), &volume.node);
    let message = format!(
        "job {job} is not restarted: while node {node} counted as lost, another job has got volume {name} on node {holder}"
    );
    ApiError::new(ErrorKind::Conflict, message)
        .hint(format!("to continue with that job's data, stop it, and then run: migd start {job} --on {holder}"))
}

/// The claims that a job contests after a restore.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rivals {
    Checkpoints,
    All,
    /// The job runs in the place of a lost one, so an older claim is outdated even if its node has confirmed it.
    Predecessors,
}

/// Releases the claims from a backup that have the name or an address of `job`, which got them later. Returns a job
/// whose claim to them is current.
async fn evict_outdated_rivals(node: &Node, job: &JobRecord, among: Rivals) -> Result<Option<JobId>, ApiError> {
    let store = &*node.store;
    let (mut rivals, _) = store.cluster()?.jobs().await.map_err(|error| store.report_error(error))?;
    let shares = |other: &JobRecord| other.addresses().any(|address| job.addresses().any(|own| own == address));
    rivals.retain(|other| among != Rivals::Checkpoints || other.is_in_file());
    rivals.retain(|other| other.id != job.id && (other.name == job.name || shares(other)));
    for rival in rivals {
        let (census, records) = (Census::read(store).await?, Records::read(store, &rival.id).await?);
        let is_from_backup = records.manifest().map_or(rival.started_ms, |it| it.updated_ms) < census.restore;
        let is_unconfirmed = is_from_backup && (census.awaits(&rival.owner.node) || rival.is_in_file());
        let is_replaced =
            among == Rivals::Predecessors && census.awaits(&node.name) && rival.started_ms < census.restore;
        if rival.started_ms > job.started_ms || !is_unconfirmed && !is_replaced {
            return Ok(Some(rival.id));
        }
        records.release_with(store, &records.mark_missing()).await?;
    }
    Ok(None)
}

fn classify(store: &Store, error: ClusterError) -> Failure {
    match error {
        ClusterError::Contended => Failure::Conflict,
        ClusterError::Directory(_) => Failure::Store(store.report_error(error)),
        error => Failure::Other(store.report_error(error)),
    }
}
