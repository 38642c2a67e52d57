//! Starts programs in a container.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use checkpoint_model::error::{Error, LaunchFailure, Result};
use sys::process::clone::Launch;
use sys::process::identity::Identity;
use sys::{Pid, libc};

use super::auxiliary::Auxiliary;
use super::container::Container;
use super::unexpected;
use crate::container::processes::{Placement, Role};
use crate::init::protocol::{Reply, Request, Spawn};

/// The directories that execvp(3) searches if there is no `PATH`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// A program to start. With `terminal`, its standard input becomes its controlling terminal.
pub(super) struct Program<'a> {
    pub launch: &'a Launch,
    pub identity: Identity,
    pub terminal: bool,
    /// Whether it is its container's main process.
    pub is_main: bool,
}

impl Container<'_> {
    /// Starts the main process of an added container. It keeps the job alive, and its exit ends the container's other
    /// processes. With `terminal`, its standard input becomes its controlling terminal.
    ///
    /// # Errors
    /// [`Error::Program`].
    pub fn start(&self, launch: Launch, identity: Identity, terminal: bool) -> Result<Auxiliary> {
        let main = self.spawn_watched(Program { launch: &launch, identity, terminal, is_main: true })?;
        self.set_main(Some(main.pid()));
        Ok(main)
    }

    /// Notes the job's PID of an added container's main process, which a `Target` is to restore; `None` after
    /// its exit.
    pub fn set_main(&self, pid: Option<u32>) {
        self.change(|entry| entry.main = pid);
    }

    /// [`crate::sandbox::Sandbox::spawn_auxiliary`] beside this container's main process.
    ///
    /// # Errors
    /// [`Error::Program`], or [`Error::Gone`] if that has exited.
    pub fn spawn_auxiliary(&self, launch: Launch, identity: Identity, terminal: bool) -> Result<Auxiliary> {
        self.spawn_watched(Program { launch: &launch, identity, terminal, is_main: false })
    }

    /// Checks that a program exists and is executable, without starting it.
    ///
    /// # Errors
    /// [`Error::Program`].
    pub fn check(&self, launch: &Launch) -> Result<()> {
        let program = PathBuf::from(launch.argv.first().cloned().unwrap_or_default());
        let path = launch.env.iter().rfind(|(name, _)| name == "PATH").map(|(_, path)| path.clone());
        let check = || Ok(find(&program, path, &launch.cwd).map_err(|it| LaunchFailure::of(it, &program, &launch.cwd)));
        let checked = self.visit(check).map_err(|error| Error::system("entering the job's mount namespace", error))?;
        checked.map_err(|obstacle| Error::Program { program: program.display().to_string(), obstacle })
    }

    /// Starts the job's main process, and returns its PID in the caller's namespace.
    pub(super) fn spawn_root(&self, launch: &Launch, identity: Identity, terminal: bool) -> Result<Pid> {
        let program = Program { launch, identity, terminal, is_main: true };
        self.sandbox.control.record_root(self.spawn(program, Request::Spawn)?)
    }

    fn spawn_watched(&self, program: Program<'_>) -> Result<Auxiliary> {
        let ((status, for_init), inside) = (Auxiliary::pipe()?, self.sandbox.inside());
        let pid = self.spawn(program, |spawn| Request::SpawnAuxiliary(spawn, for_init.as_raw_fd()))?;
        Ok(Auxiliary::new(pid.cast_unsigned(), &inside.pids, &inside.proc, status))
    }

    /// Has init start a program. Returns its PID in the job.
    fn spawn(&self, program: Program<'_>, request: impl FnOnce(Spawn) -> Request) -> Result<i32> {
        let launch = program.launch;
        let (spawn, _cgroup) = self.describe(program)?;
        match self.sandbox.control.request(&request(spawn))? {
            Reply::Spawned { pid } => Ok(pid),
            Reply::Failed { errno: Some(libc::ESRCH), .. } => Err(Error::Gone),
            Reply::Failed { errno: Some(errno), .. } => Err(self.explain(launch, errno)),
            other => Err(unexpected(&other)),
        }
    }

    /// The request for a program, and the files that must stay open until the response.
    pub(super) fn describe(&self, program: Program<'_>) -> Result<(Spawn, Vec<File>)> {
        let Program { launch, identity, terminal, is_main } = program;
        let entry = self.sandbox.inside().containers.get(&self.root).ok_or(Error::Gone)?;
        let first = || Some(self.sandbox.inside().containers.get(Path::new("/"))?.main?.cast_signed());
        let shares_with = entry.shares_pids.then(|| first().ok_or(Error::Gone)).transpose()?;
        let role = match (&entry.layers, is_main) {
            (None, _) => Role::Job,
            (Some(_), true) => Role::Main { root: self.root.clone(), shares_with },
            (Some(_), false) => Role::Beside(entry.main.ok_or(Error::Gone)?.cast_signed()),
        };
        let files = entry.cgroup.iter().flat_map(|group| sys::proc::cgroup_member_files(group));
        let cgroup: io::Result<Vec<_>> = files.map(|file| File::options().write(true).open(file)).collect();
        let cgroup = cgroup.map_err(|error| Error::system("opening the container's cgroup", error))?;
        let placement =
            Placement { role, has_hub: self.sandbox.has_hub(), cgroup: cgroup.iter().map(File::as_raw_fd).collect() };
        Ok((Spawn::new(launch, identity, terminal, placement, entry), cgroup))
    }

    /// The error of a program whose start has failed with `errno`.
    pub(super) fn explain(&self, launch: &Launch, errno: i32) -> Error {
        let program = PathBuf::from(launch.argv.first().cloned().unwrap_or_default());
        let error = || io::Error::from_raw_os_error(errno);
        let explained = self.visit(|| Ok(LaunchFailure::of(error(), &program, &launch.cwd)));
        let obstacle = explained.unwrap_or_else(|_| LaunchFailure::Other(error()));
        Error::Program { program: program.display().to_string(), obstacle }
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
