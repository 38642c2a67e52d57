//! Regular files whose path is gone while they have another name.
//!
//! The other name may be anywhere. So the file gets one more, beside its old path, which the target removes once it has opened the file, and the
//! source if the move is given up.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_bytes::ByteBuf;
use sys::fds::{self, nodes};
use sys::{Pid, libc};

use super::super::image::{Kind, PathImage, PathKind, TreeDescriptors};
use super::super::namespace;
use super::super::scan::Seen;
use super::removed::{DELETED, nearest_directory};
use super::{Dumping, Handler, Problem, View, locks};
use crate::cause::Cause;

/// A file with another name than the one it was opened by.
pub(in super::super) struct Linked;

/// Whether a regular file's path is gone while it has another name.
pub(in super::super) fn has_only_another_name(seen: &Seen) -> bool {
    let has_names = seen.status.is_some_and(|status| status.file_type() == libc::S_IFREG && status.links > 0);
    // A file may really be called so. Secret memory has a link that leads nowhere.
    has_names
        && seen.link.ends_with(DELETED)
        && !seen.link.starts_with(b"/secretmem")
        && !super::content::has_this_path(seen)
}

impl Handler for Linked {
    fn recognises(&self, seen: &Seen) -> bool {
        has_only_another_name(seen)
    }

    fn obstacle(&self, _: &Seen, _: &View<'_>) -> io::Result<Option<Cause>> {
        Ok(None)
    }

    fn dump(&self, seen: &Seen, _: usize, dump: &mut Dumping<'_>) -> Result<Kind, Problem> {
        let status = fds::status(seen.file()?.as_fd())?;
        let old = seen.link.strip_suffix(DELETED).unwrap_or(&seen.link);
        let name = give_name(seen, Path::new(OsStr::from_bytes(old)), dump.view.job.init)
            .map_err(|error| Problem::Blocked(Cause::LinkFailed { path: seen.path(), error: error.to_string() }))?;
        let info = seen.info()?;
        Ok(Kind::Path(PathImage {
            path: ByteBuf::from(name.as_os_str().as_bytes()),
            what: PathKind::Regular { size: status.size },
            offset: info.position,
            locks: locks::locks(info).own,
            is_made_for_the_move: true,
            in_own_group: None,
        }))
    }
}

fn give_name(seen: &Seen, old: &Path, init: Pid) -> io::Result<PathBuf> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let file = seen.file()?;
    namespace::enter(init, || {
        let name = format!(".migd-link-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = nearest_directory(old).join(name);
        nodes::link(file.as_fd(), path.as_os_str())?;
        Ok(path)
    })
}

/// Removes the names that files of an image were given.
pub(crate) fn remove_names(init: Pid, names: &[PathBuf]) -> io::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    namespace::enter(init, || {
        // The target may have done so already.
        names.iter().for_each(|name| drop(std::fs::remove_file(name)));
        Ok(())
    })
}

/// The names that files of an image were given.
pub(crate) fn names(image: &TreeDescriptors) -> Vec<PathBuf> {
    let given = |kind: &Kind| match kind {
        Kind::Path(path) if path.is_made_for_the_move => Some(PathBuf::from(OsStr::from_bytes(&path.path))),
        _ => None,
    };
    image.files.iter().filter_map(|file| given(&file.kind)).collect()
}
