//! Who may use a file: its owner, mode and ACL, those of the directories above it, and the names behind the IDs.

use std::collections::BTreeSet;
use std::{fmt, io};

use nix::unistd::{Group, User};
use rustix::fs::{AtFlags, OFlags, StatxAttributes, StatxFlags};
use serde::{Deserialize, Serialize};

use super::metadata::Handle;
use super::status::{FileKind, Status};
use super::tree::{DirHandle, join, proc_path};
use crate::error::is_gone;

const SEARCH: u32 = 1;
/// The ID of `nobody`, whose group has other names in other distributions.
const OVERFLOW_ID: u32 = 65_534;

/// A user or a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Account {
    /// A UID.
    User(u32),
    /// A GID.
    Group(u32),
}

impl Account {
    /// Whether it means the same on every machine.
    pub(crate) fn is_universal(self) -> bool {
        let (Account::User(id) | Account::Group(id)) = self;
        id == 0 || id == OVERFLOW_ID
    }

    /// Its name on this machine. It blocks on the name service.
    pub(crate) fn name(self) -> io::Result<Option<String>> {
        Ok(match self {
            Account::User(uid) => User::from_uid(uid.into())?.map(|user| user.name),
            Account::Group(gid) => Group::from_gid(gid.into())?.map(|group| group.name),
        })
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Account::User(uid) => write!(f, "UID {uid}"),
            Account::Group(gid) => write!(f, "GID {gid}"),
        }
    }
}

/// The protection of one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its mode. With an ACL, the bits of the group are the mask.
    pub mode: u32,
    /// The permissions of its group and of the named users and groups, if it has an ACL.
    pub acl: Vec<(Account, u32)>,
    /// Whether fscrypt encrypts it, or for a directory the files that are created in it.
    pub(crate) is_encrypted: bool,
}

/// A process that isn't root. Without a UID, it is none of the users that the permissions name.
struct Visitor<'a> {
    uid: Option<u32>,
    groups: &'a [u32],
}

impl Permissions {
    /// Those of a file whose ACL, if it has one, grants no more than it grants to all users.
    pub(crate) fn of_mode(status: &Status) -> Permissions {
        Permissions { uid: status.uid, gid: status.gid, mode: status.mode, acl: Vec::new(), is_encrypted: false }
    }

    /// Whether the group or an entry of an ACL may have permissions that other users lack.
    pub(crate) fn favors_a_group(&self) -> bool {
        (self.mode >> 3) & !self.mode & 7 != 0
    }

