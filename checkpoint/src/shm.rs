//! The job's own `/dev/shm`, where shm_open(3) and sem_open(3) keep their files: a tmpfs that is mounted in its sandbox, and moves.
//!
//! The content of files that are mapped or large travels with the memory of the processes ([`crate::memory::ObjectKind::Shm`]) into files that
//! are made, under names of ours, when the first layout tells of them. Everything else is in the [`Entry`]s: names, rights,
//! and what nobody has mapped, unless it was sent before ([`early`]).

pub(crate) mod early;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::{Pid, fds, libc, vm};

use crate::blocker::Blocker;
use crate::cause::Cause;
use crate::descriptors::namespace::enter_kinds;
use crate::error::{Error, Result};
use crate::job_mount::TMPFS_SOURCE;
use crate::memory::{Layout, TrackedProcess};
use crate::nested::table;
use crate::sparse::{self, Pieces};

/// Where it is.
pub(crate) const PLACE: &str = "/dev/shm";
/// Mode of the directory itself.
const MODE: u32 = 0o1777;
/// The most in small files that nobody has mapped, in bytes: it is read while the job stands still, and may be held in memory.
const UNMAPPED_BYTES: u64 = 64 << 20;

/// Something in `/dev/shm`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its path, from `/dev/shm`; empty for that itself.
    pub path: ByteBuf,
    /// Mode, without the type.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// Time of the last change, nanoseconds since 1970.
    pub modified_ns: i64,
    /// What it is.
    pub what: What,
}

/// What an [`Entry`] is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum What {
    /// A directory, before what is in it.
    Directory,
    /// A symbolic link to this.
    Link(ByteBuf),
    /// A named pipe.
    Fifo,
    /// A device node, in other file systems than `/dev/shm`: whether it is one of characters, and its number.
    Device(bool, (u32, u32)),
    /// The name of a Unix socket that nobody listens to, there as well.
    Socket,
    /// A file. Several entries with the same device and inode are names of one.
    File {
        /// `(major, minor)` of its device at the source.
        device: (u32, u32),
        /// Inode at the source.
        inode: u64,
        /// Size in bytes.
        size: u64,
        /// `None` when it travels with the memory or was sent before, or when an earlier entry has it.
        content: Option<Pieces>,
    },
}

/// The directory of the job whose init this is, as we can reach it.
pub(crate) fn directory(init: Pid) -> PathBuf {
    PathBuf::from(format!("/proc/{init}/root{PLACE}"))
}

/// The device of the job's own `/dev/shm`; `None` when it has none of its own.
pub(crate) fn device(init: Pid) -> Option<u64> {
    let own = fs::metadata(directory(init)).ok()?.dev();
    let nodes = fs::metadata(PLACE).ok().map(|metadata| metadata.dev());
    (nodes != Some(own)).then_some(own)
}

/// The devices (`st_dev`) of the file systems whose content migrates with the job: its `/dev/shm`, and each [`crate::Mount::tmpfs`].
pub fn devices(init: Pid) -> Vec<u64> {
    let mounts = table::parse(&fs::read(format!("/proc/{init}/mountinfo")).unwrap_or_default());
    let own = mounts.iter().filter(|mount| mount.kind == "tmpfs" && mount.source == TMPFS_SOURCE.as_bytes());
    device(init).into_iter().chain(own.map(|mount| libc::makedev(mount.device.0, mount.device.1))).collect()
}

/// Makes a file for mapped content, to be named by [`restore`]. `id` is the shared object's.
pub(crate) fn make(init: Pid, id: u32) -> io::Result<File> {
    File::options().read(true).write(true).create_new(true).open(directory(init).join(provisional(id)))
}

/// The same in another file system in memory.
pub(crate) fn make_in(root: BorrowedFd<'_>, id: u32) -> io::Result<File> {
    let flags = libc::O_RDWR | libc::O_CREAT | libc::O_EXCL;
    fds::open_at(Some(root), OsStr::new(&provisional(id)), flags, 0o600).map(File::from)
}

