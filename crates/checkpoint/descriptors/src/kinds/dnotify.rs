//! Requests for signals about changes in a directory (`F_NOTIFY`).
//!
//! A request belongs to an open file and an fd table, so its process has to make it again. It gives the file an owner,
//! which is how the few candidates are found.

use std::io;
use std::os::fd::AsFd;

use checkpoint_model::image::descriptors::{DirectoryNotification, OpenFile};
use checkpoint_model::obstacles::cause::Cause;
use sys::inject::SyscallBatch;
use sys::{fd, file_internals, libc};

use super::unreadable;
use crate::job::SyscallInjector;
use crate::scan::{Scan, ScannedFile};

/// Reports a directory that may have a request, if requests can't be read.
pub(crate) fn obstacle(seen: &ScannedFile) -> io::Result<Option<Cause>> {
    if seen.file_type() != libc::S_IFDIR {
        return Ok(None);
    }
    let Err(error) = file_internals::load() else { return Ok(None) };
    let has_owner = seen.info()?.flags & libc::O_PATH == 0 && fd::io_owner(seen.file()?.as_fd())?.is_some();
    Ok(has_owner.then(|| unreadable("an F_NOTIFY request")(error)))
}

/// Reads the requests of a frozen job. `files` are the images of the scan's files.
pub(crate) fn dump(scan: &Scan, files: &[OpenFile]) -> io::Result<Vec<DirectoryNotification>> {
    let mut requests = Vec::new();
    for (index, (seen, file)) in scan.files.iter().zip(files).enumerate() {
        if seen.file_type() != libc::S_IFDIR || file.owner.is_none_or(|owner| owner.to.is_none()) {
            continue;
        }
        let tables = scan.tables.iter().filter(|table| table.entries.iter().any(|entry| entry.file == index));
        for holder in tables.filter_map(|table| table.processes.first()) {
            let request = file_internals::directory_notification(seen.file()?.as_fd(), holder.pid)?;
            requests.extend(request.map(|(number, flags)| DirectoryNotification {
                process: holder.process,
                number,
                flags,
            }));
        }
    }
    Ok(requests)
}

/// Makes a request again. The migration must have stopped changing the directory.
pub(crate) fn restore(request: &DirectoryNotification, injector: &mut dyn SyscallInjector) -> io::Result<()> {
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_fcntl, &[request.number.into(), libc::F_NOTIFY.into(), request.flags.into()]);
    injector.run(request.process, &batch).map(drop)
}
