//! Pipes and FIFOs.
//!
//! All ends of a pipe refer to one [`PipeImage`]. Buffered data is copied with tee(2), which leaves the pipe unchanged.
//! If the job lacks one end, poll(2) shows whether that end is closed or held outside the job; the latter is an
//! obstacle.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::descriptors::{Kind, PipeEnd, PipeImage};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::files::deleted;
use serde_bytes::ByteBuf;
use sys::{fd, libc};

use super::{DumpContext, DumpError, Handler, ScanContext, index32, unlinked};
use crate::scan::ScannedFile;

/// A pipe or FIFO.
pub(crate) struct Pipe;

fn identity(seen: &ScannedFile) -> Option<(u64, u64)> {
    seen.status.map(|status| (status.device, status.inode))
}

fn can_read(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_WRONLY
}

fn can_write(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY
}

fn obstacle(seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
    if seen.link.starts_with(b"/") && seen.info()?.value("lock:").is_some() {
        return Ok(Some(Cause::LockedFifo { path: seen.path() }));
    }
    let (mut readers, mut writers) = (false, false);
    for other in view.scan.files.iter().filter(|other| identity(other) == identity(seen)) {
        let flags = other.info()?.flags;
        readers |= can_read(flags);
        writers |= can_write(flags);
    }
    if (readers && writers) || view.may_be_in_flight() {
        return Ok(None);
    }
    let file = seen.file()?.as_fd();
    if !readers && fd::readiness(file, libc::POLLOUT)? & libc::POLLERR == 0 {
        return Ok(Some(Cause::PipeReaderOutside { name: seen.display_name() }));
    }
    if !writers && fd::readiness(file, libc::POLLIN)? & libc::POLLHUP == 0 && !awaits_writer(seen)? {
        return Ok(Some(Cause::PipeWriterOutside { name: seen.display_name() }));
    }
    Ok(None)
}

/// Whether this is the read end of an empty FIFO that hasn't had a writer since it was opened.
fn awaits_writer(seen: &ScannedFile) -> io::Result<bool> {
    if !seen.link.starts_with(b"/") || seen.info()?.flags & libc::O_ACCMODE != libc::O_RDONLY {
        return Ok(false);
    }
    let (file, (_reader, scratch)) = (seen.file()?.as_fd(), fd::pipe(0)?);
    // If a writer existed, tee(2) would fail with EAGAIN instead of returning 0.
    Ok(fd::readiness(file, libc::POLLIN)? == 0 && matches!(fd::tee(file, scratch.as_fd(), 1), Ok(0)))
}

impl Handler for Pipe {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.file_type() == libc::S_IFIFO
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        obstacle(seen, view)
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let identity = identity(seen).ok_or(DumpError::Blocked(Cause::DescriptorChanged))?;
        if let Some(&pipe) = dump.pipes.get(&identity) {
            return Ok(Kind::Pipe(PipeEnd { pipe }));
        }
        if let Some(cause) = obstacle(seen, dump.view)? {
            return Err(DumpError::Blocked(cause));
        }
        let image = pipe(seen, identity, dump)?;
        let pipe = index32(dump.image.pipes.len());
        dump.image.pipes.push(image);
        dump.pipes.insert(identity, pipe);
        Ok(Kind::Pipe(PipeEnd { pipe }))
    }
}

fn pipe(seen: &ScannedFile, of: (u64, u64), dump: &DumpContext<'_>) -> Result<PipeImage, DumpError> {
    let same = |status: &sys::fd::Status| (status.device, status.inode) == of;
    let (path, removed) = if !seen.link.starts_with(b"/") {
        (None, false)
    } else if let Some(path) = dump.view.path_to(seen, &seen.link, same) {
        (Some(ByteBuf::from(path)), false)
    } else {
        let path = seen.link.strip_suffix(unlinked::DELETED).unwrap_or(&seen.link);
        (Some(ByteBuf::from(dump.view.path_in_container(seen, path))), true)
    };
    let capacity = fd::pipe_capacity(seen.file()?.as_fd())?;
    let (mut reader, mut writes_packets) = (None, false);
    for other in dump.view.scan.files.iter().filter(|other| identity(other) == Some(of)) {
        let flags = other.info()?.flags;
        writes_packets |= can_write(flags) && flags & libc::O_DIRECT != 0;
        if can_read(flags) {
            reader = Some(other);
        }
    }
    // Without a reader, the buffered data can never be observed.
    let (data, packets) = match reader {
        Some(reader) => copy(reader.file()?.as_fd(), capacity, writes_packets)?,
        None => (Vec::new(), false),
    };
    let (_, inode) = of;
    let owner =
        seen.status.filter(|_| path.is_none() || removed).map(|status| (status.uid, status.gid, status.mode & 0o777));
    Ok(PipeImage {
        inode,
        path,
        capacity: capacity as u64,
        data,
        packets,
        removed,
        owner,
        awaits_writer: awaits_writer(seen)?,
    })
}

