//! Two versions of a job in one sandbox, during an upgrade.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::exit_status::{ExitStatus, Root};
use checkpoint_model::job::INIT;
use sys::proc::Task;
use sys::process::clone::Launch;
use sys::process::identity::Identity;
use sys::{Pid, libc};

use super::programs::Program;
use super::{Sandbox, unexpected};
use crate::attachments;
use crate::framing::receive;
use crate::init::protocol::{Reply, Request, SubreaperReply, SubreaperRequest};

/// How long the subreaper may take to respond. Unlike init, it can be stopped from inside the job.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// One of the two versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// The job's processes from before the upgrade and their descendants, except auxiliary ones.
    Old,
    /// The program of [`Versions::spawn`] and its descendants.
    New,
}

/// The state of the new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewVersion {
    /// The exit status of its main process.
    pub exit: Option<ExitStatus>,
    /// Whether it has no process.
    pub is_empty: bool,
}

/// Room for a new version in a sandbox. While it exists, the job doesn't count as exited, and can't be dumped.
///
/// If it is dropped, the old version's main process remains the job's.
#[derive(Debug)]
pub struct Versions {
    socket: UnixStream,
    /// The subreaper's PID in the job, and outside.
    subreaper: (u32, Pid),
    root: Option<Root>,
}

impl Versions {
    /// Prepares a running job for a new version.
    ///
    /// # Errors
    /// [`Error::Gone`] if the job has exited, or a failure of fork(2).
    pub fn new(sandbox: &Sandbox) -> Result<Versions> {
        let failed = |error| Error::system("starting the subreaper", error);
        let (socket, theirs) = UnixStream::pair().map_err(failed)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).map_err(failed)?;
        let inside = match sandbox.control.request(&Request::Subreaper(theirs.as_raw_fd()))? {
            Reply::Spawned { pid } => pid.cast_unsigned(),
            Reply::Failed { errno: Some(libc::ESRCH), .. } => return Err(Error::Gone),
            other => return Err(unexpected(&other)),
        };
        let outside = sandbox.inside().pids.outside(inside).map_err(failed)?;
        Ok(Versions { socket, subreaper: (inside, outside), root: None })
    }

    /// The PID, in the caller's namespace, of the process from which the new version descends.
    pub fn ancestor(&self) -> Pid {
        self.subreaper.1
    }

    /// Checks that a program exists in the job and is executable, without starting it.
    ///
    /// # Errors
    /// [`Error::Program`].
    pub fn check(sandbox: &Sandbox, launch: &Launch) -> Result<()> {
        sandbox.container(None).check(launch)
    }

    /// Starts the new version, or starts it again after it has exited. It inherits `descriptors` as sd_listen_fds(3)
    /// describes. With `terminal`, its standard input becomes its controlling terminal.
    ///
    /// # Errors
    /// [`Error::Program`], or [`Error::Gone`] if the subreaper was killed.
    pub fn spawn(
        &mut self,
        sandbox: &Sandbox,
        launch: &Launch,
        identity: Identity,
        terminal: bool,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<()> {
        let descriptors = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let first = sandbox.container(None);
        let (spawn, _cgroup) = first.describe(Program { launch, identity, terminal, is_main: true })?;
        match self.request(&SubreaperRequest::Spawn(Box::new(spawn), descriptors))? {
            SubreaperReply::Spawned(Ok(pid)) => {
                first.set_main(Some(pid.cast_unsigned()));
                self.root = Some(Root::Runs(pid));
                Ok(())
            }
            SubreaperReply::Spawned(Err(errno)) => Err(first.explain(launch, errno)),
            SubreaperReply::Reaped { .. } => Err(Error::Gone),
        }
    }

    /// Reaps the new version's exited processes, and returns its state. Call this regularly.
    ///
    /// # Errors
    /// [`Error::Gone`] if the subreaper was killed.
    pub fn poll(&mut self) -> Result<NewVersion> {
        let SubreaperReply::Reaped { root, has_children } = self.request(&SubreaperRequest::Reap)? else {
            return Err(Error::Gone);
        };
        self.root = root;
        let exit = if let Some(Root::Ended(status)) = root { Some(status) } else { None };
        Ok(NewVersion { exit, is_empty: !has_children })
    }

    /// Whether the old version has a process.
    ///
    /// # Errors
    /// [`Error::Gone`] if the sandbox's init has exited.
    pub fn has_old(&self, sandbox: &Sandbox) -> Result<bool> {
        // A process that forks and exits during the search is a zombie until init reaps it, so both can be missed only
        // if init runs in between. The second search covers that.
        Ok(!self.family(sandbox, Version::Old, false)?.is_empty()
            || !self.family(sandbox, Version::Old, false)?.is_empty())
    }

    /// Like [`Sandbox::signal`], for one version. SIGKILL misses processes that are being forked, so repeat it.
    ///
    /// # Errors
    /// [`Error::Gone`] if the sandbox's init has exited.
    pub fn signal(&self, sandbox: &Sandbox, version: Version, signal: i32) -> Result<()> {
        let processes = match (version, self.root) {
            _ if signal == libc::SIGKILL => self.family(sandbox, version, true)?,
            (Version::Old, _) if sandbox.signal_root(signal).is_ok() => Vec::new(),
            // The PID is valid until `poll` reaps the process.
            (Version::New, Some(Root::Runs(root))) => vec![root.cast_unsigned()],
            _ => self.family(sandbox, version, false)?,
        };
        for pid in processes.into_iter().filter_map(|process| sandbox.inside().pids.outside(process).ok()) {
            // The process may have just exited.
            let _ = sys::process::kill(pid, signal);
        }
        Ok(())
    }

    /// Makes the new version's main process that of the job, if one was started.
    ///
    /// # Errors
    /// [`Error::Gone`] if the sandbox's init has exited.
    pub fn promote(self, sandbox: &Sandbox) -> Result<()> {
        let Some(root) = self.root else { return Ok(()) };
        sandbox.control.adopt(root)?;
        sandbox.control.adopted()
    }

    /// The eldest processes of a version, or all of them.
    fn family(&self, sandbox: &Sandbox, version: Version, with_descendants: bool) -> Result<Vec<u32>> {
        let inside = sandbox.inside();
        let with_parent = |process| Some((process, inside.proc.stat(Task::Process(process)).ok()?.parent));
        let mut others: Vec<(u32, u32)> = inside.processes()?.into_iter().filter_map(with_parent).collect();
        let mut excluded = sandbox.auxiliary_children()?;
        excluded.push(self.subreaper.0);
        others.retain(|(process, _)| !excluded.contains(process));
        let mut found = vec![if version == Version::Old { INIT } else { self.subreaper.0 }];
        let mut next = 0;
        while let Some(&ancestor) = found.get(next).filter(|_| with_descendants || next == 0) {
            found.extend(others.extract_if(.., |(_, parent)| *parent == ancestor).map(|(process, _)| process));
            next += 1;
        }
        Ok(found.split_off(1))
    }

    fn request(&self, request: &SubreaperRequest) -> Result<SubreaperReply> {
        attachments::send(&self.socket, request).and_then(|()| receive(&self.socket)).map_err(|_| Error::Gone)
    }
}
