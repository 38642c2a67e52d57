//! Finds a job's nested namespaces on the source.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::namespaces::{
    FileSystem, Level, Member, Mount, MountNamespace, MountOrigin, Namespaces, OtherNamespace, UserNamespace,
};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::parallel;
use serde_bytes::ByteBuf;
use sys::namespaces::helper_process::{self, UserMaps};
use sys::namespaces::mounts;
use sys::proc::Task;
use sys::{Pid, fd, libc};

use super::names;
use crate::mountinfo::{self, Line};
use crate::view::SandboxView;

/// File system types that can be recreated, because their contents are virtual or are migrated.
const RECREATABLE: [&str; 17] = [
    "tmpfs",
    "ramfs",
    "proc",
    "sysfs",
    "devpts",
    "mqueue",
    "cgroup",
    "cgroup2",
    "devtmpfs",
    "debugfs",
    "tracefs",
    "securityfs",
    "configfs",
    "fusectl",
    "pstore",
    "efivarfs",
    "binfmt_misc",
];
/// File system types whose contents are migrated.
const IN_MEMORY: [&str; 2] = ["tmpfs", "ramfs"];

/// Scans nested namespaces, and caches their immutable properties between scans.
#[derive(Debug, Default)]
pub struct Scanner {
    users: HashMap<u64, UserNamespace>,
    /// The mount namespaces that were [subtrees](MountNamespace::as_subtree) of the job's in the last scan. Reading each
    /// again would add about a millisecond to the pause.
    subtrees: HashMap<u64, (MountNamespace, [MountWatch; 2])>,
}

/// Tells whether the mounts of a namespace have changed since it was created.
#[derive(Debug)]
struct MountWatch(File);

impl MountWatch {
    /// `None` if the process has left the namespace with this inode.
    fn new(inside: &SandboxView, process: u32, namespace: Option<u64>) -> Option<MountWatch> {
        let table = File::open(inside.proc.path(Task::Process(process), "mountinfo")).ok()?;
        (inode(inside, process, "mnt") == namespace).then_some(MountWatch(table))
    }

    /// A change is reported only once.
    fn has_changed(&self) -> bool {
        !matches!(fd::readiness(self.0.as_fd(), libc::POLLPRI), Ok(0))
    }
}

fn inode(inside: &SandboxView, process: u32, name: &str) -> Option<u64> {
    inside.proc.namespace(Task::Process(process), name).ok()
}

fn open(inside: &SandboxView, process: u32, name: &str) -> io::Result<OwnedFd> {
    File::open(inside.proc.path(Task::Process(process), &format!("ns/{name}"))).map(OwnedFd::from)
}

fn inode_of(file: &OwnedFd) -> io::Result<u64> {
    fd::status(file.as_fd()).map(|status| status.inode)
}

/// The job's own namespaces.
struct JobNamespaces {
    mounts: Option<u64>,
    processes: Option<u64>,
    users: Option<u64>,
}

impl JobNamespaces {
    fn of(inside: &SandboxView) -> JobNamespaces {
        let inode = |name| inode(inside, INIT, name);
        JobNamespaces { mounts: inode("mnt"), processes: inode("pid"), users: inode("user") }
    }
}

/// Returns a namespace's inode, or 0 if it is the job's own or unknown.
fn own(found: Option<u64>, jobs: Option<u64>) -> u64 {
    found.filter(|_| found != jobs).unwrap_or(0)
}

