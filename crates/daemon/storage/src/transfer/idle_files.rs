//! Sends a job's files outside its volumes without a live migration: with a job that doesn't run, for a restore, or to a user.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use api::{
    ApiError, ErrorKind, FileRecordPage, HeldFile, JobId, JobStorage, NodeAddress, Obstacle, RecordedFiles, Usage,
};
use daemon_node::node::locate;
use daemon_node::node::registry::LocalJob;
use daemon_node::obstacles::{self, Participants};
use daemon_node::peer::protocol::Arriving;
use daemon_node::peer::request;
use daemon_node::task::boxed;
use file_record::{Access, Gap, Page, places};
use volumes::Time;
use volumes::transfer::Purpose;

use super::send::FileTransfer;
use crate::blocking;
use crate::context::StorageContext;
use crate::files::job_files::{self, Command, JobFiles};
use crate::plan::Subject;

/// A checkpoint holds a record of at most this size, and the state of this many of its files.
const RECORD_BYTES_MAX: usize = 8 << 20;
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

/// Describes the files of a job that is paused for a checkpoint, and holds these; `None` if it has no record.
///
/// # Errors
/// If its shim doesn't respond.
#[boxed]
pub async fn describe(
    node: &Arc<StorageContext>,
    job: Arc<LocalJob>,
    held: Vec<HeldFile>,
) -> Result<Option<RecordedFiles>, ApiError> {
    let (spec, storage) = (job.spec(), job.storage());
    let Some(mut files) = JobFiles::of_running(job, Purpose::Copy).await? else { return Ok(None) };
    blocking(node, move |node| {
        let (mut record, mut written) = (Vec::new(), Vec::new());
        let mut add = |page: Page| {
            let paths = page.entries.iter().filter(|(_, access)| access.contains(Access::WRITTEN));
            let paths = paths.map(|(path, _)| Path::new(OsStr::from_bytes(path)));
            written.extend(paths.filter_map(|path| Some((modified_ms(path)?, path.to_owned()))));
            record.extend(Page { relinked: Vec::new(), ..page }.encode());
        };
        files
            .read(&mut add)
            .map_err(|error| job_files::local_error(Path::new("the record of the job's files"), error))?;
        let named = places::named_by(&spec.argv, Path::new(&spec.cwd)).into_iter().flat_map(|path| path.canonicalize());
        let used = held
            .into_iter()
            .filter(|file| file.usage != Usage::Parent)
            .map(|file| (file.path.to_path_buf(), file.usage > Usage::Read));
        let used = used.chain(named.map(|path| (path, false))).filter(|(path, is_written)| {
            let is_needed = !places::is_system_file(path) || path.is_dir() && places::is_project_directory(path);
            (*is_written || is_needed) && storage.mounts.iter().all(|mount| !path.starts_with(&mount.target))
        });
        let entry = |(path, is_written): (PathBuf, bool)| {
            (path.into_os_string().into_vec().into(), if is_written { Access::WRITTEN } else { Access::READ })
        };
        add(Page { entries: used.map(entry).collect(), ..Page::default() });
        if record.len() > RECORD_BYTES_MAX {
            record = Page { gap: Some(Gap::Lost), ..Page::default() }.encode();
        }
        written.sort_unstable_by(|one, other| other.cmp(one));
        let samples = written.into_iter().take(SAMPLED_FILES).map(|(time, path)| (path.into(), time)).collect();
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
    let (RecordedFiles { node: origin, record, samples }, own) = (files, &node.name);
    let conflict = |message: String, hint: String| Err(ApiError::new(ErrorKind::Conflict, message).hint(hint));
    let mut failure = None;
    if origin != *own {
        if !storage.ship && Page::decode_all(&record.0).iter().any(|page| page.gap.is_some()) {
            let message =
                format!("the checkpoint doesn't list all files that the job has written, so node {own} can't get them");
            return conflict(message, format!("restore the job on node {origin}"));
        }
        let request =
            request::SendRecorded { id, storage: storage.clone(), record: record.clone(), to: node.address() };
        failure = match node.members.get(&origin) {
            None => Some("it has left the cluster".to_owned()),
            Some(member) => {
                match node.peers.request_without_timeout(member.peer, request).await.map_err(ApiError::from) {
                    Err(error) if error.kind != ErrorKind::Conflict => Some(error.message),
                    sent => return sent,
                }
            }
        };
    }
    let lacking = blocking(node, move |node| {
        node.volumes.set_own_file(id.as_str(), file_record::EXTENSION, &record.0)?;
        Ok(samples.into_iter().find(|(path, ms)| modified_ms(path).is_none_or(|now| now < *ms)))
    });
    let Some(((path, _), cause)) = lacking.await?.zip(failure) else { return Ok(()) };
    conflict(
        format!(
            "node {own} lacks {}, which the job has written, and node {origin} can't send it: {cause}",
            path.display()
        ),
        format!("start node {origin}, or copy the job's files to node {own} with their modification times"),
    )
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
    let own = JobStorage { ship: storage.ship, ..JobStorage::default() };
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

/// The mtime of a regular file.
fn modified_ms(path: &Path) -> Option<u64> {
    let modified = path.symlink_metadata().ok().filter(|it| it.is_file())?.modified().ok()?;
    u64::try_from(modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).ok()
}
