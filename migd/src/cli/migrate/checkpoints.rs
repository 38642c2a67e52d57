//! `migd checkpoint` and `migd restore`.

use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use cluster_addr::JobRecord;
use host::text::ShellWord;
use identity::LinkEnd;
use serde::{Deserialize, Serialize};
use shim::job_file::{self, FileError, Reader, RestoreOutcome, SaveOptions, SavedCheckpoint, Writer};
use tokio::signal::unix::{SignalKind, signal};

use super::checkpoint_volumes::{self, Saving};
use super::move_job::{report_refusal, time};
use crate::cli::Target;
use crate::cli::shared::failure;
use crate::cli::shared::output::{self, size};
use crate::cli::shared::storage::StaleArgs;
use api::{
    ApiError, CheckpointBegun, CheckpointSummary, Client, Connection, ErrorKind, JobId, JobSpec, MigrationEvent,
    MigrationOutcome, RestoreBegun, RestoreRequest, RestoreSummary, StorageSnapshot, request,
};
use host::stdout::{print, print_json};

/// Arguments of `migd checkpoint`.
#[derive(Debug, clap::Args)]
pub struct CheckpointArgs {
    /// Checkpoint file to write; an existing file is replaced atomically
    #[arg(short, long, value_name = "FILE")]
    pub output: PathBuf,
    /// Keep the job running after the checkpoint
    #[arg(long)]
    pub leave_running: bool,
    /// Include the data of the job's volumes, so that the file can be restored after they have changed or are lost
    #[arg(long)]
    pub volumes: bool,
    /// Write the checkpoint even if the job recognizes a file in a tmpfs by numbers that a restore changes. `migd restore`
    /// then needs this option too
    #[arg(long)]
    pub ignore_file_identity: bool,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `migd restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// Checkpoint file written by `migd checkpoint`
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The `--allow-stale` option.
    #[command(flatten)]
    pub stale: StaleArgs,
    /// Restore even if a file that the job recognizes by its inode number, device number or birth time has another.
    /// This can corrupt its data
    #[arg(long, help_heading = crate::cli::shared::storage::HEADING)]
    pub ignore_file_identity: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// Metadata in a checkpoint file for the daemon that restores it.
#[derive(Debug, Serialize, Deserialize)]
struct Metadata {
    cluster: String,
    record: JobRecord,
    /// Missing in version 1 of the file.
    #[serde(default)]
    storage: Option<StorageSnapshot>,
}

/// `migd checkpoint`.
pub async fn checkpoint(target: &Target, args: CheckpointArgs) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let client = target.client()?;
    let in_file = || format!("can't write {}", args.output.display());
    let volumes = if args.volumes { Saving::begin(&client, &args.job, &args.output).await? } else { None };
    let file = Writer::create(volumes.as_ref().map_or(&*args.output, Saving::plain)).with_context(in_file)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (begun, mut connection) = client.stream(&request::Checkpoint::new(args.job, args.ignore_file_identity)).await?;
    let CheckpointBegun { job, record, cluster, key } = begun;
    let saved = match connection.take_descriptor() {
        // The checkpoint failed before it started; the events give the reason.
        None => Err("it did not start".to_owned()),
        Some(socket) => {
            let stop = socket.try_clone()?;
            let about = host::json::to_vec(&Metadata { cluster, record, storage: None })?;
            let (id, control, leave_running) = (job.id.clone(), client.path().to_owned(), args.leave_running);
            let stream = LinkEnd::new(socket, key);
            let mut saving = tokio::task::spawn_blocking(move || {
                let options = SaveOptions { job: &id.to_string(), control: &control, leave_running, about };
                job_file::save(stream, file, options, |about| add_storage(&control, id.job, &about))
            });
            loop {
                tokio::select! {
                    saved = &mut saving => break saved?,
                    // The job keeps running, unless the checkpoint is already committed.
                    _ = interrupt.recv() => abort(&stop)?,
                    _ = terminate.recv() => abort(&stop)?,
                }
            }
        }
    };
    let outcome = outcome(&mut connection).await;
    match (saved, outcome) {
        (Ok(SavedCheckpoint { path, bytes, stood_still }), _) => {
            let interrupted = async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
            };
            let (path, bytes) = match volumes {
                Some(volumes) => volumes.finish(&job, args.leave_running, interrupted).await?,
                None => (path, bytes),
            };
            let summary = CheckpointSummary {
                id: job.id.job,
                name: job.name,
                node: job.node,
                file: path.display().to_string(),
                bytes,
                left_running: args.leave_running,
                downtime_us: stood_still.map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX)),
                total_us: elapsed_us(start),
            };
            if args.json {
                print_json(&summary)?
            } else {
                print(&describe(&summary))?
            }
            Ok(ExitCode::SUCCESS)
        }
        (Err(_), Ok(refusal @ MigrationOutcome::Refused { .. })) => {
            Ok(report_refusal(&format!("job {} can't be checkpointed", job.name), &refusal))
        }
        (Err(reason), Ok(_)) => {
            let message = format!("the checkpoint of job {} was aborted: {reason}", job.name);
            let hint = format!("the job is still running on node {}, and no file was written", job.node);
            Ok(failure::report(failure::ABORTED, &message, Some(&hint)))
        }
        (Err(_), Err(error)) => Err(error.into()),
    }
}

/// Adds the state of the job's files, which its daemon recorded during the pause. Must run on a thread that may block.
fn add_storage(control: &Path, job: JobId, about: &[u8]) -> std::io::Result<Vec<u8>> {
    let (client, request) = (Client::new(control), request::CheckpointStorage::new(job));
    let storage = tokio::runtime::Handle::current().block_on(client.call(&request)).map_err(std::io::Error::other)?;
    Ok(host::json::to_vec(&Metadata { storage, ..serde_json::from_slice(about)? })?)
}

/// Shuts down the connection, which makes the shim abort the checkpoint.
fn abort(socket: &OwnedFd) -> std::io::Result<()> {
    std::net::TcpStream::from(socket.try_clone()?).shutdown(Shutdown::Both).or_else(|error| match error.kind() {
        std::io::ErrorKind::NotConnected => Ok(()),
        _ => Err(error),
    })
}

/// Waits for the result that the job's node reports.
async fn outcome(connection: &mut Connection) -> Result<MigrationOutcome, ApiError> {
    loop {
        match connection.receive::<MigrationEvent>().await {
            Ok(Some(MigrationEvent::Progress { .. })) => {}
            Ok(Some(MigrationEvent::Done(outcome))) => return Ok(outcome),
            Ok(Some(MigrationEvent::Failed(error))) => return Err(error),
            _ => {
                let message = "lost the connection to the daemon";
                return Err(ApiError::new(ErrorKind::Unavailable, message).hint("`migd ps` shows where the job runs"));
            }
        }
    }
}

fn elapsed_us(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX)
}

fn describe(summary: &CheckpointSummary) -> String {
    let CheckpointSummary { name, node, file, bytes, downtime_us, total_us, .. } = summary;
    let head = format!("checkpointed {name} to {file} ({}, {})", size(*bytes), time(*total_us));
    match downtime_us {
        Some(downtime_us) => {
            format!("{head}; it was paused for {} and is still running on node {node}\n", time(*downtime_us))
        }
        None => format!("{head}; to restore it: migd restore {}\n", ShellWord(file)),
    }
}

/// `migd restore`.
pub async fn restore(target: &Target, args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let (client, node) = target.client_for_run();
    let path = args.file.clone();
    let read = tokio::task::spawn_blocking(move || read(&path)).await?;
    let (mut file, Metadata { cluster, record, storage }, spec) = match read {
        Ok(read) => read,
        Err(FileError::Unreadable(error)) => {
            return Err(error).with_context(|| format!("can't read {}", args.file.display()));
        }
        Err(error) => {
            return Ok(failure::report(
                failure::REFUSED,
                &format!("can't restore {}: {error}", args.file.display()),
                None,
            ));
        }
    };
    let request = Box::new(RestoreRequest { record, cluster, spec, node });
    let mut storage = storage.unwrap_or_default();
    if args.ignore_file_identity {
        storage.identities.clear();
    } else {
        storage.offer = file.offer()?.process;
    }
    let begin = async {
        if let Some(archive) = file.volumes() {
            checkpoint_volumes::restore(&client, &request, &mut storage, &args.file, archive).await?;
        }
        anyhow::Ok(client.stream(&request::Restore::new(request, storage, args.stale.allowed_ms())).await?)
    };
    let (begun, mut connection) = match begin.await {
        Err(error) if failure::api_error(&error).is_some_and(|error| error.kind == ErrorKind::Conflict) => {
            failure::show(&error);
            return Ok(ExitCode::from(failure::REFUSED));
        }
        begun => begun?,
    };
    let RestoreBegun { record, node, is_new, key } = begun;
    let socket = connection.take_descriptor().context("the daemon did not pass a connection to the job's shim")?;
    let stream = LinkEnd::new(socket, key);
    let (job, to, control) = (record.clone(), node.clone(), client.path().to_owned());
    let restoring = tokio::task::spawn_blocking(move || {
        job_file::restore(file, stream, job.id.as_str(), job.owner.epoch, &to, &control)
    });
    let (status, reason) = match restoring.await?? {
        RestoreOutcome::Running { epoch } => {
            let total_us = elapsed_us(start);
            let summary = RestoreSummary { id: record.id, name: record.name, node, epoch, total_us };
            if args.json {
                print_json(&summary)?;
            } else {
                print(&format!("restored {} on node {} in {}\n", summary.name, summary.node, time(total_us)))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        RestoreOutcome::Unheard { .. } => {
            let message = format!("node {node} received job {} but has not confirmed that it is running", record.name);
            return Err(ApiError::new(ErrorKind::Unavailable, message)
                .hint(format!(
                    "check with `migd ps`; if node {node} is permanently down, run `migd node forget {node}` and \
                     restore the file again"
                ))
                .into());
        }
        RestoreOutcome::Refused { reason } => (failure::REFUSED, reason),
        RestoreOutcome::Aborted { reason } => (failure::ABORTED, reason),
    };
    if is_new {
        release_claim(&client, &record).await;
    }
    let message = format!("job {} was not restored on node {node}: {reason}", record.name);
    Ok(failure::report(status, &message, Some("the file is unchanged, and can still be restored")))
}

fn read(path: &Path) -> Result<(Reader, Metadata, JobSpec), FileError> {
    let mut file = Reader::open(path)?;
    file.verify()?;
    let damaged = |what: &str| FileError::Damaged { at: 0, what: what.to_owned() };
    let about = serde_json::from_slice(&file.description().about).map_err(|_| damaged("the job's record"))?;
    let spec = serde_json::from_slice(&file.spec()?).map_err(|_| damaged("the job's specification"))?;
    Ok((file, about, spec))
}

/// Releases the name and addresses that a failed restore has claimed.
async fn release_claim(client: &Client, record: &JobRecord) {
    let request = request::ReleaseCheckpoint::new(record.id);
    if let Err(error) = client.call(&request).await {
        output::warning(&format!(
            "the job's name and address remain reserved ({error}); to release them: migd rm {}",
            record.name
        ));
    }
}
