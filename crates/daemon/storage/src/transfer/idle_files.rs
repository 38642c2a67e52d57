//! Sends a job's files outside its volumes without a live migration: with a job that doesn't run, for a restore, or to a user.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use api::{ApiError, ErrorKind, FileRecordPage, JobId, JobStorage, NodeAddress, Obstacle, RecordedFiles};
use daemon_node::node::locate;
use daemon_node::node::registry::LocalJob;
use daemon_node::obstacles::{self, Participants};
use daemon_node::peer::protocol::Arriving;
use daemon_node::peer::request;
use daemon_node::task::boxed;
use file_record::{Access, Gap, Page};
use volumes::transfer::Purpose;
use volumes::{Status, Storage, StorageError, Time};

use super::send::FileTransfer;
use crate::blocking;
use crate::context::StorageContext;
use crate::files::job_files::{self, Command, JobFiles};
use crate::plan::Subject;

/// A checkpoint holds a record of at most this size, and the state of this many of its files.
const RECORD_BYTES_MAX: usize = 16 << 20;
const SAMPLED_FILES: usize = 256;

/// Sends the files of a job that doesn't run to the node that is to start it. The caller commits or aborts.
///
/// # Errors
/// If the target has conflicting files, or doesn't respond.
#[boxed]
pub async fn send_with_job(
    node: &Arc<StorageContext>,
    job: &LocalJob,
    to: &str,
) -> Result<Option<FileTransfer>, ApiError> {
    if job.storage().has_images() {
        return Ok(None);
    }
    let id = job.id();
    let pages = blocking(node, move |node| job_files::saved(&node.volumes, id.as_str())).await?;
    let files = JobFiles::of_pages(pages, Purpose::Move, Some(Command::of(&job.spec(), job.definition())));
    let member = node.members.find(to).await?;
    let target = NodeAddress { name: member.name, peer: member.peer, hops: member.hops };
    send(node, (id, &job.spec().name, job.storage()), &target, files).await.map(Some)
}

/// Copies the files that a job of this node has written to another node. Returns how many have changed there.
///
/// # Errors
/// As [`send_with_job`].
#[boxed]
pub async fn send_results(node: &Arc<StorageContext>, id: JobId, to: &NodeAddress) -> Result<u64, ApiError> {
    let job = locate::local(&node.jobs, id)?;
    let running =
        if job.ended().is_none() { JobFiles::of_running(Arc::clone(&job), Purpose::Copy).await? } else { None };
    let saved = blocking(node, move |node| job_files::saved(&node.volumes, id.as_str()));
    let files = match running {
        Some(files) => files,
        None => JobFiles::of_pages(saved.await?, Purpose::Return, None),
    };
    let transfer = send(node, (id, &job.spec().name, job.storage()), to, files).await?;
    let count = transfer.with(|planner| planner.sent_files).await?;
    transfer.commit().await;
    Ok(count)
}

/// Describes the files of a job that is paused for a checkpoint; `None` if it has no record.
///
/// # Errors
/// If its shim doesn't respond.
#[boxed]
pub async fn describe(node: &Arc<StorageContext>, job: Arc<LocalJob>) -> Result<Option<RecordedFiles>, ApiError> {
    let Some(mut files) = JobFiles::of_running(job, Purpose::Copy).await? else { return Ok(None) };
    blocking(node, move |node| {
        let (mut record, mut written) = (Vec::new(), Vec::new());
        let read = files.read(|page| {
            let paths = page.entries.iter().filter(|(_, access)| access.contains(Access::WRITTEN));
            let paths = paths.map(|(path, _)| Path::new(std::ffi::OsStr::from_bytes(path)));
            written
                .extend(paths.filter_map(|path| Some((regular_file(&node.volumes, path)?.modified, path.to_owned()))));
            record.extend(page.encode());
        });
        read.map_err(|error| job_files::local_error(Path::new("the record of the job's files"), error))?;
        if record.len() > RECORD_BYTES_MAX {
            record = Page { gap: Some(Gap::Lost), ..Page::default() }.encode();
        }
        written.sort_unstable_by(|one, other| other.cmp(one));
        let samples =
            written.into_iter().take(SAMPLED_FILES).map(|(time, path)| (path.into(), time.unix_ms())).collect();
        Ok(Some(RecordedFiles { node: node.name.clone(), record: FileRecordPage(record), samples }))
    })
    .await
}

