//! `migd checkpoint` and `migd restore`.

use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use cluster_addr::JobRecord;
use identity::LinkEnd;
use serde::{Deserialize, Serialize};
use shim::job_file::{self, FileError, Played, Reader, Recorded, Recording, Writer, play};
use tokio::signal::unix::{SignalKind, signal};

use super::Target;
use super::arguments::{CheckpointArgs, RestoreArgs};
use super::failure;
use super::migrate::{show_refusal, time};
use super::output::size;
use api::stdout::{print, print_json};
use api::{
    ApiError, CheckpointBegun, CheckpointSummary, Client, ClientError, Connection, DaemonRequest, ErrorKind, JobSpec,
    MigrationEvent, MigrationOutcome, RestoreBegun, RestoreRequest, RestoreSummary, StorageSnapshot,
};

/// What the file says for the daemon that is to restore it.
#[derive(Debug, Serialize, Deserialize)]
struct About {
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
    let file = Writer::create(&args.output).with_context(in_file)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (begun, mut connection) = client.open::<CheckpointBegun>(&DaemonRequest::Checkpoint { job: args.job }).await?;
    let CheckpointBegun { job, record, cluster, key } = begun;
    let recorded = match connection.take_descriptor() {
        // The move has ended before it began, and the events say why.
        None => Err("it has not begun".to_owned()),
        Some(socket) => {
            let stop = socket.try_clone()?;
            let about = serde_json::to_vec(&About { cluster, record, storage: None })?;
            let (id, control, leave_running) = (job.id.clone(), client.path().to_owned(), args.leave_running);
            let stream = LinkEnd::new(socket, key);
            let mut recorder = tokio::task::spawn_blocking(move || {
                let recording = Recording { job: &id, control: &control, leave_running, about };
                job_file::record_amended(stream, file, recording, |about| add_storage(&control, &id, &about))
            });
            loop {
                tokio::select! {
                    recorded = &mut recorder => break recorded?,
                    // The job runs on, unless the file has it already.
                    _ = interrupt.recv() => end(&stop)?,
                    _ = terminate.recv() => end(&stop)?,
                }
            }
        }
    };
    let outcome = outcome(&mut connection).await;
    match (recorded, outcome) {
        (Ok(Recorded { path, bytes, stood_still }), _) => {
            let summary = CheckpointSummary {
                id: job.id,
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
            show_refusal(&format!("job {} can't be put into a file", job.name), &refusal);
            Ok(ExitCode::from(failure::REFUSED))
        }
        (Err(reason), Ok(_)) => {
            eprintln!("migd: the checkpoint of job {} was given up: {reason}", job.name);
            eprintln!("migd: the job is still running on node {}, and there is no new file", job.node);
            Ok(ExitCode::from(failure::ABORTED))
        }
        (Err(_), Err(error)) => Err(error.into()),
    }
}

/// Adds the state of the job's files, which its daemon has recorded in the pause. Called on a thread that may block.
fn add_storage(control: &Path, job: &str, about: &[u8]) -> std::io::Result<Vec<u8>> {
    let (client, request) = (Client::new(control), DaemonRequest::CheckpointStorage { job: job.to_owned() });
    let storage = match tokio::runtime::Handle::current().block_on(client.ask(&request)) {
        // A daemon of an earlier release doesn't know the request.
        Err(ClientError::Api(error)) if error.kind == ErrorKind::Invalid => None,
        storage => storage.map_err(std::io::Error::other)?,
    };
    Ok(serde_json::to_vec(&About { storage, ..api::json::from_slice(about)? })?)
}

/// Has the other side give the move up.
fn end(socket: &OwnedFd) -> std::io::Result<()> {
    std::net::TcpStream::from(socket.try_clone()?).shutdown(Shutdown::Both).or_else(|error| match error.kind() {
        std::io::ErrorKind::NotConnected => Ok(()),
        _ => Err(error),
    })
}

/// How the move into the file ended for the job's node.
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
    let head = format!("{name} is in {file} ({}, {})", size(*bytes), time(*total_us));
    match downtime_us {
        Some(downtime_us) => {
            format!("{head}; it stood still for {} and is still running on node {node}\n", time(*downtime_us))
        }
        None => format!("{head}; to let it run again: migd restore {file}\n"),
    }
}

