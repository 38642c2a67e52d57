//! Mount, PID and user namespaces that the job's programs created, as sandboxes, container runtimes and browsers do.
//!
//! A process can't change its PIDs, and its mapped files are resolved through its mounts. So unlike other
//! namespaces, these are created during pre-copy, and every memory layout describes them.
//!
//! All other code uses PIDs of the job's namespace; [`Member`] has the PIDs that programs see.
//!
//! The owner of a PID namespace isn't preserved. After a migration it is the job's user namespace, because only its
//! processes can choose PIDs in the job's namespace.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::namespaces::mounts::Attributes;

pub use sys::mountinfo::Sharing;

/// A job's nested namespaces and their processes. A namespace is identified by its inode on the source; 0 is the job's
/// own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces {
    /// The processes that are in at least one nested namespace.
    pub members: Vec<Member>,
    /// User namespaces, parents before their children.
    pub users: Vec<UserNamespace>,
    /// The UTS, IPC and network namespaces of these processes. Their state is restored from the image.
    pub others: Vec<OtherNamespace>,
    /// Mount namespaces.
    pub mounts: Vec<MountNamespace>,
    /// File systems that are mounted only in nested namespaces.
    pub file_systems: Vec<FileSystem>,
    /// Namespace files that are mounted only in nested namespaces, in the order of their processes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<NamespaceName>,
}

/// A bind mount of a file of `/proc/PID/ns`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceName {
    /// A member of the mount namespace that has it.
    pub process: u32,
    /// Its mount point.
    pub place: ByteBuf,
    /// The file's name, such as `net`.
    pub kind: String,
    /// The named namespace.
    pub inode: u64,
}

/// A process in nested namespaces, which may have exited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its PID in the job.
    pub process: u32,
    /// The nested PID namespaces that it is in, outermost first, with its PID in each.
    pub levels: Vec<Level>,
    /// The PID namespace of its children, when that isn't its own; 0 for a new one.
    pub children: Option<u64>,
    /// The job's ID of its process group, if that group isn't visible in its PID namespace.
    pub outer_group: Option<u32>,
    /// Its mount namespace.
    pub mounts: u64,
    /// Its user namespace.
    pub users: u64,
}

/// A PID namespace that a process is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Level {
    /// The namespace.
    pub namespace: u64,
    /// The process's PID in it.
    pub number: u32,
}

/// A user namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNamespace {
    /// Its inode.
    pub inode: u64,
    /// Its parent namespace.
    pub parent: u64,
    /// The owner's UID in the parent namespace.
    pub owner: u32,
    /// `uid_map`.
    pub user_map: String,
    /// `gid_map`.
    pub group_map: String,
    /// setgroups(2) is denied in it.
    pub denies_setgroups: bool,
}

/// A UTS, IPC or network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherNamespace {
    /// Its inode.
    pub inode: u64,
    /// `CLONE_NEW*`.
    pub kind: i32,
    /// The user namespace that owns it.
    pub owner: u64,
}

/// A mount namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountNamespace {
    /// Its inode.
    pub inode: u64,
    /// The user namespace that owns it.
    pub owner: u64,
    /// Its mounts in an order in which they can be created, starting with the root.
    pub mounts: Vec<Mount>,
}

/// A mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Its mount point, relative to the root of the namespace.
    pub place: ByteBuf,
    /// The tree that is mounted.
    pub shows: MountOrigin,
    /// Its attributes.
    pub attributes: Attributes,
    /// Its propagation type.
    pub sharing: Sharing,
    /// It isn't a directory.
    pub is_file: bool,
}

/// The tree that a [`Mount`] makes visible.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountOrigin {
    /// A submount that an enclosing recursive bind already includes; only its attributes differ.
    SameAsAround,
    /// A bind mount of a path in the job's mount namespace.
    Job {
        /// The path.
        path: ByteBuf,
        /// The bind is recursive.
        with_all_below: bool,
        /// The submounts to remove from a recursive bind, as mount points in the nested namespace.
        without: Vec<ByteBuf>,
        /// The attributes that were added to the mount and all its submounts.
        added: Attributes,
    },
    /// One of [`Namespaces::file_systems`].
    Own {
        /// Its device.
        device: (u32, u32),
        /// The path in it.
        root: ByteBuf,
    },
}

/// A file system that needs no device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystem {
    /// `(major, minor)` at the source.
    pub device: (u32, u32),
    /// Its type, as passed to mount(2).
    pub kind: String,
    /// The `source` argument of mount(2).
    pub source: ByteBuf,
    /// Its options.
    pub options: ByteBuf,
    /// The namespace that it displays: a PID namespace for proc, an IPC namespace for mqueue, a network namespace for
    /// sysfs.
    pub namespace: u64,
}

