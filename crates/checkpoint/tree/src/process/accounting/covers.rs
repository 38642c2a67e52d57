//! Mounts a [file](super::proc_files) over each [`AccountFile`] of a restored process or thread, in every `/proc` that shows
//! them.
//!
//! The kernel removes such a *cover* with its task. Most are mounted during pre-copy, and the pause adds those of the tasks
//! and namespaces that were created later.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::namespaces::{MountOrigin, Namespaces};
use checkpoint_model::job::INIT;
use checkpoint_sandbox::mountinfo::{below, join};
use checkpoint_sandbox::namespaces::restore::CreatedNamespaces;
use checkpoint_sandbox::view::SandboxView;
use checkpoint_sandbox::view::ledger::{AccountFile, CoverId, Subject};
use rustc_hash::FxHashSet;
use sys::namespaces::mounts::{self, Propagation};
use sys::proc::Task;
use sys::{Pid, fd, helper_thread, libc, namespaces};

use super::cgroup_times;
use super::proc_files::{self, Files, Original};
use crate::process::stubs::Stubs;

/// How many covers are prepared before they are mounted. Each takes a descriptor.
const BATCH: usize = 128;

#[derive(Debug)]
pub(crate) struct Covers {
    inside: SandboxView,
    /// Taken when this is dropped.
    store: Option<Store>,
    files: Files,
    procs: Vec<ProcMount>,
    /// The [serial numbers](checkpoint_sandbox::namespaces::restore::Mounts) of the nested namespaces that are in `procs`.
    known: FxHashSet<u32>,
    source_count: u16,
}

/// The file system, in a mount namespace of its own, because only an attached mount can be copied.
#[derive(Debug)]
struct Store {
    namespace: File,
    root: OwnedFd,
}

/// A place at which the job sees a `/proc`.
#[derive(Clone, Debug)]
struct ProcMount {
    /// The inode on the source and the serial number of its mount namespace; `None` for init's.
    nested: Option<(u64, u32)>,
    place: Vec<u8>,
    /// The inode of its PID namespace on the source; 0 for the job's.
    pids: u64,
    source: Source,
    /// The host TIDs of the tasks that need no further cover here.
    covered: FxHashSet<Pid>,
}

/// A mount of the same `/proc` without covers.
#[derive(Clone, Debug)]
struct Source {
    number: u16,
    device: u64,
    path: PathBuf,
}

impl Covers {
    /// Starts the file system. `None` if this machine has no FUSE.
    pub fn new(inside: &SandboxView) -> Result<Option<Covers>> {
        if !proc_files::is_available() {
            return Ok(None);
        }
        let failed = |error| Error::system("mounting the file system for /proc/PID", error);
        let files = Files::default();
        let root = proc_files::mount(files.clone(), inside.ledger.clone()).map_err(failed)?;
        let namespace = helper_thread::run("covers", || {
            namespaces::unshare(namespaces::Namespaces::MOUNT)?;
            let top = File::open("/")?;
            mounts::set_propagation(top.as_fd(), Propagation::Private, true)?;
            mounts::attach(root.as_fd(), top.as_fd(), b"")?;
            File::open("/proc/thread-self/ns/mnt")
        });
        let store = Some(Store { namespace: namespace.map_err(failed)?, root });
        let (procs, known) = Default::default();
        let mut covers = Covers { inside: inside.clone(), store, files, procs, known, source_count: 0 };
        if !inside.containers.have_images() {
            covers.add_proc(Path::new("/"), 0).map_err(failed)?;
        }
        covers.cover_cgroups().map_err(|error| Error::system("covering the job's cpu.stat", error))?;
        Ok(Some(covers))
    }

