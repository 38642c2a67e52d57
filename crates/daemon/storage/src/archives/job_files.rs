//! The job's side of `migd cp`. A running job's files are reached through the root of its init, so its mounts apply.
//!
//! A copy into a job is a [`Writer`]. Its files have temporary names, which no transfer or archive includes, until all are
//! complete.

use std::cell::Cell;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::archive::ArchiveOutcome;
use api::{ApiError, ErrorKind};
use cluster_addr::records::IN_FILE;
use daemon_node::node::Node;
use daemon_node::node::containers::Part;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::{JobStatus, LocalJob, Phase};
use lifecycle::copies::Writing;
use volumes::Writer;
use volumes::archive::{self, Destination};

use super::idle_root::IdleRoot;
use super::leftovers::Copying;
use super::session::Session;
use crate::copies::{self, records};
use crate::files::job_root::{JobRoot, Pinned};
use crate::upkeep::leaving;
use crate::upkeep::own_copy::{self, Scan};

const REPEAT: &str = "repeat the command";
/// Paths in one request to the shim.
const NOTED_PATHS: usize = 1000;

/// Finds a job that is on a node.
pub async fn find(node: &Arc<Node>, selector: &str) -> Result<Located, ApiError> {
    let (job, _) = locate::find_part(node, selector).await?;
    if job.node == IN_FILE {
        let message = format!("job {} is checkpointed, so its files must not change", job.label());
        return Err(ApiError::new(ErrorKind::Conflict, message)
            .hint("restore it first, or read its volumes with `migd volume export`"));
    }
    Ok(job)
}

/// Handles [`api::archive::ArchiveRequest::CopyOut`].
pub fn send(session: &Session, selector: &str, path: &Path, follows: bool) -> Result<ArchiveOutcome, ApiError> {
    let files = JobFiles::open(session, selector, "from")?;
    let packer = archive::pack_path(&files.root(), path, follows);
    packer.and_then(|packer| session.send(packer, &|| Ok(()))).map_err(|error| session.failed(&files.action, error))?;
    Ok(session.outcome(Vec::new()))
}

/// Handles [`api::archive::ArchiveRequest::CopyIn`].
pub fn receive(
    session: &Session,
    selector: &str,
    path: &Path,
    extracts: bool,
    preserves: bool,
) -> Result<ArchiveOutcome, ApiError> {
    let files = JobFiles::open(session, selector, "to")?;
    let (writer, _copying) = files.begin_writing(session)?;
    let failed = |error| session.failed(&files.action, error);
    let destination = Destination::find(&files.root(), path).map_err(failed)?;
    let (refusal, has_placed_files) = (Cell::new(None), Cell::new(false));
    let confirm = || match files.require_same(session) {
        Ok(()) => {
            has_placed_files.set(true);
            Ok(())
        }
        Err(error) => {
            refusal.set(Some(error));
            Err(io::ErrorKind::ConnectionAborted.into())
        }
    };
    let unpack = if extracts { Destination::extract_whole } else { Destination::receive_whole };
    let error = match unpack(destination, &mut session.input_of(&writer)?, preserves, &confirm) {
        Ok(placed) => return files.record(session, &placed).map(|()| session.outcome(Vec::new())),
        Err(error) => error,
    };
    let state = if has_placed_files.get() { "the files that were complete stay" } else { "nothing was changed" };
    let interruption = writer.is_interrupted().then(|| {
        session.failed(&files.action, "a migration or another command needs its files, and has interrupted the copy")
    });
    Err(match refusal.take().or(interruption) {
        Some(error) => error.hint(format!("{state}; {REPEAT}")),
        None => failed(error).hint(state),
    })
}

struct JobFiles {
    job: Arc<LocalJob>,
    root: Root,
    /// What the user has asked for, for messages.
    action: String,
}

enum Root {
    Running(Pinned, JobStatus),
    Idle(IdleRoot),
}