impl Scanner {
    /// Describes all current nested namespaces. Processes that exit meanwhile may be missing.
    pub fn scan(&mut self, inside: &SandboxView) -> io::Result<Namespaces> {
        let jobs = JobNamespaces::of(inside);
        let mut found = Namespaces::default();
        // For each nested PID namespace, the chain of namespaces from below the job's down to it.
        let mut chains: HashMap<u64, Vec<u64>> = HashMap::new();
        let all = inside.processes().map_err(io::Error::other)?;
        let inodes = parallel::map(&all, |&process| {
            ["mnt", "pid_for_children", "pid", "user"].map(|name| inode(inside, process, name))
        });
        for (&process, [mounts, of_children, processes, users]) in all.iter().zip(inodes) {
            let users = own(users, jobs.users);
            // A zombie has PIDs, but no mount namespace and no namespace for children.
            let children = mounts.filter(|_| of_children != processes).map(|_| own(of_children, jobs.processes));
            let (mounts, processes) = (own(mounts, jobs.mounts), own(processes, jobs.processes));
            if (mounts, processes, users) == (0, 0, 0) && children.is_none() {
                continue;
            }
            let Ok(status) = inside.proc.status(Task::Process(process)) else { continue };
            if processes != 0 && !chains.contains_key(&processes) {
                match chain(inside, process, jobs.processes) {
                    Ok(chain) => drop(chains.insert(processes, chain)),
                    Err(_) => continue,
                }
            }
            let chain = chains.get(&processes).map(Vec::as_slice).unwrap_or_default();
            let levels = |numbers: &[u32]| -> Vec<Level> {
                let inner = chain.iter().zip(numbers.iter().skip(1)).filter(|(_, number)| **number != 0);
                inner.map(|(&namespace, &number)| Level { namespace, number }).collect()
            };
            // Process groups and sessions outlive their leaders, whose PIDs are still needed.
            for numbers in [&status.group_numbers, &status.session_numbers] {
                if let Some(&leader) = numbers.first()
                    && numbers.last() != Some(&0)
                    && !all.contains(&leader)
                    && found.member(leader).is_none()
                    && processes != 0
                {
                    found.members.push(Member { process: leader, levels: levels(numbers), ..Member::default() });
                }
            }
            let outer_group = (status.group_numbers.last() == Some(&0)).then(|| status.group_numbers[0]);
            let levels = levels(&status.numbers);
            found.members.push(Member { process, levels, children, outer_group, mounts, users });
        }
        self.scan_user_namespaces(inside, &jobs, &mut found)?;
        scan_other_namespaces(inside, &mut found);
        scan_mount_namespaces(inside, &jobs, &mut self.subtrees, &mut found)?;
        // Drop processes that exited before their namespaces could be read.
        let Namespaces { members, users, mounts, .. } = &mut found;
        members.retain(|member| {
            (member.users == 0 || users.iter().any(|known| known.inode == member.users))
                && (member.mounts == 0 || mounts.iter().any(|known| known.inode == member.mounts))
        });
        Ok(found)
    }

    fn scan_user_namespaces(
        &mut self,
        inside: &SandboxView,
        jobs: &JobNamespaces,
        found: &mut Namespaces,
    ) -> io::Result<()> {
        for processes in by_namespace(found, |member| member.users).into_values() {
            let Some((_, mut namespace)) = open_any(inside, &processes, "user") else { continue };
            let mut chain = Vec::new();
            loop {
                let inode = inode_of(&namespace)?;
                if Some(inode) == jobs.users || found.users.iter().any(|known| known.inode == inode) {
                    break;
                }
                let parent = helper_process::owner(namespace.as_fd(), true)?;
                let parent_inode = parent.as_ref().map(inode_of).transpose()?;
                chain.push((namespace, inode, own(parent_inode, jobs.users)));
                match parent {
                    Some(parent) => namespace = parent,
                    None => break,
                }
            }
            for (namespace, inode, parent) in chain.into_iter().rev() {
                let known = match self.users.get(&inode) {
                    Some(known) => known.clone(),
                    None => {
                        let UserMaps { users, groups, denies_setgroups } =
                            helper_process::user_maps(namespace.as_fd())?;
                        let owner = helper_process::owner_uid(namespace.as_fd())?;
                        let owner = found.user_in(parent, owner).unwrap_or(0);
                        UserNamespace { inode, parent, owner, user_map: users, group_map: groups, denies_setgroups }
                    }
                };
                // The maps are written once, but only some time after the namespace is created.
                if !known.user_map.is_empty() && !known.group_map.is_empty() {
                    self.users.insert(inode, known.clone());
                }
                found.users.push(known);
            }
        }
        Ok(())
    }
}

/// Groups processes by their nested namespace of one type, in PID order.
fn by_namespace(found: &Namespaces, namespace_of: impl Fn(&Member) -> u64) -> BTreeMap<u64, Vec<u32>> {
    let mut namespaces: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for member in found.members.iter().filter(|member| namespace_of(member) != 0) {
        namespaces.entry(namespace_of(member)).or_default().push(member.process);
    }
    namespaces
}

/// Opens the namespace through the first of these processes that still exists; a server's children may exit at any
/// time.
fn open_any(inside: &SandboxView, processes: &[u32], name: &str) -> Option<(u32, OwnedFd)> {
    processes.iter().find_map(|&process| Some((process, open(inside, process, name).ok()?)))
}

/// The PID namespaces from below the job's to a process's own.
fn chain(inside: &SandboxView, process: u32, jobs: Option<u64>) -> io::Result<Vec<u64>> {
    let mut namespace = open(inside, process, "pid")?;
    let mut chain = Vec::new();
    loop {
        let inode = inode_of(&namespace)?;
        if Some(inode) == jobs {
            break;
        }
        chain.push(inode);
        match helper_process::owner(namespace.as_fd(), true)? {
            Some(parent) => namespace = parent,
            None => break,
        }
    }
    chain.reverse();
    Ok(chain)
}

