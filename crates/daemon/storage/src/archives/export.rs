//! Sends volumes as of one point in time.
//!
//! A running job is paused for the last round of a private copy, which is then sent at the client's pace. Volumes that
//! no job uses are read in place, and the archive is completed only if their records haven't changed meanwhile.

use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use api::archive::{ArchiveEvent, ArchiveOutcome};
use api::{ApiError, CopyStatus, ErrorKind};
use cluster_addr::records::IN_FILE;
use cluster_addr::{JobRecord, StoredVolume, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::node::locate::{self, Located};
use rustix::net::RecvFlags;
use volumes::{Root, StorageError};

use super::point::Point;
use super::session::Session;
use crate::commands;
use crate::copies::{self, records};
use crate::upkeep::own_copy;

/// The interval of the rounds while a checkpoint copies the job's memory.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// The volumes that a request names: at least one, and all on one node.
pub async fn select(node: &Node, selectors: &[String]) -> Result<Vec<StoredVolume>, ApiError> {
    let mut volumes: Vec<StoredVolume> = Vec::new();
    for selector in selectors {
        let stored = commands::select_one(&node.store, selector).await?;
        if volumes.iter().all(|other| other.record.id != stored.record.id) {
            volumes.push(stored);
        }
    }
    let first = &volumes.first().ok_or_else(|| ApiError::new(ErrorKind::Invalid, "no volume is given"))?.record;
    match volumes.iter().map(|stored| &stored.record).find(|other| other.node != first.node) {
        Some(other) => Err(apart(first, other, &format!("are on the nodes {} and {}", first.node, other.node))),
        None => Ok(volumes),
    }
}

/// Handles [`api::archive::ArchiveRequest::Export`].
pub fn export(session: &Session, selectors: &[String]) -> Result<ArchiveOutcome, ApiError> {
    let node = &session.node;
    let stored = session.wait(select(node, selectors))?;
    let volumes = Vec::from_iter(stored.iter().map(|stored| stored.record.clone()));
    let action = format!("export {}", label(&volumes));
    require_current(session, &action, &volumes)?;
    let confirm = |is_same: fn(&StoredVolume, &StoredVolume) -> bool| {
        let all = session.wait(records::list(&node.store))?;
        match stored.iter().all(|before| all.iter().any(|now| is_same(before, now))) {
            true => Ok(()),
            false => Err(ApiError::new(ErrorKind::Conflict, "a job or command has taken or moved the data meanwhile")
                .hint("repeat the command")),
        }
    };
    let Some(user) = session.wait(common_user(node, &volumes))? else {
        let mut open = |volume: &VolumeRecord| node.volumes.open(&copies::location(volume));
        send(session, &action, &volumes, &mut open, false, &|| confirm(StoredVolume::eq))?;
        return Ok(session.outcome(volumes));
    };
    let mut point = Point::begin(session, &action, &volumes)?;
    let explain = |error: ApiError| ApiError {
        message: format!("can't {action}: {}", error.message),
        hint: error.hint.or_else(|| Some("repeat the command".into())),
        ..error
    };
    let (job, begun) = (locate::local(&node.jobs, user.id).map_err(explain)?, Instant::now());
    session.wait(job.paused(async { point.fix() })).map_err(explain)?.map_err(|it| session.failed(&action, it))?;
    let downtime_us = u64::try_from(begun.elapsed().as_micros()).ok();
    let is_same = |before: &StoredVolume, now: &StoredVolume| {
        let (before, now) = (&before.record, &now.record);
        (&before.id, &before.node, &before.job) == (&now.id, &now.node, &now.job)
    };
    confirm(is_same).map_err(explain)?;
    let storage = job.storage();
    let all = Vec::from_iter(storage.volumes().filter(|it| !records::is_layer(it)));
    if all.iter().any(|one| volumes.iter().all(|other| other.id != one.id)) {
        let selectors = Vec::from_iter(all.into_iter().map(records::selector)).join(" ");
        let note = format!(
            "job {} has further volumes; for one point in time of all: migd volume export {selectors}",
            user.name
        );
        session.tell(&ArchiveEvent::Note(note))?;
    }
    send(session, &action, &volumes, &mut |volume| point.open(volume), false, &|| Ok(()))?;
    let mut outcome = session.outcome(volumes);
    outcome.downtime_us = downtime_us;
    Ok(outcome)
}

/// Refuses a job that can't be checkpointed.
pub fn require_running(job: Located) -> Result<Located, ApiError> {
    match job.ended || job.node == IN_FILE {
        true => Err(ApiError::new(ErrorKind::Conflict, format!("job {} is not running", job.label()))
            .hint("`migd volume export` saves the volumes of such a job")),
        false => Ok(job),
    }
}

/// Handles [`api::archive::ArchiveRequest::SaveVolumes`].
pub fn at_checkpoint(session: &Session, selector: &str) -> Result<ArchiveOutcome, ApiError> {
    let node = &session.node;
    let job = locate::local(&node.jobs, require_running(session.wait(locate::find(node, selector))?)?.id)?;
    let volumes = Vec::from_iter(job.storage().volumes().cloned());
    if volumes.is_empty() {
        return Ok(session.outcome(volumes));
    }
    let action = format!("save the volumes of job {}", job.label());
    let failed = |error: StorageError| session.failed(&action, error);
    let pauses = node.checkpoint_pauses.subscribe(job.id());
    let pauses = pauses.ok_or_else(|| session.failed(&action, "another checkpoint is saving them"))?;
    let (mut point, mut is_fixed) = (Point::begin(session, &action, &volumes)?, false);
    session.tell(&ArchiveEvent::Ready)?;
    loop {
        match pauses.receiver.recv_timeout(ROUND_INTERVAL) {
            Ok(reply) => {
                let fixed = point.fix().map_err(failed);
                // The checkpoint may have been aborted.
                let _ = reply.send(fixed.clone());
                fixed?;
                is_fixed = true;
            }
            Err(RecvTimeoutError::Timeout) if !is_fixed => point.catch_up().map_err(failed)?,
            Err(_) => {}
        }
        match rustix::net::recv(&session.socket, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
            Err(rustix::io::Errno::AGAIN) => {}
            Ok((1.., _)) if is_fixed => break,
            _ => return Err(session.failed(&action, "the job was not checkpointed there")),
        }
    }
    drop(pauses);
    send(session, &action, &volumes, &mut |volume| point.open(volume), true, &|| Ok(()))?;
    Ok(session.outcome(volumes))
}

/// With `by_id`, the archive has the volumes under their IDs.
fn send(
    session: &Session,
    action: &str,
    volumes: &[VolumeRecord],
    open: &mut dyn FnMut(&VolumeRecord) -> Result<Option<Root>, StorageError>,
    by_id: bool,
    confirm: &dyn Fn() -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let mut roots = Vec::new();
    for volume in volumes {
        let root = open(volume).map_err(|error| session.failed(action, error))?;
        let root = root.ok_or_else(|| session.failed(action, "its files were deleted meanwhile"))?;
        roots.push((if by_id { &volume.id } else { volume.name() }, root));
    }
    let packer = volumes::archive::pack_volumes(&roots);
    packer.and_then(|packer| session.send(packer, confirm)).map_err(|error| session.failed(action, error))
}

fn require_current(session: &Session, action: &str, volumes: &[VolumeRecord]) -> Result<(), ApiError> {
    for volume in volumes {
        let copy = own_copy::describe(&session.node, volume);
        if copy.map_err(|error| session.failed(action, error))?.is_none_or(|copy| copy.state != CopyStatus::Current) {
            return Err(session
                .failed(action, format_args!("the current copy of {} is missing", volume.name()))
                .hint(format!("`migd volume inspect {}` lists its copies", records::selector(volume))));
        }
    }
    Ok(())
}

/// The job that uses all the volumes, unless it is in a checkpoint file.
async fn common_user(node: &Node, volumes: &[VolumeRecord]) -> Result<Option<JobRecord>, ApiError> {
    let mut users: Vec<Option<JobRecord>> = Vec::new();
    for volume in volumes {
        let user = records::user_of(&node.store, volume).await?.filter(|job| !job.is_in_file());
        if users.first().is_some_and(|first| first.as_ref().map(|job| &job.id) != user.as_ref().map(|job| &job.id)) {
            return Err(apart(&volumes[0], volume, "are not used by the same job"));
        }
        users.push(user);
    }
    Ok(users.pop().flatten())
}

fn apart(one: &VolumeRecord, other: &VolumeRecord, why: &str) -> ApiError {
    let message =
        format!("the volumes {} and {} {why}, so they have no common point in time", one.name(), other.name());
    ApiError::new(ErrorKind::Conflict, message).hint("export them separately")
}

fn label(volumes: &[VolumeRecord]) -> String {
    let names = Vec::from_iter(volumes.iter().map(VolumeRecord::name)).join(", ");
    format!("{} {names}", if volumes.len() == 1 { "volume" } else { "the volumes" })
}
