//! Starting processes.

use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use crate::Pid;
use crate::errno::check;
use crate::process::identity::Identity;
use crate::process::seccomp::Program;

/// `struct clone_args` of clone3(2), in its third version.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CloneArguments {
    /// CLONE_*.
    pub flags: u64,
    /// Address of an int for the pidfd.
    pub pidfd: u64,
    /// Address of the child's tid word.
    pub child_tid: u64,
    /// Address of the parent's tid word.
    pub parent_tid: u64,
    /// The signal that the parent gets when the child exits.
    pub exit_signal: u64,
    /// Lowest byte of the stack.
    pub stack: u64,
    /// Size of the stack in bytes.
    pub stack_size: u64,
    /// Thread-local storage.
    pub tls: u64,
    /// Address of an array of TIDs for the new thread, innermost PID namespace first.
    pub set_tid: u64,
    /// Length of that array.
    pub set_tid_size: u64,
    /// Descriptor of the child's cgroup.
    pub cgroup: u64,
}

impl CloneArguments {
    /// The structure as the kernel reads it.
    pub fn bytes(&self) -> [u8; 88] {
        let words = [
            self.flags,
            self.pidfd,
            self.child_tid,
            self.parent_tid,
            self.exit_signal,
            self.stack,
            self.stack_size,
            self.tls,
            self.set_tid,
            self.set_tid_size,
            self.cgroup,
        ];
        let mut bytes = [0; 88];
        for (chunk, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
            *chunk = word.to_ne_bytes();
        }
        bytes
    }
}

/// Starts a program as a sibling of the caller (its parent is the caller's parent), in the namespaces that the caller's
/// children get. The new process inherits everything else, also the descriptors that survive an exec.
///
/// If the exec fails, the process exits with code 127. The caller must be single-threaded.
pub fn start_sibling(program: &str, arguments: &[String]) -> io::Result<Pid> {
    let program = CString::new(program)?;
    let arguments = arguments.iter().map(|a| CString::new(a.as_bytes())).collect::<Result<Vec<_>, _>>()?;
    let mut pointers: Vec<*const libc::c_char> = arguments.iter().map(|a| a.as_ptr()).collect();
    pointers.push(std::ptr::null());

    let flags = libc::CLONE_PARENT | libc::SIGCHLD;
    // SAFETY: without CLONE_VM the child has its own copy of all memory, like after fork; the null stack keeps the
    // caller's. The child makes only async-signal-safe calls.
    let result = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    if check(result)? == 0 {
        // SAFETY: the path and the null-terminated array of strings were made before and are alive.
        unsafe { libc::execv(program.as_ptr(), pointers.as_ptr()) };
        crate::process::exit_now(127);
    }
    Ok(Pid::from_raw(libc::pid_t::try_from(result).map_err(|_| io::Error::from_raw_os_error(libc::ERANGE))?))
}

/// A program to start as the leader of a new session, with umask 022.
#[derive(Debug)]
pub struct Launch {
    /// Program and arguments; a program without a slash is looked up in the `PATH` of `env`.
    pub argv: Vec<OsString>,
    /// The whole environment.
    pub env: Vec<(OsString, OsString)>,
    /// Working directory.
    pub cwd: PathBuf,
    /// Standard input, output and error.
    pub stdio: [OwnedFd; 3],
}

/// A soft and a hard limit for some resources, indexed by their `RLIMIT_` constants.
pub type ResourceLimits = [Option<(u64, u64)>; 16];