/// `migd restore`.
pub async fn restore(target: &Target, args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let (client, node) = target.client_for_run();
    let path = args.file.clone();
    let read = tokio::task::spawn_blocking(move || read(&path)).await?;
    let (file, About { cluster, record, storage }, spec) = match read {
        Ok(read) => read,
        Err(FileError::Unreadable(error)) => {
            return Err(error).with_context(|| format!("can't read {}", args.file.display()));
        }
        Err(error) => {
            eprintln!("migd: can't restore {}: {error}", args.file.display());
            return Ok(ExitCode::from(failure::REFUSED));
        }
    };
    let request = Box::new(RestoreRequest { record, cluster, spec, node });
    let request = match storage.filter(|snapshot| *snapshot != StorageSnapshot::default()) {
        Some(snapshot) => {
            DaemonRequest::RestoreWithStorage { request, snapshot, allow_stale_ms: args.stale.allowed_ms() }
        }
        None => DaemonRequest::Restore(request),
    };
    let (begun, mut connection) = match client.open::<RestoreBegun>(&request).await {
        Err(ClientError::Api(error)) if error.kind == ErrorKind::Conflict => {
            failure::show(&error.into());
            return Ok(ExitCode::from(failure::REFUSED));
        }
        begun => begun?,
    };
    let RestoreBegun { record, node, is_new, key } = begun;
    let socket = connection.take_descriptor().context("the daemon has sent no connection to the job's shim")?;
    let stream = LinkEnd::new(socket, key);
    let (job, to, control) = (record.clone(), node.clone(), client.path().to_owned());
    let played =
        tokio::task::spawn_blocking(move || play(file, stream, job.id.as_str(), job.owner.epoch, &to, &control));
    let (status, reason) = match played.await?? {
        Played::Running { epoch } => {
            let total_us = elapsed_us(start);
            let summary = RestoreSummary { id: record.id.to_string(), name: record.name, node, epoch, total_us };
            if args.json {
                print_json(&summary)?;
            } else {
                print(&format!("{} runs on node {} again, after {}\n", summary.name, summary.node, time(total_us)))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        Played::Unheard { .. } => {
            let message = format!("node {node} has got job {} and doesn't say whether the job runs", record.name);
            return Err(ApiError::new(ErrorKind::Unavailable, message)
                .hint(format!(
                    "`migd ps` shows it; if node {node} is off for good, run migd node forget {node} and restore the file again"
                ))
                .into());
        }
        Played::Refused { reason } => (failure::REFUSED, reason),
        Played::Aborted { reason } => (failure::ABORTED, reason),
    };
    if is_new {
        give_up(&client, &record).await;
    }
    eprintln!("migd: job {} was not restored on node {node}: {reason}", record.name);
    eprintln!("migd: the file is unchanged, and can still be restored");
    Ok(ExitCode::from(status))
}

fn read(path: &Path) -> Result<(Reader, About, JobSpec), FileError> {
    let mut file = Reader::open(path)?;
    file.verify()?;
    let damaged = |what: &str| FileError::Damaged { at: 0, what: what.to_owned() };
    let about = api::json::from_slice(&file.description().about).map_err(|_| damaged("the job's record"))?;
    let spec = api::json::from_slice(&file.spec()?).map_err(|_| damaged("the job's specification"))?;
    Ok((file, about, spec))
}

/// Gives up the name and the addresses of a job that had none before.
async fn give_up(client: &Client, record: &JobRecord) {
    let request = DaemonRequest::GiveUpRestore { job: record.id.to_string() };
    if let Err(error) = client.ask::<()>(&request).await {
        eprintln!("migd: warning: its name and address stay reserved ({error}); to free them: migd rm {}", record.name);
    }
}
