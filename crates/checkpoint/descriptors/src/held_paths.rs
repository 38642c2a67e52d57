//! Lists the paths that restoring a job's fds requires, from a scan of the running job or from an image.
//!
//! As in an image, a path that exists only in a nested mount namespace begins with `/proc/PROCESS/root`. Paths on
//! kernel file systems and on the job's private mounts are included; the caller filters by mount.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::{External, ExternalKey, FdKind};
use checkpoint_model::held_file::Usage;
use checkpoint_model::image::descriptors::{Kind, LockImage, Origin, PathImage, PathKind, TreeDescriptors};
use checkpoint_sandbox::container::hub;
use checkpoint_sandbox::enter;
use checkpoint_sandbox::files::hard_links::{Inode, LinkFinder, below_root};
use sys::socket::diag::{self, Name, UnixSocket};
use sys::{Pid, libc};

use crate::in_flight;
use crate::job::Job;
use crate::kinds::hard_linked::{self, Route};
use crate::kinds::{ScanContext, directories, inotify, locks, message_queues, paths, unix};
use crate::scan::{self, DELETED, Scan, ScannedFile, is_gone};

/// The kinds of files to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Everything that has a path.
    All,
    /// Only regular files, because inotify watches are slow to resolve.
    RegularFiles,
}

/// The result of a scan.
#[derive(Debug, Default)]
pub struct Open {
    pub paths: Vec<(Vec<u8>, Usage)>,
    /// Files that are copied by content, because their remaining hard link wasn't found.
    pub by_content: HashSet<Inode>,
    pub locks: Vec<OpenLock>,
}

/// A lock on a file that has a path.
#[derive(Debug)]
pub struct OpenLock {
    pub path: Vec<u8>,
    /// The host PID of a process that holds it, and the fd.
    pub fd: (Pid, RawFd),
    pub lock: LockImage,
}

/// Scans a running job. Fds that it closes during the scan are skipped.
pub fn of_running(job: &Job<'_>, names: &LinkFinder, scope: Scope) -> Result<Open> {
    let unreadable = |error| Error::system("reading the job's descriptors", error);
    let mut scan = scan::scan(job).map_err(unreadable)?;
    let sockets = unix_sockets(job, &scan).map_err(unreadable)?;
    let carriers = FdCarriers::among(&scan, &sockets);
    // Errors are harmless: an fd that is missed here is in the image, from which the final list is made.
    let _ = in_flight::follow_running(&mut scan, &carriers);
    let mut view = ScanContext::new(job, &carriers, &scan, false);
    view.names = names.clone();
    let stdio = scan.tables.iter().flat_map(|table| &table.entries).filter(|entry| is_stdio(entry.number));
    let stdio: HashSet<usize> = stdio.map(|entry| entry.file).collect();
    let mut open = Open::default();
    let mut accepted = HashSet::new();
    for (index, seen) in scan.files.iter().enumerate() {
        let added = match seen.socket() {
            _ if scope == Scope::RegularFiles && seen.file_type() != libc::S_IFREG => Ok(()),
            Some(inode) => match sockets.get(&inode) {
                // Accepted connections all have their listener's name, so list it once.
                Some(UnixSocket { name: Some(Name::Path(name)), peer, .. })
                    if peer.is_none() || accepted.insert(name) =>
                {
                    unix::file(seen, &view).map(|file| open.add(file.map(|file| file.path.into_vec()), Usage::Socket))
                }
                _ => Ok(()),
            },
            None => open.add_file(seen, stdio.contains(&index), &view),
        };
        match added {
            Err(error) if !is_gone(&error) => {
                return Err(Error::process(
                    seen.process,
                    format!("fd {} ({})", seen.number, seen.display_name()),
                    error,
                ));
            }
            _ => {}
        }
    }
    open.add_locks(&scan, &view);
    Ok(open)
}

impl Open {
    /// Looks at each file in each fd table, because only a table's own fdinfo shows its POSIX locks.
    fn add_locks(&mut self, scan: &Scan, view: &ScanContext<'_>) {
        for table in &scan.tables {
            let Some(process) = table.processes.first() else { continue };
            for entry in &table.entries {
                let seen = &scan.files[entry.file];
                if matches!(seen.file_type(), libc::S_IFREG | libc::S_IFDIR) {
                    let fd = (process.pid, entry.number);
                    let named = |lock| Some(OpenLock { path: paths::path_of(seen, view)?, fd, lock });
                    self.locks.extend(locks::of_fd(process.pid, entry.number).into_iter().filter_map(named));
                }
            }
        }
    }

