//! The job's side of `migd cp`. A running job's files are reached through the root of its init, so its mounts apply.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::archive::ArchiveOutcome;
use api::{ApiError, ErrorKind};
use cluster_addr::records::IN_FILE;
use daemon_node::node::Node;
use daemon_node::node::containers::Part;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::{JobStatus, LocalJob, Phase};
use volumes::archive::{self, ArchiveError, Destination};

use super::idle_root::IdleRoot;
use super::session::Session;
use crate::job_root::{JobRoot, Pinned};
use crate::records;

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
    let failed = |error| session.failed(&files.action, error);
    files.require_settled(session)?;
    let destination = Destination::find(&files.root(), path).map_err(failed)?;
    let unpack = if extracts { Destination::extract } else { Destination::receive };
    unpack(destination, &mut session.input()?, preserves).map_err(|error| match error {
        ArchiveError::Invalid(_) if extracts => failed(error).hint("nothing was changed"),
        _ => failed(error),
    })?;
    files.require_settled(session)?;
    Ok(session.outcome(Vec::new()))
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
        let job = locate::local(&session.node.jobs, &session.wait(find(&session.node, selector))?.id)?;
        let part = Part::of_container(Arc::clone(&job), container)?;
        let top = part.added().map_or_else(|| "/".to_owned(), |name| api::added_containers::join_path(name, "/"));
        let (action, status) = (format!("copy {direction} job {}", job.label()), job.status());
        let root = if job.ended().is_some() {
            Root::Idle(IdleRoot::mount(session, &action, &job, part.added())?)
        } else {
            let absent = || session.failed(&action, "it is starting or migrating").hint("repeat the command");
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

    /// Fails if a transfer to another node may miss what is written now.
    fn require_settled(&self, session: &Session) -> Result<(), ApiError> {
        let cause = match &self.root {
            Root::Running(_, before) => {
                let is_settled =
                    self.job.status() == *before && before.phase == Phase::Running && !self.job.is_departing();
                (!is_settled).then_some("it is migrating, has migrated or has exited")
            }
            Root::Idle(root) => {
                let all = session.wait(records::list(&session.node.store))?;
                root.volumes.iter().any(|it| !all.contains(it)).then_some("another job or command has taken its volume")
            }
        };
        cause.map_or(Ok(()), |cause| Err(session.failed(&self.action, cause).hint("repeat the command")))
    }
}