    fn cover_cgroups(&self) -> io::Result<()> {
        let files = cgroup_times::find(&self.inside);
        let Some(store) = self.store.as_ref().filter(|_| !files.is_empty()) else { return Ok(()) };
        let of_init = File::open(format!("/proc/{}/ns/mnt", self.inside.init))?;
        helper_thread::run("covers", || {
            namespaces::unshare_fs()?;
            files.iter().try_for_each(|file| {
                namespaces::enter_namespaces(store.namespace.as_fd(), libc::CLONE_NEWNS)?;
                let copy = mounts::copy(store.root.as_fd(), self.files.add_cgroup(file.clone()).as_bytes(), false)?;
                namespaces::enter_namespaces(of_init.as_fd(), libc::CLONE_NEWNS)?;
                match mounts::attach(copy.as_fd(), File::open("/")?.as_fd(), file.place.as_os_str().as_bytes()) {
                    // The job doesn't see its cgroup.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    attached => attached,
                }
            })
        })
    }

    /// Registers the `/proc` that was just mounted in init's namespace, below `root`, for this PID namespace.
    pub fn add_proc(&mut self, root: &Path, pids: u64) -> io::Result<()> {
        let (place, init) = (root.join("proc"), self.inside.init);
        let copy = || mounts::copy(File::open(&place)?.as_fd(), b"", false);
        let source = self.source(checkpoint_sandbox::enter::enter_kinds(init, libc::CLONE_NEWNS, copy)?)?;
        let place = place.as_os_str().as_bytes().to_vec();
        self.procs.retain(|known| known.nested.is_some() || known.place != place);
        self.procs.push(ProcMount { nested: None, place, pids, source, covered: FxHashSet::default() });
        Ok(())
    }

    fn source(&mut self, mount: OwnedFd) -> io::Result<Source> {
        self.source_count = self.source_count.checked_add(1).ok_or(io::ErrorKind::QuotaExceeded)?;
        // The server has a descriptor table of its own, and this path leads to the main thread's.
        let path = format!("/proc/self/fd/{}", mount.as_raw_fd()).into();
        let source = Source { number: self.source_count, device: fd::status(mount.as_fd())?.device, path };
        self.inside.uncovered_procs.keep(mount);
        Ok(source)
    }

    /// Mounts the missing covers of init and of these processes.
    pub fn update(
        &mut self,
        processes: &[u32],
        stubs: &mut Stubs,
        (wanted, created): (&Namespaces, &CreatedNamespaces),
    ) -> Result<()> {
        let failed = |error| Error::system("covering the files in /proc/PID", error);
        self.find_nested(wanted, created).map_err(failed)?;
        let mut due = Vec::new();
        for proc in &mut self.procs {
            let mut covers = Vec::new();
            let mut cover = |(process, thread), owner: (u32, Pid), subject| {
                for file in AccountFile::ALL.into_iter().filter(|file| owner.0 != INIT || *file == AccountFile::Stat) {
                    let id = CoverId { proc: proc.source.number, process, thread, file };
                    let original = Original { path: proc.source.path.join(id.path()), file, process: owner, subject };
                    covers.push((self.files.add(id, original), id.path()));
                }
            };
            if proc.pids == 0 && proc.covered.insert(self.inside.init) {
                cover((INIT, None), (INIT, self.inside.init), Subject::Process(INIT));
            }
            for &process in processes {
                let Ok(stub) = stubs.get(process) else { continue };
                let level = stub.levels.iter().position(|level| level.namespace == proc.pids);
                let number = match level {
                    Some(level) => stub.levels[level].number,
                    None if proc.pids == 0 => process,
                    None => continue,
                };
                let owner = (process, stub.pid);
                if proc.covered.insert(stub.pid) {
                    cover((number, None), owner, Subject::Process(process));
                    cover((number, Some(number)), owner, Subject::Thread(process));
                }
                for (&thread, _) in stub.threads.iter().filter(|(_, stopped)| proc.covered.insert(stopped.thread())) {
                    let inner = |level: usize| {
                        self.inside.proc.status(Task::Thread(process, thread)).ok()?.numbers.get(level + 1).copied()
                    };
                    let own = level.map_or(Some(thread), inner).ok_or(Error::Gone)?;
                    cover((number, Some(own)), owner, Subject::Thread(thread));
                }
            }
            due.extend((!covers.is_empty()).then_some((&*proc, covers)));
        }
        let Some(store) = self.store.as_ref().filter(|_| !due.is_empty()) else { return Ok(()) };
        let of_init = File::open(format!("/proc/{}/ns/mnt", self.inside.init)).map_err(failed)?;
        let mount_all = || {
            namespaces::unshare_fs()?;
            due.iter().try_for_each(|(proc, covers)| {
                let nested = proc.nested.and_then(|(inode, _)| created.mounts(inode));
                store.mount(nested.map_or(of_init.as_fd(), |mounts| mounts.file), proc, covers)
            })
        };
        let mounted = helper_thread::run("covers", mount_all);
        if mounted.is_err() {
            // The next call starts over. A second cover does no harm.
            self.procs.iter_mut().for_each(|proc| proc.covered.clear());
        }
        mounted.map_err(failed)
    }