    fn add(&mut self, path: Option<Vec<u8>>, usage: Usage) {
        self.paths.extend(path.map(|path| (path, usage)));
    }

    fn add_file(&mut self, seen: &ScannedFile, is_stdio: bool, view: &ScanContext<'_>) -> io::Result<()> {
        if seen.is_anonymous("inotify") {
            // A watch that can't be resolved is an obstacle, and reported as one.
            let watches = inotify::watches(seen, view).unwrap_or_default().into_iter();
            let named = watches.filter(|watch| watch.file.is_none());
            self.paths.extend(named.map(|watch| (watch.path.into_vec(), Usage::Watched)));
            return Ok(());
        }
        let Some(status) = seen.status.filter(|_| seen.link.starts_with(b"/")) else { return Ok(()) };
        // Looking up a file in /proc/PID/net would mark the open one as deleted.
        if seen.link.starts_with(b"/memfd:") || message_queues::is_queue(seen)? || paths::is_generated(seen)? {
            return Ok(());
        }
        let info = seen.info()?;
        let old_directory = || Some(directory_of(seen.link.strip_suffix(DELETED).unwrap_or(&seen.link)));
        let path = || paths::path_of(seen, view);
        match status.file_type() {
            _ if seen.is_removed() => self.add(old_directory(), Usage::Parent),
            libc::S_IFCHR | libc::S_IFBLK => {}
            libc::S_IFDIR => {
                let is_half_read = info.position != 0 && !directories::is_at_end(seen)?;
                self.add(path(), Usage::Directory { is_half_read });
            }
            _ if info.flags & libc::O_PATH != 0 => self.add(path(), Usage::Read),
            libc::S_IFIFO => match path() {
                None => self.add(old_directory(), Usage::Parent),
                path => self.add(path, Usage::Fifo),
            },
            _ if hard_linked::has_only_another_name(seen) => match hard_linked::route(seen, view) {
                Route::Name(name) => self.add(Some(name.into_os_string().into_vec()), usage(info.flags, is_stdio)),
                Route::Link(directory) => self.add(Some(directory.into_os_string().into_vec()), Usage::HardLink),
                Route::Content => {
                    self.by_content.insert((status.device, status.inode));
                    self.add(old_directory(), Usage::Parent);
                }
            },
            _ => self.add(path(), usage(info.flags, is_stdio)),
        }
        Ok(())
    }
}

/// Lists the paths in an image. `init` is the job's init process.
pub fn of_image(image: &TreeDescriptors, init: Pid) -> Vec<(Vec<u8>, Usage)> {
    let stdio = image.tables.iter().flat_map(|table| table.slots.iter().take(3)).filter(|slot| is_stdio(slot.number));
    let stdio: HashSet<usize> = stdio.map(|slot| slot.file as usize).collect();
    let mut paths = Vec::new();
    for (index, file) in image.files.iter().enumerate() {
        match &file.kind {
            Kind::Path(path) if path.is_made_for_the_move => paths.push((directory_of(&path.path), Usage::HardLink)),
            Kind::Path(path) => {
                let usage = dumped_usage(path, usage(file.flags, stdio.contains(&index)), init);
                paths.extend(usage.map(|usage| (path.path.to_vec(), usage)));
            }
            Kind::Inotify { watches } => {
                let named = watches.iter().filter(|watch| watch.file.is_none());
                paths.extend(named.map(|watch| (watch.path.to_vec(), Usage::Watched)));
            }
            _ => {}
        }
    }
    for pipe in &image.pipes {
        paths.extend(pipe.path.as_ref().map(|path| match pipe.removed {
            true => (directory_of(path), Usage::Parent),
            false => (path.to_vec(), Usage::Fifo),
        }));
    }
    for content in &image.contents {
        if let Origin::Deleted(directory) = &content.origin {
            paths.push((directory.to_vec(), Usage::Parent));
        }
    }
    let bound = image.sockets.iter().filter_map(|socket| socket.name.as_ref()?.file.as_ref());
    paths.extend(bound.map(|file| (file.path.to_vec(), Usage::Socket)));
    paths.extend(image.removed.iter().map(|removed| (directory_of(&removed.path), Usage::Parent)));
    paths
}

