//! Starts processes in a container's namespaces. They remain children of their creator, which is outside them.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sys::namespaces::{self, Namespaces};
use sys::process::clone::{Launch, LaunchOptions};
use sys::process::pidfd_open;
use sys::{Pid, libc};

use super::{hub, system};
use crate::attachments::Attachments;

/// The namespaces and the cgroup of a new process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Placement {
    pub role: Role,
    /// Whether init's mount namespace is a [hub], which the process has to leave.
    pub has_hub: bool,
    /// The owner's fds of the `cgroup.procs` files of a container that has its own cgroup.
    pub cgroup: Vec<i32>,
}

/// The PID namespace of a new process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Init's.
    Job,
    /// The process is the main one of the container with this root. It is PID 1 of a new namespace, unless it shares that
    /// of the process with this PID in the job.
    Main { root: PathBuf, shares_with: Option<i32> },
    /// That of the container whose main process has this PID in the job.
    Beside(i32),
}

/// What a new process does before it drops its privileges.
struct EntrySteps {
    placement: Placement,
    cgroup: Vec<File>,
    /// A pidfd of the process that the role names.
    main: Option<OwnedFd>,
    directory: PathBuf,
}

thread_local! {
    /// The argument of [`LaunchOptions::prepare`], which can't capture one.
    static ENTRY_STEPS: RefCell<Option<EntrySteps>> = const { RefCell::new(None) };
}

impl Placement {
    /// Calls `start`, which must create one process from its arguments. The caller must be single-threaded.
    pub fn apply(
        self,
        attachments: &mut Attachments,
        (mut launch, mut options): (Launch, LaunchOptions),
        start: impl FnOnce(Launch, LaunchOptions) -> io::Result<Pid>,
    ) -> io::Result<Pid> {
        let cgroup = self.cgroup.iter().map(|fd| attachments.take(*fd).map(File::from)).collect::<io::Result<_>>()?;
        let join = |process: &OwnedFd| namespaces::enter_namespaces(process.as_fd(), libc::CLONE_NEWPID);
        let main = match self.role {
            Role::Job => return start(launch, options),
            Role::Main { shares_with: None, .. } => namespaces::unshare(Namespaces::PID).map(|()| None)?,
            Role::Main { shares_with: Some(main), .. } | Role::Beside(main) => Some(pidfd_open(Pid::from_raw(main))?),
        };
        main.as_ref().map_or(Ok(()), join)?;
        // The directory is a path of the container's namespace.
        let directory = std::mem::replace(&mut launch.cwd, "/".into());
        ENTRY_STEPS.set(Some(EntrySteps { placement: self, cgroup, main, directory }));
        options.prepare = Some(|| ENTRY_STEPS.take().map_or(Ok(()), EntrySteps::enter));
        let started = start(launch, options);
        ENTRY_STEPS.set(None);
        join(&pidfd_open(Pid::this())?)?;
        started
    }
}

impl EntrySteps {
    fn enter(self) -> io::Result<()> {
        let EntrySteps { placement: Placement { role, has_hub, .. }, mut cgroup, main, directory } = self;
        cgroup.iter_mut().try_for_each(|processes| processes.write_all(b"0"))?;
        if let Role::Main { root, .. } = &role {
            let top = hub::pin("/")?;
            system::mount_proc(root)?;
            namespaces::change_root(top.as_fd())?;
            cgroup.first().map_or(Ok(()), |_| namespaces::unshare(Namespaces::CGROUP))?;
            if has_hub {
                hub::leave(root)?;
            }
        } else if let Some(main) = main.filter(|_| has_hub) {
            namespaces::enter_namespaces(main.as_fd(), libc::CLONE_NEWNS | libc::CLONE_NEWCGROUP)?;
        }
        std::env::set_current_dir(Path::new("/").join(directory))
    }
}
