//! Starts jobs: creates the job's record and addresses in the store, creates its directory, and starts its shim.

use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::{
    ApiError, EnvironmentFile, ErrorKind, JobDefinition, JobFile, JobSpec, JobStorage, JobView, Limits, NetworkRules,
    Prevented, RunRequest, StorageRequest, User, unix_ms,
};
use cluster_addr::cluster::RestartSpec;
use cluster_addr::records::LostJob;
use cluster_addr::{AddressChoice, JobId, JobRecord, NewJob};
use host::paths::JobPaths;

use super::registry::{Fallback, LocalJob, Phase};
use super::state::{History, ignore_missing, shutdown_marker};
use super::{locate, restart_record, supervise, truncate, users};
use crate::containers::{self, NO_CONTAINERS, distribution, own_volumes};
use crate::ids;
use crate::migration::obstacles::NO_CONSTRAINTS;
use crate::network::{gateway, lan_prefixes, reconcile};
use crate::node::Node;
use crate::peer::client::LAUNCH_TIMEOUT;
use crate::peer::protocol::{BALANCE, IMAGES, ISOLATION, NETWORK, PeerRequest, RESTART, SERVICES, STORAGE};
use crate::placement::admission;
use crate::placement::ledger::Claim;
use crate::placement::search::{self, Search};
use crate::state_dir::write_json;
use crate::storage::attach::{self, Resolved};
use crate::storage::mounts::{self, Prepared};
use crate::store::handle::Store;
use crate::task;

/// Maximum number of nodes on which `--node best` tries to start a job.
const ATTEMPTS_MAX: usize = 3;
/// The size above which `shim.log` is rotated when its job starts again.
const SHIM_LOG_BYTES: u64 = 1 << 20;
/// How long a shim may take to start the program.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a shim may take to mount the job's volumes. A receiving shim may spend half of this waiting for its source.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a job on this node, the requested one or the best one, and waits until its program has been executed.
///
/// # Errors
/// Why the job did not start. Nothing is left behind.
pub async fn run(node: &Arc<Node>, mut definition: JobDefinition) -> Result<JobView, ApiError> {
    definition.check().map_err(|problem| ApiError::new(ErrorKind::Invalid, problem))?;
    match definition.request.node.take() {
        Some(name) if search::means_best(node, &name) => Box::pin(run_on_best(node, definition)).await,
        Some(name) => run_on(node, &name, definition).await,
        None => run_here(node, definition, None).await,
    }
}

/// A search for the nodes that may start a job, among those for which `is_allowed` holds.
pub async fn search(node: &Arc<Node>, definition: &JobDefinition, is_allowed: impl Fn(&str) -> bool) -> Search {
    let revision = needs(definition).into_iter().map(|(since, _)| since).max().unwrap_or(0);
    Search::new(node, admission::applicant(definition), false, is_allowed).await.since(revision)
}

async fn run_on_best(node: &Arc<Node>, definition: JobDefinition) -> Result<JobView, ApiError> {
    node.store.cluster()?;
    let mut search = search(node, &definition, |_| true).await;
    let mut first_error = None;
    for _ in 0..ATTEMPTS_MAX {
        let Some(choice) = search.reserve_next().await else { break };
        match run_on(node, &choice.name, definition.clone()).await {
            // The node may just have been drained, or have got a job that excludes this one.
            Err(error) if error.kind == ErrorKind::Conflict => first_error = first_error.or(Some(error)),
            result => return result,
        }
    }
    Err(first_error.unwrap_or_else(|| search.into_error()))
}

