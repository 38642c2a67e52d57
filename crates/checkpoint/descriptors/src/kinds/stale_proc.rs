//! Open files in `/proc/PID` whose path no longer leads to them, usually because the process or thread has exited.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::descriptors::{ExitedProcFile, Kind};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::view::ledger::CoverId;
use serde_bytes::ByteBuf;
use sys::{fd, libc};

use super::{DumpContext, DumpError, Handler, ScanContext};
use crate::scan::{DELETED, ScannedFile, is_gone};

/// Directories whose entries a temporary process doesn't have.
const PER_PROCESS: [&[u8]; 3] = [b"/fd/", b"/fdinfo/", b"/map_files/"];

/// The handler for stale /proc files.
pub(super) struct StaleProcFile;

/// Whether a file in `/proc/PID` can't be reopened by its path.
pub(super) fn is_stale(seen: &ScannedFile, view: &ScanContext<'_>) -> bool {
    if former_cover(seen).is_some() {
        return true;
    }
    let (Some(own), Some(file)) = (seen.status, parse(&seen.link)) else { return false };
    let path = view.path_for(seen);
    // Looking up a file in `net` would mark the open one as deleted, so only its process is looked up.
    let is_network = file.path.starts_with(b"/net/");
    let path = path.strip_suffix(file.path.as_slice()).filter(|_| is_network).unwrap_or(&path);
    match view.status_of(path) {
        Err(error) => is_gone(&error),
        // The PID may have been reused, but /proc also changes inode numbers for other reasons.
        Ok(found_status) => !is_network && found_status.inode != own.inode && has_exited(seen),
    }
}

/// The file that an open cover has covered, if the kernel has unmounted it with its task.
fn former_cover(seen: &ScannedFile) -> Option<ExitedProcFile> {
    let CoverId { process, thread, file, .. } = CoverId::from_inode(seen.status.filter(|_| seen.link == b"/")?.inode)?;
    let is_fuse = fd::file_system(seen.file().ok()?.as_fd()).ok()? == libc::FUSE_SUPER_MAGIC;
    is_fuse.then(|| ExitedProcFile { process, thread, path: ByteBuf::from(format!("/{}", file.name())) })
}

fn has_exited(seen: &ScannedFile) -> bool {
    let read = || File::from(fd::reopen(seen.file()?.as_fd(), libc::O_RDONLY | libc::O_NONBLOCK)?).read(&mut [0]);
    read().is_err_and(|error| error.raw_os_error() == Some(libc::ESRCH))
}

fn parse(link: &[u8]) -> Option<ExitedProcFile> {
    fn number(text: &[u8]) -> Option<(u32, &[u8])> {
        let (digits, rest) = text.split_at(text.iter().position(|byte| *byte == b'/').unwrap_or(text.len()));
        Some((std::str::from_utf8(digits).ok()?.parse().ok()?, rest))
    }
    let (process, rest) = number(link.strip_suffix(DELETED).unwrap_or(link).strip_prefix(b"/proc/")?)?;
    let thread = rest.strip_prefix(b"/task/").and_then(number);
    let path = ByteBuf::from(thread.map_or(rest, |(_, rest)| rest));
    Some(ExitedProcFile { process, thread: thread.map(|(thread, _)| thread), path })
}

/// The file's image, if the target can recreate it: that works in the job's own `/proc` only.
fn image(seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Result<ExitedProcFile, Cause>> {
    if let Some(file) = former_cover(seen) {
        return Ok(Ok(file));
    }
    let is_jobs = Some(view.status_of(b"/proc")?.device) == seen.status.map(|status| status.device);
    let can_be_opened = |file: &ExitedProcFile| {
        // The temporary process has the files that init has.
        let directory: &[u8] = if file.thread.is_some() { b"/proc/1/task/1" } else { b"/proc/1" };
        let exists = || file.path.starts_with(b"/net/") || view.status_of(&[directory, &file.path].concat()).is_ok();
        is_jobs && !PER_PROCESS.iter().any(|directory| file.path.starts_with(directory)) && exists()
    };
    // The first lookup adds the suffix, and successive scans have to agree.
    let path = OsStr::from_bytes(seen.link.strip_suffix(DELETED).unwrap_or(&seen.link));
    Ok(parse(&seen.link).filter(can_be_opened).ok_or_else(|| Cause::PathGone { path: path.into() }))
}

impl Handler for StaleProcFile {
    /// Always false: [`is_stale`] selects this handler, because it needs the [`ScanContext`].
    fn recognises(&self, _: &ScannedFile) -> bool {
        false
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(image(seen, view)?.err())
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        image(seen, dump.view)?.map(Kind::ExitedProcFile).map_err(DumpError::Blocked)
    }
}