impl Namespaces {
    /// Whether no process is in a nested namespace.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// The entry for a process, if it is in a nested namespace.
    #[must_use]
    pub fn member(&self, process: u32) -> Option<&Member> {
        self.members.iter().find(|member| member.process == process)
    }

    /// Translates a job PID into the PID namespace of `observer`; `None` if the process isn't visible there.
    #[must_use]
    pub fn number_for(&self, observer: u32, process: u32) -> Option<u32> {
        let Some(Level { namespace, .. }) = self.member(observer).and_then(|member| member.levels.last()) else {
            return Some(process);
        };
        let levels = &self.member(process)?.levels;
        levels.iter().find(|level| level.namespace == *namespace).map(|level| level.number)
    }
}

impl MountNamespace {
    /// The job's directory that is its root, and the mounts that it lacks, if it has no mounts of its own. The namespace of
    /// a container is such a subtree.
    pub fn as_subtree(&self) -> Option<(&[u8], &[ByteBuf])> {
        let [Mount { shows: MountOrigin::Job { path, with_all_below: true, without, .. }, .. }] = &self.mounts[..]
        else {
            return None;
        };
        Some((path, without))
    }
}

impl Member {
    /// Its PID namespace.
    #[must_use]
    pub fn processes(&self) -> u64 {
        self.levels.last().map_or(0, |level| level.namespace)
    }
}

impl UserNamespace {
    /// Translates a parent namespace's ID through a `uid_map` or `gid_map`.
    fn inner(map: &str, outer: u32) -> Option<u32> {
        map.lines().find_map(|line| {
            let mut numbers = line.split_whitespace().map(str::parse::<u32>);
            let (first, from, count) = (numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?);
            let at = outer.checked_sub(from).filter(|at| *at < count)?;
            first.checked_add(at)
        })
    }
}

impl Namespaces {
    /// Translates a UID of the job into a nested user namespace; `None` if it is unmapped there.
    #[must_use]
    pub fn user_in(&self, namespace: u64, user: u32) -> Option<u32> {
        self.translate(namespace, user, |namespace| &namespace.user_map)
    }

    /// Like [`Namespaces::user_in`], for a GID.
    #[must_use]
    pub fn group_in(&self, namespace: u64, group: u32) -> Option<u32> {
        self.translate(namespace, group, |namespace| &namespace.group_map)
    }

    fn translate(&self, namespace: u64, number: u32, map: fn(&UserNamespace) -> &String) -> Option<u32> {
        if namespace == 0 {
            return Some(number);
        }
        let namespace = self.users.iter().find(|known| known.inode == namespace)?;
        // Parents precede their children, so the recursion terminates.
        if namespace.parent == namespace.inode {
            return None;
        }
        UserNamespace::inner(map(namespace), self.translate(namespace.parent, number, map)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(process: u32, levels: &[(u64, u32)]) -> Member {
        let levels = levels.iter().map(|&(namespace, number)| Level { namespace, number }).collect();
        Member { process, levels, ..Member::default() }
    }

    #[test]
    fn pids_are_translated_into_the_observers_namespace() {
        let members = vec![member(5, &[(70, 1)]), member(6, &[(70, 2)]), member(9, &[(70, 3), (71, 1)])];
        let namespaces = Namespaces { members, ..Namespaces::default() };
        let seen = [(2, 9), (5, 6), (6, 9), (9, 9), (9, 5), (5, 2)];
        let numbers = seen.map(|(observer, process)| namespaces.number_for(observer, process));
        assert_eq!(numbers, [Some(9), Some(2), Some(3), Some(1), None, None]);
    }

    #[test]
    fn users_are_translated_through_all_namespaces() {
        let user = |inode, parent, map: &str| UserNamespace {
            inode,
            parent,
            user_map: map.into(),
            ..UserNamespace::default()
        };
        let users = vec![user(1, 0, "0 1000 1\n1 100000 65536"), user(2, 1, "1000 0 1")];
        let namespaces = Namespaces { users, ..Namespaces::default() };
        let found = [(0, 7), (1, 1000), (1, 100_001), (1, 0), (2, 1000), (2, 100_000)]
            .map(|(namespace, user)| namespaces.user_in(namespace, user));
        assert_eq!(found, [Some(7), Some(0), Some(2), None, Some(1000), None]);
    }
}