/// The revisions that a job's options need, each with what an earlier release lacks.
fn needs(definition: &JobDefinition) -> Vec<(u32, String)> {
    let (request, option) = (&definition.request, definition.service_option());
    let service_option = format!("doesn't support {}", option.unwrap_or_default());
    let all = [
        (definition.storage.image.is_some(), IMAGES, NO_CONTAINERS),
        (request.is_restricted(), ISOLATION, "can't restrict jobs"),
        (request.restart, RESTART, "doesn't support --restart"),
        (!definition.network.is_empty(), NETWORK, "doesn't support --publish or --allow"),
        (definition.storage != StorageRequest::default(), STORAGE, "doesn't support volumes or private directories"),
        (!definition.constraints.is_empty(), BALANCE, NO_CONSTRAINTS),
        (option.is_some(), SERVICES, &service_option),
    ];
    all.into_iter().filter(|(is_needed, ..)| *is_needed).map(|(_, since, lack)| (since, lack.to_owned())).collect()
}

/// Refuses to send a job to node `name` if its release would ignore some of the definition.
///
/// # Errors
/// What that release lacks.
pub fn refuse_if_older(name: &str, revision: u32, definition: &JobDefinition) -> Result<(), ApiError> {
    needs(definition)
        .into_iter()
        .find(|(since, _)| revision < *since)
        .map_or(Ok(()), |(_, lack)| Err(too_old(name, &lack)))
}

/// As [`run`], on node `name`.
///
/// # Errors
/// As [`run`].
pub async fn run_on(node: &Arc<Node>, name: &str, definition: JobDefinition) -> Result<JobView, ApiError> {
    if name == node.name {
        return run_here(node, definition, None).await;
    }
    let peer = node.members.find(name).await?.peer;
    refuse_if_older(name, node.peers.revision(peer).await?, &definition)?;
    let has_storage = definition.storage != StorageRequest::default();
    let request = match definition {
        definition if definition.service_option().is_some() => PeerRequest::RunDefined(Box::new(definition), None),
        JobDefinition { request, storage, network, .. } if !network.is_empty() => {
            PeerRequest::RunWithNetwork(Box::new(request), storage, network)
        }
        JobDefinition { request, storage, .. } if has_storage => {
            PeerRequest::RunWithStorage(Box::new(request), storage)
        }
        JobDefinition { request, .. } => {
            return Ok(node.peers.request_within(peer, &PeerRequest::Run(request), LAUNCH_TIMEOUT).await?);
        }
    };
    Ok(node.peers.request_without_timeout(peer, &request).await?)
}

/// The error for a node whose release lacks something.
pub fn too_old(node: &str, lack: &str) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, format!("node {node} runs an older release of migd, which {lack}"))
        .hint("update migd on that node")
}

/// Starts a job on this node, whichever its definition names. `former` is the last record of a job that has exited,
/// whose addresses the new one gets.
///
/// # Errors
/// As [`run`].
pub async fn run_here(
    node: &Arc<Node>,
    mut definition: JobDefinition,
    former: Option<JobRecord>,
) -> Result<JobView, ApiError> {
    definition.check().map_err(|problem| ApiError::new(ErrorKind::Invalid, problem))?;
    let id = ids::new_job().map_err(|error| ApiError::internal(format!("no entropy: {error}")))?;
    let Some(image) = &definition.storage.image else { return start_new(node, id, definition, None, former).await };
    definition.request.name.get_or_insert_with(|| derive_name(containers::definition::short_name(image), &id));
    // The writable layer of a lost job was on its node.
    let is_replacement = definition.request.in_place_of.is_some();
    let lost_layer = is_replacement.then(|| own_volumes::renew_layer(&mut definition)).flatten();
    let derived = containers::definition::derive(node, &mut definition).await?;
    let created = own_volumes::name(&mut definition.storage)?;
    let started = Box::pin(start_new(node, id.clone(), definition, Some(derived.user), former)).await;
    match (&started, lost_layer) {
        (Ok(_), None) => {}
        (Ok(_), Some(layer)) => own_volumes::remove(node, |volume| volume.id == layer).await,
        (Err(_), _) => {
            own_volumes::remove_if_gone(node, id.as_str(), |volume| created.iter().any(|name| name == volume.name()))
                .await;
        }
    }
    started
}