fn scan_other_namespaces(inside: &SandboxView, found: &mut Namespaces) {
    for (name, kind) in [("uts", libc::CLONE_NEWUTS), ("ipc", libc::CLONE_NEWIPC), ("net", libc::CLONE_NEWNET)] {
        let jobs = inode(inside, INIT, name);
        for member in &found.members {
            let inode = own(inode(inside, member.process, name), jobs);
            if inode == 0 || found.others.iter().any(|known| known.inode == inode) {
                continue;
            }
            let owner = open(inside, member.process, name).and_then(|file| helper_process::owner(file.as_fd(), false));
            let owner = owner.ok().flatten().and_then(|owner| inode_of(&owner).ok()).unwrap_or(0);
            let owner = if found.users.iter().any(|user| user.inode == owner) { owner } else { 0 };
            found.others.push(OtherNamespace { inode, kind, owner });
        }
    }
}

/// The mounts of the job itself.
fn jobs_mounts(init: Pid) -> io::Result<Vec<Line>> {
    mountinfo::read(init)
}

fn scan_mount_namespaces(
    inside: &SandboxView,
    jobs: &JobNamespaces,
    subtrees: &mut HashMap<u64, (MountNamespace, [MountWatch; 2])>,
    found: &mut Namespaces,
) -> io::Result<()> {
    let namespaces = by_namespace(found, |member| member.mounts);
    subtrees
        .retain(|inode, (_, watches)| namespaces.contains_key(inode) && !watches.iter().any(MountWatch::has_changed));
    for (inode, processes) in namespaces {
        if let Some((known, _)) = subtrees.get(&inode) {
            found.mounts.push(known.clone());
            continue;
        }
        let Some((process, namespace)) = open_any(inside, &processes, "mnt") else { continue };
        // Before the tables are read, so that no change is missed.
        let watches = MountWatch::new(inside, process, Some(inode)).zip(MountWatch::new(inside, INIT, jobs.mounts));
        let job = jobs_mounts(inside.init)?;
        let owner = helper_process::owner(namespace.as_fd(), false)?.as_ref().map(inode_of).transpose()?.unwrap_or(0);
        let owner = if found.users.iter().any(|user| user.inode == owner) { owner } else { 0 };
        let (text, root) = mounts::mountinfo(namespace.as_fd())?;
        let own = mountinfo::parse(&text);
        let mut mounts = mountinfo::plan(&job, &own);
        for mount in &mut mounts {
            mount.is_file = status_in(&root, &mount.place).is_ok_and(|status| status.file_type() != libc::S_IFDIR);
        }
        for mount in &mounts {
            if let MountOrigin::Own { device, .. } = &mount.shows {
                add_file_system(inside, process, *device, &own, &root, found);
            }
        }
        let described = MountNamespace { inode, owner, mounts };
        let names = names::find(process, &own, &job, inside.init)?;
        if let Some(watches) = watches.filter(|_| described.as_subtree().is_some() && names.is_empty()) {
            subtrees.insert(inode, (described.clone(), watches.into()));
        }
        found.mounts.push(described);
        found.names.extend(names);
    }
    found.names.sort_by_key(|name| name.process);
    Ok(())
}

fn status_in(root: &OwnedFd, place: &[u8]) -> io::Result<fd::Status> {
    let place = place.strip_prefix(b"/").unwrap_or(place);
    let place = CString::new(if place.is_empty() { b"." } else { place }).map_err(io::Error::other)?;
    fd::status_at(root.as_fd(), &place, true)
}

fn add_file_system(
    inside: &SandboxView,
    process: u32,
    device: (u32, u32),
    own: &[Line],
    root: &OwnedFd,
    found: &mut Namespaces,
) {
    let Some(line) = own.iter().find(|line| line.device == device) else { return };
    if found.file_systems.iter().any(|known| known.device == device) {
        return;
    }
    let member = |name| super::scan::own(inode(inside, process, name), inode(inside, INIT, name));
    let namespace = match line.kind.as_str() {
        "proc" => {
            // PID 1 of this /proc identifies its PID namespace.
            let mut whole = own.iter().filter(|line| line.device == device && line.root == b"/");
            let first = whole.find_map(|line| status_in(root, &mountinfo::join(&line.place, b"/1/ns/pid")).ok());
            let inode = first.map_or(0, |first| first.inode);
            let is_known = |member: &Member| member.levels.iter().any(|level| level.namespace == inode);
            if found.members.iter().any(is_known) { inode } else { 0 }
        }
        "mqueue" => member("ipc"),
        "sysfs" => member("net"),
        _ => 0,
    };
    found.file_systems.push(FileSystem {
        device,
        kind: line.kind.clone(),
        source: ByteBuf::from(line.source.clone()),
        options: ByteBuf::from(line.options.clone()),
        namespace,
    });
}

