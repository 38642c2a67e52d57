//! The allocator: a process in a job's cgroup that allocates the job's shared memory during a restore.
//!
//! Linux charges a page of a tmpfs or memfd to the cgroup of the process that allocates it, and never moves the charge.
//! The sandbox's owner, which then writes the pages, is in another cgroup.

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use sys::{Pid, process};

use super::protocol::{receive, send};

/// The argument after `init` that starts the process.
pub(super) const COMMAND: &str = "allocator";

/// Offsets and lengths in a file.
type Ranges = Vec<(u64, u64)>;

/// The owner's handle of the process. It starts on first use.
#[derive(Debug, Default)]
pub(crate) struct Allocator(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    /// The job has no memory cgroup of its own, or the process is gone.
    #[default]
    Off,
    /// The process is to run in this cgroup.
    Due(PathBuf),
    Running(Helper),
}

#[derive(Debug)]
struct Helper {
    process: Child,
    socket: UnixStream,
}

impl Allocator {
    /// The allocator for the cgroup of a sandbox's init.
    pub fn new(init: Pid) -> Allocator {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let (own, jobs) = (read("/proc/self/cgroup"), read(&format!("/proc/{init}/cgroup")));
        let group = (own != jobs).then(|| sys::proc::cgroup_directory(&jobs, &read("/proc/self/mountinfo"))).flatten();
        Allocator(group.filter(|group| group.join("memory.current").exists()).map_or(State::Off, State::Due).into())
    }

    /// Allocates parts of a file that the caller is about to write. After a failure, those writes allocate them.
    pub fn allocate(&self, file: &fs::File, ranges: Ranges) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !ranges.is_empty()
            && let Err(error) = state.allocate(file, ranges)
        {
            tracing::warn!(%error, "the job's shared memory is not charged to its cgroup");
            *state = State::Off;
        }
    }

    /// Ends the process, which counts against the job's limit of processes.
    pub fn stop(&self) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let State::Running(helper) = &mut *state {
            // It is reaped with this handle, after the pause.
            let _ = helper.process.kill();
        }
    }
}

impl State {
    fn allocate(&mut self, file: &fs::File, ranges: Ranges) -> io::Result<()> {
        if let State::Due(group) = self {
            let (socket, theirs) = UnixStream::pair()?;
            let mut command = Command::new("/proc/self/exe");
            let process = command.args(["init", COMMAND]).stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn()?;
            let helper = Helper { process, socket };
            fs::write(group.join("cgroup.procs"), helper.process.id().to_string())?;
            *self = State::Running(helper);
        }
        let State::Running(Helper { socket, .. }) = self else { return Ok(()) };
        send(&*socket, &(file.as_raw_fd(), ranges))?;
        receive::<Option<i32>>(&*socket)?.map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        // Both fail only if it is gone.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// The process. It exits with its owner.
pub(super) fn serve() -> io::Result<()> {
    process::close_inherited()?;
    let socket = fs::File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let owner = process::pidfd_open(process::parent())?;
    loop {
        let (number, ranges): (i32, Ranges) = receive(&socket)?;
        let allocated = process::pidfd_getfd(owner.as_fd(), number).and_then(|file| {
            ranges.into_iter().try_for_each(|(at, length)| sys::memory::memfd::allocate(&file, at, length))
        });
        send(&socket, &allocated.err().map(|error| error.raw_os_error().unwrap_or(sys::libc::EINVAL)))?;
    }
}
