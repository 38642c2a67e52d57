//! Prepares a run of a job: brings its volumes to this node, and claims them together with its name and addresses.

use std::path::PathBuf;
use std::sync::Arc;

use api::{ApiError, ErrorKind, JobDefinition, JobSpec, JobStorage, RunRequest, User, unix_ms};
use cluster_addr::cluster::{JobChange, RestartSpec};
use cluster_addr::records::{LostJob, name_key};
use cluster_addr::store::Transaction;
use cluster_addr::{AddressChoice, ClusterError, JobId, JobRecord, NewJob};
use daemon_cluster::network::{gateway, lan_prefixes};
use daemon_cluster::placement::admission;
use daemon_cluster::placement::ledger::AdmittedJob;
use daemon_node::node::description::Description;
use daemon_node::node::{Node, locate};
use daemon_node::store::manifests::{Read, Records, lease_key};
use daemon_node::truncate;
use daemon_storage::attach::mounts::{self, Prepared};
use daemon_storage::attach::{self, Resolved, Start};
use daemon_storage::binds::provide::{self, Need};
use daemon_storage::binds::{spares, write_back};
use lifecycle::Version;

use super::records::{Change, Writer};
use super::{Failure, Step, shim};
use crate::context::JobContext;
use crate::recovery::held_addresses;
use crate::run::failover_options;

/// How many addresses a new job tries, if other hosts on the network have them.
const ADDRESS_ATTEMPTS_MAX: usize = 16;

/// The resources that a job holds until its shim has started.
#[derive(Default)]
pub struct Ready {
    pub mounts: Prepared,
    /// A job that restarts in place has none, because it has never left the node.
    pub admission: Option<AdmittedJob>,
}

/// See [`lifecycle::Effect::Claim`].
pub async fn claim(
    node: &Arc<JobContext>,
    writer: &mut Writer,
    step: &Step,
    version: Version,
) -> Result<(Description, Ready), Failure> {
    let refused = |error| if node.store.is_unreachable() { Failure::Store(error) } else { Failure::Other(error) };
    let mut definition = step.description.require_definition("started").map_err(Failure::Other)?;
    let (id, user) = (&step.description.id, user_of(step));
    let admission = admit(node, writer, step, &definition).await.map_err(refused)?;
    let start = Start {
        node: &node.storage,
        id,
        name: &step.description.name,
        user: user.as_ref(),
        last: &step.description.storage.storage,
        is_replacement: step.is_new && definition.replaces.is_some(),
        recovery: step.options.recovery,
    };
    let mut resolved = Resolved::default();
    let claimed = async {
        resolved.resolve(&start, &mut definition).await.map_err(refused)?;
        if step.is_new && !start.is_replacement {
            failover_options::check(start.name, &node.name, &definition, &resolved.storage).map_err(Failure::Other)?;
        }
        let stale = attach::directory::stale_copies(&node.storage, &definition.request, &resolved.storage)
            .await
            .map_err(refused)?;
        let description = Description { definition: Some(Arc::new(definition.clone())), ..step.description.clone() };
        let record = take_addresses(node, writer, step, &description, version, resolved.claim()).await?;
        let finished = async {
            if admission.is_some() {
                // After the claim: a drain lists the claims after it marks the node, so it either finds this job or
                // the job is refused here.
                refuse_if_drained(node, step).await?;
                gateway::commands::publish(&node.network, &record, &definition.network).await?;
            }
            gateway::ensure_synced(&node.network).await?;
            held_addresses::release_used(&node.store, &record).await?;
            resolved.confirm(&node.storage).await?;
            describe_run(node, step, definition, &record, resolved.storage.clone(), &stale).await
        };
        finished.await.map_err(refused)
    };
    let claimed = Box::pin(claimed).await;
    if let Err(failure) = &claimed {
        resolved.abandon(&node.storage, matches!(failure, Failure::Store(_))).await;
    }
    claimed.map(|(description, mounts)| (description, Ready { mounts, admission }))
}

