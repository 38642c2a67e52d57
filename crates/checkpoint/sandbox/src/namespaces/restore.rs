//! Recreates nested namespaces and their mounts. `stubs` moves processes into them.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use checkpoint_model::image::namespaces::{FileSystem, Mount, MountNamespace, MountOrigin, Namespaces, UserNamespace};
use sys::namespaces::helper_process::{self, UserMaps};
use sys::namespaces::mounts::{self, Propagation};
use sys::{Pid, fd, libc};

use super::mount_tree::{self, root};
use super::names::is_recreated;
use super::scan::{is_in_memory, os};
use crate::enter::enter_namespace;

/// The namespaces and file systems created on the target, by their inodes and devices on the source.
#[derive(Debug, Default)]
pub struct CreatedNamespaces {
    users: HashMap<u64, OwnedFd>,
    /// The maps that they have so far.
    user_maps: HashMap<u64, UserMaps>,
    others: HashMap<u64, OwnedFd>,
    mounts: HashMap<u64, CreatedMounts>,
    /// A helper mount namespace that holds one mount of each created file system, without submounts.
    store: Option<OwnedFd>,
    systems: HashMap<(u32, u32), OwnedFd>,
    /// The number of mount namespaces created so far.
    count: u32,
}

#[derive(Debug)]
struct CreatedMounts {
    of: MountNamespace,
    file: OwnedFd,
    /// A serial number, which changes when the namespace is recreated.
    number: u32,
}

/// A mount namespace to join.
#[derive(Debug, Clone, Copy)]
pub struct Mounts<'a> {
    /// The namespace.
    pub file: BorrowedFd<'a>,
    /// A serial number that distinguishes it from other namespaces, including earlier versions of itself.
    pub number: u32,
}

fn during(what: String) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

impl CreatedNamespaces {
    /// Creates new namespaces, and recreates mount namespaces whose mounts have changed. `processes` opens an existing
    /// PID namespace by its inode.
    pub fn make(
        &mut self,
        wanted: &Namespaces,
        init: Pid,
        processes: &dyn Fn(u64) -> Option<OwnedFd>,
    ) -> io::Result<()> {
        for user in &wanted.users {
            self.make_users(user, wanted).map_err(during("creating a user namespace".into()))?;
        }
        for other in &wanted.others {
            if !self.others.contains_key(&other.inode) {
                let made =
                    helper_process::make_namespace(other.kind, self.users.get(&other.owner).map(AsFd::as_fd), None);
                self.others.insert(other.inode, made.map_err(during("creating a namespace".into()))?);
            }
        }
        for system in &wanted.file_systems {
            if !self.systems.contains_key(&system.device) {
                let made = self.make_system(system, init, processes);
                let made = made.map_err(during(format!("creating a {} file system", system.kind)))?;
                self.systems.insert(system.device, made);
            }
        }
        for namespace in &wanted.mounts {
            if self.mounts.get(&namespace.inode).is_none_or(|made| made.of != *namespace) {
                self.make_mounts(namespace, init)?;
            }
        }
        Ok(())
    }

    /// A program writes the maps some time after it has created the namespace, or never.
    fn make_users(&mut self, user: &UserNamespace, wanted: &Namespaces) -> io::Result<()> {
        if !self.users.contains_key(&user.inode) {
            // The creator's GID isn't recorded, but it has to be mapped in the parent namespace.
            let parent = wanted.users.iter().find(|other| other.inode == user.parent);
            let group = parent.and_then(|parent| parent.group_map.split_whitespace().next()?.parse().ok());
            let made = helper_process::make_user_namespace(self.users(user.parent), (user.owner, group.unwrap_or(0)))?;
            self.users.insert(user.inode, made);
        }
        let maps = UserMaps {
            users: user.user_map.clone(),
            groups: user.group_map.clone(),
            denies_setgroups: user.denies_setgroups,
        };
        let before = self.user_maps.insert(user.inode, maps.clone()).unwrap_or_default();
        let new = |map: String, before: &str| if before.is_empty() { map } else { String::new() };
        let added = UserMaps {
            users: new(maps.users, &before.users),
            groups: new(maps.groups, &before.groups),
            denies_setgroups: maps.denies_setgroups && !before.denies_setgroups,
        };
        if added == UserMaps::default() {
            return Ok(());
        }
        helper_process::add_user_maps(self.users[&user.inode].as_fd(), self.users(user.parent), &added)
    }

    fn make_mounts(&mut self, namespace: &MountNamespace, init: Pid) -> io::Result<()> {
        let jobs = File::open(format!("/proc/{init}/ns/mnt"))?;
        let owner = self.users.get(&namespace.owner).map(AsFd::as_fd);
        let file = helper_process::make_namespace(libc::CLONE_NEWNS, owner, Some(jobs.as_fd()))
            .map_err(during("creating a mount namespace".into()))?;
        let own = namespace.mounts.iter().map(|mount| self.copy_of(mount)).collect::<io::Result<_>>()?;
        mount_tree::build(file.as_fd(), &namespace.mounts, own)?;
        self.count += 1;
        let made = CreatedMounts { of: namespace.clone(), file, number: self.count };
        self.mounts.insert(namespace.inode, made);
        Ok(())
    }

