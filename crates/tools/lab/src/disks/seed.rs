//! The content of a new disk: that of a freshly installed machine with this machine's packages.
//!
//! /tmp and /srv are empty. /var is copied in *units*, which are the directories in /var/lib, /var/spool and the like,
//! and the other directories in /var. A unit is copied whole or left empty, because part of a database is worse than
//! none. The limits keep a lab quick on a machine with a large /var.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps};

/// Size limit of one unit. A new PostgreSQL cluster has 40 MB in 1,000 files.
const UNIT_MAX: Size = Size { bytes: 100 << 20, entries: 3000 };
/// Size limit of all units together. Smaller units are copied first.
const TOTAL_MAX: Size = Size { bytes: 200 << 20, entries: 8000 };
/// Directories whose subdirectories are units.
const PARENTS: [&str; 4] = ["cache", "lib", "log", "spool"];
/// Directories that are copied without their files.
const WITHOUT_FILES: [&str; 2] = ["cache", "log"];
/// These stay empty: they hold the package manager's data, or what this machine has collected since it was installed.
const EMPTY: [&str; 15] = [
    "backups",
    "cache/apt",
    "cache/man",
    "crash",
    "lib/apt",
    "lib/containerd",
    "lib/containers",
    "lib/docker",
    "lib/dpkg",
    "lib/migd",
    "lib/systemd",
    "lib/ucf",
    "log/journal",
    "mail",
    "tmp",
];
/// Runs of zeros of this length become holes. Most of a new write-ahead log is zeros.
const CHUNK_BYTES: usize = 64 << 10;

/// The entries to copy from /var, parents before their children.
pub(super) struct Seed {
    source: PathBuf,
    entries: Vec<SeedFile>,
}

struct SeedFile {
    /// Relative to /var.
    path: PathBuf,
    metadata: Metadata,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Size {
    bytes: u64,
    entries: usize,
}

impl Size {
    fn plus(self, other: Size) -> Size {
        Size { bytes: self.bytes.saturating_add(other.bytes), entries: self.entries + other.entries }
    }

    fn fits(self, limit: Size) -> bool {
        self.bytes <= limit.bytes && self.entries <= limit.entries
    }
}

impl Seed {
    /// Chooses what to copy from `source`. Unreadable files and the content of the directories `shared` are left out.
    pub(super) fn of(source: &Path, shared: &[PathBuf]) -> Seed {
        let mut seed = Seed { source: source.to_owned(), entries: Vec::new() };
        let is_parent =
            |entry: &SeedFile| entry.metadata.is_dir() && PARENTS.iter().any(|name| entry.path == Path::new(name));
        let mut tops: Vec<_> = seed.children(Path::new("")).take(UNIT_MAX.entries).collect();
        let parents = tops.iter().filter(|entry| is_parent(entry));
        let below: Vec<_> = parents.flat_map(|parent| seed.children(&parent.path).take(UNIT_MAX.entries)).collect();
        tops.extend(below);
        let mut units = Vec::new();
        for top in tops {
            if !top.metadata.is_dir() {
                units.extend(Some(size_of(&top)).filter(|size| size.fits(UNIT_MAX)).map(|size| (size, vec![top])));
                continue;
            }
            let stays_empty =
                EMPTY.iter().any(|name| top.path == Path::new(name)) || shared.contains(&source.join(&top.path));
            if !is_parent(&top) && !stays_empty {
                units.extend(seed.unit(&top));
            }
            seed.entries.push(top);
        }
        units.sort_by_key(|(size, _)| *size);
        let mut total = Size::default();
        for (size, entries) in units {
            if total.plus(size).fits(TOTAL_MAX) {
                total = total.plus(size);
                seed.entries.extend(entries);
            }
        }
        seed
    }

    /// Fills the empty file system at `disk`.
    pub(super) fn install(&self, disk: &Path) -> anyhow::Result<()> {
        for (name, mode) in [("tmp", 0o1777), ("srv", 0o755), ("var", 0o755)] {
            fs::create_dir(disk.join(name))?;
            fs::set_permissions(disk.join(name), fs::Permissions::from_mode(mode))?;
        }
        let var = disk.join("var");
        // Relative, so that they stay within the node when they are followed through /proc/PID/root.
        symlink("../run", var.join("run"))?;
        symlink("../run/lock", var.join("lock"))?;
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut created = Vec::new();
        for entry in &self.entries {
            let (source, target) = (self.source.join(&entry.path), var.join(&entry.path));
            match create(&source, &target, &entry.metadata, &mut buffer) {
                Ok(()) => created.push((target, &entry.metadata)),
                // A program on this machine has removed it meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error).with_context(|| format!("can't copy {}", source.display())),
            }
        }
        // Last, because creating an entry changes the time of its directory.
        for (target, metadata) in created {
            set_attributes(&target, metadata).with_context(|| format!("can't change {}", target.display()))?;
        }
        Ok(())
    }

