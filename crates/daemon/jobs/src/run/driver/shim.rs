//! Starts and signals a job's shim.

use std::net::IpAddr;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::{ApiError, EnvironmentFile, ErrorKind, JobFile, JobId, JobSpec, JobStorage, NetworkRules};
use cluster_addr::JobRecord;
use daemon_cluster::network::reconcile;
use daemon_node::node::files::{self, ignore_missing};
use daemon_node::node::handle::JobHandle;
use daemon_node::node::locate;
use daemon_node::node::registry::{LocalJob, Phase, Registry};
use daemon_node::state_dir::write_json;
use daemon_node::task::{self, boxed};
use daemon_storage::attach::mounts::{self, Prepared};
use daemon_storage::attach::{self};
use daemon_storage::containers::distribution;
use host::paths::JobPaths;
use lifecycle::{Cause, Signal};

use crate::context::JobContext;
use crate::run::supervise::{self, Origin};

/// The size above which `shim.log` is rotated when its job starts again.
const SHIM_LOG_BYTES: u64 = 1 << 20;
/// How long a shim may take to mount the job's volumes. A receiving shim may spend half of this waiting for its source.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks whether a stopping job's main process has exited and left other processes behind.
const ORPHAN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The startup parameters of a shim on this node that launches its job.
///
/// # Errors
/// If the node has not joined its cluster.
pub fn job_file(node: &JobContext, spec: JobSpec, claim: &JobRecord) -> Result<JobFile, ApiError> {
    let cluster = node.store.cluster()?;
    let prefix_length = |address: IpAddr| {
        cluster.prefix_of(address).map_or(if address.is_ipv4() { 32 } else { 128 }, |prefix| prefix.net.prefix_len())
    };
    Ok(JobFile {
        spec,
        address: claim.address,
        prefix_length: prefix_length(claim.address.into()),
        address6: claim.address6,
        prefix_length6: claim.address6.map_or(0, |address| prefix_length(address.into())),
        node: node.address(),
        epoch: claim.owner.epoch,
        receive: false,
        uplinks: node.network.uplinks().to_vec(),
        control: node.paths.control(),
    })
}

/// Finds the sources of a job's mounts on this node.
///
/// # Errors
/// If one is missing.
#[boxed]
pub async fn prepare_mounts(node: &Arc<JobContext>, storage: JobStorage) -> Result<Prepared, ApiError> {
    let leases = distribution::ensure_all(&node.storage, &storage).await?;
    let first = storage.image.iter().map(|_| None);
    let names = Vec::from_iter(first.chain(storage.added_images.keys().cloned().map(Some)));
    let mut prepared = attach::blocking(&node.storage, |node| Ok(mounts::prepare(&node.volumes, storage))).await??;
    for (name, image) in names.iter().zip(&leases) {
        *prepared.file.root_mut(name.as_deref()).0 = image.layers();
    }
    Ok(Prepared { leases, ..prepared })
}

/// Keeps the images of a job's volumes attached until its shim has mounted them.
pub fn keep_attached(job: &Arc<LocalJob>, Prepared { images, leases: _leases, .. }: Prepared) {
    if !images.is_empty() {
        let job = Arc::clone(job);
        task::spawn(async move {
            job.wait(MOUNT_TIMEOUT, |phase| !matches!(phase, Phase::Starting | Phase::Receiving | Phase::Home { .. }))
                .await;
            // The last user's close unmounts, which blocks.
            let _ = tokio::task::spawn_blocking(|| drop(images)).await;
        });
    }
}

/// Starts the shim of a job whose description is saved, and supervises it. Without a `cause`, it receives the job.
///
/// # Errors
/// If the shim can't be executed. The job's last run is then as it was.
#[boxed]
pub async fn start(
    node: &Arc<JobContext>,
    handle: &JobHandle,
    mounts: Prepared,
    cause: Option<Cause>,
) -> Result<Arc<LocalJob>, ApiError> {
    let job = LocalJob::new(handle.clone(), &node.paths)?;
    let (former, starting) = (node.jobs.get(job.id()), Arc::clone(&job));
    let last = former.as_ref().and_then(|former| former.ended());
    let is_again = former.is_some();
    let listener = tokio::task::spawn_blocking(move || prepare_directory(&starting, is_again)).await;
    let started = listener.map_err(ApiError::internal)?.and_then(|listener| {
        node.jobs.set_run(job.id(), Some(Arc::clone(&job)));
        reconcile::apply(&node.network);
        node.machine.start_shim(&job.paths, listener, EnvironmentFile::create(&job.file.spec.env)?)
    });
    match started {
        Ok(shim) => {
            keep_attached(&job, mounts);
            supervise::spawn(node, &job, cause.map_or(Origin::Received, |it| Origin::Launched(it, last)), Some(shim));
            Ok(job)
        }
        Err(error) => {
            node.jobs.set_run(job.id(), former);
            last.inspect(|ended| files::keep_exit(&job.paths, ended));
            let message = format!("node {} can't start the shim of job {}: {error}", node.name, job.label());
            Err(ApiError::new(ErrorKind::Internal, message).hint("see the daemon's log; is the file system full?"))
        }
    }
}

/// Sends a signal to a job that is being terminated. The stop signal also goes to the processes that its main process
/// leaves behind.
///
/// # Errors
/// If the shim doesn't respond.
pub(super) async fn signal(jobs: &Registry, id: JobId, signal: Signal) -> Result<(), ApiError> {
    let job = locate::local(jobs, id)?;
    let (signal, may_leave_orphans) = match signal {
        Signal::Stop(signal) => (signal, has_main_process(&job).await),
        Signal::Kill => {
            tracing::warn!("the job has not exited in time, and is killed");
            (nix::libc::SIGKILL, false)
        }
    };
    // Any other error means that no process is left.
    job.shim().kill(signal).await.or_else(|it| if it.kind == ErrorKind::Unavailable { Err(it) } else { Ok(()) })?;
    if may_leave_orphans {
        task::spawn(async move {
            while job.wait(ORPHAN_POLL_INTERVAL, |phase| *phase != Phase::Running).await.is_none() {
                if !has_main_process(&job).await && job.ended().is_none() {
                    return drop(job.shim().kill(signal).await);
                }
            }
        });
    }
    Ok(())
}

/// Whether the job's main process runs, or its shim doesn't tell. Signals go to its orphans otherwise.
async fn has_main_process(job: &LocalJob) -> bool {
    !job.shim().status().await.is_ok_and(|status| status.pid.is_none())
}

/// Writes the files that matter only to this run, and binds the shim's socket.
fn prepare_directory(job: &LocalJob, is_again: bool) -> io::Result<UnixListener> {
    // The rules of a migrating job are part of its image.
    let rules = NetworkRules::path(&job.paths);
    if let Some(definition) =
        job.definition().filter(|it| !job.file.receive && (!it.network.is_empty() || rules.exists()))
    {
        write_json(&rules, &definition.network)?;
    }
    if is_again {
        remove_last_run(&job.paths)?;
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
    [files::shutdown_marker(paths), paths.exit(), api::added_containers::ContainerStatus::path(paths)]
        .iter()
        .try_for_each(|path| ignore_missing(fs::remove_file(path)))?;
    // After a power failure, the old exit status would pass for this run's.
    host::durable::sync_entry(&paths.exit())
}