/// Copies a pipe's buffered data, and returns whether it consists of packets.
fn copy(reader: BorrowedFd<'_>, capacity: usize, writes_packets: bool) -> io::Result<(Vec<ByteBuf>, bool)> {
    let waiting = fd::bytes_waiting(reader)?;
    if waiting == 0 {
        return Ok((Vec::new(), false));
    }
    let (copy, into) = fd::pipe(libc::O_NONBLOCK)?;
    // Use the same capacity, because tee(2) needs one buffer for each partially filled original.
    fd::set_pipe_capacity(into.as_fd(), capacity)?;
    if fd::tee(reader, into.as_fd(), waiting)? != waiting {
        return Err(io::Error::other("can't copy all of a pipe's buffered data"));
    }
    let mut buffer = vec![0; waiting];
    let mut data = Vec::new();
    let mut left = waiting;
    while left > 0 {
        // A read ends at the end of a packet.
        let length = fd::read(copy.as_fd(), &mut buffer)?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        data.push(ByteBuf::from(&buffer[..length]));
        left = left.saturating_sub(length);
    }
    let packets = writes_packets || data.len() > 1;
    Ok((data, packets))
}

/// A recreated pipe, from whose ends the job's open files are derived.
#[derive(Debug)]
pub(crate) struct Restored {
    read: OwnedFd,
    write: OwnedFd,
    /// The ends that have been handed to the job. Only one open file may use each original description.
    given: HashMap<bool, ()>,
}

/// Recreates a pipe with its content. Must run in the job's mount namespace.
pub(crate) fn make(image: &PipeImage) -> io::Result<Restored> {
    let (read, write) = match &image.path {
        Some(path) if image.removed => deleted::create_then_unlink(path, false, |path| {
            fd::make_fifo(path)?;
            open_fifo(path.as_os_str(), image)
        })?,
        Some(path) => open_fifo(OsStr::from_bytes(path), image)?,
        None => fd::pipe(libc::O_NONBLOCK)?,
    };
    let capacity = usize::try_from(image.capacity).map_err(io::Error::other)?;
    fd::set_pipe_capacity(write.as_fd(), capacity)?;
    if let Some((uid, gid, mode)) = image.owner {
        fd::set_owner(read.as_fd(), uid, gid)?;
        fd::set_mode(read.as_fd(), mode)?;
    }
    // If source and target share a kernel, the FIFO still has its data.
    if fd::bytes_waiting(read.as_fd())? == 0 {
        let direct = if image.packets { libc::O_DIRECT } else { 0 };
        fd::set_status_flags(write.as_fd(), libc::O_NONBLOCK | direct)?;
        for data in &image.data {
            if fd::write(write.as_fd(), data)? != data.len() {
                return Err(io::Error::other("a pipe's buffered data exceeds its capacity"));
            }
        }
    }
    Ok(Restored { read, write, given: HashMap::new() })
}

/// Opens both ends of a FIFO. If it is still waiting for a writer, opens the read end twice instead.
fn open_fifo(path: &OsStr, image: &PipeImage) -> io::Result<(OwnedFd, OwnedFd)> {
    // Open the read end first: a non-blocking open for writing fails without a reader.
    let read = fd::open_at(None, path, libc::O_RDONLY | libc::O_NONBLOCK, 0)?;
    let mode = if image.awaits_writer { libc::O_RDONLY } else { libc::O_WRONLY };
    Ok((read, fd::open_at(None, path, mode | libc::O_NONBLOCK, 0)?))
}

impl Restored {
    /// An open file of the pipe with these flags.
    pub fn open(&mut self, flags: i32) -> io::Result<OwnedFd> {
        let mode = flags & libc::O_ACCMODE;
        let end = if mode == libc::O_WRONLY { &self.write } else { &self.read };
        let first = mode != libc::O_RDWR && self.given.insert(mode == libc::O_WRONLY, ()).is_none();
        let fd = if first { end.try_clone()? } else { fd::reopen(end.as_fd(), mode | libc::O_NONBLOCK)? };
        fd::set_status_flags(
            fd.as_fd(),
            flags & (libc::O_NONBLOCK | libc::O_DIRECT | libc::O_APPEND | libc::O_NOATIME),
        )?;
        Ok(fd)
    }
}
