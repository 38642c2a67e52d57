//! Namespaces of mounts, process numbers and users that programs of the job have made for themselves: sandboxes, containers, browsers.
//!
//! A process can't change its numbers, and what it maps is found through its mounts. So these namespaces, other than those in
//! [`crate::namespaces::unshared`], are made while the job runs at the source: each layout of the memory tells of them.
//!
//! | module | what |
//! | --- | --- |
//! | `table` | a table of mounts, and how to make one from another |
//! | `look` | what there is at the source, and what can't move |
//! | `make` | the namespaces made anew |
//! | `tree` | the mounts of one |
//! | `paths` | the paths of the job that they depend on |
//! | `files` | file systems in memory that only they have |
//!
//! Process numbers are the job's everywhere else; [`Member`] has those that programs see.
//!
//! Left out: who owns a PID namespace. It is the job's user namespace afterwards, because only processes there can choose the numbers that
//! others have in the job.

pub(crate) mod files;
mod mount_tree;
pub(crate) mod mountinfo;
pub(crate) mod paths;
pub(crate) mod restore;
pub(crate) mod scan;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::mounts::Attributes;

/// Such namespaces, and who is in them. A namespace is named by its inode at the source; 0 is the job's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces {
    /// Processes that are in any of them.
    pub members: Vec<Member>,
    /// User namespaces, parents before their children.
    pub users: Vec<UserNamespace>,
    /// UTS, IPC and network namespaces, which are filled later.
    pub others: Vec<OtherNamespace>,
    /// Mount namespaces.
    pub mounts: Vec<MountNamespace>,
    /// File systems that the job hasn't mounted elsewhere.
    pub file_systems: Vec<FileSystem>,
}

/// A process, ended or not, in such namespaces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its number in the job.
    pub process: u32,
    /// The PID namespaces below the job's that it is in, outermost first, each with its number there.
    pub levels: Vec<Level>,
    /// The PID namespace of its children, when that isn't its own; 0 for a new one.
    pub children: Option<u64>,
    /// Its process group as the job numbers it, when the group can't be seen from its PID namespace.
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
    /// The process's number.
    pub number: u32,
}

/// A user namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNamespace {
    /// Its inode.
    pub inode: u64,
    /// The one that it was made in.
    pub parent: u64,
    /// The user whose it is, as the parent numbers him.
    pub owner: u32,
    /// `uid_map`.
    pub user_map: String,
    /// `gid_map`.
    pub group_map: String,
    /// Nobody in it may change his groups.
    pub denies_setgroups: bool,
}

/// A namespace of another kind.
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
    /// Its mounts in the order in which they can be made, the root's first.
    pub mounts: Vec<Mount>,
}

/// A mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Where it is, from the root of the namespace.
    pub place: ByteBuf,
    /// What it shows.
    pub shows: Shown,
    /// Its attributes.
    pub attributes: Attributes,
    /// How it shares what is mounted below it.
    pub sharing: Sharing,
    /// It isn't a directory.
    pub is_file: bool,
}

/// What a mount shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shown {
    /// What has come along with the mount around it; only the attributes differ.
    SameAsAround,
    /// What the job has at a path.
    Job {
        /// The path.
        path: ByteBuf,
        /// With what is mounted below it.
        with_all_below: bool,
        /// Of that, what isn't there: places in this namespace.
        without: Vec<ByteBuf>,
        /// Attributes that it has got, and all below it.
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

/// The propagation of a mount: numbers of peer groups at the source, 0 for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sharing {
    /// The group that it is in.
    pub shared: u32,
    /// The group that it receives from.
    pub master: u32,
    /// It can't be bound.
    pub unbindable: bool,
}

/// A file system that needs no device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystem {
    /// `(major, minor)` at the source.
    pub device: (u32, u32),
    /// Its kind, as mount(2) knows it.
    pub kind: String,
    /// What it was said to be mounted from.
    pub source: ByteBuf,
    /// Its options.
    pub options: ByteBuf,
    /// The namespace that it shows, for those that show one: of processes (proc), of IPC (mqueue), or a network (sysfs).
    pub namespace: u64,
}

impl Namespaces {
    /// Whether there are any.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// What is said of a process.
    #[must_use]
    pub fn member(&self, process: u32) -> Option<&Member> {
        self.members.iter().find(|member| member.process == process)
    }

    /// The number that a process, thread or group of the job has for another process; `None` when that one can't see it.
    #[must_use]
    pub fn number_for(&self, observer: u32, process: u32) -> Option<u32> {
        let Some(Level { namespace, .. }) = self.member(observer).and_then(|member| member.levels.last()) else {
            return Some(process);
        };
        let levels = &self.member(process)?.levels;
        levels.iter().find(|level| level.namespace == *namespace).map(|level| level.number)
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
    /// What this namespace calls a user, or with its other map a group, of its parent's.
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
    /// What a user namespace calls a user of the job's; `None` when it has no number for him.
    #[must_use]
    pub fn user_in(&self, namespace: u64, user: u32) -> Option<u32> {
        self.translate(namespace, user, |namespace| &namespace.user_map)
    }

    /// The same for a group.
    #[must_use]
    pub fn group_in(&self, namespace: u64, group: u32) -> Option<u32> {
        self.translate(namespace, group, |namespace| &namespace.group_map)
    }

    fn translate(&self, namespace: u64, number: u32, map: fn(&UserNamespace) -> &String) -> Option<u32> {
        if namespace == 0 {
            return Some(number);
        }
        let namespace = self.users.iter().find(|known| known.inode == namespace)?;
        // Parents come before their children, so this ends.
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
    fn each_sees_the_numbers_of_its_namespace() {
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