/// Starts a job with a complete definition. Only a container's `user` is known already.
async fn start_new(
    node: &Arc<Node>,
    id: JobId,
    mut definition: JobDefinition,
    user: Option<User>,
    former: Option<JobRecord>,
) -> Result<JobView, ApiError> {
    let request = &mut definition.request;
    let Some(program) = request.argv.first().filter(|program| !program.is_empty()) else {
        return Err(ApiError::new(ErrorKind::Invalid, "there is no program to run"));
    };
    if !Path::new(&request.cwd).is_absolute() {
        let message = format!("the working directory {:?} is not an absolute path", request.cwd);
        return Err(ApiError::new(ErrorKind::Invalid, message));
    }
    refuse_if_unable(node, request.name.as_deref().unwrap_or(program), &request.isolation.limits)?;
    let name = request.name.clone().unwrap_or_else(|| derive_name(program, &id));
    let user = if user.is_some() { user } else { find_user(node, request).await? };
    if node.members.is_cached_as_drained() {
        node.members.refuse_if_drained().await?;
    }
    (request.name, request.node) = (Some(name), None);
    let former = match request.in_place_of.take() {
        Some(lost) => Some(find_lost(&node.store, &lost).await?),
        None => former,
    };
    let plan = Plan::new(node, definition, user, None).await?;
    let record = plan.create_record(node, id, former).await?;
    let job = match plan.start(node, &record, None).await {
        Ok(job) => job,
        Err(error) => {
            supervise::release(&node.store, &node.job_cache, &record).await;
            return Err(error);
        }
    };
    await_start(&job).await
}

/// Refuses a job that this machine can't run.
///
/// # Errors
/// The machine's problem, with its remedy.
pub fn refuse_if_unable(node: &Node, job: &str, limits: &Limits) -> Result<(), ApiError> {
    node.refuse_if_faulty(Prevented::Run)?;
    node.machine.refuse_limits(limits).map_err(|error| ApiError {
        message: format!("can't limit job {job} on node {}: {}", node.name, error.message),
        ..error
    })
}

/// Looks up the request's user, and adds the variables of its account to the environment.
async fn find_user(node: &Node, request: &mut RunRequest) -> Result<Option<User>, ApiError> {
    let Some(text) = request.user.clone() else { return Ok(None) };
    let name = node.name.clone();
    // The lookup can block on a slow name service such as LDAP.
    let found = tokio::task::spawn_blocking(move || users::find(&text, &name)).await;
    let (user, mut account) = found.map_err(ApiError::internal)??;
    account.retain(|(name, _)| !request.env.iter().any(|(set, _)| set == name));
    request.env.extend(account);
    Ok(Some(user))
}

async fn find_lost(store: &Store, id: &str) -> Result<JobRecord, ApiError> {
    let id: JobId = id.parse().map_err(|error| ApiError::new(ErrorKind::Invalid, error))?;
    let lost = store.cluster()?.lost_jobs().await.map_err(|error| store.report_error(error))?;
    let lost = lost.into_iter().map(|lost| lost.job).find(|job| job.id == id);
    lost.ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("no job {id} was lost")))
}

/// A job that is about to start, with its volumes on this node.
pub struct Plan {
    definition: JobDefinition,
    user: Option<User>,
    resolved: Resolved,
    /// The stale copies of volumes that are to be hidden from the job.
    stale: Vec<PathBuf>,
    started_ms: u64,
    /// A job that restarts in place has none, because it has never left the node.
    claim: Option<Claim>,
}

