//! Lists the [`HeldFile`]s of a job: from /proc while it runs, and from its image in the pause.
//!
//! Invariant: both lists are equal for a job that hasn't changed. The exception is file descriptors in flight on Unix
//! sockets: for a running job, only those in the first message of each queue are listed.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use checkpoint_descriptors::held_paths::{self, OpenLock, Scope};
use checkpoint_descriptors::job::{Job, Process};
use checkpoint_descriptors::{DELETED, HeldLock};
use checkpoint_memory::FileMapping;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::held_file::{self, HeldFile, Usage};
use checkpoint_model::image::descriptors::Origin;
use checkpoint_model::image::layout::{Backing, MappedFile};
use checkpoint_model::image::namespaces::Namespaces;
use checkpoint_model::image::{LiveProcess, ProcessState, TreeImage, WorkingDirectory};
use checkpoint_model::job::TrackedProcess;
use checkpoint_sandbox::files::fingerprint;
use checkpoint_sandbox::files::hard_links::{Inode, LinkFinder, below_root, existing_directory};
use checkpoint_sandbox::files::node_paths::NodePaths;
use checkpoint_sandbox::mountinfo;
use checkpoint_sandbox::mounts::tmpfs;
use checkpoint_sandbox::namespaces::paths;
use checkpoint_sandbox::namespaces::scan::{self, JobPaths, Scanner};
use checkpoint_sandbox::view::SandboxView;
use sys::Pid;
use sys::proc::Task;

use super::lock::FileLock;
use crate::process::dump;

/// How often a running job is scanned before an unlinked file in a copied tree counts as having no remaining name.
const NAME_SEARCH_ATTEMPTS: usize = 3;

/// The provisional usage of a private mapping or executable, until it is known whether the offer has a hash of it.
const MAPPED: Usage = Usage::Mapped { is_identified: false };

/// The files of a running job.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    pub files: Vec<HeldFile>,
    /// Mapped files as layouts name them, each with its path in the job.
    pub mapped: HashSet<(MappedFile, PathBuf)>,
    /// The paths of programs.
    pub programs: HashSet<PathBuf>,
    /// Unlinked open files whose remaining hard link wasn't found, so that their contents are transferred.
    pub by_content: HashSet<Inode>,
    pub locks: Vec<FileLock>,
}

/// Scans a running job. Files that it closes meanwhile may be missing.
pub(crate) fn of_running(
    inside: &SandboxView,
    processes: &[TrackedProcess],
    names: &LinkFinder,
    scope: Scope,
) -> Result<Inventory> {
    let is_nameless = |file: &HeldFile| file.usage == Usage::HardLink && names.is_copied(&file.path);
    // The search for a file's remaining name races with the job's renames and unlinks, so a miss counts only if it
    // repeats.
    for _ in 1..NAME_SEARCH_ATTEMPTS {
        let inventory = scan_running(inside, processes, names, scope)?;
        if !inventory.files.iter().any(is_nameless) {
            return Ok(inventory);
        }
        names.forget_misses();
    }
    scan_running(inside, processes, names, scope)
}

fn scan_running(
    inside: &SandboxView,
    processes: &[TrackedProcess],
    names: &LinkFinder,
    scope: Scope,
) -> Result<Inventory> {
    let mounts = Mounts::read(inside)?;
    let pids: Vec<_> = processes.iter().map(|p| Process { process: p.process, pid: p.pid }).collect();
    let mut list = List::new(inside.init, &pids, &mounts.namespaces, &mounts.node);
    let mut inventory = Inventory::default();
    for process in processes {
        for mapping in mounts.mappings(process.pid, names).into_iter().filter(|mapping| mapping.is_reachable) {
            let Some(path) = list.translate(process.process, &mapping.file.path) else { continue };
            list.add(path.clone(), mapping_usage(mapping.is_shared, mapping.is_writable));
            inventory.mapped.insert((mapping.file, path));
        }
        inventory.programs.extend(list.add_running_program(inside, process));
        if scope == Scope::All {
            list.add_running_directories(inside, process.process);
        }
    }
    let open = held_paths::of_running(&Job { init: inside.init, processes: &pids }, names, scope)?;
    list.add_open(open.paths);
    inventory.by_content = open.by_content;
    inventory.locks = open.locks.into_iter().filter_map(|lock| list.lock(lock)).collect();
    if scope == Scope::All {
        list.add_bind_mounts();
    }
    let mapped: HashSet<&Path> = inventory.mapped.iter().map(|(_, path)| path.as_path()).collect();
    let is_identified = |path: &Path| {
        mapped.contains(path) && path.to_str().is_some() && fingerprint::can_identify(&below_root(inside.init, path))
    };
    inventory.files = list.finish(is_identified);
    inventory.programs.retain(|path| mounts.node.contains(path));
    Ok(inventory)
}