/// See [`lifecycle::Effect::Prepare`].
pub async fn reuse(node: &Arc<JobContext>, writer: &Writer, step: &Step) -> Result<(Description, Ready), ApiError> {
    let (description, last) = (&step.description, &step.description.storage);
    let mut definition = description.require_definition("restarted")?;
    let mut storage = last.storage.clone();
    storage.mounts.retain(|mount| !matches!(mount.source, api::Source::Scratch(_)));
    // A replacement on another node would write to the same files, or a witness may have started one.
    let is_safe = storage.volumes().all(|volume| volume.shared_with.is_empty())
        && !(description.has_failover() || writer.records.has_failover())
        && storage.to_request().mounts == definition.storage.mounts
        && attach::are_settled(&node.storage, &storage).await;
    let claim = writer.own_claim(&node.name).filter(|it| is_safe && it.home.is_none() && it.name == description.name);
    let claim = claim.ok_or_else(|| {
        let message =
            format!("job {} depends on other nodes, so its restart needs the cluster store", description.label());
        ApiError::new(ErrorKind::Unavailable, message)
    })?;
    node.refuse_to_run(&description.name, &definition.request.isolation.limits)?;
    tracing::warn!("restarting the job while the cluster store is unreachable");
    let described = async {
        for mount in &mut storage.mounts {
            let api::Source::Bind(bind) = &mut mount.source else { continue };
            let need = Need {
                job: description.id.as_str(),
                spare: spares::find(&definition, &mount.target),
                allow_stale_ms: None,
            };
            *bind = provide::for_start(&node.storage, need, &bind.origin()).await?;
        }
        definition.set_storage(&storage);
        describe_run(node, step, definition, claim, storage.clone(), &mounts::hidden(last)).await
    };
    match described.await {
        Ok((description, mounts)) => Ok((description, Ready { mounts, admission: None })),
        Err(error) => write_back::owe(&node.storage, &storage).await.and(Err(error)),
    }
}

/// Makes the checks that change nothing, before any volume is touched.
async fn admit(
    node: &JobContext,
    writer: &Writer,
    step: &Step,
    definition: &JobDefinition,
) -> Result<Option<AdmittedJob>, ApiError> {
    let Description { id, name, .. } = &step.description;
    // A new job was checked before its image was fetched.
    if !step.is_new {
        node.refuse_to_run(name, &definition.request.isolation.limits)?;
    }
    node.store.last_restore().settle().await;
    let own = writer.own_claim(&node.name);
    match own {
        Some(own) if own.name == *name => return Ok(None),
        // The claim was restored under another name after another job had taken over.
        Some(_) => node.jobs.notify(*id, lifecycle::Event::Disowned),
        None => locate::await_name(node, name, id).await,
    }
    let explain = |error| node.store.report_error(error);
    cluster_addr::cluster::check_name(name).map_err(explain)?;
    let holder = Read::<JobId>::get(&*node.store.client(), &name_key(name)).await.map_err(|it| explain(it.into()))?;
    if let Some(other) = holder.map(|holder| holder.value).filter(|other| other != id) {
        if step.is_new {
            return Err(explain(ClusterError::NameTaken { name: name.clone(), job: other.to_string() }));
        }
        let (job, other) = (step.description.label(), other.short());
        return Err(ApiError::new(ErrorKind::Conflict, format!("can't start job {job}: job {other} has its name"))
            .hint(format!("stop that job first: migd stop {other}; or remove it: migd rm -f {other}")));
    }
    if !step.is_new || node.members.is_cached_as_drained() {
        refuse_if_drained(node, step).await?;
    }
    admission::claim_new(&node.placement, definition).await.map(Some)
}

async fn refuse_if_drained(node: &Node, step: &Step) -> Result<(), ApiError> {
    node.members.refuse_if_drained().await.map_err(|error| match error.kind {
        ErrorKind::Conflict if !step.is_new => error.hint(format!(
            "start the job on another node: migd start {} --on NODE; or undo the drain: migd undrain {}",
            step.description.name, node.name
        )),
        _ => error,
    })
}

