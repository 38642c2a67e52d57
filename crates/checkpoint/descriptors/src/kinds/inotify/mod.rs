//! inotify instances. The paths of their watches are resolved from the file handles in fdinfo.

mod overlay;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::descriptors::{InotifyWatch, Kind};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::{enter, mountinfo};
use serde_bytes::ByteBuf;
use sys::fd::{self, events};
use sys::{Pid, libc};

use super::{DumpContext, DumpError, Handler, ScanContext};
use crate::scan::ScannedFile;

/// inotify.
pub(crate) struct Inotify;

/// An `inotify` line of fdinfo.
struct Line {
    number: i32,
    inode: u64,
    device: (u32, u32),
    mask: u32,
    /// The file handle's type and bytes, if the file system supports handles.
    handle: Option<(i32, Vec<u8>)>,
}

impl Line {
    /// Whether this is the watched file.
    fn is(&self, status: &fd::Status) -> bool {
        (status.inode, fd::device_numbers(status.device).1) == (self.inode, self.device.1)
    }
}

fn parse(text: &str) -> Option<Line> {
    let field = |name: &str| text.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix(':'));
    let hex = |name: &str| u64::from_str_radix(field(name)?, 16).ok();
    let device = u32::try_from(hex("sdev")?).ok()?;
    let handle = || {
        let digits = field("f_handle")?;
        let bytes = (0..digits.len() / 2).map(|at| u8::from_str_radix(digits.get(at * 2..at * 2 + 2)?, 16).ok());
        Some((i32::try_from(hex("fhandle-type")?).ok()?, bytes.collect::<Option<Vec<u8>>>()?))
    };
    Some(Line {
        number: i32::try_from(hex("wd")?).ok()?,
        inode: hex("ino")?,
        // The kernel's own encoding: 20 bits of minor.
        device: (device >> 20, device & 0xf_ffff),
        mask: u32::try_from(hex("mask")?).ok()?,
        handle: handle(),
    })
}

/// How many watched files are open at once while their paths are read.
const RESOLVE_BATCH: usize = 128;

/// Lists a process's mounts that may contain a watched file. A bind mount sorts before the mount that contains its
/// source, so that a file in a volume gets its path within the volume.
fn mounts_of(process: Pid, lines: &[Line]) -> io::Result<Vec<mountinfo::Line>> {
    let mut mounts = mountinfo::read(process)?;
    mounts.retain(|mount| lines.iter().any(|line| line.device == mount.device));
    mounts.sort_by_key(|mount| std::cmp::Reverse(mount.root.len()));
    Ok(mounts)
}

/// Resolves the current path of each watched file.
fn paths_of(lines: &[Line], view: &ScanContext<'_>) -> io::Result<Vec<Option<Vec<u8>>>> {
    let mut paths = vec![None; lines.len()];
    for (process, root) in view.roots() {
        if paths.iter().all(Option::is_some) {
            break;
        }
        for mount in mounts_of(*process, lines)? {
            let unresolved =
                lines.iter().zip(&mut paths).filter(|(line, path)| path.is_none() && line.device == mount.device);
            for some in Vec::from_iter(unresolved).chunks_mut(RESOLVE_BATCH) {
                let found = paths_in(&mount, *process, &Vec::from_iter(some.iter().map(|(line, _)| *line)));
                for ((line, path), found) in some.iter_mut().zip(found) {
                    let is_it = |found: &Vec<u8>| view.status_for(*process, found).is_ok_and(|status| line.is(&status));
                    **path = found.filter(is_it).map(|found| [root.as_slice(), &found].concat());
                }
            }
        }
    }
    overlay::complete(lines, &mut paths, view)?;
    Ok(paths)
}

/// Resolves file handles within one mount. The caller must verify that each path leads to the watched file.
fn paths_in(mount: &mountinfo::Line, process: Pid, lines: &[&Line]) -> Vec<Option<Vec<u8>>> {
    let opened = enter::enter(process, || {
        std::env::set_current_dir(std::ffi::OsStr::from_bytes(&mount.place))?;
        let open = |line: &&Line| {
            let (kind, handle) = line.handle.as_ref()?;
            events::open_by_handle_in_cwd(*kind, handle, libc::O_PATH).ok()
        };
        Ok(Vec::from_iter(lines.iter().map(open)))
    });
    // The job's /proc doesn't show this process, so read the link outside the job's mount namespace.
    let path = |file: Option<OwnedFd>| Some(fd::link_of(file?.as_fd()).ok()?.as_bytes().to_vec());
    // Fall back to the mount point, which covers single-file mounts and watches on a mount's root.
    let opened = opened.unwrap_or_default().into_iter().map(path).chain(std::iter::repeat(None));
    opened.take(lines.len()).map(|path| path.or_else(|| Some(mount.place.clone()))).collect()
}

