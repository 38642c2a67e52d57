//! The allocator: a process in a job's cgroup that allocates the job's shared memory during a restore.
//!
//! Linux charges a page of a tmpfs or memfd to the cgroup of the process that allocates it, and never moves the charge.
//! The sandbox's owner, which then writes the pages, is in another cgroup.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use sys::{Pid, process};

use crate::framing::{receive, send};

/// The argument after `init` that starts the process.
pub(super) const COMMAND: &str = "allocator";

/// Offsets and lengths in a file.
type Ranges = Vec<(u64, u64)>;

/// The owner's handle of the processes, one for each cgroup. Each starts on first use.
#[derive(Debug, Default)]
pub struct Allocator {
    /// Init's cgroup, if that is a memory cgroup of the job's own.
    group: Option<PathBuf>,
    states: Mutex<HashMap<PathBuf, State>>,
}

#[derive(Debug)]
enum State {
    /// The process is gone.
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
        let is_charged = |group: &PathBuf| {
            sys::proc::cgroup_member_files(group).any(|file| file.with_file_name("memory.stat").exists())
        };
        Allocator { group: group.filter(is_charged), states: Mutex::default() }
    }

    /// Allocates parts of a file that the caller is about to write, in an added container's `cgroup` or else in init's.
    /// After a failure, those writes allocate them.
    pub fn allocate(&self, file: &fs::File, ranges: Ranges, cgroup: Option<&Path>) {
        let Some(group) = self.group.as_deref().map(|own| cgroup.unwrap_or(own)) else { return };
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        let state = states.entry(group.to_owned()).or_insert_with(|| State::Due(group.to_owned()));
        if !ranges.is_empty()
            && let Err(error) = state.allocate(file, ranges)
        {
            tracing::warn!(%error, "the job's shared memory is not charged to its cgroup");
            *state = State::Off;
        }
    }

    /// Ends the processes, which count against the job's limit of processes.
    pub fn stop(&self) {
        for state in self.states.lock().unwrap_or_else(PoisonError::into_inner).values_mut() {
            if let State::Running(helper) = state {
                // It is reaped with this handle, after the pause.
                let _ = helper.process.kill();
            }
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
            sys::proc::enter_cgroup(group, Pid::from_raw(helper.process.id().cast_signed()))?;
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
