//! Regular files whose original path was unlinked, but which have another hard link.
//!
//! The file is restored by its remaining name if that can be found. Otherwise a file that the job only reads is copied
//! by content. A file that it writes gets a temporary hard link beside its old path, which works on shared storage
//! only. The target removes that link once it has opened the file; the source removes it if the migration is aborted.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use checkpoint_model::image::descriptors::{Kind, PathImage, PathKind, TreeDescriptors};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::enter;
use checkpoint_sandbox::files::hard_links::{Need, TEMPORARY_LINK, existing_directory};
use checkpoint_sandbox::namespaces::scan::JobPaths;
use serde_bytes::ByteBuf;
use sys::fs::inodes;
use sys::{Pid, fd, libc};

use super::unlinked::DELETED;
use super::unnamed_files::UnnamedFile;
use super::{DumpContext, DumpError, Handler, ScanContext, locks};
use crate::scan::ScannedFile;

/// The handler for such files.
pub(crate) struct HardLinked;

/// Whether a regular file's path is gone while it has another name.
pub(crate) fn has_only_another_name(seen: &ScannedFile) -> bool {
    let has_names = seen.status.is_some_and(|status| status.file_type() == libc::S_IFREG && status.links > 0);
    // A file's name may really end in " (deleted)". Secret memory has a dangling /proc link.
    has_names
        && seen.link.ends_with(DELETED)
        && !seen.link.starts_with(b"/secretmem")
        && !super::unnamed_files::has_this_path(seen)
}

/// How such a file reaches the target.
pub(crate) enum Route {
    /// By this name.
    Name(PathBuf),
    /// Like a deleted file.
    Content,
    /// By a temporary hard link in this directory.
    Link(PathBuf),
}

/// Chooses how to transfer a file that [has only another name](has_only_another_name).
pub(crate) fn route(seen: &ScannedFile, view: &ScanContext<'_>) -> Route {
    let inode = |seen: &ScannedFile| seen.status.map(|status| (status.device, status.inode));
    let writes = |other: &ScannedFile| other.info().is_ok_and(|info| info.flags & libc::O_ACCMODE != libc::O_RDONLY);
    let is_written = view.scan.files.iter().any(|other| inode(other) == inode(seen) && writes(other));
    let init = view.job.init;
    let old = seen.link.strip_suffix(DELETED).unwrap_or(&seen.link);
    let in_job = view.job.pid_of(seen.process).and_then(|pid| JobPaths::default().of(init, pid, old));
    let old = Path::new(OsStr::from_bytes(in_job.as_deref().unwrap_or(old)));
    // In the pause a link is quicker than a long search.
    let can_link = view.is_frozen && !view.names.is_copied(old);
    let need = if is_written && !can_link { Need::Required } else { Need::Optional };
    match inode(seen).and_then(|inode| view.names.find(inode, old, need)) {
        Some(name) => Route::Name(name),
        None if is_written => Route::Link(existing_directory(init, old.parent().unwrap_or(old))),
        None => Route::Content,
    }
}

impl Handler for HardLinked {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        has_only_another_name(seen)
    }

    fn obstacle(&self, _: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(None)
    }

    fn dump(&self, seen: &ScannedFile, index: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let status = fd::status(seen.file()?.as_fd())?;
        let (name, is_made_for_the_move) = match route(seen, dump.view) {
            Route::Name(name) => (name, false),
            Route::Content => return UnnamedFile.dump(seen, index, dump),
            Route::Link(directory) if dump.view.names.is_copied(&directory) => {
                return Err(DumpError::Blocked(Cause::NameNotFound { directory }));
            }
            Route::Link(directory) => {
                let failed = |error: io::Error| Cause::LinkFailed { path: seen.path(), error: error.to_string() };
                (
                    create_temporary_link(seen, &directory, dump.view.job.init)
                        .map_err(failed)
                        .map_err(DumpError::Blocked)?,
                    true,
                )
            }
        };
        let info = seen.info()?;
        Ok(Kind::Path(PathImage {
            path: ByteBuf::from(name.as_os_str().as_bytes()),
            what: PathKind::Regular { size: status.size },
            offset: info.position,
            locks: locks::locks(info).own,
            is_made_for_the_move,
            is_at_end: false,
            in_own_group: None,
            pressure_trigger: None,
        }))
    }
}

fn create_temporary_link(seen: &ScannedFile, directory: &Path, init: Pid) -> io::Result<PathBuf> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let file = seen.file()?;
    enter::enter(init, || {
        let name = format!("{TEMPORARY_LINK}{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = directory.join(name);
        inodes::link(file.as_fd(), path.as_os_str())?;
        Ok(path)
    })
}

/// Removes the temporary hard links.
pub fn remove_names(init: Pid, names: &[PathBuf]) -> io::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    enter::enter(init, || {
        // The target may have done so already.
        names.iter().for_each(|name| drop(std::fs::remove_file(name)));
        Ok(())
    })
}

/// Lists the temporary hard links in an image.
pub fn names(image: &TreeDescriptors) -> Vec<PathBuf> {
    let given = |kind: &Kind| match kind {
        Kind::Path(path) if path.is_made_for_the_move => Some(PathBuf::from(OsStr::from_bytes(&path.path))),
        _ => None,
    };
    image.files.iter().filter_map(|file| given(&file.kind)).collect()
}
