//! Two versions of a job in one sandbox, during an upgrade.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use sys::proc::Task;
use sys::process::clone::Launch;
use sys::process::identity::Identity;
use sys::{Pid, libc};

use super::exit_status::ExitStatus;
use super::{INIT, Sandbox, unexpected};
use crate::descriptors::namespace::enter_namespace;
use crate::error::{Error, Obstacle, Result};
use crate::init::protocol::{Reply, Request, Root, Spawn, SubreaperReply, SubreaperRequest, receive, send};

/// How long the subreaper may take to respond. Unlike init, it can be stopped from inside the job.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The directories that execvp(3) searches if there is no `PATH`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// One of the two versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Version {
    /// The job's processes from before the upgrade and their descendants, except auxiliary ones.
    Old,
    /// The program of [`Versions::spawn`] and its descendants.
    New,
}

/// The state of the new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
        let program = PathBuf::from(launch.argv.first().cloned().unwrap_or_default());
        let path = launch.env.iter().rfind(|(name, _)| name == "PATH").map(|(_, path)| path.clone());
        let check = || Ok(find(&program, path, &launch.cwd).map_err(|it| Obstacle::of(it, &program, &launch.cwd)));
        let checked = enter_namespace(sandbox.init_pidfd.as_fd(), libc::CLONE_NEWNS, check);
        let checked = checked.map_err(|error| Error::system("entering the job's mount namespace", error))?;
        checked.map_err(|obstacle| Error::Program { program: program.display().to_string(), obstacle })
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
        let spawn = Spawn::new(launch, identity, terminal, sandbox.control.main_placement(), sandbox.limits);
        match self.request(&SubreaperRequest::Spawn(spawn, descriptors))? {
            SubreaperReply::Spawned(Ok(pid)) => {
                sandbox.inside().latest_main.store(pid, Ordering::Relaxed);
                self.root = Some(Root::Runs(pid));
                Ok(())
            }
            SubreaperReply::Spawned(Err(errno)) => Err(sandbox.explain(launch, errno)),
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
        send(&self.socket, request).and_then(|()| receive(&self.socket)).map_err(|_| Error::Gone)
    }
}

/// Looks for a program as execvp(3) does.
fn find(program: &Path, path: Option<OsString>, directory: &Path) -> io::Result<()> {
    let is_path = program.as_os_str().as_bytes().contains(&b'/');
    let path = if is_path { ".".into() } else { path.unwrap_or_else(|| DEFAULT_PATH.into()) };
    let mut errno = libc::ENOENT;
    let places = std::env::split_paths(&path).filter(|_| directory.is_dir());
    for found in places.filter_map(|place| directory.join(place).join(program).metadata().ok()) {
        if found.is_file() && found.mode() & 0o111 != 0 {
            return Ok(());
        }
        errno = libc::EACCES;
    }
    Err(io::Error::from_raw_os_error(errno))
}
