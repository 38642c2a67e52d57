//! Starts jobs: creates the job's record and addresses in the store, creates its directory, and starts its shim.

use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::{
    ApiError, EnvironmentFile, ErrorKind, JobFile, JobSpec, JobStorage, JobView, NetworkRules, Prevented, RunRequest,
    StorageRequest, unix_ms,
};
use cluster_addr::cluster::RestartSpec;
use cluster_addr::store::VALUE_MAX;
use cluster_addr::{AddressChoice, JobId, JobRecord, NewJob};

use super::registry::{LocalJob, Phase};
use super::restart_record::Restart;
use super::{supervise, truncate, users};
use crate::ids;
use crate::network::{gateway, lan_prefixes, reconcile};
use crate::node::Node;
use crate::peer::client::LAUNCH_TIMEOUT;
use crate::peer::protocol::{ISOLATION, NETWORK, PeerRequest, RESTART, STORAGE};
use crate::state_dir::write_json;
use crate::storage::attach;
use crate::storage::mounts::{self, Prepared};
use crate::store::handle::Store;

/// How long a shim may take to start the program.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a shim may take to mount the job's volumes. A receiving shim may spend half of this waiting for its source.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a job on this node or the requested one, and waits until its program has been executed.
///
/// # Errors
/// Why the job did not start. Nothing is left behind.
pub async fn run(
    node: &Arc<Node>,
    mut request: RunRequest,
    storage: StorageRequest,
    network: NetworkRules,
) -> Result<JobView, ApiError> {
    network.check().map_err(|problem| ApiError::new(ErrorKind::Invalid, problem))?;
    match request.node.take() {
        Some(name) if name != node.name => {
            let target = node.members.find(&name).await?;
            if request.is_restricted() && node.peers.revision(target.peer).await? < ISOLATION {
                return Err(too_old(&name, "can't restrict jobs"));
            }
            if request.restart && node.peers.revision(target.peer).await? < RESTART {
                return Err(too_old(&name, "doesn't support --restart"));
            }
            if !network.is_empty() {
                if node.peers.revision(target.peer).await? < NETWORK {
                    return Err(too_old(&name, "doesn't support --publish or --allow"));
                }
                let request = PeerRequest::RunWithNetwork(Box::new(request), storage, network);
                return Ok(node.peers.request_without_timeout(target.peer, &request).await?);
            }
            if storage == StorageRequest::default() {
                return Ok(node.peers.request_within(target.peer, &PeerRequest::Run(request), LAUNCH_TIMEOUT).await?);
            }
            if node.peers.revision(target.peer).await? < STORAGE {
                return Err(too_old(&name, "doesn't support volumes or private directories"));
            }
            node.peers
                .request_without_timeout(target.peer, &PeerRequest::RunWithStorage(Box::new(request), storage))
                .await
                .map_err(Into::into)
        }
        _ => run_locally(node, request, &storage, &network).await,
    }
}

/// The error for a node whose release lacks something.
pub fn too_old(node: &str, lack: &str) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, format!("node {node} runs an older release of migd, which {lack}"))
        .hint("update migd on that node")
}

