//! UTS, IPC and cgroup namespaces that the job's programs created, and network namespaces with only a loopback
//! interface.
//!
//! On the target, the first member of each namespace creates it and the others join it. The namespaces of processes
//! that are also in [nested](checkpoint_model::image::namespaces) namespaces exist earlier, because a nested user namespace may
//! own them.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use checkpoint_descriptors::job::Job;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::{NamespaceContent, OwnNamespace, ProcessState, TreeImage};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::enter::{KINDS, enter_kinds};
use checkpoint_sandbox::namespaces::network;
use checkpoint_sandbox::namespaces::restore::{CreatedNamespaces, mount_names};
use checkpoint_sandbox::namespaces::settings::{self, Settings};
use checkpoint_sandbox::sysv;
use checkpoint_sandbox::view::SandboxView;
use sys::inject::SyscallBatch;
use sys::memory::vm;
use sys::net::netlink::Netlink;
use sys::proc::namespace;
use sys::{Pid, libc};

use crate::process::stubs::Stubs;

/// The inodes of a process's namespaces, in the order of [`KINDS`].
pub(crate) type Inodes = [u64; KINDS.len()];

pub(crate) fn inodes(pid: Pid) -> io::Result<Inodes> {
    let mut inodes = Inodes::default();
    for (inode, (name, _)) in inodes.iter_mut().zip(KINDS) {
        *inode = namespace(pid, name)?;
    }
    Ok(inodes)
}

/// The namespaces that were found in the processes of a frozen job.
pub(crate) struct DumpedNamespaces {
    /// The job's own namespaces.
    jobs: Inodes,
    settings: Arc<Settings>,
    pub all: Vec<OwnNamespace>,
}

impl DumpedNamespaces {
    /// Creates an empty list for the job with this init.
    pub fn new(init: Pid, settings: Arc<Settings>) -> io::Result<DumpedNamespaces> {
        Ok(DumpedNamespaces { jobs: inodes(init)?, settings, all: Vec::new() })
    }
}

/// The namespace types that a single thread can leave. The restore puts all threads into their process's namespaces.
const PER_THREAD: [&str; 5] = ["net", "mnt", "uts", "ipc", "cgroup"];

/// The [`PER_THREAD`] namespaces of a process's main thread.
#[derive(PartialEq, Eq)]
pub(crate) struct ThreadNamespaces([Option<u64>; PER_THREAD.len()]);

impl ThreadNamespaces {
    pub fn of(first: Pid) -> ThreadNamespaces {
        ThreadNamespaces(PER_THREAD.map(|name| namespace(first, name).ok()))
    }

    /// Reports a thread that is in a different namespace. A thread that has exited is no obstacle.
    pub fn obstacle(&self, thread: Pid) -> Option<Cause> {
        let differs = |(name, first): &(&str, Option<u64>)| {
            first.is_some_and(|first| namespace(thread, name).is_ok_and(|own| own != first))
        };
        let (name, _) = PER_THREAD.into_iter().zip(self.0).find(differs)?;
        Some(Cause::ThreadNamespace { kind: name })
    }
}

/// Why a process's namespace can't be recreated, if it can't. `name` is one of [`KINDS`].
pub(crate) fn obstacle(inside: &SandboxView, process: u32, name: &str) -> Option<Cause> {
    let pid = inside.pids.outside(process).ok()?;
    if namespace(pid, name).ok()? == namespace(inside.init, name).ok()? {
        return None;
    }
    match name {
        "net" => network::find(pid, &["lo"]).ok()?.into_iter().next(),
        "ipc" => {
            let is_segment = |mapping: &vm::Mapping| mapping.shared && mapping.name.starts_with(b"/SYSV");
            let attached = vm::maps(pid).ok()?.iter().any(is_segment);
            attached.then_some(Cause::SegmentInOwnNamespace)
        }
        _ => None,
    }
}