    /// Updates the places in nested namespaces. A new one has copies of the covers that init's has.
    fn find_nested(&mut self, wanted: &Namespaces, created: &CreatedNamespaces) -> io::Result<()> {
        let is_current = |(inode, serial)| created.mounts(inode).is_some_and(|mounts| mounts.number == serial);
        self.procs.retain(|proc| proc.nested.is_none_or(is_current));
        for namespace in &wanted.mounts {
            let Some(mounts) = created.mounts(namespace.inode).filter(|it| self.known.insert(it.number)) else {
                continue;
            };
            let nested = Some((namespace.inode, mounts.number));
            for mount in &namespace.mounts {
                match &mount.shows {
                    MountOrigin::Own { device, root } if root.as_slice() == b"/" => {
                        let system = wanted.file_systems.iter().find(|it| it.device == *device && it.kind == "proc");
                        let Some((system, root)) = system.zip(created.system(*device)) else { continue };
                        let (place, source) = (mount.place.to_vec(), self.source(root.try_clone_to_owned()?)?);
                        let covered = FxHashSet::default();
                        self.procs.push(ProcMount { nested, place, pids: system.namespace, source, covered });
                    }
                    MountOrigin::Job { path, with_all_below, .. } => {
                        let copy = |proc: &ProcMount| {
                            let place = join(&mount.place, below(&proc.place, path).filter(|_| proc.nested.is_none())?);
                            let covered = if *with_all_below { proc.covered.clone() } else { FxHashSet::default() };
                            Some(ProcMount { nested, place, pids: proc.pids, source: proc.source.clone(), covered })
                        };
                        let copies = Vec::from_iter(self.procs.iter().filter_map(copy));
                        self.procs.extend(copies);
                    }
                    MountOrigin::Own { .. } | MountOrigin::SameAsAround => {}
                }
            }
        }
        Ok(())
    }
}

impl Store {
    /// Mounts the files with these names at these paths of `proc`. Leaves the calling thread in its namespace.
    fn mount(&self, namespace: BorrowedFd<'_>, proc: &ProcMount, covers: &[(String, String)]) -> io::Result<()> {
        namespaces::enter_namespaces(namespace, libc::CLONE_NEWNS)?;
        let top = fd::open_at(None, OsStr::from_bytes(&proc.place), libc::O_PATH | libc::O_DIRECTORY, 0);
        // The job may have hidden this mount.
        let is_it = |top: &OwnedFd| fd::status(top.as_fd()).is_ok_and(|status| status.device == proc.source.device);
        let Some(top) = top.ok().filter(is_it) else { return Ok(()) };
        for some in covers.chunks(BATCH) {
            namespaces::enter_namespaces(self.namespace.as_fd(), libc::CLONE_NEWNS)?;
            let copy = |(name, _): &(String, String)| mounts::copy(self.root.as_fd(), name.as_bytes(), false);
            let copies = some.iter().map(copy).collect::<io::Result<Vec<_>>>()?;
            namespaces::enter_namespaces(namespace, libc::CLONE_NEWNS)?;
            for (copy, (_, path)) in copies.iter().zip(some) {
                match mounts::attach(copy.as_fd(), top.as_fd(), path.as_bytes()) {
                    // A kernel may lack `io` and `schedstat`.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    attached => attached?,
                }
            }
        }
        Ok(())
    }
}

impl Drop for Covers {
    fn drop(&mut self) {
        // Removing a mount namespace waits for the other CPUs.
        let store = self.store.take();
        let _ = std::thread::Builder::new().spawn(move || drop(store));
    }
}