async fn run_locally(
    node: &Arc<Node>,
    request: RunRequest,
    wanted_storage: &StorageRequest,
    network: &NetworkRules,
) -> Result<JobView, ApiError> {
    let Some(program) = request.argv.first().filter(|program| !program.is_empty()) else {
        return Err(ApiError::new(ErrorKind::Invalid, "there is no program to run"));
    };
    if !Path::new(&request.cwd).is_absolute() {
        let message = format!("the working directory {:?} is not an absolute path", request.cwd);
        return Err(ApiError::new(ErrorKind::Invalid, message));
    }
    node.refuse_if_faulty(Prevented::Run)?;
    node.machine.refuse_limits(&request.isolation.limits).map_err(|error| {
        let label = request.name.as_deref().unwrap_or(program);
        ApiError { message: format!("can't limit job {label} on node {}: {}", node.name, error.message), ..error }
    })?;
    let mut env = request.env.clone();
    let user = match request.user.clone() {
        None => None,
        // The lookup can block on a slow name service such as LDAP.
        Some(text) => {
            let name = node.name.clone();
            let found = tokio::task::spawn_blocking(move || users::find(&text, &name)).await;
            let (user, account) = found.map_err(ApiError::internal)??;
            env.extend(
                account.into_iter().filter(|(name, _)| !env.iter().any(|(set, _)| set == name)).collect::<Vec<_>>(),
            );
            Some(user)
        }
    };
    if node.members.is_cached_as_drained() {
        node.members.refuse_if_drained().await?;
    }
    let id = ids::new_job().map_err(|error| ApiError::internal(format!("no entropy: {error}")))?;
    let name = request.name.clone().unwrap_or_else(|| derive_name(program, &id));
    let mut resolved = attach::resolve(node, wanted_storage, user.as_ref()).await?;
    let mounted = resolved.storage.mounts.iter().map(|mount| mount.target.clone().into()).collect();
    let stale = attach::directory::stale_copies(node, &request, mounted).await?;
    if request.restart {
        for volume in attach::volumes_mut(&mut resolved.storage) {
            attach::fetch::find_sharing(node, volume).await;
        }
    }
    let restart = Restart { request: request.clone(), storage: wanted_storage.clone(), network: network.clone() };
    let restart = restart_spec(&node.store, restart.with(&resolved.storage), &name).await?;
    let started_ms = unix_ms();
    let wanted = wanted(request.address);
    let new =
        NewJob { id, name, command: truncate::command(&request.argv, truncate::COMMAND_BYTES), started_ms, wanted };
    node.store.last_restore().settle().await;
    let record = lan_prefixes::create_job(node, new, restart).await?;
    // Check after creating the record: a drain lists the records after it marks the node, so it either finds this job
    // or the job is refused here.
    if let Err(error) = node.members.refuse_if_drained().await {
        supervise::release(&node.store, &node.job_cache, &record).await;
        return Err(error);
    }
    if let Some(baseline) = node.cpu_baseline {
        baseline.add_to(&mut env);
    }
    let spec = JobSpec {
        id: record.id.to_string(),
        name: record.name.clone(),
        argv: request.argv,
        env,
        cwd: request.cwd,
        created_ms: started_ms,
        cpu_baseline: node.cpu_baseline,
        user,
        isolation: request.isolation,
    };
    node.job_cache.update(&spec.id, Some(record.clone()));
    let started = async {
        gateway::commands::publish(node, &record, network).await?;
        let mut mounts = prepare_mounts(node, attach::claim(&node.store, resolved, &record.id).await?).await?;
        mounts::hide(&mut mounts, &node.paths.volumes(), &stale).map_err(ApiError::internal)?;
        start(node, spec, &record, mounts, Origin::New(network))
    };
    let job = match started.await {
        Ok(job) => job,
        Err(error) => {
            supervise::release(&node.store, &node.job_cache, &record).await;
            return Err(error);
        }
    };
    let decided = job.wait(START_TIMEOUT, |phase| *phase != Phase::Starting).await;
    match decided.map(|status| status.phase) {
        Some(Phase::Failed(error)) => Err(error),
        Some(_) => job.view().await.ok_or_else(|| {
            ApiError::new(
                ErrorKind::Conflict,
                format!("job {} moved to another node while it was starting", job.label()),
            )
        }),
        None => {
            let message = format!("job {} did not start within {} s", job.label(), START_TIMEOUT.as_secs());
            let hint =
                format!("see {}; `migd ps` shows whether the job is still starting", job.paths.shim_log().display());
            Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint))
        }
    }
}