    /// Lists a unit's entries, unless it exceeds the size limit or spans several file systems.
    fn unit(&self, top: &SeedFile) -> Option<(Size, Vec<SeedFile>)> {
        let (mut size, mut entries) = (Size::default(), Vec::new());
        let mut directories = vec![top.path.clone()];
        while let Some(directory) = directories.pop() {
            for entry in self.children(&directory) {
                size = size.plus(size_of(&entry));
                if !size.fits(UNIT_MAX) || (entry.metadata.is_dir() && entry.metadata.dev() != top.metadata.dev()) {
                    return None;
                }
                directories.extend(entry.metadata.is_dir().then(|| entry.path.clone()));
                entries.push(entry);
            }
        }
        Some((size, entries))
    }

    /// The entries of a directory that a new machine would have.
    fn children(&self, directory: &Path) -> impl Iterator<Item = SeedFile> + use<> {
        let has_files = !WITHOUT_FILES.iter().any(|name| directory.starts_with(name));
        let listed = fs::read_dir(self.source.join(directory)).into_iter().flatten().flatten();
        let directory = directory.to_owned();
        // Read more entries than a unit may have, so that an oversized directory is detected.
        listed.take(UNIT_MAX.entries * 2).filter_map(move |found| {
            let (path, kind) = (directory.join(found.file_name()), found.file_type().ok()?);
            let is_runtime = kind.is_socket() || path.extension().is_some_and(|extension| extension == "pid");
            let is_wanted = kind.is_dir() || (has_files && !is_runtime);
            (is_wanted && path != *"run" && path != *"lock").then_some(())?;
            Some(SeedFile { path, metadata: found.metadata().ok()? })
        })
    }
}

fn size_of(entry: &SeedFile) -> Size {
    Size { bytes: if entry.metadata.is_file() { entry.metadata.len() } else { 0 }, entries: 1 }
}

fn create(source: &Path, target: &Path, metadata: &Metadata, buffer: &mut [u8]) -> io::Result<()> {
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => fs::create_dir(target),
        FileType::Symlink => symlink(fs::read_link(source)?, target),
        FileType::RegularFile => copy(File::open(source)?.take(metadata.len()), &File::create_new(target)?, buffer),
        special => Ok(rustix::fs::mknodat(CWD, target, special, Mode::empty(), metadata.rdev())?),
    }
}

fn copy(mut source: impl Read, target: &File, buffer: &mut [u8]) -> io::Result<()> {
    static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];
    let (mut offset, mut written) = (0, 0);
    loop {
        let length = source.read(buffer)?;
        if length == 0 {
            return if written == offset { Ok(()) } else { target.set_len(offset) };
        }
        let end = offset + length as u64;
        if buffer[..length] != ZEROS[..length] {
            target.write_all_at(&buffer[..length], offset)?;
            written = end;
        }
        offset = end;
    }
}

fn set_attributes(path: &Path, metadata: &Metadata) -> io::Result<()> {
    lchown(path, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(path, metadata.permissions())?;
    }
    let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_copied_but_no_logs_caches_or_large_units() {
        let (source, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let write = |name: &str, length: u64| {
            let path = source.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, name).unwrap();
            File::options().write(true).open(path).unwrap().set_len(length).unwrap();
        };
        let copied = ["lib/db/main/table", "www/index.html", "lib/shells.state"];
        let left_out = ["lib/db/server.pid", "log/web/old.log", "cache/web/page", "lib/dpkg/status", "lib/huge/small"];
        for name in copied.iter().chain(&left_out) {
            write(name, 200_000);
        }
        write("lib/huge/large", UNIT_MAX.bytes);
        fs::set_permissions(source.path().join("lib/db/main"), fs::Permissions::from_mode(0o2750)).unwrap();

        Seed::of(source.path(), &[]).install(disk.path()).unwrap();

        let var = disk.path().join("var");
        for name in copied {
            assert_eq!(fs::read(var.join(name)).unwrap(), fs::read(source.path().join(name)).unwrap(), "{name}");
        }
        for name in left_out {
            assert!(!var.join(name).exists() && var.join(name).parent().unwrap().is_dir(), "{name}");
        }
        for name in ["lib/db/main", "lib/db/main/table"] {
            let [old, new] = [source.path(), &var].map(|top| top.join(name).metadata().unwrap());
            assert_eq!((new.mode(), new.modified().unwrap()), (old.mode(), old.modified().unwrap()), "{name}");
        }
    }
}