impl Plan {
    /// Brings the volumes of a job to this node. `own` is its ID if it has a record already.
    ///
    /// # Errors
    /// If a constraint keeps the job from this node, or a volume is in use or unavailable.
    pub async fn new(
        node: &Arc<Node>,
        mut definition: JobDefinition,
        user: Option<User>,
        own: Option<&JobId>,
    ) -> Result<Plan, ApiError> {
        if let Some(name) = definition.request.name.as_deref().filter(|_| own.is_none()) {
            locate::await_name(node, name).await;
        }
        let claim = if own.is_none() { Some(admission::claim_new(node, &definition).await?) } else { None };
        let mut resolved = attach::resolve(node, &definition.storage, user.as_ref(), own).await?;
        let mounted = resolved.storage.mounts.iter().map(|mount| mount.target.clone().into()).collect();
        let stale = attach::directory::stale_copies(node, &definition.request, mounted).await?;
        if definition.request.restart {
            for volume in attach::volumes_mut(&mut resolved.storage) {
                attach::fetch::find_sharing(node, volume).await;
            }
        }
        definition.set_storage(&resolved.storage);
        Ok(Plan { definition, user, resolved, stale, started_ms: unix_ms(), claim })
    }

    /// Creates the job's record, and publishes its ports. The job gets the addresses of `former`, the last record of
    /// this or another job, unless they were reassigned.
    ///
    /// # Errors
    /// If the name, a requested address or a port is taken, or this node is drained. No record is left.
    pub async fn create_record(
        &self,
        node: &Arc<Node>,
        id: JobId,
        former: Option<JobRecord>,
    ) -> Result<JobRecord, ApiError> {
        let request = &self.definition.request;
        let with = restart_record::encode(&self.definition)?;
        let command = truncate::command(&request.argv, truncate::COMMAND_BYTES);
        let (name, wanted) = (request.name.clone().unwrap_or_default(), wanted(request.address.clone()));
        let new = NewJob { id, name, command, started_ms: self.started_ms, wanted };
        let of = former.map(|job| LostJob { job, since_ms: self.started_ms });
        node.store.last_restore().settle().await;
        let record = lan_prefixes::create_job(node, new, RestartSpec { with, of }).await?;
        let published = async {
            // Check after creating the record: a drain lists the records after it marks the node, so it either finds
            // this job or the job is refused here.
            node.members.refuse_if_drained().await?;
            node.job_cache.update(record.id.as_str(), Some(record.clone()));
            gateway::commands::publish(node, &record, &self.definition.network).await
        };
        if let Err(error) = published.await {
            supervise::release(&node.store, &node.job_cache, &record).await;
            return Err(error);
        }
        Ok(record)
    }

    /// Claims the volumes and starts the job's shim.
    ///
    /// # Errors
    /// If that fails. The record is left to the caller.
    pub async fn start(
        self,
        node: &Arc<Node>,
        record: &JobRecord,
        again: Option<Again<'_>>,
    ) -> Result<Arc<LocalJob>, ApiError> {
        let Plan { definition, user, resolved, stale, started_ms, claim: _claim } = self;
        let RunRequest { argv, mut env, cwd, isolation, .. } = definition.request.clone();
        if let Some(baseline) = node.cpu_baseline {
            baseline.add_to(&mut env);
        }
        let spec = JobSpec {
            id: record.id.to_string(),
            name: record.name.clone(),
            argv,
            env,
            cwd,
            created_ms: started_ms,
            cpu_baseline: node.cpu_baseline,
            user,
            isolation,
        };
        let mut mounts = prepare_mounts(node, attach::claim(&node.store, resolved, &record.id).await?).await?;
        mounts::hide(&mut mounts, &node.paths.volumes(), &stale).map_err(ApiError::internal)?;
        let origin = match again {
            Some(again) => Origin::Again(definition, again),
            None => Origin::New(definition),
        };
        let job = start(node, spec, record, mounts, origin)?;
        let synced = job.state.sync();
        if job.state.policy().is_local() {
            synced.await;
        }
        Ok(job)
    }
}

/// Waits until a job's program has been executed.
///
/// # Errors
/// Why it was not.
pub async fn await_start(job: &LocalJob) -> Result<JobView, ApiError> {
    let decided = job.wait(START_TIMEOUT, |phase| *phase != Phase::Starting).await;
    match (decided.map(|status| status.phase), job.launch_error.get()) {
        (Some(Phase::Failed(error)), _) => Err(error),
        (_, Some(error)) => Err(error.clone()),
        (Some(_), _) => job.view().await.ok_or_else(|| {
            ApiError::new(
                ErrorKind::Conflict,
                format!("job {} moved to another node while it was starting", job.label()),
            )
        }),
        (None, _) => {
            let message = format!("job {} did not start within {} s", job.label(), START_TIMEOUT.as_secs());
            let hint =
                format!("see {}; `migd ps` shows whether the job is still starting", job.paths.shim_log().display());
            Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint))
        }
    }
}