/// Dumps the namespaces of a frozen process that differ from the job's into `found`, and returns their indexes.
pub(crate) fn dump(pid: Pid, own: Inodes, found: &mut DumpedNamespaces) -> Result<Vec<u32>> {
    let mut indexes = Vec::new();
    let DumpedNamespaces { jobs, settings, all: known } = found;
    for (((_, kind), inode), jobs) in KINDS.into_iter().zip(own).zip(jobs) {
        if inode == *jobs {
            continue;
        }
        let index = match known.iter().position(|known| known.inode == inode) {
            Some(index) => index,
            None => {
                let sysctls = settings.of_nested(pid, kind, inode);
                let sysctls = sysctls.map_err(|error| Error::system("reading the sysctls of a namespace", error))?;
                known.push(OwnNamespace { inode, kind, content: content(pid, kind)?, sysctls });
                known.len() - 1
            }
        };
        indexes.push(u32::try_from(index).unwrap_or(u32::MAX));
    }
    Ok(indexes)
}

fn content(pid: Pid, kind: i32) -> Result<NamespaceContent> {
    let failed = |error| Error::system("reading a namespace", error);
    Ok(match kind {
        libc::CLONE_NEWUTS => NamespaceContent::Host(enter_kinds(pid, kind, settings::names).map_err(failed)?),
        libc::CLONE_NEWIPC => {
            let job = Job { init: pid, processes: &[] };
            NamespaceContent::Ipc(sysv::dump(pid)?, checkpoint_descriptors::named_queues(&job).map_err(failed)?)
        }
        libc::CLONE_NEWNET => {
            let read = || {
                let mut netlink = Netlink::open()?;
                Ok((netlink.links()?, netlink.entries()?))
            };
            let (links, entries) = enter_kinds(pid, kind, read).map_err(failed)?;
            NamespaceContent::Network { is_up: links.iter().any(|link| link.up), entries }
        }
        _ => NamespaceContent::Nothing,
    })
}

/// Puts the stubs into their namespaces, and returns a descriptor of each, by its inode at the source.
pub(crate) fn restore(
    stubs: &mut Stubs,
    image: &TreeImage,
    nested: &CreatedNamespaces,
) -> Result<HashMap<u64, OwnedFd>> {
    let mut made = HashMap::new();
    for (index, namespace) in (0u32..).zip(&image.namespaces) {
        let mut members = image.processes.iter().filter_map(|process| match &process.state {
            ProcessState::Alive(live) if live.namespaces.contains(&index) => Some(process.process),
            _ => None,
        });
        let Some(first) = members.next() else { continue };
        if let Some(existing) = nested.other(namespace.inode) {
            stubs.join(first, existing, namespace.kind, "joining a namespace")?;
        } else {
            let mut batch = SyscallBatch::new();
            batch.require(libc::SYS_unshare, &[namespace.kind.into()]);
            stubs.get(first)?.run(&batch, "creating a namespace")?;
        }
        let pid = stubs.get(first)?.pid;
        settings::restore_nested(pid, namespace.kind, &namespace.sysctls)?;
        fill(pid, &namespace.content)?;
        let failed = |error| Error::process(first, "joining a namespace", error);
        let name = KINDS.iter().find(|(_, kind)| *kind == namespace.kind).map(|(name, _)| name);
        let name = name.ok_or_else(|| Error::Image("it has a namespace of an unknown type".into()))?;
        let file = OwnedFd::from(File::open(format!("/proc/{pid}/ns/{name}")).map_err(failed)?);
        for member in members {
            stubs.join(member, file.as_fd(), namespace.kind, "joining a namespace")?;
        }
        made.insert(namespace.inode, file);
    }
    mount_names(&image.layout.namespaces, nested, &made, stubs.inside.init)
        .map_err(|error| Error::system("mounting the name of a namespace", error))?;
    Ok(made)
}

fn fill(pid: Pid, content: &NamespaceContent) -> Result<()> {
    match content {
        NamespaceContent::Nothing | NamespaceContent::Network { is_up: false, .. } => Ok(()),
        NamespaceContent::Host(names) => settings::restore(pid, Some(names), &[]).map(drop),
        NamespaceContent::Ipc(system_v, queues) => {
            sysv::restore(pid, system_v)?;
            let made = checkpoint_descriptors::make_queues(queues, pid);
            made.map(drop).map_err(|error| Error::system("creating the message queues of a namespace", error))
        }
        NamespaceContent::Network { is_up: true, entries } => {
            let set_up = || {
                let mut netlink = Netlink::open()?;
                let loopback = netlink.link("lo")?.index;
                netlink.set_up(loopback, None, None)
            };
            enter_kinds(pid, libc::CLONE_NEWNET, set_up)
                .map_err(|error| Error::system("setting up a nested network namespace", error))?;
            settings::restore_network(pid, entries)
        }
    }
}