/// Reads the image of a frozen job. `identified` are the paths of mapped files that the offer identified.
pub(crate) fn of_image(
    init: Pid,
    pids: &[Process],
    image: &TreeImage,
    node: &NodePaths,
    identified: &HashSet<PathBuf>,
) -> Vec<HeldFile> {
    let mut list = List::new(init, pids, &image.layout.namespaces, node);
    let mut seen = HashSet::new();
    for process in &image.layout.processes {
        let mounts = list.mounts_of(process.process);
        for area in &process.areas {
            let Backing::File { path, writable, .. } = &area.backing else { continue };
            let usage = mapping_usage(area.shared, *writable);
            if seen.insert((mounts, path, usage)) {
                list.add_of(process.process, path, usage);
            }
        }
    }
    for process in &image.processes {
        if let ProcessState::Alive(live) = &process.state {
            list.add_dumped_process(process.process, live);
        }
    }
    for program in &image.programs {
        if let Origin::Deleted(directory) = &program.origin {
            list.add_parent(Path::new(OsStr::from_bytes(directory)));
        }
    }
    list.add_open(held_paths::of_image(&image.descriptors, init));
    list.add_bind_mounts();
    list.finish(|path| identified.contains(path))
}

/// Describes locks of a frozen job, in their order. The entry is `None` if the job's mounts don't show the file.
pub(crate) fn describe_locks(
    init: Pid,
    pids: &[Process],
    image: &TreeImage,
    node: &NodePaths,
    locks: &[HeldLock],
) -> Vec<Option<FileLock>> {
    let mut list = List::new(init, pids, &image.layout.namespaces, node);
    let describe = |held: &HeldLock| {
        let pid = pids.iter().find(|candidate| candidate.process == held.process)?.pid;
        list.lock(OpenLock { path: held.path.clone()?, fd: (pid, held.number), lock: held.lock.clone() })
    };
    locks.iter().map(describe).collect()
}

/// Writable shared mappings of files whose remaining name wasn't found, each with its process. Transferring their
/// content would silently detach them from that name.
pub(crate) fn unreachable_mappings(
    inside: &SandboxView,
    processes: &[TrackedProcess],
    names: &LinkFinder,
) -> Result<Vec<(u32, FileMapping)>> {
    let mounts = Mounts::read(inside)?;
    let of = |process: &TrackedProcess| {
        let (number, mappings) = (process.process, mounts.mappings(process.pid, names).into_iter());
        mappings.filter(|mapping| mapping.is_writable && !mapping.is_reachable).map(move |mapping| (number, mapping))
    };
    Ok(processes.iter().flat_map(of).collect())
}

fn mapping_usage(is_shared: bool, is_writable: bool) -> Usage {
    match (is_shared, is_writable) {
        (false, _) => MAPPED,
        (true, false) => Usage::MappedShared,
        (true, true) => Usage::Write,
    }
}

/// The mounts of a running job.
struct Mounts {
    node: NodePaths,
    namespaces: Namespaces,
    /// The devices of tmpfs mounts whose contents are in the image.
    memory_devices: HashSet<u64>,
}

impl Mounts {
    fn read(inside: &SandboxView) -> Result<Mounts> {
        let failed = |error| Error::system("reading the job's mounts", error);
        let node = NodePaths::read(inside.init).map_err(failed)?;
        let namespaces = Scanner::default().scan(inside).map_err(failed)?;
        let mut memory_devices = scan::memory_devices(&namespaces);
        memory_devices.extend(node.own_devices.iter().copied().chain(tmpfs::device(inside.init)));
        Ok(Mounts { node, namespaces, memory_devices })
    }

    fn mappings(&self, pid: Pid, names: &LinkFinder) -> Vec<FileMapping> {
        checkpoint_memory::file_mappings(pid, names, &self.memory_devices)
    }
}

/// Collects entries, and translates the paths that processes in nested mount namespaces see.
struct List<'a> {
    init: Pid,
    pids: &'a [Process],
    namespaces: &'a Namespaces,
    node: &'a NodePaths,
    paths: JobPaths,
    files: Vec<HeldFile>,
}