/// Parses `--address`: an IP address or the name of a reservation.
fn wanted(address: Option<String>) -> AddressChoice {
    match address {
        None => AddressChoice::Any,
        Some(text) => match text.parse() {
            Ok(address) => AddressChoice::Address(address),
            Err(_) => AddressChoice::Reservation(text),
        },
    }
}

/// Finds the sources of a job's mounts on this node.
///
/// # Errors
/// If one is missing.
pub async fn prepare_mounts(node: &Arc<Node>, storage: JobStorage) -> Result<Prepared, ApiError> {
    let lease = match &storage.image {
        Some(image) => Some(distribution::ensure(node, image).await?),
        None => None,
    };
    let mut prepared = attach::blocking(node, |node| Ok(mounts::prepare(&node.storage, storage))).await??;
    prepared.file.layers = lease.as_ref().map(images::Image::layers).unwrap_or_default();
    Ok(Prepared { lease, ..prepared })
}

/// Tells a job's shim what to mount, and keeps the images attached until it has.
///
/// # Errors
/// If the job's file can't be written.
pub fn give_mounts(job: &Arc<LocalJob>, Prepared { file, images, lease: _lease }: Prepared) -> io::Result<()> {
    job.set_storage_file(file)?;
    if !images.is_empty() {
        let job = Arc::clone(job);
        task::spawn(async move {
            job.wait(MOUNT_TIMEOUT, |phase| !matches!(phase, Phase::Starting | Phase::Receiving | Phase::Home { .. }))
                .await;
            // The last user's close unmounts, which blocks.
            let _ = tokio::task::spawn_blocking(|| drop(images)).await;
        });
    }
    Ok(())
}

/// Where a starting shim's job comes from.
#[derive(Debug)]
pub enum Origin<'a> {
    /// The shim starts it.
    New(JobDefinition),
    /// The shim starts it in the directory of its last run.
    Again(JobDefinition, Again<'a>),
    /// The shim receives it in a migration.
    Migration(Option<JobDefinition>, History),
}

/// Another run of a job that has exited on this node.
#[derive(Debug)]
pub struct Again<'a> {
    /// The last run, whose shim and processes are gone.
    pub former: &'a LocalJob,
    /// The history with which the new run begins.
    pub history: History,
    /// The job's state if its program can't be executed.
    pub fallback: Fallback,
}

