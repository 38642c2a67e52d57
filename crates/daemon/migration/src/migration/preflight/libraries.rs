//! Refuses a target on which another library has the device and inode number of one that the job has
//! [loaded](checkpoint::Library). `dlopen` would return the loaded one for it.
//!
//! This concerns the node's own files and directory volumes, if the disks of two nodes have equal device numbers. Images
//! and managed volumes can't have such files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

use api::{JobStorage, MigrationCheck, Obstacle, Source};
use checkpoint::{Library, Offer};

/// The code of the obstacle.
pub const CODE: &str = "library_identity";
/// Any job without an image may load libraries from these.
const SYSTEM: [&str; 3] = ["/usr/lib", "/usr/lib64", "/usr/local/lib"];

/// Searches the directories of the job's libraries on this node, the `target`. It blocks.
pub fn obstacle(offer: &Offer, storage: &JobStorage, job: &str, target: &str) -> Option<Obstacle> {
    let (mut suspects, mut trees) = (BTreeMap::new(), BTreeSet::new());
    for library in offer.libraries() {
        let Some((tree, path)) = locate(library, storage) else { continue };
        trees.insert(tree);
        if !path.metadata().is_ok_and(|own| (own.dev(), own.ino()) == (library.device, library.inode)) {
            suspects.insert((library.device, library.inode), library.path());
        }
    }
    trees.extend(SYSTEM.iter().filter(|_| !storage.has_images()).map(PathBuf::from));
    let (found, loaded) = search(trees, &suspects)?;
    let message = format!(
        "{} on node {target} has the device and inode number by which the job knows {}, so the job couldn't load it",
        found.display(),
        loaded.display()
    );
    Some(Obstacle::new(CODE, message).at(target).remedy(format!(
        "restart the job on the target: migd stop {job} && migd start {job} --on {target}; or accept the risk: migd move \
         {job} {target} --ignore-file-identity"
    )))
}

/// Turns the obstacle into a warning.
pub fn accept_risk(report: &mut MigrationCheck) {
    report.notes.extend(report.obstacles.extract_if(.., |it| it.code == CODE).map(|it| it.message));
}

/// Whether the job of this packed offer has a library in a directory volume, whose files get their numbers only in the copy.
pub fn are_copied(offer: &[u8], storage: &JobStorage) -> bool {
    let is_copied = |it: &Library| {
        locate(it, storage).is_some_and(|(tree, _)| storage.volumes().any(|it| tree == Path::new(it.name())))
    };
    storage.volumes().next().is_some() && Offer::from_bytes(offer).is_ok_and(|offer| offer.libraries().any(is_copied))
}

/// The node's directory in which the job would find similar libraries, and this one's path on the node.
fn locate(library: &Library, storage: &JobStorage) -> Option<(PathBuf, PathBuf)> {
    let path = library.path();
    let within = storage.mounts.iter().filter_map(|mount| Some((mount, path.strip_prefix(mount.place().1).ok()?)));
    let Some((mount, inner)) = within.min_by_key(|(_, inner)| inner.as_os_str().len()) else {
        let is_top = |it: &&Path| ["lib", "lib64", "node_modules"].iter().any(|name| it.ends_with(name));
        let tree = path.ancestors().filter(is_top).last().or(path.parent()).filter(|it| it.parent().is_some())?;
        return is_library(path).then(|| (tree.to_owned(), path.to_owned()));
    };
    let Source::Volume(volume) = &mount.source else { return None };
    let tree = Path::new(volume.directory()?);
    is_library(path).then(|| (tree.to_owned(), tree.join(inner)))
}

/// Finds a library with the numbers of one of the `suspects`. Directories of other devices aren't read.
fn search<'a>(mut open: BTreeSet<PathBuf>, suspects: &BTreeMap<(u64, u64), &'a Path>) -> Option<(PathBuf, &'a Path)> {
    let devices = BTreeSet::from_iter(suspects.keys().map(|(device, _)| *device));
    while let Some(directory) = open.pop_first() {
        let Some(device) = directory.metadata().ok().map(|it| it.dev()).filter(|it| devices.contains(it)) else {
            continue;
        };
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match (entry.file_type(), suspects.get(&(device, entry.ino()))) {
                (Ok(kind), _) if kind.is_dir() => _ = open.insert(entry.path()),
                (Ok(kind), Some(loaded)) if kind.is_file() && is_library(&entry.path()) => {
                    return Some((entry.path(), loaded));
                }
                _ => {}
            }
        }
    }
    None
}

fn is_library(path: &Path) -> bool {
    path.file_name().unwrap_or_default().to_string_lossy().split('.').skip(1).any(|part| ["so", "node"].contains(&part))
}