fn provisional(id: u32) -> String {
    format!(".migd-object-{id}")
}

/// Calls `visit` for everything below a directory, with the path from there; directories come before what is in them.
pub(crate) fn walk(
    top: &Path,
    below: &Path,
    visit: &mut dyn FnMut(&Path, &Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let mut names: Vec<_> =
        fs::read_dir(top.join(below))?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<_>>()?;
    sys::sort::by(&mut names, Ord::cmp);
    for name in names {
        let path = below.join(name);
        let full = top.join(&path);
        let metadata = match full.symlink_metadata() {
            // A running job may have removed it; one that stands still hasn't.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        };
        visit(&path, &full, &metadata)?;
        if metadata.is_dir() {
            walk(top, &path, visit)?;
        }
    }
    Ok(())
}

pub(crate) fn identity(metadata: &Metadata) -> ((u32, u32), u64) {
    (fds::device_numbers(metadata.dev()), metadata.ino())
}

/// What keeps the job here.
pub(crate) fn obstacles(init: Pid, processes: &[TrackedProcess]) -> Result<Vec<Blocker>> {
    let mut reasons = Vec::new();
    if device(init).is_none() {
        return Ok(reasons);
    }
    let mut files = HashMap::new();
    let looked = walk(&directory(init), Path::new(""), &mut |path, _, metadata| {
        let kind = metadata.file_type();
        if kind.is_char_device() || kind.is_block_device() {
            let what = format!("{PLACE}/{}", path.display());
            reasons.push(Blocker::new(1, what, Cause::ShmDeviceNode));
        } else if kind.is_file() && !sparse::is_large(metadata) {
            files.insert(identity(metadata), metadata.blocks() * 512);
        }
        Ok(())
    });
    looked.map_err(|error| Error::system("looking through /dev/shm", error))?;
    let is_large = |files: &HashMap<_, u64>| files.values().sum::<u64>() > UNMAPPED_BYTES;
    if is_large(&files) {
        for mapping in processes.iter().flat_map(|process| vm::maps(process.pid).unwrap_or_default()) {
            files.remove(&(mapping.device, mapping.inode));
        }
    }
    if is_large(&files) {
        let cause = Cause::ShmTooLarge { limit_bytes: UNMAPPED_BYTES, file_bytes: sparse::LARGE_BYTES };
        reasons.push(Blocker::new(1, PLACE, cause));
    }
    Ok(reasons)
}

/// What there is. The job stands still.
pub(crate) fn dump(init: Pid, layout: &Layout, sent: &early::Sent) -> Result<Vec<Entry>> {
    dump_directory(init, layout, sent).map_err(|error| Error::system("reading /dev/shm", error))
}

fn dump_directory(init: Pid, layout: &Layout, sent: &early::Sent) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    if device(init).is_none() {
        return Ok(entries);
    }
    let top = directory(init);
    let metadata = fs::metadata(&top)?;
    if (metadata.mode() & 0o7777, metadata.uid(), metadata.gid()) != (MODE, 0, 0) {
        entries.push(entry(Path::new(""), &metadata, What::Directory));
    }
    let mut known: HashSet<_> = layout.objects.iter().map(|object| (object.device, object.inode)).collect();
    walk(&top, Path::new(""), &mut |path, full, metadata| {
        if metadata.file_type().is_socket() {
            // Made by whoever binds it.
            return Ok(());
        }
        entries.push(read(path, full, metadata, &mut known, sent)?);
        Ok(())
    })?;
    Ok(entries)
}

/// What is somewhere. `known` are files whose content travels otherwise, to which this one is added.
pub(crate) fn read(
    path: &Path,
    full: &Path,
    metadata: &Metadata,
    known: &mut HashSet<early::Identity>,
    sent: &early::Sent,
) -> io::Result<Entry> {
    let kind = metadata.file_type();
    let what = if kind.is_dir() {
        What::Directory
    } else if kind.is_symlink() {
        What::Link(ByteBuf::from(fs::read_link(full)?.into_os_string().into_vec()))
    } else if kind.is_fifo() {
        What::Fifo
    } else if kind.is_file() {
        let (device, inode) = identity(metadata);
        let size = metadata.len();
        let content = match known.insert((device, inode)) {
            true => Some(sparse::read(&File::open(full)?, size)?),
            false => None,
        };
        let content = content.filter(|content| !sent.has((device, inode), size, content));
        What::File { device, inode, size, content }
    } else if kind.is_socket() {
        What::Socket
    } else {
        What::Device(kind.is_char_device(), fds::device_numbers(metadata.rdev()))
    };
    Ok(entry(path, metadata, what))
}

pub(crate) fn entry(path: &Path, metadata: &Metadata, what: What) -> Entry {
    Entry {
        path: ByteBuf::from(path.as_os_str().as_bytes()),
        mode: metadata.mode() & 0o7777,
        owner: (metadata.uid(), metadata.gid()),
        modified_ns: metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()),
        what,
    }
}

