//! Path lookups: the file, file system and copy mark at a path on a node.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{Mode, OFlags, ResolveFlags, StatVfsMountFlags};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};

use super::mark::Mark;
use super::retired_path;
use crate::error::is_gone;
use crate::files::status::{FileKind, Status};
use crate::files::tree::{DirHandle, MARK, join, proc_path};

/// The result of looking up a path on a node. Depths count the path's components: `/` has depth 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lookup {
    /// The status of the file at the path, following symbolic links.
    pub status: Option<Status>,
    /// The depth to which the path exists without a symbolic link.
    pub existing_depth: usize,
    /// Whether a symbolic link or a non-directory interrupts the path, so that its missing components can't be created.
    pub is_diverted: bool,
    /// The depth of the last mount point on the path.
    pub mount_depth: usize,
    /// The file system of the last component that exists.
    pub space: Space,
    /// The innermost mark on the path, with its depth.
    pub mark: Option<(usize, Mark)>,
    /// For a socket: whether a process is bound to it.
    pub is_bound: bool,
}

/// The free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// `st_dev`.
    pub device: u64,
    /// Free bytes, without those reserved for root.
    pub bytes: u64,
    /// Its size in bytes.
    pub total_bytes: u64,
    /// Whether the file system is local (disk or memory), so that all processes see a write immediately.
    pub is_local: bool,
    /// Free inodes; `None` if the file system has no fixed number.
    pub inodes: Option<u64>,
    /// Whether it is mounted read-only.
    pub is_read_only: bool,
    /// Whether it has trusted extended attributes, which a [`Mark`] needs.
    pub supports_marks: bool,
}

impl Space {
    pub(crate) fn of(file: impl AsFd) -> io::Result<Space> {
        let found = rustix::fs::fstatvfs(&file)?;
        let mark = rustix::fs::getxattr(proc_path(&file), MARK, &mut [0_u8; 0][..]);
        Ok(Space {
            total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
            is_local: sys::fs::is_local(rustix::fs::fstatfs(&file)?.f_type),
            supports_marks: mark != Err(rustix::io::Errno::OPNOTSUPP),
            device: Status::of(&file)?.device,
            // ramfs and an unlimited tmpfs report no size.
            bytes: if found.f_blocks == 0 { u64::MAX } else { found.f_bavail.saturating_mul(found.f_frsize) },
            inodes: (found.f_files > 0).then_some(found.f_favail),
            is_read_only: found.f_flag.contains(StatVfsMountFlags::RDONLY),
        })
    }
}

/// Looks up a path that is relative to the node's `root`.
pub(crate) fn look_up(root: &DirHandle, path: &[u8]) -> io::Result<Lookup> {
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect();
    let mut last = root.open_beneath(&[], OFlags::PATH, 0)?;
    let (mut walked, mut existing_depth, mut mount_depth, mut mark, mut is_diverted) = (Vec::new(), 0, 0, None, false);
    for name in &names {
        walked = join(&walked, name);
        walked = retired_path::find(root, &walked).unwrap_or(walked);
        let next = match root.open_beneath(&walked, OFlags::PATH, 0) {
            Err(error) if is_gone(&error) => {
                is_diverted = error.kind() != io::ErrorKind::NotFound;
                break;
            }
            next => next?,
        };
        let status = Status::of(&next)?;
        if status.kind == FileKind::Symlink {
            is_diverted = true;
            break;
        }
        (last, existing_depth) = (next, existing_depth + 1);
        if status.is_mount_root {
            mount_depth = existing_depth;
        }
        // A file system without trusted attributes has no marks.
        mark = Mark::read(root, &walked).ok().flatten().map(|mark| (existing_depth, mark)).or(mark);
    }
    let status = match existing_depth == names.len() {
        true => Some(Status::of(&last)?),
        false if is_diverted => follow(root, path, OFlags::PATH).ok().map(Status::of).transpose()?,
        false => None,
    };
    let is_bound = !is_diverted && status.is_some_and(|status| status.kind == FileKind::Socket) && is_bound(&last)?;
    Ok(Lookup { status, existing_depth, is_diverted, mount_depth, space: Space::of(&last)?, mark, is_bound })
}

/// Opens a path within the node's root, following symbolic links.
pub(crate) fn follow(root: &DirHandle, path: &[u8], flags: OFlags) -> io::Result<OwnedFd> {
    let path = if path.is_empty() { b"." } else { path };
    loop {
        match rustix::fs::openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT) {
            // A concurrent rename anywhere on the machine can make openat2(2) fail on `..`; retry.
            Err(rustix::io::Errno::AGAIN) if flags.contains(OFlags::PATH) => {}
            opened => return Ok(opened?),
        }
    }
}

/// Tests whether a socket is bound to this file by connecting a datagram socket, which the server doesn't notice.
fn is_bound(name: &OwnedFd) -> io::Result<bool> {
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    let address = SocketAddrUnix::new(proc_path(name))?;
    Ok(rustix::net::connect(socket, &address) != Err(rustix::io::Errno::CONNREFUSED))
}
