//! Files, directories and devices that have a path.
//!
//! The target reopens the same path in the job's mount namespace, so the path must still lead to the open file. The
//! source verifies that by inode and the target by size. Before the freeze, the caller or the target's admission check
//! compares the files.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::descriptors::{Kind, PathImage, PathKind};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::hardware;
use checkpoint_sandbox::mounts::tmpfs;
use checkpoint_sandbox::name_server::{HOSTS, RESOLV_CONF};
use serde_bytes::ByteBuf;
use sys::fd::{self, Status};
use sys::libc;
use sys::proc::Proc;

use super::{DumpContext, DumpError, Handler, ScanContext, directories, locks, pressure};
use crate::scan::ScannedFile;

/// An O_PATH descriptor.
pub(crate) struct PathOnly;

impl Handler for PathOnly {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        // This includes socket files, which have a path only when opened with O_PATH. Deleted regular files are
        // excluded, because their content is copied.
        seen.link.starts_with(b"/")
            && !seen.is_removed()
            && seen.info().is_ok_and(|info| info.flags & libc::O_PATH != 0)
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        path_mismatch(seen, view)
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if let Some(cause) = path_mismatch(seen, dump.view)? {
            return Err(DumpError::Blocked(cause));
        }
        Ok(Kind::Path(PathImage {
            path: ByteBuf::from(path_of(seen, dump.view).unwrap_or_else(|| seen.link.clone())),
            what: PathKind::Name,
            offset: 0,
            is_at_end: false,
            locks: Vec::new(),
            is_made_for_the_move: false,
            in_own_group: in_own_group(seen, dump.view),
            pressure_trigger: None,
        }))
    }
}

/// Any file with a path that no earlier handler recognises.
pub(crate) struct Path;

/// Devices that are the same everywhere and keep no state: null, zero, full, random, urandom.
pub(super) const STATELESS: [(u32, u32); 5] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9)];

/// Whether it is a terminal: /dev/tty, consoles, both ends of pseudo-terminals.
pub(crate) fn is_terminal(status: &Status) -> bool {
    let (major, _) = fd::device_numbers(status.special);
    status.file_type() == libc::S_IFCHR && matches!(major, 2..=5 | 136..=143)
}

/// Whether the file is in procfs, sysfs or a cgroup file system, or covers one that is.
pub(crate) fn is_generated(seen: &ScannedFile) -> io::Result<bool> {
    const PROC: i64 = 0x9fa0;
    const SYSFS: i64 = 0x6265_6572;
    const CGROUP: i64 = 0x0027_e0eb;
    const CGROUP2: i64 = 0x6367_7270;
    if hardware::may_be_cover(&seen.link) && fd::file_system(seen.file()?.as_fd())? == libc::TMPFS_MAGIC {
        return Ok(true);
    }
    // Check the path first, because fstatfs(2) would need a duplicate of every fd.
    if !seen.link.starts_with(b"/proc/") && !seen.link.starts_with(b"/sys/") && seen.link != b"/proc" {
        return Ok(false);
    }
    Ok(matches!(fd::file_system(seen.file()?.as_fd())?, PROC | SYSFS | CGROUP | CGROUP2 | libc::FUSE_SUPER_MAGIC))
}

