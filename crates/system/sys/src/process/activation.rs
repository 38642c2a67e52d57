//! Forking, and starting a program with inherited descriptors as systemd does (sd_listen_fds(3)).

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;

use crate::Pid;
use crate::errno::{check, owned};
use crate::process::clone::{Launch, LaunchOptions, become_leader};
use crate::process::identity::Identity;

/// `SD_LISTEN_FDS_START`
const FIRST_DESCRIPTOR: RawFd = 3;

/// Runs `child` in a copy of this process, which then exits with the returned status. The caller must be
/// single-threaded: a lock that another thread holds would never be released in the copy.
pub fn fork(child: impl FnOnce() -> i32) -> io::Result<Pid> {
    // SAFETY: fork takes no arguments, and the child never returns into the caller's code.
    match check(unsafe { libc::fork() })? {
        0 => crate::process::exit_now(catch_unwind(AssertUnwindSafe(child)).unwrap_or(1)),
        pid => Ok(Pid::from_raw(pid.try_into().map_err(io::Error::other)?)),
    }
}

/// Makes the caller the parent of its orphaned descendants, and blocks all signals.
pub fn become_subreaper() -> io::Result<()> {
    let (all, old) = (u64::MAX, std::ptr::null_mut::<u64>());
    // SAFETY: the kernel reads a set of eight bytes; the old one isn't requested.
    check(unsafe { libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const all, old, 8usize) })?;
    // SAFETY: this option takes integers only.
    check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1u64, 0u64, 0u64, 0u64) }).map(drop)
}

impl Launch {
    /// Like [`Launch::spawn`]. The program also gets `descriptors`, numbered from 3, and the variables `LISTEN_FDS`
    /// and `LISTEN_PID`. The caller must be single-threaded.
    pub fn start_activated(
        self,
        identity: Identity,
        options: LaunchOptions,
        descriptors: Vec<OwnedFd>,
    ) -> io::Result<Pid> {
        let Launch { argv, env, cwd, stdio } = self;
        let (program, arguments) = argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let count = RawFd::try_from(descriptors.len()).map_err(io::Error::other)?;
        // The child overwrites the low numbers, so everything that it needs is moved above them.
        let raise = |fd: OwnedFd| {
            // SAFETY: F_DUPFD_CLOEXEC takes an integer, and returns a new descriptor.
            owned(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, FIRST_DESCRIPTOR + count) })
        };
        let descriptors = descriptors.into_iter().map(raise).collect::<io::Result<Vec<_>>>()?;
        let [input, output, error] = stdio.map(raise);
        let mut command = Command::new(program);
        command.args(arguments).env_clear().envs(env).current_dir(cwd).stdin(input?).stdout(output?).stderr(error?);
        // SAFETY: the function makes system calls only.
        unsafe { command.pre_exec(move || become_leader(&identity, options)) };
        let (failure, report) = crate::fd::pipe(libc::O_CLOEXEC)?;
        let mut report = File::from(raise(report)?);
        let child = fork(move || {
            let placed = descriptors.iter().zip(FIRST_DESCRIPTOR..).try_for_each(|(fd, number)| {
                // SAFETY: nothing that owns the overwritten number is used or dropped before the exec or exit.
                check(unsafe { libc::dup2(fd.as_raw_fd(), number) }).map(drop)
            });
            command.env("LISTEN_FDS", count.to_string()).env("LISTEN_PID", std::process::id().to_string());
            let error = placed.err().unwrap_or_else(|| command.exec());
            let _ = report.write_all(&error.raw_os_error().unwrap_or(libc::EINVAL).to_ne_bytes());
            127
        })?;
        let mut errno = [0; 4];
        if File::from(failure).read_exact(&mut errno).is_err() {
            return Ok(child);
        }
        crate::process::reap(child)?;
        Err(io::Error::from_raw_os_error(i32::from_ne_bytes(errno)))
    }
}