/// Reports nested mounts of file systems that can't be recreated, and names of such namespaces.
pub fn obstacles(found: &Namespaces) -> Vec<Blocker> {
    let mut reasons = Vec::from_iter(names::obstacles(found));
    for namespace in &found.mounts {
        let process = found.members.iter().find(|member| member.mounts == namespace.inode);
        let process = process.map_or(INIT, |member| member.process);
        for (mount, device) in own_mounts(namespace) {
            let Some(system) = found.file_systems.iter().find(|system| system.device == device) else { continue };
            if RECREATABLE.contains(&system.kind.as_str()) {
                continue;
            }
            let place = String::from_utf8_lossy(&mount.place);
            let device = String::from_utf8_lossy(&system.source).into_owned();
            let cause = Cause::PrivateMount { kind: system.kind.clone(), device };
            reasons.push(Blocker::new(process, format!("mount {place}"), cause));
        }
    }
    reasons
}

fn own_mounts(namespace: &MountNamespace) -> impl Iterator<Item = (&Mount, (u32, u32))> {
    namespace.mounts.iter().filter_map(|mount| match &mount.shows {
        MountOrigin::Own { device, .. } => Some((mount, *device)),
        _ => None,
    })
}

/// Translates paths from nested mount namespaces to the job's.
#[derive(Debug, Default)]
pub struct JobPaths {
    job: Option<Vec<Line>>,
    /// Tables of mounts by namespace.
    own: HashMap<u64, Vec<Line>>,
    /// The most recently queried process and its mount namespace; 0 is the job's.
    last: Option<(Pid, u64)>,
}

impl JobPaths {
    /// Translates a path of `process`; `None` if the file is visible only in that process's mount namespace.
    pub fn of(&mut self, init: Pid, process: Pid, path: &[u8]) -> Option<Vec<u8>> {
        let own = match self.last {
            Some((last, own)) if last == process => own,
            _ => {
                let inode = |pid: Pid| sys::proc::namespace(pid, "mnt").ok();
                let found = own(Some(inode(process)?), inode(init));
                self.last = Some((process, found));
                found
            }
        };
        if own == 0 {
            return Some(path.to_vec());
        }
        if self.job.is_none() {
            self.job = Some(jobs_mounts(init).ok()?);
        }
        if let std::collections::hash_map::Entry::Vacant(vacant) = self.own.entry(own) {
            let namespace = File::open(format!("/proc/{process}/ns/mnt")).ok()?;
            vacant.insert(mountinfo::parse(&mounts::mountinfo(namespace.as_fd()).ok()?.0));
        }
        mountinfo::translate_path(self.own.get(&own)?, self.job.as_ref()?, path)
    }
}

/// The tmpfs and ramfs file systems that exist only in nested namespaces.
pub fn in_memory(found: &Namespaces) -> impl Iterator<Item = &FileSystem> {
    found.file_systems.iter().filter(|system| is_in_memory(system))
}

/// Whether a file system's contents are migrated.
pub(crate) fn is_in_memory(system: &FileSystem) -> bool {
    IN_MEMORY.contains(&system.kind.as_str())
}

/// The device numbers of the [`in_memory`] file systems.
pub fn memory_devices(found: &Namespaces) -> HashSet<u64> {
    in_memory(found).map(|system| libc::makedev(system.device.0, system.device.1)).collect()
}

pub(crate) fn os(path: &[u8]) -> &OsStr {
    OsStr::from_bytes(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_disk_mount_is_reported() {
        let system = |number, kind: &str| FileSystem {
            device: (0, number),
            kind: kind.into(),
            source: ByteBuf::from("/dev/sdb1"),
            options: ByteBuf::new(),
            namespace: 0,
        };
        let mount = |place: &str, number| Mount {
            place: ByteBuf::from(place),
            shows: MountOrigin::Own { device: (0, number), root: ByteBuf::from("/") },
            attributes: mounts::Attributes::empty(),
            sharing: checkpoint_model::image::namespaces::Sharing::default(),
            is_file: false,
        };
        let mounts = vec![mount("/", 1), mount("/data", 2)];
        let found = Namespaces {
            members: vec![Member { process: 7, mounts: 9, ..Member::default() }],
            mounts: vec![MountNamespace { inode: 9, owner: 0, mounts }],
            file_systems: vec![system(1, "tmpfs"), system(2, "ext4")],
            ..Namespaces::default()
        };
        let reasons: Vec<String> = obstacles(&found).iter().map(ToString::to_string).collect();
        assert_eq!(reasons.len(), 1, "{reasons:?}");
        for part in ["process 7", "/data", "ext4", "/dev/sdb1"] {
            assert!(reasons[0].contains(part), "{reasons:?}");
        }
    }
}