/// The file's path, if init has generated it. The target's init generates its own, whose size may differ.
fn path_if_of_init(seen: &ScannedFile, view: &ScanContext<'_>) -> Option<&'static str> {
    let status = seen.status.filter(|status| status.file_type() == libc::S_IFREG)?;
    let is_same = |found: Status| (found.device, found.inode) == (status.device, status.inode);
    // The link is "/" if the file was opened through a mount that has since been detached.
    let mut candidates =
        [HOSTS, RESOLV_CONF].into_iter().filter(|path| seen.link == path.as_bytes() || seen.link == b"/");
    let path = candidates.find(|path| view.status_of(path.as_bytes()).is_ok_and(is_same))?;
    (fd::file_system(seen.file().ok()?.as_fd()).ok()? == libc::TMPFS_MAGIC).then_some(path)
}

/// The file's path relative to the job's cgroup, if it is inside it. Some runtimes keep `cpu.max` open.
fn in_own_group(seen: &ScannedFile, view: &ScanContext<'_>) -> Option<ByteBuf> {
    if !seen.link.starts_with(b"/sys/fs/cgroup") {
        return None;
    }
    let group = Proc::own().cgroup_path(view.job.init.as_raw().unsigned_abs())?;
    let rest = std::path::Path::new(OsStr::from_bytes(&seen.link)).strip_prefix(group).ok()?;
    Some(ByteBuf::from(rest.as_os_str().as_bytes()))
}

/// The path by which the job reaches an open file.
pub(crate) fn path_of(seen: &ScannedFile, view: &ScanContext<'_>) -> Option<Vec<u8>> {
    let status = seen.status?;
    view.path_to(seen, &seen.link, |found_status| {
        (found_status.device, found_status.inode) == (status.device, status.inode)
    })
}

fn path_mismatch(seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
    if seen.status.is_none() || path_of(seen, view).is_some() {
        return Ok(None);
    }
    match view.status_of(&seen.link) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Some(Cause::PathGone { path: seen.path() }));
        }
        Err(error) => return Err(error),
    }
    Ok(Some(Cause::PathReplaced { path: seen.path() }))
}

fn obstacle(seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
    let Some(status) = seen.status else { return Ok(None) };
    match status.file_type() {
        libc::S_IFCHR if is_terminal(&status) => {
            return Ok(Some(Cause::ForeignTerminal { path: seen.path() }));
        }
        libc::S_IFCHR if !STATELESS.contains(&fd::device_numbers(status.special)) => {
            return Ok(Some(Cause::Device { path: seen.path() }));
        }
        libc::S_IFBLK => return Ok(Some(Cause::Disk { path: seen.path() })),
        libc::S_IFREG | libc::S_IFDIR | libc::S_IFCHR => {}
        _ => return Ok(Some(Cause::UnsupportedDescriptor { kind: seen.display_name() })),
    }
    if let Err(cause) = pressure::trigger(seen)? {
        return Ok(Some(cause));
    }
    if is_generated(seen)? || path_if_of_init(seen, view).is_some() {
        return Ok(None);
    }
    // Directory offsets differ on the target's tmpfs.
    if status.file_type() == libc::S_IFDIR
        && seen.info()?.position != 0
        && !directories::is_at_end(seen)?
        && tmpfs::devices(view.job.init).contains(&status.device)
    {
        return Ok(Some(Cause::TmpfsDirectoryHalfRead { path: seen.path() }));
    }
    path_mismatch(seen, view)
}

impl Handler for Path {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.link.starts_with(b"/") && seen.status.is_some()
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        obstacle(seen, view)
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if let Some(cause) = obstacle(seen, dump.view)? {
            return Err(DumpError::Blocked(cause));
        }
        let status = seen.status.ok_or(DumpError::Blocked(Cause::DescriptorChanged))?;
        let of_init = path_if_of_init(seen, dump.view);
        let what = match status.file_type() {
            _ if of_init.is_some() || is_generated(seen)? => PathKind::Generated,
            libc::S_IFREG => PathKind::Regular { size: status.size },
            libc::S_IFDIR => PathKind::Directory,
            _ => {
                let (major, minor) = fd::device_numbers(status.special);
                PathKind::Device { major, minor }
            }
        };
        let info = seen.info()?;
        let path = match what {
            // The inode number may change between lookups, so don't compare it.
            PathKind::Generated => of_init.map_or_else(|| dump.view.path_for(seen), Vec::from),
            _ => path_of(seen, dump.view).unwrap_or_else(|| seen.link.clone()),
        };
        Ok(Kind::Path(PathImage {
            path: ByteBuf::from(path),
            is_at_end: what == PathKind::Directory && directories::is_at_end(seen)?,
            what,
            offset: info.position,
            locks: locks::locks(info).own,
            is_made_for_the_move: false,
            in_own_group: in_own_group(seen, dump.view),
            pressure_trigger: pressure::trigger(seen)?.map_err(DumpError::Blocked)?,
        }))
    }
}