    /// Clones a detached mount from one of the created file systems.
    fn copy_of(&self, mount: &Mount) -> io::Result<Option<OwnedFd>> {
        let MountOrigin::Own { device, root } = &mount.shows else { return Ok(None) };
        let (Some(system), Some(store)) = (self.systems.get(device), &self.store) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a mount refers to an unknown file system"));
        };
        let path = root.strip_prefix(b"/").unwrap_or(root);
        enter_namespace(store.as_fd(), libc::CLONE_NEWNS, || {
            mount_tree::create_mount_point(system.as_fd(), path, mount.is_file)?;
            mounts::copy(system.as_fd(), path, false)
        })
        .map(Some)
        .map_err(during(format!("mounting {}", String::from_utf8_lossy(&mount.place))))
    }

    fn make_system(
        &mut self,
        system: &FileSystem,
        init: Pid,
        processes: &dyn Fn(u64) -> Option<OwnedFd>,
    ) -> io::Result<OwnedFd> {
        // A read-only tmpfs is mounted writable until its files are restored.
        let options: Vec<&[u8]> =
            system.options.split(|byte| *byte == b',').filter(|option| *option != b"ro").collect();
        let options = if is_in_memory(system) { options.join(&b',') } else { system.options.to_vec() };
        let make = || mounts::make(&system.kind, &system.source, &options);
        let made = match system.kind.as_str() {
            "proc" => {
                let namespace = match system.namespace {
                    0 => File::open(format!("/proc/{init}/ns/pid"))?.into(),
                    inode => processes(inode).ok_or_else(|| io::Error::other("its PID namespace has no process"))?,
                };
                helper_process::run_in_pid_namespace(namespace.as_fd(), make)
            }
            "sysfs" | "mqueue" => {
                let (name, kind) =
                    if system.kind == "sysfs" { ("net", libc::CLONE_NEWNET) } else { ("ipc", libc::CLONE_NEWIPC) };
                let jobs = File::open(format!("/proc/{init}/ns/{name}"))?;
                let namespace = self.others.get(&system.namespace).map_or(jobs.as_fd(), AsFd::as_fd);
                enter_namespace(namespace, kind, make)
            }
            _ => make(),
        }?;
        if self.store.is_none() {
            let store = helper_process::make_namespace(libc::CLONE_NEWNS, None, None)?;
            enter_namespace(store.as_fd(), libc::CLONE_NEWNS, || {
                mounts::set_propagation(root()?.as_fd(), Propagation::Private, true)
            })?;
            self.store = Some(store);
        }
        if let Some(store) = &self.store {
            enter_namespace(store.as_fd(), libc::CLONE_NEWNS, || mounts::attach(made.as_fd(), root()?.as_fd(), b""))?;
        }
        Ok(made)
    }

    /// A created mount namespace, by its inode on the source.
    pub fn mounts(&self, inode: u64) -> Option<Mounts<'_>> {
        self.mounts.get(&inode).map(|made| Mounts { file: made.file.as_fd(), number: made.number })
    }

    /// A created user namespace, by its inode on the source.
    pub fn users(&self, inode: u64) -> Option<BorrowedFd<'_>> {
        self.users.get(&inode).map(AsFd::as_fd)
    }

    /// A created UTS, IPC or network namespace, by its inode on the source.
    pub fn other(&self, inode: u64) -> Option<BorrowedFd<'_>> {
        self.others.get(&inode).map(AsFd::as_fd)
    }

    /// The root of a created file system, without submounts.
    pub fn system(&self, device: (u32, u32)) -> Option<BorrowedFd<'_>> {
        self.systems.get(&device).map(AsFd::as_fd)
    }
}

/// Mounts the names of namespaces. `files` are the UTS, IPC and network namespaces, by their inode on the source.
pub fn mount_names(
    found: &Namespaces,
    created: &CreatedNamespaces,
    files: &HashMap<u64, OwnedFd>,
    init: Pid,
) -> io::Result<()> {
    for name in found.names.iter().filter(|name| is_recreated(name, found)) {
        let Some(mounts) = found.member(name.process).and_then(|member| created.mounts(member.mounts)) else {
            continue;
        };
        let namespace = match name.inode {
            0 => File::open(format!("/proc/{init}/ns/{}", name.kind))?.into(),
            inode => files.get(&inode).ok_or(io::ErrorKind::NotFound)?.try_clone()?,
        };
        let mount = mounts::copy(namespace.as_fd(), b"", false)?;
        let place = name.place.strip_prefix(b"/").unwrap_or(&name.place);
        enter_namespace(mounts.file, libc::CLONE_NEWNS, || {
            let root = root()?;
            mount_tree::create_mount_point(root.as_fd(), place, true)?;
            let point = fd::open_at(Some(root.as_fd()), os(place), libc::O_PATH | libc::O_NOFOLLOW, 0)?;
            // The name may have propagated from another mount namespace.
            if fd::file_system(point.as_fd())? == libc::NSFS_MAGIC {
                return Ok(());
            }
            mounts::attach(mount.as_fd(), point.as_fd(), b"")
        })?;
    }
    Ok(())
}
