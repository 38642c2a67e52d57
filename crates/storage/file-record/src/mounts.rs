//! Watches the node's file systems for a job, and finds the path that an event's directory has on the node.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sys::fs::named_events::{Group, Handle};
use sys::mountinfo::{self, Line};

use crate::places::{KERNEL, is_within};

/// A call can block on these until a server responds, or starts a mount.
const UNTOUCHED: [&str; 10] = ["9p", "afs", "autofs", "ceph", "cifs", "fuse", "lustre", "nfs", "nfs4", "smb3"];

/// How a job sees the node's files.
#[derive(Debug, Clone)]
pub struct JobView {
    /// The job's init.
    pub init: sys::Pid,
    /// The directories that aren't recorded: migd's own, and the targets and sources of the job's mounts.
    pub excluded: Vec<PathBuf>,
    /// Its working directory and its command.
    pub directory: PathBuf,
    pub arguments: Vec<String>,
}

/// The node's mounts at some time.
#[derive(Default)]
pub(crate) struct Mounts {
    /// The places of each watched file system, by its `f_fsid`. The longest root comes first: of two mounts that show a file,
    /// a program more likely uses the specific one.
    places: HashMap<u64, Vec<PathBuf>>,
    /// All mount points, and whether changes beneath them are reported.
    points: Vec<(PathBuf, bool)>,
}

impl Mounts {
    /// Adds the marks that are missing.
    pub fn watch(group: &Group, view: &JobView) -> io::Result<Mounts> {
        let mut lines = visible(mountinfo::read("self")?);
        lines.retain(|line| !is_within(line.path(), &KERNEL) && !is_within(line.path(), &view.excluded));
        lines.sort_by_key(|line| std::cmp::Reverse(line.root.len()));
        let (mut mounts, mut devices) = (Mounts::default(), HashMap::new());
        for line in &lines {
            let is_untouched = line.kind.split('.').next().is_some_and(|kind| UNTOUCHED.contains(&kind));
            let watch = || (!is_untouched).then(|| watch_file_system(group, line).ok()).flatten();
            let file_system = *devices.entry(line.device).or_insert_with(watch);
            if let Some(id) = file_system {
                mounts.places.entry(id).or_default().push(line.path().to_owned());
                // A file that is a mount point has no directory to report, and the job may lack a newer mount.
                let _ = group.watch_reads(
                    Path::new(&format!("/proc/{}/root", view.init))
                        .join(line.path().strip_prefix("/").unwrap_or(line.path()))
                        .as_path(),
                );
            }
            let is_constant = line.attributes.contains(mountinfo::Attributes::READ_ONLY);
            mounts.points.push((line.path().to_owned(), file_system.is_some() || is_constant));
        }
        Ok(mounts)
    }

    /// The mount point of a path, if changes there aren't reported.
    pub fn unwatched(&self, path: &Path) -> Option<&Path> {
        let around = self.points.iter().filter(|(point, _)| path.starts_with(point));
        around
            .max_by_key(|(point, _)| point.as_os_str().len())
            .filter(|(_, is_watched)| !is_watched)
            .map(|(it, _)| &**it)
    }

    pub fn locator(&self) -> Locator<'_> {
        Locator { mounts: self, opened: HashMap::new(), found: HashMap::new() }
    }
}

/// Finds the directories of one batch of events. It keeps mounts busy, and doesn't notice renames, so it must not last.
pub(crate) struct Locator<'a> {
    mounts: &'a Mounts,
    opened: HashMap<&'a Path, Option<File>>,
    found: HashMap<Handle<'a>, Option<PathBuf>>,
}

impl<'a> Locator<'a> {
    /// The device and the inode number of a file that still has a name.
    pub fn inode(&mut self, file: Handle<'_>) -> Option<(u64, u64)> {
        let mut places = self.mounts.places.get(&file.file_system)?.iter();
        let mount =
            places.find(|place| self.opened.entry(place).or_insert_with(|| open_directory(place).ok()).is_some())?;
        let found = File::from(file.pin(self.opened[mount.as_path()].as_ref()?.as_fd()).ok()?).metadata().ok()?;
        (found.is_file() && found.nlink() > 0).then(|| (found.dev(), found.ino()))
    }

    /// `None` if the directory is gone, or no mount shows it.
    pub fn path(&mut self, directory: Handle<'a>) -> Option<&Path> {
        let Locator { mounts, opened, found } = self;
        let through = |place: &'a PathBuf| {
            let mount = opened.entry(place).or_insert_with(|| open_directory(place).ok()).as_ref()?;
            let pinned = File::from(directory.pin(mount.as_fd()).ok()?);
            let path = fs::read_link(format!("/proc/self/fd/{}", pinned.as_raw_fd())).ok()?;
            // The link of a directory that is outside the mount or deleted leads elsewhere.
            let (meant, reached) = (pinned.metadata().ok()?, path.symlink_metadata().ok()?);
            ((meant.dev(), meant.ino()) == (reached.dev(), reached.ino())).then_some(path)
        };
        found
            .entry(directory)
            .or_insert_with(|| mounts.places.get(&directory.file_system)?.iter().find_map(through))
            .as_deref()
    }
}

fn open_directory(path: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    Ok(rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Returns the `f_fsid` that its events have.
fn watch_file_system(group: &Group, line: &Line) -> io::Result<u64> {
    // Only the top of a Btrfs takes a mark, and its subvolumes have other IDs.
    let top = (line.kind == "btrfs")
        .then(|| sys::namespaces::mounts::make("btrfs", &line.source, b"subvolid=5"))
        .transpose()?;
    let path =
        top.as_ref().map_or_else(|| line.path().to_owned(), |top| format!("/proc/self/fd/{}", top.as_raw_fd()).into());
    group.watch_changes(&path)?;
    Ok(rustix::fs::statvfs(&path)?.f_fsid)
}

/// Drops the mounts that a later one at the same place hides, and those beneath them.
fn visible(lines: Vec<Line>) -> Vec<Line> {
    let by_id = HashMap::<_, _>::from_iter(lines.iter().map(|line| (line.id, line)));
    let parent = |line: &&Line| by_id.get(&line.parent).copied().filter(|above| above.id != line.id);
    let covers = lines.iter().filter(|line| parent(line).is_some_and(|below| below.place == line.place));
    let covers = HashMap::<_, _>::from_iter(covers.map(|line| (line.parent, line.id)));
    let is_hidden = |line: &Line| {
        let is_beside_cover = |it: &Line| covers.get(&it.parent).is_some_and(|cover| *cover != it.id);
        covers.contains_key(&line.id)
            || std::iter::successors(by_id.get(&line.id).copied(), parent).any(is_beside_cover)
    };
    let hidden = HashSet::<_>::from_iter(lines.iter().filter(|line| is_hidden(line)).map(|line| line.id));
    lines.into_iter().filter(|line| !hidden.contains(&line.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_hides_the_earlier_ones_at_and_beneath_its_place() {
        let lines = ["1 1 8:1 / /", "2 1 8:2 / /srv", "3 2 8:3 / /srv/old", "4 2 8:4 / /srv", "5 4 8:5 / /srv/new"];
        let table = String::from_iter(lines.map(|line| format!("{line} rw - ext4 disk rw\n")));
        assert_eq!(Vec::from_iter(visible(mountinfo::parse(table.as_bytes())).iter().map(|line| line.id)), [1, 4, 5]);
    }
}