/// The data that the store needs to restart the job if its node is lost (see [`super::failover`]).
async fn restart_spec(
    store: &Store,
    Restart { request, storage, network }: Restart,
    name: &str,
) -> Result<RestartSpec, ApiError> {
    let mut restart = RestartSpec::default();
    if request.restart {
        let name = Some(name.to_owned());
        let with = Restart {
            request: RunRequest { name, node: None, in_place_of: None, ..request.clone() },
            storage,
            network,
        };
        let with = with.encode().map_err(ApiError::internal)?;
        if with.len() > VALUE_MAX {
            let (bytes, most) = (with.len() >> 10, VALUE_MAX >> 10);
            let message = format!(
                "the arguments and environment of a job with --restart are limited to {most} KB, but have \
                 {bytes} KB"
            );
            return Err(
                ApiError::new(ErrorKind::Invalid, message).hint("pass fewer variables: env -i PATH=$PATH migd run ...")
            );
        }
        restart.with = Some(with);
    }
    if let Some(id) = &request.in_place_of {
        let id: JobId = id.parse().map_err(|error| ApiError::new(ErrorKind::Invalid, error))?;
        let lost = store.cluster()?.lost_jobs().await.map_err(|error| store.report_error(error))?;
        let lost = lost.into_iter().find(|lost| lost.job.id == id);
        restart.of = Some(lost.ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("no job {id} was lost")))?);
    }
    Ok(restart)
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
    attach::blocking(node, |node| Ok(mounts::prepare(&node.storage, storage))).await?
}

/// Tells a job's shim what to mount, and keeps the images attached until it has.
///
/// # Errors
/// If the job's file can't be written.
pub fn give_mounts(job: &Arc<LocalJob>, Prepared { file, images }: Prepared) -> io::Result<()> {
    job.set_storage_file(file)?;
    if !images.is_empty() {
        let job = Arc::clone(job);
        tokio::spawn(async move {
            job.wait(MOUNT_TIMEOUT, |phase| !matches!(phase, Phase::Starting | Phase::Receiving | Phase::Home { .. }))
                .await;
            // The last user's close unmounts, which blocks.
            let _ = tokio::task::spawn_blocking(|| drop(images)).await;
        });
    }
    Ok(())
}

/// Where a starting shim's job comes from.
#[derive(Debug, Clone, Copy)]
pub enum Origin<'a> {
    /// The shim starts it, with these rules.
    New(&'a NetworkRules),
    /// The shim receives it in a migration.
    Migration,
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
        receive: matches!(origin, Origin::Migration),
        uplinks: node.network.uplinks().to_vec(),
        control: node.paths.control(),
    };
    let job = LocalJob::new(file, paths);
    if !node.jobs.insert(&job) {
        return Err(ApiError::new(
            ErrorKind::Conflict,
            format!("job {} is on node {} already", job.label(), node.name),
        ));
    }
    reconcile::apply(node);
    let started = prepare(&job).and_then(|listener| {
        give_mounts(&job, mounts)?;
        if let Origin::New(rules) = origin
            && !rules.is_empty()
        {
            write_json(&NetworkRules::path(&job.paths), rules)?;
        }
        let environment = EnvironmentFile::create(&job.file.spec.env)?;
        node.machine.start_shim(&job.paths, listener, environment)
    });
    match started {
        Ok(shim) => {
            supervise::spawn(Arc::clone(node), Arc::clone(&job), Some(shim));
            Ok(job)
        }
        Err(error) => {
            supervise::remove_directory(&job);
            node.jobs.remove(job.id());
            let message = format!("can't start the shim of job {}: {error}", job.label());
            Err(ApiError::new(ErrorKind::Internal, message).hint("see the daemon's log; is the file system full?"))
        }
    }
}

/// Creates the job's directory, and binds the shim's socket in it.
fn prepare(job: &LocalJob) -> io::Result<UnixListener> {
    fs::DirBuilder::new().mode(0o700).recursive(true).create(job.paths.root())?;
    write_json(&job.paths.spec(), &job.file)?;
    let socket = job.paths.socket();
    match fs::remove_file(&socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(&socket)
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
