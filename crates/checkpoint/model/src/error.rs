//! The crate's error type.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::obstacles::blocker::Blocker;
use crate::obstacles::cause::Cause;

/// The result of an operation on a process tree.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on a process tree failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Like [`Error::Rejected`], for a reason that has no [`Cause`].
    #[error("the target can't restore the job: {0}")]
    Refused(String),
    /// The source found state that can't be migrated. The job can resume.
    #[error("the job can't be migrated: {}", list(.0))]
    Blocked(Vec<Blocker>),
    /// The target can't restore the job.
    #[error("the target can't restore the job: {}", list(.0))]
    Rejected(Vec<Blocker>),
    /// A thread didn't stop in time.
    #[error(
        "thread {thread} of process {process} can't be stopped: it is blocked in the kernel in {place}; try again later"
    )]
    Stuck {
        /// The PID in the job.
        process: u32,
        /// The TID in the job.
        thread: u32,
        /// The kernel function in which the thread is blocked.
        place: String,
    },
    /// The program couldn't be started.
    #[error("can't run {program}: {obstacle}")]
    Program {
        /// The program's name or path.
        program: String,
        /// The reason.
        obstacle: LaunchFailure,
    },
    /// A request to the job's init failed.
    #[error("the job's init: {0}")]
    Init(String),
    /// The image is inconsistent, or contradicts the offer or an earlier memory layout.
    #[error("invalid image: {0}")]
    Image(String),
    /// The job has exited.
    #[error("the job has exited")]
    Gone,
    /// A system call concerning one process failed.
    #[error("process {process}: {what}: {source}")]
    Process {
        /// The PID in the job.
        process: u32,
        /// The operation that failed.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Any other system call failed.
    #[error("{what}: {source}")]
    System {
        /// The operation that failed.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
}

fn list(blockers: &[Blocker]) -> String {
    blockers.iter().map(Blocker::with_remedy).collect::<Vec<_>>().join("; ")
}

/// Why a program couldn't be started.
#[derive(Debug, thiserror::Error)]
pub enum LaunchFailure {
    /// The program doesn't exist.
    #[error("no such program")]
    Missing,
    /// The working directory is inaccessible or isn't a directory.
    #[error("the working directory {} can't be used: {error}", .directory.display())]
    WorkingDirectory {
        /// Its path.
        directory: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The program's path names a directory.
    #[error("it is a directory")]
    Directory,
    /// The program exists, but its interpreter or dynamic linker doesn't.
    #[error("the interpreter named in its #! line or ELF header is missing")]
    Interpreter,
    /// The file may not be executed.
    #[error("not executable (permission denied)")]
    Denied,
    /// Any other error from execve(2) or an earlier step.
    #[error("{0}")]
    Other(io::Error),
}

impl LaunchFailure {
    /// Interprets an error of execve(2) by examining the program and the working directory as they are now.
    pub fn of(error: io::Error, program: &Path, directory: &Path) -> LaunchFailure {
        match fs::metadata(directory) {
            Ok(found) if found.is_dir() => {}
            Ok(_) => {
                let error = io::Error::from_raw_os_error(sys::libc::ENOTDIR);
                return LaunchFailure::WorkingDirectory { directory: directory.into(), error };
            }
            Err(error) => return LaunchFailure::WorkingDirectory { directory: directory.into(), error },
        }
        // A name without a slash was looked up in PATH.
        let is_path = program.as_os_str().as_bytes().contains(&b'/');
        let found = fs::metadata(directory.join(program)).ok().filter(|_| is_path);
        match error.raw_os_error() {
            Some(sys::libc::ENOENT) if found.is_some() => LaunchFailure::Interpreter,
            Some(sys::libc::ENOENT) => LaunchFailure::Missing,
            Some(sys::libc::EACCES) if found.is_some_and(|found| found.is_dir()) => LaunchFailure::Directory,
            Some(sys::libc::EACCES) => LaunchFailure::Denied,
            _ => LaunchFailure::Other(error),
        }
    }
}

impl Error {
    /// A failure of one process.
    pub fn process(process: u32, what: impl Into<String>, source: impl Into<io::Error>) -> Error {
        Error::unwrap_typed(source.into()).unwrap_or_else(|source| Error::Process {
            process,
            what: what.into(),
            source,
        })
    }

    /// A failure that isn't specific to one process.
    pub fn system(what: impl Into<String>, source: impl Into<io::Error>) -> Error {
        Error::unwrap_typed(source.into()).unwrap_or_else(|source| Error::System { what: what.into(), source })
    }

    /// The target can't restore a process.
    pub fn rejected(process: u32, cause: Cause) -> Error {
        Error::Rejected(vec![Blocker::process(process, cause)])
    }

    /// The typed causes of the error. Empty for a failure that has none, such as an I/O error.
    pub fn blockers(&self) -> Vec<Blocker> {
        match self {
            Error::Blocked(blockers) | Error::Rejected(blockers) => blockers.clone(),
            Error::Stuck { process, thread, place } => {
                vec![Blocker::process(*process, Cause::ThreadBlocked { thread: *thread, function: place.clone() })]
            }
            _ => Vec::new(),
        }
    }

    /// Whether the same migration can succeed a moment later, with no action by the user.
    pub fn is_transient(&self) -> bool {
        let blockers = self.blockers();
        !blockers.is_empty() && blockers.iter().all(|blocker| blocker.cause.is_transient())
    }

    /// Recovers an error with typed causes that has passed through an interface that returns [`io::Error`].
    fn unwrap_typed(error: io::Error) -> std::result::Result<Error, io::Error> {
        match error.downcast::<Error>()? {
            inner if inner.blockers().is_empty() => Err(io::Error::other(inner)),
            inner => Ok(inner),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_survive_an_io_error() {
        let stuck = Error::Stuck { process: 2, thread: 3, place: "kernel_clone".into() };
        let error = Error::system("copying memory", io::Error::other(stuck));
        assert!(error.is_transient());
        assert_eq!(error.blockers()[0].cause.code(), "thread_blocked");
    }

    #[test]
    fn an_error_is_transient_only_if_all_its_causes_are() {
        let blocked =
            |causes: &[Cause]| Error::Blocked(causes.iter().map(|cause| Blocker::process(2, cause.clone())).collect());
        assert!(blocked(&[Cause::NetlinkResponseUnread]).is_transient());
        assert!(!blocked(&[Cause::NetlinkResponseUnread, Cause::Landlock]).is_transient());
        assert!(!Error::system("reading", io::Error::other("try again")).is_transient());
    }
}