/// Names what [`make`] made, makes the rest, and removes what was made for files that are gone. `objects` are the shared objects
/// that were made here: number, device and inode.
pub(crate) fn restore(
    init: Pid,
    entries: &[Entry],
    objects: &[(u32, (u32, u32), u64)],
    arrived: &early::Arrived,
) -> Result<()> {
    let top = Path::new(PLACE);
    let early: Vec<_> = arrived.files(top).collect();
    if entries.is_empty() && objects.is_empty() && early.is_empty() {
        return Ok(());
    }
    enter_kinds(init, libc::CLONE_NEWNS, || restore_here(top, entries, objects, early, false))
        .map_err(|error| Error::system("making /dev/shm anew", error))
}

/// Makes entries below a directory. `has_places` if something is mounted on some of them, which are there already.
pub(crate) fn restore_here(
    top: &Path,
    entries: &[Entry],
    objects: &[(u32, (u32, u32), u64)],
    early: Vec<(early::Identity, PathBuf)>,
    has_places: bool,
) -> io::Result<()> {
    let mut provisional: HashMap<_, _> = early.into_iter().collect();
    for &(id, device, inode) in objects {
        // Somebody has mapped it since it was sent.
        if let Some(early) = provisional.insert((device, inode), top.join(self::provisional(id))) {
            fs::remove_file(early)?;
        }
    }
    let mut directories: HashSet<PathBuf> = HashSet::from([PathBuf::new()]);
    let mut files: HashMap<((u32, u32), u64), PathBuf> = HashMap::new();
    for entry in entries {
        let path = Path::new(OsStr::from_bytes(&entry.path));
        let full = top.join(path);
        let is_below = path.components().all(|part| matches!(part, Component::Normal(_)));
        // Below a directory that was made here, so that no link leads elsewhere.
        if !is_below || path.parent().is_some_and(|parent| !directories.contains(parent)) {
            return Err(invalid(path, "isn't in a directory of the image"));
        }
        match &entry.what {
            What::Directory => {
                if directories.insert(path.to_owned()) && !(has_places && full.is_dir()) {
                    fs::create_dir(&full)?;
                }
            }
            What::Link(target) => symlink(OsStr::from_bytes(target), &full)?,
            What::Fifo => fds::make_fifo(&full)?,
            What::Socket => fds::nodes::make_node(full.as_os_str(), libc::S_IFSOCK, (0, 0))?,
            What::Device(is_character, number) => {
                let kind = if *is_character { libc::S_IFCHR } else { libc::S_IFBLK };
                fds::nodes::make_node(full.as_os_str(), kind, *number)?;
            }
            What::File { device, inode, size, content } => match (content, files.get(&(*device, *inode))) {
                (None, Some(other)) => fs::hard_link(other, &full)?,
                (None, None) => {
                    let made = provisional.remove(&(*device, *inode));
                    let made = made.ok_or_else(|| invalid(path, "has content that isn't in the image"))?;
                    fs::rename(made, &full)?;
                    files.insert((*device, *inode), full.clone());
                }
                (Some(content), _) => {
                    let is_place = has_places && full.is_file();
                    let file = File::options().write(true).create_new(!is_place).open(&full)?;
                    fds::set_size(file.as_fd(), *size)?;
                    sparse::write(&file, content)?;
                    files.insert((*device, *inode), full.clone());
                }
            },
        }
        lchown(&full, Some(entry.owner.0), Some(entry.owner.1))?;
        if !matches!(entry.what, What::Link(_)) {
            fs::set_permissions(&full, Permissions::from_mode(entry.mode & 0o7777))?;
        }
    }
    for gone in provisional.into_values() {
        fs::remove_file(gone)?;
    }
    // Last, since what is made in a directory changes its time.
    for entry in entries.iter().filter(|entry| matches!(entry.what, What::Directory | What::File { .. })) {
        let modified = SystemTime::UNIX_EPOCH + Duration::from_nanos(u64::try_from(entry.modified_ns).unwrap_or(0));
        File::open(top.join(OsStr::from_bytes(&entry.path)))?.set_modified(modified)?;
    }
    Ok(())
}

