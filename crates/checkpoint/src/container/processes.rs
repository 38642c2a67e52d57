//! Starts processes in a container's namespaces. They remain children of their creator, which is outside them.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sys::namespaces::{self, Namespaces};
use sys::process::clone::{Launch, LaunchOptions};
use sys::process::{pidfd_getfd, pidfd_open};
use sys::{Pid, libc};

use super::{hub, system};

/// The namespaces and the cgroup of a new process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Placement {
    pub role: Role,
    /// Whether init's mount namespace is a [hub], which the process has to leave.
    pub has_hub: bool,
    /// The owner's fd of the `cgroup.procs` of a container that has its own cgroup.
    pub cgroup: Option<i32>,
}

/// The PID namespace of a new process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Init's.
    Job,
    /// A new one: the process is PID 1 of the container with this root.
    Main(PathBuf),
    /// That of the container whose PID 1 has this PID in the job.
    Beside(i32),
}

/// What a new process does before it drops its privileges.
struct Entry {
    placement: Placement,
    cgroup: Option<File>,
    /// A pidfd for [`Role::Beside`].
    main: Option<OwnedFd>,
    directory: PathBuf,
}

thread_local! {
    /// The argument of [`LaunchOptions::prepare`], which can't capture one.
    static ENTRY: RefCell<Option<Entry>> = const { RefCell::new(None) };
}

impl Placement {
    /// Calls `start`, which must create one process from its arguments. The caller must be single-threaded.
    pub fn apply(
        self,
        owner: BorrowedFd<'_>,
        (mut launch, mut options): (Launch, LaunchOptions),
        start: impl FnOnce(Launch, LaunchOptions) -> io::Result<Pid>,
    ) -> io::Result<Pid> {
        let cgroup = self.cgroup.map(|number| pidfd_getfd(owner, number).map(File::from)).transpose()?;
        let join = |process: &OwnedFd| namespaces::enter_namespaces(process.as_fd(), libc::CLONE_NEWPID);
        let main = match self.role {
            Role::Job => return start(launch, options),
            Role::Main(_) => namespaces::unshare(Namespaces::PID).map(|()| None)?,
            Role::Beside(main) => Some(pidfd_open(Pid::from_raw(main))?),
        };
        main.as_ref().map_or(Ok(()), join)?;
        // The directory is a path of the container's namespace.
        let directory = std::mem::replace(&mut launch.cwd, "/".into());
        ENTRY.set(Some(Entry { placement: self, cgroup, main, directory }));
        options.prepare = Some(|| ENTRY.take().map_or(Ok(()), Entry::enter));
        let started = start(launch, options);
        ENTRY.set(None);
        join(&pidfd_open(Pid::this())?)?;
        started
    }
}

impl Entry {
    fn enter(self) -> io::Result<()> {
        let Entry { placement: Placement { role, has_hub, .. }, mut cgroup, main, directory } = self;
        cgroup.as_mut().map_or(Ok(()), |processes| processes.write_all(b"0"))?;
        if let Role::Main(root) = &role {
            let top = hub::pin("/")?;
            system::mount_proc(root)?;
            namespaces::change_root(top.as_fd())?;
            cgroup.map_or(Ok(()), |_| namespaces::unshare(Namespaces::CGROUP))?;
            if has_hub {
                hub::leave(root)?;
            }
        } else if let Some(main) = main.filter(|_| has_hub) {
            namespaces::enter_namespaces(main.as_fd(), libc::CLONE_NEWNS | libc::CLONE_NEWCGROUP)?;
        }
        std::env::set_current_dir(Path::new("/").join(directory))
    }
}
