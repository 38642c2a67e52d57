//! Everything that a program can see of a tree, read without the crate under test.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom;
use xxhash_rust::xxh3::xxh3_64;

/// A description of each entry, by its path.
pub type Snapshot = BTreeMap<PathBuf, String>;

/// With `has_identity`, inode numbers and directory order count too.
pub fn snapshot(root: &Path, has_identity: bool) -> Snapshot {
    let (mut entries, mut first_names) = (Snapshot::new(), HashMap::new());
    let mut pending = if root.exists() { vec![PathBuf::new()] } else { Vec::new() };
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        let status = path.symlink_metadata().unwrap();
        let first = first_names.entry((status.dev(), status.ino())).or_insert(name.clone());
        let mut text = format!("{} is {first:?}", describe(&path));
        if has_identity {
            text += &format!(" inode {}", status.ino());
        }
        if status.is_dir() {
            let mut names: Vec<_> = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            if has_identity {
                text += &format!(" order {names:?}");
            }
            names.sort();
            pending.extend(names.iter().map(|child| name.join(child)));
        }
        entries.insert(name, text);
    }
    entries
}

pub fn describe(path: &Path) -> String {
    let status = path.symlink_metadata().unwrap();
    let (mode, owner, time) = (status.mode(), (status.uid(), status.gid()), (status.mtime(), status.mtime_nsec()));
    let mut text = format!("{mode:o} {owner:?} {time:?} {:?} {:?}", attributes(path), fs::read_link(path).ok());
    if status.is_file() || status.is_dir() {
        // The first eight flags are those of users; the others describe the layout.
        text += &format!(" flags {:x}", sys::fs::flags::get(File::open(path).unwrap().as_fd()).unwrap() & 0xff);
    }
    if status.is_file() {
        let (pages, content) = (allocated_pages(path), xxh3_64(&fs::read(path).unwrap()));
        text += &format!(" size {} content {content:x} pages {pages:?}", status.len());
    }
    text
}

fn attributes(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let (mut list, mut value) = ([0; 1024], [0; 1024]);
    let length = rustix::fs::llistxattr(path, &mut list).unwrap();
    let names = std::str::from_utf8(&list[..length]).unwrap().split('\0').filter(|name| name.starts_with("user."));
    let mut read = |name: &str| rustix::fs::lgetxattr(path, name, &mut value).map(|length| value[..length].to_vec());
    names.map(|name| (name.to_owned(), read(name).unwrap())).collect()
}

/// The pages that have data or are preallocated.
fn allocated_pages(path: &Path) -> BTreeSet<u64> {
    let file = File::open(path).unwrap();
    let (mut ranges, mut at) = (sys::fs::extents::preallocated(file.as_fd()).unwrap(), 0);
    while let Ok(start) = rustix::fs::seek(&file, SeekFrom::Data(at)) {
        at = rustix::fs::seek(&file, SeekFrom::Hole(start)).unwrap();
        ranges.push(start..at);
    }
    ranges.iter().flat_map(|range| range.start / 4096..range.end.div_ceil(4096)).collect()
}

#[track_caller]
pub fn assert_same(expected: &Snapshot, found: &Snapshot, when: &str) {
    for path in expected.keys().chain(found.keys()) {
        assert_eq!(expected.get(path), found.get(path), "{path:?} {when}");
    }
}
