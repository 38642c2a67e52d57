//! Descriptions of trees, for comparing them.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use images::{Digest, Image};

pub type Tree = BTreeMap<PathBuf, File>;

#[derive(Debug, PartialEq)]
pub struct File {
    pub mode: u32,
    pub owner: (u32, u32),
    pub mtime: (i64, i64),
    pub device: u64,
    pub content: Option<Digest>,
    pub target: Option<PathBuf>,
    /// The first path with the same inode.
    pub first_link: PathBuf,
    pub xattrs: BTreeMap<String, Vec<u8>>,
}

pub fn of_image(image: &Image) -> Tree {
    let root = image.mount().unwrap();
    describe(Path::new(&format!("/proc/self/fd/{}/.", root.as_raw_fd())))
}

pub fn describe(root: &Path) -> Tree {
    let (mut tree, mut inodes, mut pending) = (Tree::new(), HashMap::new(), vec![PathBuf::new()]);
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        let metadata = fs::symlink_metadata(&path).unwrap();
        if metadata.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|child| name.join(child.unwrap().file_name())));
            pending.sort();
        }
        let file = File {
            mode: metadata.mode(),
            owner: (metadata.uid(), metadata.gid()),
            mtime: (metadata.mtime(), metadata.mtime_nsec()),
            device: metadata.rdev(),
            content: metadata.is_file().then(|| Digest::of(&fs::read(&path).unwrap())),
            target: fs::read_link(&path).ok(),
            first_link: inodes.entry((metadata.dev(), metadata.ino())).or_insert(name.clone()).clone(),
            xattrs: xattrs(&path),
        };
        tree.insert(name, file);
    }
    tree
}

#[track_caller]
pub fn assert_equal(actual: &Tree, expected: &Tree) {
    assert_eq!(actual.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for (path, file) in actual {
        assert_eq!(file, &expected[path], "{path:?}");
    }
}

fn xattrs(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut buffer = [0; 1024];
    let length = rustix::fs::llistxattr(path, &mut buffer[..]).unwrap();
    let names = String::from_utf8(buffer[..length].to_vec()).unwrap();
    let read = |name: &str| {
        let length = rustix::fs::lgetxattr(path, name, &mut buffer[..]).unwrap();
        (name.to_owned(), buffer[..length].to_vec())
    };
    names.split_terminator('\0').map(read).collect()
}
