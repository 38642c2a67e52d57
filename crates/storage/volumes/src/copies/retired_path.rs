//! Translates between the path of a [retired](super::retirement) directory and its former one.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::mark::Mark;
use crate::files::tree::DirHandle;

pub(super) const SUFFIX: &str = ".migd-stale";

/// A path as it was before a directory on it was retired. A shell that works there has the new one.
pub fn unretired(path: &Path) -> PathBuf {
    let former =
        |name| OsStr::from_bytes(OsStr::as_bytes(name).strip_suffix(SUFFIX.as_bytes()).unwrap_or(name.as_bytes()));
    path.iter().map(former).collect()
}

/// The path of the retired copy that stands for `path`, if that is missing or an empty directory without a mark.
pub(super) fn find(top: &DirHandle, path: &[u8]) -> Option<Vec<u8>> {
    let retired = [path, SUFFIX.as_bytes()].concat();
    top.status(&retired).ok()??;
    Mark::read(top, &retired).ok()??;
    let is_vacant = match top.names(path) {
        Ok(names) => names.is_empty() && Mark::read(top, path).is_ok_and(|mark| mark.is_none()),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let is_mount_point = crate::files::scan::status(top, path).ok()?.is_some_and(|it| it.is_mount_root);
    (is_vacant && !is_mount_point).then_some(retired)
}