/// Explains why a watch's path couldn't be resolved.
fn cause(line: &Line, view: &ScanContext<'_>) -> Cause {
    let mounts = mounts_of(view.job.init, std::slice::from_ref(line)).unwrap_or_default();
    // Handles from procfs can't be opened, nor can an overlay's unless it is mounted with nfs_export=on.
    match mounts.into_iter().find(|mount| line.handle.is_none() || matches!(&*mount.kind, "overlay" | "proc")) {
        Some(mount) => Cause::InotifyWatchUnresolvable { file_system: mount.kind },
        None => Cause::InotifyWatchWithoutPath,
    }
}

pub(crate) fn watches(seen: &ScannedFile, view: &ScanContext<'_>) -> Result<Vec<InotifyWatch>, DumpError> {
    let lines: Option<Vec<Line>> = seen.info()?.values("inotify ").map(parse).collect();
    let lines = lines.ok_or(DumpError::Blocked(Cause::InotifyWatchWithoutPath))?;
    let mut watches = Vec::new();
    for (line, path) in lines.iter().zip(paths_of(&lines, view)?) {
        let (path, file) = match path {
            Some(path) => (path, None),
            // An unlinked file exists only while it is open, so refer to the open file.
            None => (Vec::new(), Some(open_file(line, view).ok_or_else(|| DumpError::Blocked(cause(line, view)))?)),
        };
        watches.push(InotifyWatch { number: line.number, path: ByteBuf::from(path), mask: line.mask, file });
    }
    Ok(watches)
}

/// Finds the index of an open file that refers to the watched inode.
fn open_file(line: &Line, view: &ScanContext<'_>) -> Option<u32> {
    view.scan.files.iter().position(|seen| seen.status.is_some_and(|status| line.is(&status))).map(super::index32)
}

impl Handler for Inotify {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.is_anonymous("inotify")
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        // Unread events can't be restored, because only the kernel can queue them.
        let waiting = fd::bytes_waiting(seen.file()?.as_fd())?;
        if waiting > 0 {
            return Ok(Some(Cause::InotifyEventsUnread { bytes: waiting }));
        }
        match watches(seen, view) {
            Ok(_) => Ok(None),
            Err(DumpError::Blocked(cause)) => Ok(Some(cause)),
            Err(DumpError::System(error)) => Err(error),
        }
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let bytes = fd::bytes_waiting(seen.file()?.as_fd())?;
        if bytes > 0 {
            return Err(DumpError::Blocked(Cause::InotifyEventsUnread { bytes }));
        }
        Ok(Kind::Inotify { watches: watches(seen, dump.view)? })
    }
}

/// Checks that all watched paths exist. Must run in the job's mount namespace.
pub(crate) fn check(watches: &[InotifyWatch]) -> io::Result<()> {
    for watch in watches.iter().filter(|watch| watch.file.is_none()) {
        let path = std::ffi::OsStr::from_bytes(&watch.path);
        fd::open_at(None, path, libc::O_PATH | libc::O_NOFOLLOW, 0)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.to_string_lossy())))?;
    }
    Ok(())
}

/// The mask bits that inotify_add_watch(2) accepts; fdinfo also shows event flags.
const SETTABLE: u32 = libc::IN_ALL_EVENTS | libc::IN_EXCL_UNLINK | libc::IN_ONESHOT;

/// Watches an unlinked file through its `/proc/self/fd` link.
pub(crate) fn watch_file(fd: &OwnedFd, file: &OwnedFd, watch: &InotifyWatch) -> io::Result<()> {
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file));
    events::inotify_watch(fd.as_fd(), path.as_ref(), watch.mask & SETTABLE, watch.number)
}

/// Restores the watches. Must run in the job's mount namespace, and last, so that the restore's own file operations
/// generate no events.
pub(crate) fn watch(fd: &OwnedFd, watches: &[InotifyWatch]) -> io::Result<()> {
    let mut watches: Vec<&InotifyWatch> = watches.iter().filter(|watch| watch.file.is_none()).collect();
    // The kernel assigns the first free watch descriptor at or above the requested one.
    watches.sort_by_key(|watch| watch.number);
    for watch in watches {
        let path = std::ffi::OsStr::from_bytes(&watch.path);
        // The path is that of the watched file itself, which may be a symbolic link.
        events::inotify_watch(fd.as_fd(), path, watch.mask & SETTABLE | libc::IN_DONT_FOLLOW, watch.number)?;
    }
    Ok(())
}