impl JobFiles {
    fn open(session: &Session, selector: &str, direction: &str) -> Result<JobFiles, ApiError> {
        let (selector, container) = api::added_containers::split_selector(selector);
        let job = locate::local(&session.node.jobs, session.wait(find(&session.node, selector))?.id)?;
        let part = Part::of_container(Arc::clone(&job), container)?;
        let top = part.added().map_or_else(|| "/".to_owned(), |name| api::added_containers::join_path(name, "/"));
        let (action, status) = (format!("copy {direction} job {}", job.label()), job.status());
        let root = if job.ended().is_some() {
            Root::Idle(IdleRoot::mount(session, &action, &job, part.added())?)
        } else {
            let absent = || session.failed(&action, "it is starting or migrating").hint(REPEAT);
            let root = session
                .wait(JobRoot::of(&job))?
                .filter(|_| !matches!(status.phase, Phase::Starting | Phase::Receiving));
            Root::Running(root.and_then(|root| root.pin(Path::new(&top))).ok_or_else(absent)?, status)
        };
        Ok(JobFiles { job, root, action })
    }

    fn root(&self) -> PathBuf {
        match &self.root {
            Root::Running(root, _) => root.link(),
            Root::Idle(root) => root.link(),
        }
    }

    /// Registers the copy as a writer, and then checks that the files are the current ones. An operation that takes them away
    /// begins by changing what is checked, and then ends the writers. So one of the two always sees the other.
    fn begin_writing<'a>(&self, session: &'a Session) -> Result<(Writer, Copying<'a>), ApiError> {
        let (node, failed) = (&session.node, |cause: &dyn Display| session.failed(&self.action, cause).hint(REPEAT));
        let refuse_if_migrating = || if self.job.is_departing() { Err(failed(&"it is migrating")) } else { Ok(()) };
        refuse_if_migrating()?;
        let volumes = match &self.root {
            Root::Running(..) => Vec::from_iter(self.job.storage().volumes().map(|it| it.moved_to(&node.name))),
            Root::Idle(root) => Vec::from_iter(root.volumes.borrow().iter().map(|stored| stored.record.clone())),
        };
        let ids = volumes.iter().map(|volume| volume.id.clone()).chain([self.job.id().to_string()]);
        let writer = node.volumes.begin_writing(ids.collect()).map_err(|error| failed(&error))?;
        refuse_if_migrating()?;
        self.require_same(session)?;
        for (index, volume) in volumes.iter().enumerate() {
            // A job keeps its mount of a directory that has left its path.
            let Some(copy) = own_copy::examine(node, volume, Scan::Never).ok().flatten() else { continue };
            match (copy.write(&copies::seen_from(&node.name, volume)), &self.root) {
                (Ok(Writing::AfterFence), Root::Idle(root)) => {
                    let stored = &mut root.volumes.borrow_mut()[index];
                    *stored = session.wait(leaving::fence(node, stored))?;
                }
                (Ok(_), _) => {}
                (Err(_), _) => return Err(failed(&format_args!("its volume {} has left that node", volume.name()))),
            }
        }
        Ok((writer, Copying::note(&node.volumes, &volumes)))
    }

    /// Makes the copied files follow the job as its own do.
    fn record(&self, session: &Session, paths: &[PathBuf]) -> Result<(), ApiError> {
        if !matches!(self.root, Root::Running(..)) || !session.wait(self.job.shim().status())?.has_file_record {
            return Ok(());
        }
        let note = |paths: &[PathBuf]| {
            session.wait(self.job.shim().note_files(paths.iter().cloned().map(Into::into).collect()))
        };
        paths.chunks(NOTED_PATHS).try_for_each(note)
    }

    /// Fails unless the files are still the job's.
    fn require_same(&self, session: &Session) -> Result<(), ApiError> {
        let cause = match &self.root {
            Root::Running(_, before) => {
                let is_same = self.job.status() == *before && before.phase == Phase::Running;
                (!is_same).then_some("it is migrating, has migrated or has exited")
            }
            Root::Idle(root) => {
                let all = session.wait(records::list(&session.node.store))?;
                let is_taken = root.volumes.borrow().iter().any(|it| !all.contains(it));
                is_taken.then_some("another job or command has taken its volume")
            }
        };
        cause.map_or(Ok(()), |cause| Err(session.failed(&self.action, cause).hint(REPEAT)))
    }
}