impl<'a> List<'a> {
    fn new(init: Pid, pids: &'a [Process], namespaces: &'a Namespaces, node: &'a NodePaths) -> List<'a> {
        List { init, pids, namespaces, node, paths: JobPaths::default(), files: Vec::new() }
    }

    fn mounts_of(&self, process: u32) -> u64 {
        self.namespaces.member(process).map_or(0, |member| member.mounts)
    }

    /// Translates a path from a process's mount namespace to the job's; `None` if the job's doesn't contain the file.
    fn translate(&mut self, process: u32, path: &[u8]) -> Option<PathBuf> {
        let inode = self.mounts_of(process);
        if inode == 0 {
            return Some(OsStr::from_bytes(path).into());
        }
        // This saves reading the mount tables again.
        if let Some((top, without)) =
            self.namespaces.mounts.iter().find(|it| it.inode == inode).and_then(|it| it.as_subtree())
            && let Some(rest) = mountinfo::below(path, b"/")
            && without.iter().all(|gone| mountinfo::below(path, gone).is_none())
        {
            return Some(OsString::from_vec(mountinfo::join(top, rest)).into());
        }
        let pid = self.pids.iter().find(|candidate| candidate.process == process)?.pid;
        self.paths.of(self.init, pid, path).map(|path| OsString::from_vec(path).into())
    }

    fn add(&mut self, path: PathBuf, usage: Usage) {
        self.files.push(HeldFile::new(path, usage));
    }

    fn add_of(&mut self, process: u32, path: &[u8], usage: Usage) {
        if let Some(path) = self.translate(process, path) {
            self.add(path, usage);
        }
    }

    /// Adds a directory or, if it was removed, its nearest existing ancestor, which the restore falls back to.
    fn add_parent(&mut self, directory: &Path) {
        self.add(existing_directory(self.init, directory), Usage::Parent);
    }

    fn add_parent_of(&mut self, deleted: &Path) {
        self.add_parent(deleted.parent().unwrap_or(deleted));
    }

    fn add_open(&mut self, paths: Vec<(Vec<u8>, Usage)>) {
        for (path, usage) in HashSet::<_>::from_iter(paths) {
            match held_paths::in_process(&path) {
                Some((process, path)) => self.add_of(process, path, usage),
                None if usage == Usage::Parent => self.add_parent(Path::new(OsStr::from_bytes(&path))),
                None => self.add(OsString::from_vec(path).into(), usage),
            }
        }
    }

    fn lock(&mut self, OpenLock { path, fd, lock }: OpenLock) -> Option<FileLock> {
        let path = match held_paths::in_process(&path) {
            Some((process, path)) => self.translate(process, path)?,
            None => OsString::from_vec(path).into(),
        };
        let is_on_node = self.node.contains(&path);
        Some(FileLock { path, is_on_node, is_exclusive: lock.write, is_lease: lock.lease, fd })
    }

    /// Returns the program's path, unless its content is in the image.
    fn add_running_program(&mut self, inside: &SandboxView, process: &TrackedProcess) -> Option<PathBuf> {
        let task = Task::Process(inside.pids.inside(process.pid).unwrap_or(process.process));
        let link = inside.proc.link(task, "exe").ok()?;
        let bytes = link.as_os_str().as_bytes();
        let path = if dump::is_in_job_namespace(inside, task, &link) {
            link.clone()
        } else if dump::lacks_path(inside, task, &link) {
            if !bytes.starts_with(b"/memfd:") {
                self.add_parent_of(&link);
            }
            return None;
        } else {
            self.translate(process.process, bytes.strip_suffix(DELETED).unwrap_or(bytes))?
        };
        self.add(path.clone(), MAPPED);
        Some(path)
    }

    fn add_running_directories(&mut self, inside: &SandboxView, process: u32) {
        let mut seen = HashSet::new();
        for thread in inside.proc.threads(process).unwrap_or_default() {
            let place = Task::Thread(process, thread);
            for name in ["cwd", "root"] {
                let Some(link) = inside.proc.link(place, name).ok().filter(|link| seen.insert(link.clone())) else {
                    continue;
                };
                let bytes = link.as_os_str().as_bytes();
                let has_no_name = || std::fs::metadata(inside.proc.path(place, name)).is_ok_and(|own| own.nlink() == 0);
                if bytes.ends_with(DELETED) && has_no_name() {
                    self.add_parent_of(&link);
                } else {
                    self.add_of(process, bytes, Usage::WorkingDirectory);
                }
            }
        }
    }

    fn add_dumped_process(&mut self, process: u32, live: &LiveProcess) {
        match live.program_content {
            Some(_) => {}
            None if live.program_is_the_jobs => self.add(live.program.as_str().into(), MAPPED),
            None => self.add_of(process, live.program.as_bytes(), MAPPED),
        }
        let directory = match &live.working_directory {
            None => Some(live.directory.as_bytes()),
            Some(WorkingDirectory::Path(path)) => Some(path.as_slice()),
            // The removed directory is listed with the file descriptors.
            Some(WorkingDirectory::Removed(_)) => None,
        };
        let threads = live.threads.iter().filter_map(|thread| thread.places.as_ref());
        let threads = threads.flat_map(|places| [places.root.as_slice(), places.directory.as_slice()]);
        for path in directory.into_iter().chain([live.root_directory.as_bytes()]).chain(threads) {
            self.add_of(process, path, Usage::WorkingDirectory);
        }
    }

    fn add_bind_mounts(&mut self) {
        for (path, is_file) in self.namespaces.mounts.iter().flat_map(paths::in_job) {
            let is_device = || {
                let kind = std::fs::metadata(below_root(self.init, &path)).map(|file| file.file_type());
                kind.is_ok_and(|kind| kind.is_char_device() || kind.is_block_device())
            };
            if !is_file {
                self.add(path, Usage::Directory { is_half_read: false });
            } else if !is_device() {
                self.add(path, Usage::Read);
            }
        }
    }

    fn finish(self, is_identified: impl Fn(&Path) -> bool) -> Vec<HeldFile> {
        let mut files = held_file::merged(self.files);
        files.retain(|file| self.node.contains(&file.path));
        for file in files.iter_mut().filter(|file| file.usage == MAPPED) {
            file.usage = Usage::Mapped { is_identified: is_identified(&file.path) };
        }
        files
    }
}