/// `regular` is the usage if it is a regular file.
fn dumped_usage(image: &PathImage, regular: Usage, init: Pid) -> Option<Usage> {
    match image.what {
        PathKind::Regular { .. } => Some(regular),
        PathKind::Directory => Some(Usage::Directory { is_half_read: image.offset != 0 && !image.is_at_end }),
        PathKind::Device { .. } | PathKind::Generated => None,
        PathKind::Name => {
            let found = std::fs::symlink_metadata(below_root(init, Path::new(OsStr::from_bytes(&image.path))));
            match found.map_or(libc::S_IFREG, |found| found.mode() & libc::S_IFMT) {
                libc::S_IFCHR | libc::S_IFBLK => None,
                libc::S_IFDIR => Some(Usage::Directory { is_half_read: false }),
                _ => Some(Usage::Read),
            }
        }
    }
}

/// Splits a path in a nested mount namespace into the PID of a member process and the path within the namespace.
pub fn in_process(path: &[u8]) -> Option<(u32, &[u8])> {
    let rest = path.strip_prefix(b"/proc").or_else(|| path.strip_prefix(hub::PROC.as_bytes()))?.strip_prefix(b"/")?;
    let (number, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'/')?);
    let rest = rest.strip_prefix(b"/root").filter(|rest| rest.starts_with(b"/"))?;
    Some((std::str::from_utf8(number).ok()?.parse().ok()?, rest))
}

fn usage(flags: i32, is_stdio: bool) -> Usage {
    match flags & libc::O_ACCMODE {
        libc::O_RDONLY => Usage::Read,
        _ if paths::is_log(flags) => Usage::Append { is_stdio },
        _ => Usage::Write,
    }
}

fn is_stdio(number: i32) -> bool {
    [libc::STDOUT_FILENO, libc::STDERR_FILENO].contains(&number)
}

fn directory_of(path: &[u8]) -> Vec<u8> {
    let path = Path::new(OsStr::from_bytes(path));
    path.parent().unwrap_or(path).as_os_str().as_bytes().to_vec()
}

/// The Unix sockets of all network namespaces of the job, by inode.
fn unix_sockets(job: &Job<'_>, scan: &Scan) -> io::Result<HashMap<u64, UnixSocket>> {
    let mut sockets = HashMap::new();
    if scan.files.iter().all(|seen| seen.socket().is_none()) {
        return Ok(sockets);
    }
    let none = FdCarriers::default();
    let view = ScanContext::new(job, &none, scan, false);
    for process in std::iter::once(job.init).chain(view.nested_networks().iter().map(|(_, process)| *process)) {
        match enter::visit(process, libc::CLONE_NEWNET, diag::open) {
            Ok(diag) => sockets.extend(diag::unix_sockets(&diag)?),
            Err(error) if is_gone(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sockets)
}

/// The sockets that have fds in their queues. All others are treated as external, so that they aren't duplicated: a job
/// may have tens of thousands of external sockets.
#[derive(Default)]
struct FdCarriers(HashSet<u64>);

impl FdCarriers {
    fn among(scan: &Scan, sockets: &HashMap<u64, UnixSocket>) -> FdCarriers {
        let carrier = |seen: &ScannedFile| {
            let socket = sockets.get(&seen.socket()?)?;
            // A zero-length datagram can carry fds too.
            let may_carry = socket.queued > 0 || socket.kind != libc::SOCK_STREAM;
            (may_carry && seen.info().ok()?.value("scm_fds:") != Some("0")).then_some(socket.inode)
        };
        FdCarriers(scan.files.iter().filter_map(carrier).collect())
    }
}

impl External for FdCarriers {
    fn key(&self, kind: FdKind, inode: u64) -> Option<ExternalKey> {
        (kind == FdKind::Socket && !self.0.contains(&inode)).then_some(ExternalKey::Socket(inode))
    }
}
