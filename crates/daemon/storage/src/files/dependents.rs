//! Finds the files whose identity a job depends on: their device number, inode number or birth time.
//!
//! A lock alone is no sign of that, since most databases lock their files and never compare them. All functions block.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use api::{FileIdentity, HeldFile, Mount, Source, Usage};
use checkpoint::process::file_numbers::{self, FILES_MAX, FileNumber, SQLITE_MAGIC};
use rustix::process::{Flock, FlockType};
use sys::fs::leases::WriteLeases;
use volumes::{FileKind, Status, Time, User};

use super::job_root::{JobRoot, Pinned};
use super::lock_tables::LockTables;
use super::paths;

const SQLITE_PAGE_MIN: u64 = 512;
/// How many entries of a job's tmpfs mounts are examined.
const TMPFS_ENTRIES_MAX: usize = 10_000;

/// Why a file's identity matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sign {
    /// The connections of one process exclude each other only if they see the same device and inode number.
    Sqlite,
    /// Dovecot takes a file with other numbers for a rotated one.
    MailIndex,
    /// Lucene compares the birth time of its lock before each write.
    LockFile,
    /// It has the inode number of the image's file, which differs on each node.
    ImageFile,
    /// The job has its numbers in one of its [`LockTables`].
    Recorded,
    /// A reader that follows a log takes another inode for a new log. No data is at risk.
    Log,
}

impl Sign {
    /// What the job may do after a change, if that is only worth a warning.
    pub fn minor_risk(self) -> Option<&'static str> {
        (self == Sign::Log).then_some("read it again from its start")
    }

    pub fn describe(self) -> &'static str {
        match self {
            Sign::Sqlite => "the SQLite database",
            Sign::MailIndex => "the mail index",
            Sign::LockFile => "the lock file",
            Sign::ImageFile => "the image's file",
            Sign::Recorded => "the locked file",
            Sign::Log => "the log",
        }
    }
}

/// A file with a [`Sign`].
#[derive(Debug, Clone)]
pub struct Dependent {
    pub file: HeldFile,
    pub sign: Sign,
    pub identity: FileIdentity,
    pub is_from_image: bool,
}

impl Dependent {
    /// The numbers of an SQLite database, which the job's shim can [keep](file_numbers).
    pub fn database(&self) -> Option<FileNumber> {
        self.identity.device.zip(self.identity.inode).filter(|_| self.sign == Sign::Sqlite)
    }
}

/// The databases among the `dependents` for which every process that has them open can go on seeing the same numbers.
pub fn keepable<'a>(root: &JobRoot, dependents: impl IntoIterator<Item = &'a Dependent>) -> HashSet<FileNumber> {
    let mut kept = HashSet::from_iter(dependents.into_iter().filter_map(Dependent::database));
    if kept.is_empty() || kept.len() > FILES_MAX || !root.has_current_shim {
        return HashSet::new();
    }
    for pid in root.pids() {
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let open = descriptors.filter_map(|link| fs::metadata(link.path()).ok()).map(|file| (file.dev(), file.ino()));
        let held = Vec::from_iter(open.filter(|number| kept.contains(number)));
        if !held.is_empty() && !file_numbers::is_supported(pid) {
            kept.retain(|number| !held.contains(number));
        }
    }
    kept
}

/// The result of [`find`].
#[derive(Debug, Default)]
pub struct Found {
    pub dependents: Vec<Dependent>,
    /// Empty files that may yet become databases or locks.
    pub undecided: Vec<(HeldFile, FileNumber)>,
}

/// Examines files that a job holds. Listing the leases takes milliseconds, so it is left out if the job `is_paused`.
pub fn find(
    root: &JobRoot,
    mounts: &[Mount<Source>],
    files: &[HeldFile],
    tables: &mut LockTables,
    is_paused: bool,
) -> Found {
    let targets = LazyCell::new(|| Vec::from_iter(mounts.iter().map(|mount| root.resolve(Path::new(&mount.target)))));
    let leases = LazyCell::new(|| if is_paused { WriteLeases::default() } else { WriteLeases::read() });
    let open = |it: &Pinned| if leases.contains(it.status.device, it.status.inode) { None } else { it.open() };
    let (mut found, mut others) = (Found::default(), Vec::new());
    for file in files.iter().filter(|file| file.usage >= Usage::Read) {
        let within =
            targets.iter().enumerate().filter_map(|(at, it)| Some((Some(at), file.path.strip_prefix(it).ok()?)));
        let (index, inner) = within.min_by_key(|(_, inner)| inner.as_os_str().len()).unwrap_or((None, &*file.path));
        let mount = index.map(|index| &mounts[index]);
        if file.usage == Usage::Read && mount.is_none_or(|mount| mount.read_only) {
            continue;
        }
        // A file of an alias has its identity in the volume's first mount.
        let (index, inner) = match mount.map(|mount| &mount.source) {
            Some(Source::Alias(alias)) => {
                let path = Path::new(&alias.path).iter().chain(inner).collect();
                (mounts.iter().position(|first| first.target == alias.of), path)
            }
            _ => (index, inner.to_owned()),
        };
        let Some(pinned) = root.pin(&file.path).filter(|it| it.status.kind == FileKind::Regular) else { continue };
        let Status { device, inode, born, size, .. } = pinned.status;
        // overlayfs puts the number of a lower file system into the high bits.
        let is_from_image = mount.is_some_and(Mount::is_root) && inode > u64::from(u32::MAX);
        let mut identity = FileIdentity::new(index, inner);
        let sign = sign(root, file, size, is_from_image, || open(&pinned));
        match sign {
            Some(Sign::LockFile) => identity.born_ms = born.map(Time::unix_ms),
            Some(Sign::ImageFile) => identity.inode = Some(inode),
            _ => (identity.device, identity.inode) = (Some(device), Some(inode)),
        }
        let dependent = Dependent { file: file.clone(), sign: sign.unwrap_or(Sign::Recorded), identity, is_from_image };
        if sign.is_some() {
            found.dependents.push(dependent);
            continue;
        }
        match file.usage {
            Usage::Write if size == 0 => found.undecided.push((file.clone(), (device, inode))),
            Usage::Write if !is_paused => open(&pinned).iter().for_each(|opened| tables.examine(&file.path, opened)),
            _ => {}
        }
        others.push((dependent, device, inode));
    }
    let mut is_recorded = tables.search(root);
    found.dependents.extend(others.into_iter().filter(|it| is_recorded(it.1, it.2)).map(|(other, ..)| other));
    found
}

