//! A running job's files as the job sees them. Its symbolic links are resolved inside its root.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use api::ApiError;
use api::added_containers::ROOTS;
use daemon_node::node::registry::LocalJob;
use daemon_node::node::shim_client::shim_version;
use daemon_node::release;
use daemon_node::task::boxed;
use file_record::places;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use volumes::{Account, Status};

/// The root directory of a job's init. It holds no descriptor, which would keep the job's mounts alive.
#[derive(Debug, Clone)]
pub struct JobRoot {
    path: PathBuf,
    /// The PID of init.
    pub(crate) init: sys::Pid,
    /// That of its parent.
    pub(crate) shim: sys::Pid,
    /// Whether that is known to be of this release.
    pub(crate) has_current_shim: bool,
}

/// A file that is held by its path, without having been opened.
pub(crate) struct Pinned {
    file: OwnedFd,
    pub status: Status,
}

impl JobRoot {
    /// `None` if the job has no processes.
    ///
    /// # Errors
    /// If its shim doesn't respond.
    #[boxed]
    pub async fn of(job: &LocalJob) -> Result<Option<JobRoot>, ApiError> {
        let status = job.shim().status().await?;
        let has_current_shim = release::is_current(shim_version(&status));
        Ok(JobRoot::of_shim(&status.shim_pid.to_string()).map(|root| JobRoot { has_current_shim, ..root }))
    }

    /// As [`JobRoot::of`], by the PID of the job's shim.
    pub(crate) fn of_shim(shim: &str) -> Option<JobRoot> {
        let namespace = |process: sys::Pid| fs::read_link(format!("/proc/{process}/ns/pid")).ok();
        let shim = sys::Pid::from_raw(shim.parse().ok()?);
        let inits = children(shim).into_iter().filter(|child| namespace(*child) != namespace(shim));
        let root = |init| JobRoot { path: format!("/proc/{init}/root").into(), init, shim, has_current_shim: false };
        inits.map(root).find(|root| root.path.exists())
    }

    /// The node's PIDs of the job's processes, in all its containers. It blocks.
    pub(crate) fn pids(&self) -> Vec<sys::Pid> {
        let generations = std::iter::successors(Some(children(self.init)), |parents| {
            Some(Vec::from_iter(parents.iter().copied().flat_map(children))).filter(|next| !next.is_empty())
        });
        generations.flatten().collect()
    }

    /// The users and groups of the job's processes. It blocks.
    pub(crate) fn accounts(&self) -> BTreeSet<Account> {
        let mut accounts = BTreeSet::new();
        for status in self.processes().filter_map(|process| fs::read(process.join("status")).ok()) {
            for (key, ids) in String::from_utf8_lossy(&status).lines().filter_map(|line| line.split_once(':')) {
                let kind = match key {
                    "Uid" => Account::User,
                    "Gid" | "Groups" => Account::Group,
                    _ => continue,
                };
                accounts.extend(ids.split_whitespace().filter_map(|id| id.parse().ok()).map(kind));
            }
        }
        accounts
    }

    /// The files that the command lines of the job's processes name. It blocks.
    pub(crate) fn named_paths(&self) -> BTreeSet<PathBuf> {
        let command = |process: PathBuf| {
            Some((fs::read(process.join("cmdline")).ok()?, fs::read_link(process.join("cwd")).ok()?))
        };
        let commands = BTreeSet::from_iter(self.processes().filter(|it| !it.ends_with("1")).filter_map(command));
        let named = |(line, directory): (Vec<u8>, PathBuf)| {
            places::named_by(&Vec::from_iter(String::from_utf8_lossy(&line).split('\0')), &directory)
        };
        commands.into_iter().flat_map(named).collect()
    }

    fn processes(&self) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.path.join("proc")).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.file_name().to_str().is_some_and(|it| it.parse::<u32>().is_ok()))
            .map(|it| it.path())
    }

    /// Looks up a path; `None` if the job has removed it. It blocks.
    pub(crate) fn pin(&self, path: &Path) -> Option<Pinned> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let mut root = rustix::fs::open(&self.path, flags, Mode::empty()).ok()?;
        let mut path = path;
        // The links of an added container are resolved in its own root.
        if let Some((name, inner)) = path.strip_prefix(ROOTS).ok().and_then(|rest| Some((rest.iter().next()?, rest))) {
            let own = Path::new(ROOTS).join(name);
            root = rustix::fs::openat2(&root, own, flags, Mode::empty(), ResolveFlags::IN_ROOT).ok()?;
            path = inner.strip_prefix(name).ok().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("/"));
        }
        let file = loop {
            match rustix::fs::openat2(&root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
                // A rename or mount anywhere on the machine has raced with a `..` in the path.
                Err(rustix::io::Errno::AGAIN) => {}
                opened => break opened.ok()?,
            }
        };
        Some(Pinned { status: Status::of(&file).ok()?, file })
    }

    /// A path without its symbolic links.
    pub(crate) fn resolve(&self, path: &Path) -> PathBuf {
        self.pin(path).and_then(|found| fs::read_link(found.link()).ok()).unwrap_or_else(|| path.to_owned())
    }
}

fn children(parent: sys::Pid) -> Vec<sys::Pid> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
    let children: String = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok()).collect();
    children.split_whitespace().filter_map(|child| child.parse().ok()).map(sys::Pid::from_raw).collect()
}

impl Pinned {
    /// A path by which this process reaches the file.
    pub(crate) fn link(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    /// Opens the file for reading.
    pub(crate) fn open(&self) -> Option<fs::File> {
        let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::open(self.link(), flags, Mode::empty()).ok().map(fs::File::from)
    }
}