/// The open(2) flags that persist in the open file description.
const OPEN_FLAGS: i32 = libc::O_ACCMODE
    | libc::O_APPEND
    | libc::O_DIRECT
    | libc::O_DIRECTORY
    | libc::O_DSYNC
    | libc::O_LARGEFILE
    | libc::O_NOATIME
    | libc::O_NOFOLLOW
    | libc::O_NONBLOCK
    | libc::O_PATH
    | libc::O_SYNC;

/// Reduces a file's status flags to those to pass to open(2).
pub fn open_flags(flags: i32) -> i32 {
    flags & OPEN_FLAGS
}

/// Whether these flags are write-only and append, as for a log file.
pub(crate) fn is_log(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_WRONLY && flags & libc::O_APPEND != 0
}

/// Reopens the file. Must run in the job's mount namespace.
pub(crate) fn open(image: &PathImage, flags: i32) -> io::Result<OwnedFd> {
    let in_group = |rest: &ByteBuf| Some(Proc::own().cgroup_path(INIT)?.join(OsStr::from_bytes(rest)));
    let in_group = image.in_own_group.as_ref().and_then(in_group).filter(|path| path.exists());
    let path = in_group.as_ref().map_or(OsStr::from_bytes(&image.path), |path| path.as_os_str());
    // An O_PATH fd of a symbolic link has O_NOFOLLOW in its flags, so the link itself is reopened.
    let flags = open_flags(flags) | libc::O_NOCTTY;
    // A file may have become append-only or immutable after the job opened it. A log may be the target's own file.
    let is_jobs = matches!(image.what, PathKind::Regular { .. }) && !is_log(flags);
    let file = || is_jobs.then(|| fd::open_at(None, path, libc::O_RDONLY | libc::O_NONBLOCK, 0).ok()).flatten();
    let fd = sys::fs::flags::overriding(|| Vec::from_iter(file()), || fd::open_at(None, path, flags, 0))?;
    if image.is_made_for_the_move {
        std::fs::remove_file(path)?;
    }
    let status = fd::status(fd.as_fd())?;
    let differs = match image.what {
        PathKind::Regular { size } if status.file_type() == libc::S_IFREG && (status.size == size || is_log(flags)) => {
            None
        }
        PathKind::Regular { size } if status.file_type() == libc::S_IFREG => Some(format!(
            "has {} bytes on the target and {size} on the source; is it on a shared file system?",
            status.size
        )),
        PathKind::Regular { .. } => Some("is not a regular file on the target".to_owned()),
        PathKind::Device { major, minor } if fd::device_numbers(status.special) != (major, minor) => {
            Some("is a different device on the target".to_owned())
        }
        PathKind::Directory if status.file_type() != libc::S_IFDIR => {
            Some("is not a directory on the target".to_owned())
        }
        _ => None,
    };
    if let Some(differs) = differs {
        return Err(io::Error::other(format!("{} {differs}", path.to_string_lossy())));
    }
    if let Some(trigger) = &image.pressure_trigger {
        pressure::set(fd.as_fd(), trigger)?;
    }
    if image.is_at_end {
        directories::seek_to_end(fd.as_fd(), image.offset)?;
    } else if image.offset != 0 && !matches!(image.what, PathKind::Name | PathKind::Device { .. }) {
        fd::seek(fd.as_fd(), image.offset)?;
    }
    Ok(fd)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creation_flags_are_not_used_to_reopen() {
        let flags = libc::O_RDWR | libc::O_APPEND | libc::O_CLOEXEC | libc::O_CREAT | libc::O_TRUNC;
        assert_eq!(open_flags(flags), libc::O_RDWR | libc::O_APPEND);
    }
}