/// Writes the job's claim and manifest, together with `volumes`.
async fn take_addresses(
    node: &JobContext,
    writer: &mut Writer,
    step: &Step,
    description: &Description,
    mut version: Version,
    mut volumes: Transaction,
) -> Result<JobRecord, Failure> {
    let JobDefinition { request, replaces, .. } = description.require_definition("started").map_err(Failure::Other)?;
    let command = truncate::command(&request.argv, truncate::COMMAND_BYTES);
    if writer.records.has_failover() {
        // The next shim has no deadline, so no witness may declare it lost.
        volumes = volumes.delete(lease_key(&description.id));
    }
    if let Some(mut own) = writer.own_claim(&node.name).cloned() {
        // The new epoch tells the home node that the job's sockets are no longer there.
        version.epoch += u64::from(own.home.take().is_some());
        (own.owner.epoch, own.command) = (version.epoch, command);
        return writer.publish(node, description, None, version, Change::Amend(own), &volumes).await;
    }
    let mut former = description.claim(version.epoch - 1).or(step.options.former.as_deref().cloned());
    if let Some(lost) = replaces.filter(|_| step.is_new) {
        let records = Records::read(&node.store, &lost).await.map_err(Failure::Store)?;
        let gone = || Failure::Other(ApiError::new(ErrorKind::NotFound, format!("no job {lost} is lost")));
        former = Some(records.lost().ok_or_else(gone)?.job.clone());
        if step.options.is_failover && records.is_stopped() {
            let message = format!("job {} was stopped", description.name);
            return Err(Failure::Other(ApiError::new(ErrorKind::Conflict, message)));
        }
        volumes = volumes.and(&records.unchanged());
    }
    let wanted = wanted(request.address);
    if let Some(former) = &mut former {
        former.reservation =
            held_addresses::reservation_of(&node.store, former, &wanted).await.map_err(Failure::Other)?;
    }
    let job = NewJob { id: description.id, name: description.name.clone(), command, started_ms: unix_ms(), wanted };
    let restart = RestartSpec { with: None, of: former.map(|job| LostJob { job, since_ms: 0 }) };
    let mut attempts = 0;
    loop {
        let create = Change::Other(Box::new(JobChange::Create(job.clone(), restart.clone())));
        let record = writer.publish(node, description, None, version, create, &std::mem::take(&mut volumes)).await?;
        // Other nodes may still reply for the address that a job has had before.
        let checked =
            if restart.of.is_none() { lan_prefixes::check_address(&node.network, &record).await } else { Ok(()) };
        attempts += 1;
        if checked.is_ok() || job.wanted != AddressChoice::Any || attempts == ADDRESS_ATTEMPTS_MAX {
            return checked.map(|()| record).map_err(Failure::Other);
        }
        // The release quarantines the address, so the job gets the next one.
        let release = Change::Other(Box::new(JobChange::Release(record, None)));
        writer.publish(node, description, None, version, release, &volumes).await?;
    }
}

/// Describes the job's next run. The `stale` copies of volumes are hidden from it.
async fn describe_run(
    node: &Arc<JobContext>,
    step: &Step,
    definition: JobDefinition,
    claim: &JobRecord,
    storage: JobStorage,
    stale: &[PathBuf],
) -> Result<(Description, Prepared), ApiError> {
    let RunRequest { argv, mut env, cwd, isolation, .. } = definition.request.clone();
    let (cpu_baseline, user) = (node.cpu_baseline, user_of(step));
    cpu_baseline.iter().for_each(|baseline| baseline.add_to(&mut env));
    let (id, name) = (claim.id, step.description.name.clone());
    let spec = JobSpec { id, name, argv, env, cwd, created_ms: unix_ms(), cpu_baseline, user, isolation };
    let mut mounts = shim::prepare_mounts(node, storage).await?;
    mounts::hide(&mut mounts, &node.paths.volumes(), stale).map_err(ApiError::internal)?;
    let description = Description::of(shim::job_file(node, spec, claim)?, Some(definition), mounts.file.clone());
    Ok((Description { last_exit: step.exit.as_ref().map(|ended| ended.exit), ..description }, mounts))
}

fn user_of(step: &Step) -> Option<User> {
    step.description.file.as_ref().map_or(&step.options.user, |file| &file.spec.user).clone()
}

/// Parses `--address`: an IP address or the name of a reservation.
fn wanted(address: Option<String>) -> AddressChoice {
    let Some(text) = address else { return AddressChoice::Any };
    text.parse().map_or(AddressChoice::Reservation(text), AddressChoice::Address)
}