    /// Reads them; `None` for a symbolic link and for a file that doesn't exist.
    pub(crate) fn read(top: &DirHandle, path: &[u8]) -> io::Result<Option<Permissions>> {
        // linux/posix_acl.h and linux/posix_acl_xattr.h: a version, and then a tag, permissions and an ID for each entry.
        const USER: u8 = 0x02;
        const OWNING_GROUP: u8 = 0x04;
        const GROUP: u8 = 0x08;
        let pinned = match top.open_beneath(path, OFlags::PATH, 0) {
            Err(error) if is_gone(&error) => return Ok(None),
            pinned => pinned?,
        };
        let status = Status::of(&pinned)?;
        if status.kind == FileKind::Symlink {
            return Ok(None);
        }
        let attributes = Handle::Path(proc_path(&pinned)).attributes()?;
        let acl = attributes.iter().find(|(name, _)| name[..] == *b"system.posix_acl_access");
        let entries = acl.and_then(|(_, value)| value.get(4..)).unwrap_or_default().as_chunks::<8>().0;
        let acl = entries.iter().filter_map(|&[tag, _, permissions, _, id @ ..]| {
            let account = match tag {
                USER => Account::User(u32::from_le_bytes(id)),
                OWNING_GROUP => Account::Group(status.gid),
                GROUP => Account::Group(u32::from_le_bytes(id)),
                _ => return None,
            };
            Some((account, permissions.into()))
        });
        let found = rustix::fs::statx(&pinned, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
        let is_encrypted = found.stx_attributes.contains(StatxAttributes::ENCRYPTED);
        Ok(Some(Permissions { acl: acl.collect(), is_encrypted, ..Permissions::of_mode(&status) }))
    }

    /// Reads those of `top` and of each component of `path`, as far as it exists without a symbolic link.
    pub(crate) fn along(top: &DirHandle, path: &[u8]) -> io::Result<Vec<Permissions>> {
        let names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        let paths = names.scan(Vec::new(), |walked, name| {
            *walked = join(walked, name);
            Some(walked.clone())
        });
        [Vec::new()].into_iter().chain(paths).map_while(|path| Permissions::read(top, &path).transpose()).collect()
    }

    /// The accounts that may do more than all users.
    pub(crate) fn favored(&self) -> impl Iterator<Item = Account> {
        let is_favored = |(_, permissions): &(Account, u32)| permissions & !self.mode & 7 != 0;
        // The owner may change the mode.
        self.entries().filter(is_favored).map(|(account, _)| account).chain([Account::User(self.uid)])
    }

    /// The effective permissions of the group and of the accounts in the ACL.
    fn entries(&self) -> impl Iterator<Item = (Account, u32)> {
        let mask = (self.mode >> 3) & 7;
        let group = self.acl.is_empty().then_some((Account::Group(self.gid), mask));
        self.acl.iter().copied().chain(group).map(move |(account, permissions)| (account, permissions & mask))
    }

    /// The access check of acl(5).
    fn grants(&self, visitor: &Visitor<'_>) -> u32 {
        if visitor.uid == Some(self.uid) {
            return (self.mode >> 6) & 7;
        }
        let granted = |applies: &dyn Fn(Account) -> bool| {
            self.entries().filter(|(account, _)| applies(*account)).map(|(_, it)| it).reduce(|one, other| one | other)
        };
        granted(&|account| visitor.uid.map(Account::User) == Some(account))
            .or_else(|| granted(&|account| visitor.groups.iter().any(|gid| account == Account::Group(*gid))))
            .unwrap_or(self.mode & 7)
    }
}

/// Whether every user can reach the file at the end of a path, so that no directory protects it.
pub(crate) fn is_reachable_by_all(path: &[Permissions]) -> bool {
    let is_open = |it: &Permissions| it.mode & SEARCH != 0 && it.entries().all(|(_, granted)| granted & SEARCH != 0);
    path.iter().rev().skip(1).all(is_open)
}

/// Compares two versions of a path, which have the same length. If a user other than the file's owner may do more with
/// the file through `new`, returns the index of the component that prevents that in `old`.
pub(crate) fn first_widening(old: &[Permissions], new: &[Permissions]) -> Option<usize> {
    let (file, last) = (old.last()?, old.len() - 1);
    let named =
        old.iter().chain(new).flat_map(|it| it.entries().map(|(account, _)| account).chain([Account::User(it.uid)]));
    let (mut users, mut groups) = (vec![None], Vec::new());
    for account in BTreeSet::from_iter(named) {
        match account {
            Account::User(uid) => users.extend((uid != 0 && uid != file.uid).then_some(Some(uid))),
            Account::Group(gid) => groups.extend((gid != 0).then_some(gid)),
        }
    }
    let memberships = [&[][..], &groups[..]].into_iter().chain(groups.chunks(1));
    memberships.flat_map(|groups| users.iter().map(move |uid| Visitor { uid: *uid, groups })).find_map(|visitor| {
        let barrier = |path: &[Permissions]| path[..last].iter().position(|it| it.grants(&visitor) & SEARCH == 0);
        let granted = if barrier(new).is_some() { 0 } else { new[last].grants(&visitor) };
        match barrier(old) {
            Some(barrier) => (granted != 0).then_some(barrier),
            None => (granted & !file.grants(&visitor) != 0).then_some(last),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(components: &[(u32, u32, u32)]) -> Vec<Permissions> {
        let new = |&(uid, gid, mode)| Permissions { uid, gid, mode, acl: Vec::new(), is_encrypted: false };
        components.iter().map(new).collect()
    }

    #[test]
    fn a_more_open_directory_matters_only_if_the_file_relies_on_it() {
        let (open, closed, of_group) = ((0, 0, 0o755), (5, 5, 0o700), (0, 7, 0o750));
        for (old, new, file, expected) in [
            (closed, open, (5, 5, 0o644), Some(1)),
            (closed, open, (5, 5, 0o600), None),
            (closed, open, (5, 5, 0o640), Some(1)),
            (open, closed, (5, 5, 0o644), None),
            (of_group, of_group, (5, 7, 0o644), None),
            (of_group, open, (5, 7, 0o640), None),
            (of_group, (0, 8, 0o750), (5, 5, 0o644), Some(1)),
            (closed, (6, 6, 0o700), (5, 5, 0o644), Some(1)),
        ] {
            let [old, new] = [old, new].map(|directory| path(&[open, directory, file]));
            assert_eq!(first_widening(&old, &new), expected, "{old:?} {new:?}");
        }
    }

    #[test]
    fn an_entry_of_an_acl_counts_as_far_as_its_mask_allows() {
        let old = path(&[(0, 0, 0o700), (5, 5, 0o644)]);
        for (mode, expected) in [(0o710, Some(0)), (0o740, None)] {
            let acl = vec![(Account::Group(0), 0), (Account::User(6), 5)];
            let new = [Permissions { mode, acl, ..old[0].clone() }, old[1].clone()];
            assert_eq!(first_widening(&old, &new), expected);
        }
    }
}