/// Creates the job's directory, starts its shim and begins to supervise it.
///
/// # Errors
/// If the directory can't be created or the shim can't be executed. Nothing is left behind.
pub fn start(
    node: &Arc<Node>,
    spec: JobSpec,
    record: &JobRecord,
    mounts: Prepared,
    origin: Origin<'_>,
) -> Result<Arc<LocalJob>, ApiError> {
    let paths = node.paths.job(&spec.id);
    let cluster = node.store.cluster()?;
    let length = |address| cluster.prefix_of(address).map(|prefix| prefix.net.prefix_len());
    let own = |address: IpAddr| if address.is_ipv4() { 32 } else { 128 };
    let prefix_length = |address| length(address).unwrap_or_else(|| own(address));
    let file = JobFile {
        spec,
        address: record.address,
        prefix_length: prefix_length(record.address.into()),
        address6: record.address6,
        prefix_length6: record.address6.map_or(0, |address| prefix_length(address.into())),
        node: node.address(),
        epoch: record.owner.epoch,
        receive: matches!(origin, Origin::Migration(..)),
        uplinks: node.network.uplinks().to_vec(),
        control: node.paths.control(),
    };
    let (job, definition, history, former) = match origin {
        Origin::New(definition) => (LocalJob::new(file, paths), Some(definition), History::default(), None),
        Origin::Migration(definition, history) => (LocalJob::new(file, paths), definition, history, None),
        Origin::Again(definition, Again { former, history, fallback }) => {
            (former.successor(file, fallback), Some(definition), history, Some(former))
        }
    };
    if former.is_none() && !node.jobs.insert(&job) {
        return Err(ApiError::new(
            ErrorKind::Conflict,
            format!("job {} is on node {} already", job.label(), node.name),
        ));
    }
    reconcile::apply(node);
    let started = prepare(&job, definition).and_then(|listener| {
        give_mounts(&job, mounts)?;
        let environment = EnvironmentFile::create(&job.file.spec.env)?;
        job.state.change_history(|known| *known = history);
        if former.is_some() {
            remove_last_run(&job.paths)?;
        }
        node.machine.start_shim(&job.paths, listener, environment)
    });
    match started {
        Ok(shim) => {
            node.jobs.replace(&job);
            supervise::spawn(Arc::clone(node), Arc::clone(&job), Some(shim));
            Ok(job)
        }
        Err(error) => {
            match former {
                Some(former) => {
                    job.state.change_history(|known| *known = former.state.history());
                    former.ended().inspect(|ended| supervise::keep_exit(former, ended));
                }
                None => {
                    supervise::remove_directory(&job);
                    node.jobs.remove(job.id());
                }
            }
            let message = format!("can't start the shim of job {}: {error}", job.label());
            Err(ApiError::new(ErrorKind::Internal, message).hint("see the daemon's log; is the file system full?"))
        }
    }
}

/// Creates the job's directory and files, and binds the shim's socket.
fn prepare(job: &LocalJob, definition: Option<JobDefinition>) -> io::Result<UnixListener> {
    fs::DirBuilder::new().mode(0o700).recursive(true).create(job.paths.root())?;
    write_json(&job.paths.spec(), &job.file)?;
    if let Some(definition) = definition {
        // The rules of a migrating job are part of its image.
        if !job.file.receive && !definition.network.is_empty() {
            write_json(&NetworkRules::path(&job.paths), &definition.network)?;
        }
        job.state.set_definition(definition)?;
    }
    let socket = job.paths.socket();
    ignore_missing(fs::remove_file(&socket))?;
    UnixListener::bind(&socket)
}

/// Removes the files that describe how a job's last run began and ended.
fn remove_last_run(paths: &JobPaths) -> io::Result<()> {
    for entry in fs::read_dir(paths.root())? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(b"begun-") {
            fs::remove_file(entry.path())?;
        }
    }
    if fs::metadata(paths.shim_log()).is_ok_and(|log| log.len() > SHIM_LOG_BYTES) {
        fs::rename(paths.shim_log(), paths.shim_log().with_extension("log.1"))?;
    }
    [shutdown_marker(paths), paths.exit()].iter().try_for_each(|path| ignore_missing(fs::remove_file(path)))
}

/// The default job name: the program's file name plus four digits of the ID, so that a program can be started twice.
fn derive_name(program: &str, id: &JobId) -> String {
    let file = Path::new(program).file_name().map_or_else(|| "job".into(), |name| name.to_string_lossy());
    let clean: String = file.chars().filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')).collect();
    let clean = clean.trim_start_matches(['-', '_', '.']);
    let clean = if clean.is_empty() { "job" } else { &clean[..clean.len().min(48)] };
    format!("{clean}-{}", &id.as_str()[..4])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_from_the_program() {
        let id = JobId::from_entropy([0xab; 12]);
        assert_eq!(derive_name("/usr/bin/redis-server", &id), "redis-server-abab");
        assert_eq!(derive_name("./.hidden prog", &id), "hiddenprog-abab");
        assert_eq!(derive_name("/…", &id), "job-abab");
        assert!(derive_name(&"x".repeat(200), &id).len() <= cluster_addr::cluster::NAME_MAX);
    }
}