fn invalid(path: &Path, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, inode: u64, content: Option<&str>) -> Entry {
        let content = content.map(|content| vec![(0, ByteBuf::from(content))]);
        let size = content.as_ref().map_or(0, |content| content[0].1.len() as u64);
        let what = What::File { device: (0, 9), inode, size, content };
        Entry { path: ByteBuf::from(path), mode: 0o640, owner: (0, 0), modified_ns: 1_000_000_007, what }
    }

    fn other(path: &str, what: What) -> Entry {
        Entry { what, ..file(path, 0, None) }
    }

    #[test]
    fn entries_get_what_was_made_for_them() {
        let place = tempfile::tempdir().unwrap();
        let top = place.path();
        for id in [3, 4] {
            fs::write(top.join(provisional(id)), format!("object {id}")).unwrap();
        }
        // The same as two, which somebody has mapped since; as a file that is gone; and one that is still the same.
        let early: Vec<_> = [8, 20, 21].map(|inode| (((0, 9), inode), top.join(format!("early {inode}")))).into();
        early.iter().for_each(|(_, path)| fs::write(path, "early").unwrap());
        let entries = [
            other("queue", What::Directory),
            file("queue/one", 7, Some("content")),
            file("two", 8, None),
            file("zwei", 8, None),
            file("uno", 7, None),
            other("link", What::Link(ByteBuf::from("two"))),
            other("pipe", What::Fifo),
            file("same", 21, None),
        ];
        restore_here(top, &entries, &[(3, (0, 9), 8), (4, (0, 9), 9)], early, false).unwrap();
        let content = |name: &str| fs::read_to_string(top.join(name)).unwrap();
        assert_eq!(["queue/one", "uno"].map(content), ["content"; 2]);
        assert_eq!(["two", "zwei", "link"].map(content), ["object 3"; 3]);
        assert_eq!(content("same"), "early");
        assert!(top.join("pipe").symlink_metadata().unwrap().file_type().is_fifo());
        let metadata = fs::metadata(top.join("queue/one")).unwrap();
        assert_eq!((metadata.mode() & 0o7777, metadata.nlink(), metadata.mtime_nsec()), (0o640, 2, 7));
        assert_eq!(fs::read_dir(top).unwrap().count(), 7, "nothing else is left");
    }

    #[test]
    fn an_image_reaches_nothing_else() {
        let place = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        let leads_out = other("out", What::Link(ByteBuf::from(elsewhere.path().as_os_str().as_bytes())));
        for path in ["/etc/x", "../x", "a/../../x", "none/x", "out/x"] {
            let top = place.path().join(path.replace('/', "-"));
            fs::create_dir(&top).unwrap();
            let refused = restore_here(&top, &[leads_out.clone(), file(path, 1, Some("x"))], &[], Vec::new(), false);
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData, "{path}");
        }
        assert!(restore_here(place.path(), &[file("x", 1, None)], &[], Vec::new(), false).is_err(), "no content");
        assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);
    }
}