/// Further settings of a [`Launch`].
#[derive(Clone, Copy, Debug, Default)]
pub struct LaunchOptions {
    /// Whether standard input becomes the controlling terminal of the new session.
    pub controlling_terminal: bool,
    /// The soft `RLIMIT_LOCKS`. It is capped at the hard limit.
    pub file_locks_max: Option<u64>,
    /// The resource limits that aren't inherited.
    pub limits: ResourceLimits,
    /// The `oom_score_adj`, unless it is inherited. It is set through the `/proc` that `prepare` leaves.
    pub oom_score_adjust: Option<i32>,
    /// Runs in the new process, with the caller's privileges. The caller must then be single-threaded, because the
    /// function may allocate.
    pub prepare: Option<fn() -> io::Result<()>>,
    /// A seccomp filter. Without no_new_privs it needs the caller's privileges, so it must then allow their change.
    pub filter: Option<&'static Program>,
}

impl Launch {
    /// Starts the program as a child of the caller. A failed exec is returned as the error of execve(2). The working
    /// directory is entered with the caller's privileges.
    pub fn spawn(self, identity: Identity, options: LaunchOptions) -> io::Result<Pid> {
        let mut argv = self.argv.iter();
        let program = argv.next().ok_or_else(|| io::Error::from_raw_os_error(libc::EINVAL))?;
        if self.cwd.as_os_str().as_bytes().contains(&0) {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        }
        let [input, output, error] = self.stdio;
        let path = self.env.iter().rfind(|(name, _)| name == "PATH").map(|(_, path)| path.clone());
        let mut command = Command::new(program);
        command.args(argv).env_clear().envs(self.env).current_dir(&self.cwd);
        command.stdin(input).stdout(output).stderr(error);
        // SAFETY: the function allocates nothing and takes no lock, except in `prepare`, for which no other thread exists.
        unsafe { command.pre_exec(move || become_leader(&identity, options)) };
        let child = command.spawn().map_err(|error| {
            // execvp(3) also reports EACCES for a missing program if a directory in PATH is not searchable.
            let is_searched = error.raw_os_error() == Some(libc::EACCES) && !program.as_bytes().contains(&b'/');
            let has_it = |directory| self.cwd.join(directory).join(program).exists();
            let is_nowhere = is_searched && path.is_some_and(|path| !std::env::split_paths(&path).any(has_it));
            if is_nowhere { io::Error::from_raw_os_error(libc::ENOENT) } else { error }
        })?;
        let pid = i32::try_from(child.id()).map_err(|_| io::Error::from_raw_os_error(libc::ERANGE))?;
        Ok(Pid::from_raw(pid))
    }
}

pub(super) fn become_leader(identity: &Identity, options: LaunchOptions) -> io::Result<()> {
    // SAFETY: setsid takes nothing and touches no memory.
    check(unsafe { libc::setsid() })?;
    if options.controlling_terminal {
        // SAFETY: the argument of TIOCSCTTY is an integer.
        check(unsafe { libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) })?;
    }
    if let Some(soft) = options.file_locks_max {
        let (_, hard) = crate::process::limit(crate::process::CALLER, libc::RLIMIT_LOCKS)?;
        crate::process::set_limit(crate::process::CALLER, libc::RLIMIT_LOCKS, soft.min(hard), hard)?;
    }
    options.prepare.map_or(Ok(()), |prepare| prepare())?;
    if let Some(score) = options.oom_score_adjust {
        let mut text = [b' '; 12];
        io::Write::write_fmt(&mut &mut text[..], format_args!("{score}"))?;
        std::fs::write("/proc/self/oom_score_adj", text)?;
    }
    for (resource, (soft, hard)) in (0..).zip(options.limits).filter_map(|(resource, limit)| Some((resource, limit?))) {
        crate::process::set_limit(crate::process::CALLER, resource, soft, hard)?;
    }
    // Init blocks SIGCHLD, and the daemon may have inherited ignored signals.
    crate::process::reset_signals()?;
    // SAFETY: umask takes one integer.
    unsafe { libc::umask(0o022) };
    let enforce = || options.filter.map_or(Ok(()), Program::enforce);
    match identity.no_new_privileges {
        true => identity.assume().and_then(|()| enforce()),
        false => enforce().and_then(|()| identity.assume()),
    }
}
