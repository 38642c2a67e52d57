//! Finds the paths of watched files on overlayfs, which can't open a file by its handle unless it is mounted with
//! `nfs_export`.
//!
//! The mount is searched for the inode numbers while the job runs. The pause only confirms what was found.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use sys::Pid;
use sys::fd::{self, events};

use super::super::ScanContext;
use super::{Line, mounts_of};

/// Time limit for searching one mount. The search delays the offer to the target.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Device and inode number, as inotify reports them.
type Identity = ((u32, u32), u64);

/// Paths from earlier searches. They outlive a scan, because the dump has to reuse them; each is verified before use.
static FOUND: Mutex<BTreeMap<Identity, PathBuf>> = Mutex::new(BTreeMap::new());

/// Fills in the paths that are still missing, of watched files on overlays.
pub(super) fn complete(lines: &[Line], paths: &mut [Option<Vec<u8>>], view: &ScanContext<'_>) -> io::Result<()> {
    let mut found = FOUND.lock().unwrap_or_else(PoisonError::into_inner);
    for (process, root) in view.roots() {
        if paths.iter().all(Option::is_some) {
            break;
        }
        for mount in mounts_of(*process, lines)?.iter().filter(|mount| mount.kind == "overlay") {
            let mount_point = Path::new(OsStr::from_bytes(&mount.place));
            let known = |line: &Line, found: &BTreeMap<Identity, PathBuf>| {
                let path = found.get(&(line.device, line.inode)).filter(|path| is_watched(*process, path, line))?;
                Some([root.as_slice(), path.as_os_str().as_bytes()].concat())
            };
            let missing =
                lines.iter().zip(&mut *paths).filter(|(line, path)| path.is_none() && line.device == mount.device);
            let missing: Vec<_> = missing.collect();
            if !view.is_frozen {
                let unknown =
                    missing.iter().map(|(line, _)| *line).filter(|line| known(line, &found).is_none()).collect();
                search(*process, mount_point, unknown, &mut found);
            }
            for (line, path) in missing {
                *path = known(line, &found);
            }
        }
    }
    Ok(())
}

/// Breadth first, without entering other mounts.
fn search(process: Pid, mount_point: &Path, mut wanted: Vec<&Line>, found: &mut BTreeMap<Identity, PathBuf>) {
    let inodes: HashSet<u64> = wanted.iter().map(|line| line.inode).collect();
    let start = Instant::now();
    let mut paths = VecDeque::from([mount_point.to_owned()]);
    while let Some(path) = paths.pop_front()
        && let Some(&&Line { device, .. }) = wanted.first()
        && start.elapsed() < SEARCH_TIMEOUT
    {
        let outside = from_outside(process, &path);
        let Ok(metadata) = fs::symlink_metadata(&outside) else { continue };
        if inodes.contains(&metadata.ino()) {
            for line in wanted.extract_if(.., |line| line.inode == metadata.ino() && is_watched(process, &path, line)) {
                found.insert((line.device, line.inode), path.clone());
            }
        }
        if metadata.is_dir() && fd::device_numbers(metadata.dev()) == device {
            let entries = fs::read_dir(&outside).into_iter().flatten().flatten();
            paths.extend(entries.map(|entry| path.join(entry.file_name())));
        }
    }
}

/// Whether a path leads to the watched file. Inode numbers alone aren't unique among an overlay's layers, so the file
/// handle has to match too, on kernels that report one.
fn is_watched(process: Pid, path: &Path, line: &Line) -> bool {
    let path = from_outside(process, path);
    let is_same =
        |(_, handle): &(i32, Vec<u8>)| events::file_identifier(path.as_os_str()).map_or(true, |own| own == *handle);
    fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.ino() == line.inode)
        && line.handle.as_ref().is_none_or(is_same)
}

fn from_outside(process: Pid, path: &Path) -> PathBuf {
    Path::new(&format!("/proc/{process}/root/.")).join(path.strip_prefix("/").unwrap_or(path))
}
