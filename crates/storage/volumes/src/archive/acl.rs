//! POSIX ACLs, from the text that GNU tar and bsdtar store (acl(5)) to the attribute of linux/posix_acl_xattr.h.

use nix::unistd::{Group, User};
use tar_reader::display;

const VERSION: u32 = 2;
const NO_ID: u32 = u32::MAX;

/// The kernel demands the entries in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tag {
    Owner = 0x01,
    User = 0x02,
    OwningGroup = 0x04,
    Group = 0x08,
    Mask = 0x10,
    Other = 0x20,
}

/// The sorted entries, each with its ID and permissions.
pub(super) struct Acl(Vec<(Tag, u32, u16)>);

impl Acl {
    /// Parses entries of the form `TAG:NAME:PERMISSIONS[:ID]`. A name without an ID is looked up on this machine.
    pub fn parse(text: &[u8]) -> Result<Acl, String> {
        let text = String::from_utf8_lossy(text);
        let lines = text.lines().filter_map(|line| line.split('#').next());
        let entries = lines.flat_map(|line| line.split(',')).map(str::trim).filter(|entry| !entry.is_empty());
        let mut entries = entries.map(parse_entry).collect::<Result<Vec<_>, _>>()?;
        entries.sort_unstable();
        Ok(Acl(entries))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The permissions of the mask. Without one, an access ACL says no more than the file's mode.
    pub fn mask(&self) -> Option<u32> {
        self.0.iter().find(|(tag, ..)| *tag == Tag::Mask).map(|(.., permissions)| u32::from(*permissions))
    }

    pub fn to_attribute(&self) -> Vec<u8> {
        let mut value = VERSION.to_le_bytes().to_vec();
        for &(tag, id, permissions) in &self.0 {
            value.extend([(tag as u16).to_le_bytes(), permissions.to_le_bytes()].as_flattened());
            value.extend(id.to_le_bytes());
        }
        value
    }
}

fn parse_entry(entry: &str) -> Result<(Tag, u32, u16), String> {
    let invalid = || format!("its ACL has the invalid entry {}", display(entry.as_bytes()));
    let (tag, name, letters, id) = match Vec::from_iter(entry.split(':'))[..] {
        [tag, letters] => (tag, "", letters, ""),
        [tag, name, letters] => (tag, name, letters, name),
        [tag, name, letters, id] => (tag, name, letters, id),
        _ => return Err(invalid()),
    };
    let tag = match (tag, name) {
        ("user" | "u", "") => Tag::Owner,
        ("user" | "u", _) => Tag::User,
        ("group" | "g", "") => Tag::OwningGroup,
        ("group" | "g", _) => Tag::Group,
        ("mask" | "m", "") => Tag::Mask,
        ("other" | "o", "") => Tag::Other,
        _ => return Err(invalid()),
    };
    let bit = |letter: char| [('r', 4), ('w', 2), ('x', 1), ('-', 0)].into_iter().find(|(known, _)| *known == letter);
    let permissions = letters.chars().try_fold(0_u16, |all, letter| Some(all | bit(letter)?.1)).ok_or_else(invalid)?;
    let id = match (tag, id.parse::<u32>()) {
        (Tag::User | Tag::Group, Ok(id)) => Some(id),
        (Tag::User, Err(_)) => User::from_name(name).ok().flatten().map(|user| user.uid.as_raw()),
        (Tag::Group, Err(_)) => Group::from_name(name).ok().flatten().map(|group| group.gid.as_raw()),
        _ => Some(NO_ID),
    };
    let unknown = || {
        let name = display(name.as_bytes());
        format!("its ACL names the unknown user or group {name}; create that, or add --xattrs to tar, which stores IDs")
    };
    Ok((tag, id.ok_or_else(unknown)?, permissions))
}
