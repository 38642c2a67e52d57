//! What a job has done with its node's files, and what its command names.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{ApiError, JobDefinition, JobSpec, RestartPolicy};
use daemon_node::node::registry::LocalJob;
use daemon_node::task::boxed;
use file_record::{Cursor, Page};
use volumes::transfer::Purpose;
use volumes::{Storage, StorageError};

/// The directories that execvp(3) searches if there is no `PATH`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// The files outside a job's volumes that are to follow it.
pub struct JobFiles {
    source: Source,
    cursor: Cursor,
    pub purpose: Purpose,
    /// `None` if only the files that the job has written are wanted.
    pub command: Option<Command>,
    /// The daemon's own directories.
    pub excluded: Vec<PathBuf>,
}

enum Source {
    Shim(Arc<LocalJob>, tokio::runtime::Handle),
    Saved(std::vec::IntoIter<Page>),
}

/// How a job is started.
pub struct Command {
    pub directory: PathBuf,
    pub arguments: Vec<String>,
    /// The paths at which its program may be, if it is to start on the target.
    pub programs: Option<Vec<PathBuf>>,
}

impl JobFiles {
    /// `None` if the job's shim keeps no record.
    ///
    /// # Errors
    /// If the shim doesn't respond.
    #[boxed]
    pub async fn of_running(job: Arc<LocalJob>, purpose: Purpose) -> Result<Option<JobFiles>, ApiError> {
        if !job.shim().status().await?.has_file_record {
            return Ok(None);
        }
        let restarts = job.definition().is_some_and(|it| it.restart_policy() != RestartPolicy::No);
        let command = purpose.moves_job().then(|| Command::of(&job.spec(), job.definition().filter(|_| restarts)));
        let source = Source::Shim(job, tokio::runtime::Handle::current());
        Ok(Some(JobFiles { source, cursor: Cursor::default(), purpose, command, excluded: Vec::new() }))
    }

    /// For a job that has no processes.
    pub fn of_pages(pages: Vec<Page>, purpose: Purpose, command: Option<Command>) -> JobFiles {
        JobFiles {
            source: Source::Saved(pages.into_iter()),
            cursor: Cursor::default(),
            purpose,
            command,
            excluded: Vec::new(),
        }
    }

    pub fn is_running(&self) -> bool {
        matches!(self.source, Source::Shim(..))
    }

    /// The position after the pages so far.
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Calls `take` with each new page. It blocks.
    ///
    /// # Errors
    /// If the shim doesn't respond.
    pub fn read(&mut self, mut take: impl FnMut(Page)) -> io::Result<()> {
        let (job, runtime) = match &mut self.source {
            Source::Shim(job, runtime) => (job, runtime),
            Source::Saved(pages) => {
                pages.for_each(take);
                return Ok(());
            }
        };
        for is_new_pass in std::iter::once(true).chain(std::iter::repeat(false)) {
            let bytes = runtime.block_on(job.shim().file_record(self.cursor.0, is_new_pass));
            let page = Page::decode(
                &mut &bytes.map_err(|error| io::Error::new(io::ErrorKind::ResourceBusy, error.message))?.0[..],
            )?;
            let has_more = page.has_more;
            self.cursor = page.end;
            take(page);
            if !has_more {
                break;
            }
        }
        Ok(())
    }
}

impl Command {
    /// With a `definition`, the job is to start on the target.
    pub fn of(spec: &JobSpec, definition: Option<JobDefinition>) -> Command {
        let directory = PathBuf::from(&spec.cwd);
        let programs = definition.zip(spec.argv.first()).map(|(definition, program)| {
            let search =
                definition.request.env.iter().rfind(|(name, _)| name == "PATH").map_or(DEFAULT_PATH, |(_, it)| it);
            let places = std::env::split_paths(if program.contains('/') { "" } else { search });
            places.map(|place| directory.join(place).join(program)).collect()
        });
        Command { directory, arguments: spec.argv.clone(), programs }
    }
}

/// The record that the shim of the job with this ID has saved, or that has come with the job.
///
/// # Errors
/// If it can't be read.
pub fn saved(node: &Storage, job: &str) -> Result<Vec<Page>, StorageError> {
    let path = node.own_file(job, file_record::EXTENSION)?;
    Page::read_all(&path).map_err(|source| local_error(&path, source))
}

/// Deletes that record.
pub fn delete(node: &Storage, job: &str) {
    // Most jobs have none, and the sweep repeats a failed deletion.
    let _ = node.own_file(job, file_record::EXTENSION).map(std::fs::remove_file);
}

pub(crate) fn local_error(path: &Path, source: io::Error) -> StorageError {
    StorageError::File { side: volumes::Side::Local, path: path.to_owned(), source }
}