/// Whether the job writes to a file that is neither a log nor a PID file.
fn is_data(HeldFile { path, usage, .. }: &HeldFile) -> bool {
    matches!(usage, Usage::Write | Usage::Append) && !paths::is_named_log(path) && !paths::is_runtime_file(path)
}

/// The dependents in a running job's tmpfs mounts, whose files its shim doesn't list.
pub fn find_in_memory(root: &JobRoot, mounts: &[Mount<Source>], tables: &mut LockTables) -> Vec<Dependent> {
    let targets = mounts.iter().filter(|mount| mount.source == Source::Tmpfs).map(|mount| mount.target.as_str());
    let mut directories =
        Vec::from_iter(targets.chain(["/dev/shm"]).map(|target| (root.resolve(Path::new(target)), true)));
    let (mut files, mut left) = (Vec::new(), TMPFS_ENTRIES_MAX);
    while let Some((path, is_top)) = directories.pop() {
        let Some(directory) = root.pin(&path).filter(|it| is_top || !it.status.is_mount_root) else { continue };
        for entry in fs::read_dir(directory.link()).into_iter().flatten().flatten().take(left) {
            left -= 1;
            match (entry.file_type(), path.join(entry.file_name())) {
                (Ok(kind), path) if kind.is_dir() => directories.push((path, false)),
                (Ok(kind), path) if kind.is_file() => files.push(HeldFile::new(path, Usage::Write)),
                _ => {}
            }
        }
    }
    let mut found = find(root, &[], &files, tables, false).dependents;
    found
        .retain(|it| root.pin(&it.file.path).is_some_and(|it| User::of((it.status.device, it.status.inode)).is_some()));
    found
}

/// The first part of `wanted` that a file with this status lacks.
pub fn difference(wanted: &FileIdentity, found: Option<Status>) -> Option<&'static str> {
    let parts = [
        (wanted.inode, found.map(|it| it.inode), INODE),
        (wanted.device, found.map(|it| it.device), DEVICE),
        (wanted.born_ms, found.and_then(|it| it.born).map(Time::unix_ms), BIRTH),
    ];
    parts.into_iter().find(|(wanted, found, _)| wanted.is_some() && wanted != found).map(|(_, _, part)| part)
}

// The parts of an identity, for messages.
pub const INODE: &str = "inode number";
pub const DEVICE: &str = "device number";
pub const BIRTH: &str = "birth time";

/// The path of a mount's file in its volume.
pub fn in_volume(mount: &Mount<Source>, identity: &FileIdentity) -> PathBuf {
    Path::new(if mount.is_root() { "upper" } else { "" }).join(&*identity.path)
}

fn sign(
    root: &JobRoot,
    file @ HeldFile { path, usage, .. }: &HeldFile,
    size: u64,
    is_from_image: bool,
    open: impl Fn() -> Option<fs::File>,
) -> Option<Sign> {
    let (name, extension) = (path.file_name()?.to_string_lossy(), path.extension().unwrap_or_default());
    let has_magic = |file: fs::File| {
        let mut start = [0; SQLITE_MAGIC.len()];
        file.read_exact_at(&mut start, 0).is_ok() && start == SQLITE_MAGIC
    };
    let is_sqlite = || match name.strip_suffix("-shm") {
        // An encrypted database has no magic.
        Some(database) => root.pin(&path.with_file_name(format!("{database}-wal"))).is_some(),
        None if size == 0 => ["db", "db3", "sqlite", "sqlite3"].iter().any(|known| extension == *known),
        None => size.is_multiple_of(SQLITE_PAGE_MIN) && open().is_some_and(has_magic),
    };
    let is_locked =
        |file| rustix::process::fcntl_getlk(file, &Flock::from(FlockType::WriteLock)).is_ok_and(|lock| lock.is_some());
    let is_mail_index = name.starts_with("dovecot") && (name.contains(".index") || name.ends_with("-uidlist"));
    match usage {
        Usage::Write if is_mail_index => Some(Sign::MailIndex),
        Usage::Write if is_sqlite() => Some(Sign::Sqlite),
        Usage::Write if size == 0 && extension == "lock" && open().is_some_and(is_locked) => Some(Sign::LockFile),
        // Another connection of the process may write.
        Usage::Read if !is_from_image && is_sqlite() => Some(Sign::Sqlite),
        Usage::Read => paths::is_named_log(path).then_some(Sign::Log),
        _ => (is_from_image && is_data(file)).then_some(Sign::ImageFile),
    }
}