/// Gives this node the files and the record of a job that it is about to restore.
///
/// # Errors
/// If it has conflicting files, or lacks some and the checkpoint's node can't send them.
#[boxed]
pub async fn fetch_for_restore(
    node: &Arc<StorageContext>,
    id: JobId,
    storage: &JobStorage,
    files: RecordedFiles,
) -> Result<(), ApiError> {
    let RecordedFiles { node: origin, record, samples } = files;
    let request = request::SendRecorded { id, storage: storage.clone(), record: record.clone(), to: node.address() };
    let fetched = async {
        Ok::<_, ApiError>(node.peers.request_without_timeout(node.members.find(&origin).await?.peer, request).await?)
    };
    let failure = if origin == node.name { None } else { fetched.await.err() };
    if let Some(error) = failure.as_ref().filter(|error| error.kind == ErrorKind::Conflict) {
        return Err(error.clone());
    }
    let is_sent = origin != node.name && failure.is_none();
    let lacking = blocking(node, move |node| {
        if !is_sent {
            node.volumes.set_own_file(id.as_str(), file_record::EXTENSION, &record.0)?;
        }
        let is_older =
            |path: &Path, ms| regular_file(&node.volumes, path).is_none_or(|it| it.modified < Time::from_unix_ms(ms));
        Ok(samples.into_iter().find(|(path, ms)| is_older(path, *ms)).map(|(path, _)| path))
    });
    match lacking.await?.zip(failure) {
        None => Ok(()),
        Some((path, error)) => {
            let (path, own) = (path.display(), &node.name);
            let message = format!(
                "node {own} lacks {path}, which the job has written, and node {origin} can't send it: {}",
                error.message
            );
            Err(ApiError::new(ErrorKind::Conflict, message).hint(format!(
                "start node {origin}, or copy the job's files to node {own} with their modification times"
            )))
        }
    }
}

/// The other side of [`fetch_for_restore`].
///
/// # Errors
/// As [`send_with_job`].
#[boxed]
pub async fn send_recorded(node: &Arc<StorageContext>, request: request::SendRecorded) -> Result<(), ApiError> {
    let request::SendRecorded { id, storage, record, to } = request;
    let files = JobFiles::of_pages(Page::decode_all(&record.0), Purpose::Restore, None);
    send(node, (id, id.as_str(), storage), &to, files).await?.commit().await;
    Ok(())
}

async fn send(
    node: &Arc<StorageContext>,
    (id, name, storage): (JobId, &str, JobStorage),
    target: &NodeAddress,
    mut files: JobFiles,
) -> Result<FileTransfer, ApiError> {
    let participants = Participants { job: name.to_owned(), source: node.name.clone(), target: target.name.clone() };
    let subject =
        Subject { id: id.to_string(), started: Time::now(), participants, root: None, ignores_identity: true };
    let refused = |found: &[Obstacle]| {
        let error = obstacles::into_error(&format!("node {} can't take the files of job {name}", target.name), found);
        ApiError { kind: ErrorKind::Conflict, ..error }
    };
    // The volumes move separately.
    files.excluded.extend(storage.mounts.iter().map(|mount| mount.target.clone().into()));
    let mut own = JobStorage::default();
    own.ship = storage.ship;
    let transfer =
        FileTransfer::connect(node, target, Arriving::default(), subject, own).await?.map_err(|it| refused(&[it]))?;
    let is_running = files.is_running();
    transfer.follow(files).await?;
    let found = transfer
        .with(move |planner| match planner.plan(Vec::new()) {
            found if !found.is_empty() => found,
            _ if is_running => planner.copy_added(),
            _ => planner.finish(Vec::new()),
        })
        .await?;
    if found.is_empty() {
        return Ok(transfer);
    }
    transfer.abort().await;
    Err(refused(&found))
}

fn regular_file(node: &Storage, path: &Path) -> Option<Status> {
    let found: Result<_, StorageError> = node.look_up(path);
    found.ok()?.status.filter(|status| status.kind == volumes::FileKind::Regular)
}
