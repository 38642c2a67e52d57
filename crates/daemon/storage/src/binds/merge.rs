//! Updates a copy that a job uses from a newer one. The job's mount and its open directories stay valid.
//!
//! Each changed file is replaced by a rename, so the job never reads a mixture of two versions, and a file that it has
//! open or mapped keeps its content. Only root reaches the copies, and the job can't write to them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use volumes::Digest;

/// Makes the directory `old` equal to `new`, from which it takes the entries. The job's `mount_points` in it stay, and
/// so do the entries that `new` lacks unless `is_removed` holds for their paths.
///
/// # Errors
/// As rename(2).
pub fn merge(new: &Path, old: &Path, mount_points: &[PathBuf], is_removed: &dyn Fn(&Path) -> bool) -> io::Result<()> {
    let model = new.metadata()?;
    let mut entries = fs::read_dir(new)?
        .map(|entry| Ok((entry.as_ref().map_err(io::Error::kind)?.metadata()?, entry?.file_name())))
        .collect::<io::Result<Vec<_>>>()?;
    // A link may lead to one of the others.
    entries.sort_by_key(|(found, _)| found.is_symlink());
    for (found, name) in &entries {
        let (from, to) = (new.join(name), old.join(name));
        match to.symlink_metadata() {
            _ if mount_points.contains(&to) => {}
            Ok(had) if had.is_dir() && found.is_dir() => merge(&from, &to, mount_points, is_removed)?,
            Ok(had) if had.is_file() && is_equal((&from, found), (&to, &had))? => {}
            Ok(had) if had.is_dir() || found.is_dir() => {
                remove(&to, mount_points).and_then(|()| fs::rename(from, to))?
            }
            _ => fs::rename(from, to)?,
        }
    }
    let names = BTreeSet::from_iter(entries.into_iter().map(|(_, name)| name));
    for entry in fs::read_dir(old)?.collect::<io::Result<Vec<_>>>()? {
        if !names.contains(&entry.file_name()) && is_removed(&entry.path()) {
            remove(&entry.path(), mount_points)?;
        }
    }
    lchown(old, Some(model.uid()), Some(model.gid()))?;
    fs::set_permissions(old, model.permissions())?;
    File::open(old)?.set_modified(model.modified()?)
}

/// Whether two directories of a kubelet show the same files. Each kubelet keeps them in a subdirectory that is named by
/// the time, so a merge would replace them all.
pub fn is_same_projection(one: &Path, other: &Path) -> bool {
    const CURRENT: &str = "..data/";
    has_same_content(&one.join(CURRENT), &other.join(CURRENT)).unwrap_or(false)
}

fn has_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let (first, second) = (one.symlink_metadata()?, other.symlink_metadata()?);
    let access = |it: &fs::Metadata| (it.mode(), it.uid(), it.gid());
    if !first.is_dir() {
        let digest = |path| Digest::of_file(&File::open(path)?);
        return Ok(first.is_file() && access(&first) == access(&second) && digest(one)? == digest(other)?);
    }
    let names = |path| fs::read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<BTreeSet<_>>>();
    let all = names(one)?;
    let is_same = access(&first) == access(&second) && all == names(other)?;
    all.iter().try_fold(is_same, |is_same, name| Ok(is_same && has_same_content(&one.join(name), &other.join(name))?))
}

fn is_equal((one, first): (&Path, &fs::Metadata), (other, second): (&Path, &fs::Metadata)) -> io::Result<bool> {
    let parts = |it: &fs::Metadata| (it.mode(), it.uid(), it.gid(), it.len(), it.mtime(), it.mtime_nsec());
    let digest = |path| Digest::of_file(&File::open(path)?);
    Ok(parts(first) == parts(second) && digest(one)? == digest(other)?)
}

/// Removes an entry, except for mount points and the directories that lead to them.
fn remove(path: &Path, mount_points: &[PathBuf]) -> io::Result<()> {
    match (path.symlink_metadata()?.is_dir(), mount_points.iter().find(|point| point.starts_with(path))) {
        (false, None) => fs::remove_file(path),
        (true, None) => fs::remove_dir_all(path),
        (true, Some(point)) if point != path => {
            fs::read_dir(path)?.try_for_each(|it| remove(&it?.path(), mount_points))
        }
        (_, Some(_)) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_changed_entries_are_replaced_and_mount_points_stay() {
        let top = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            let output = Command::new("sh").args(["-ec", script]).current_dir(&top).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        shell(
            "mkdir old; cd old; mkdir -p was-dir/x gone/point; touch was-file gone/file; echo a | tee same > edited
            ln -s /etc link; cd ..; cp -a old new; cd new; rm -r was-dir was-file gone link; touch was-dir
            mkdir was-file link; touch link/inside; echo b > edited; touch -r ../old/edited edited",
        );
        let (old, before) = (top.path().join("old"), shell("stat -c %i old old/same"));
        let opened = File::open(old.join("edited")).unwrap();
        merge(&top.path().join("new"), &old, &[old.join("gone/point")], &|_| true).unwrap();
        assert_eq!(shell("stat -c %i old old/same"), before);
        assert_eq!([io::read_to_string(opened).unwrap(), shell("cat old/edited")], ["a\n", "b\n"]);
        let listed = shell("cd old; find . -mindepth 1 -printf '%P:%y\\n' | sort | xargs");
        assert_eq!(listed, "edited:f gone/point:d gone:d link/inside:f link:d same:f was-dir:f was-file:d\n");
    }
}
