//! POSIX message queues.
//!
//! Each IPC namespace has its own mqueue file system. Messages can't be peeked, so the dump receives them and
//! immediately sends them again.

use std::ffi::{CString, OsStr};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

use checkpoint_model::image::descriptors::{Kind, MessageQueue, QueueNotification};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::enter::enter_kinds;
use serde_bytes::ByteBuf;
use sys::ipc::mqueue::{self, Attributes};
use sys::{Pid, fd, file_internals, libc};

use super::unlinked::DELETED;
use super::{DumpContext, DumpError, Handler, ScanContext, index32, paths, unreadable};
use crate::job::{Job, SyscallInjector};
use crate::scan::ScannedFile;

/// An open queue.
pub(crate) struct Queue;

/// Whether a file is a message queue. Checks the path first, because fstatfs(2) would need a duplicate of every fd.
pub(crate) fn is_queue(seen: &ScannedFile) -> io::Result<bool> {
    let may_be = seen.link.strip_prefix(b"/dev/mqueue/").or_else(|| seen.link.strip_prefix(b"/"));
    let may_be = may_be.is_some_and(|name| !name.is_empty() && !name.contains(&b'/'));
    Ok(may_be && seen.file_type() == libc::S_IFREG && fd::file_system(seen.file()?.as_fd())? == mqueue::MAGIC)
}

impl Handler for Queue {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        is_queue(seen).unwrap_or(false)
    }

    fn obstacle(&self, seen: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        let queue = seen.file()?.as_fd();
        Ok(match mqueue::notification(queue)? {
            Some((libc::SIGEV_THREAD, ..)) => Some(Cause::QueueThreadNotification { name: seen.display_name() }),
            Some(_) if mqueue::attributes(queue)?.waiting > 0 => {
                Some(Cause::QueueNotificationPending { name: seen.display_name() })
            }
            Some(_) => file_internals::queue_notification_value(queue).err().map(unreadable("an mq_notify value")),
            None => None,
        })
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        if let Some(cause) = self.obstacle(seen, dump.view)? {
            return Err(DumpError::Blocked(cause));
        }
        let queue = seen.file()?.as_fd();
        let status = fd::status(queue)?;
        let identity = (status.device, status.inode);
        let known = dump.image.queues.iter().position(|known| known.identity == identity);
        let index = match known {
            Some(known) => known,
            // Named queues are already in the image, so this one has been unlinked.
            None => {
                let link = seen.link.strip_suffix(DELETED).unwrap_or(&seen.link);
                let name = link.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
                let readable = fd::reopen(queue, libc::O_RDWR | libc::O_NONBLOCK)?;
                dump.image.queues.push(read(readable.as_fd(), name, true, dump.view.job)?);
                dump.image.queues.len() - 1
            }
        };
        Ok(Kind::Queue(index32(index)))
    }
}

/// The root of an IPC namespace's mqueue file system; `None` if the kernel doesn't support it.
#[derive(Debug)]
pub struct QueueDirectory(Option<OwnedFd>);

impl QueueDirectory {
    /// Opens the directory for a process's IPC namespace. This may need a temporary mount, which is too slow for the
    /// pause.
    pub fn open(process: Pid) -> io::Result<QueueDirectory> {
        match directory(process) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(QueueDirectory(None)),
            other => other.map(Some).map(QueueDirectory),
        }
    }
}

/// Dumps the queues that have names.
pub fn named(job: &Job<'_>) -> io::Result<Vec<MessageQueue>> {
    named_in(&QueueDirectory::open(job.init)?, job)
}

/// Like [`named`], with the directory already open.
pub(crate) fn named_in(directory: &QueueDirectory, job: &Job<'_>) -> io::Result<Vec<MessageQueue>> {
    let Some(directory) = &directory.0 else { return Ok(Vec::new()) };
    let mut queues = Vec::new();
    for entry in std::fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))? {
        let name = entry?.file_name();
        let queue = fd::open_at(Some(directory.as_fd()), &name, libc::O_RDWR | libc::O_NONBLOCK, 0)?;
        queues.push(read(queue.as_fd(), name.as_bytes(), false, job)?);
    }
    Ok(queues)
}

/// The directory of the queues of a process's IPC namespace.
fn directory(process: Pid) -> io::Result<OwnedFd> {
    let path = format!("/proc/{process}/root/dev/mqueue");
    let mounted = fd::open_at(None, path.as_ref(), libc::O_RDONLY | libc::O_DIRECTORY, 0);
    // Prefer the job's existing mount, because unmounting a temporary one takes milliseconds.
    let is_own = |directory: &OwnedFd| {
        let display_name = |namespace: Pid| std::fs::read_link(format!("/proc/{namespace}/ns/ipc"));
        let is_its_owners =
            display_name(process).is_ok_and(|own| display_name(Pid::this()).is_ok_and(|ours| own != ours));
        is_its_owners
            && fd::file_system(directory.as_fd()).is_ok_and(|kind| kind == mqueue::MAGIC)
            && fd::status(directory.as_fd())
                .is_ok_and(|own| std::fs::metadata("/dev/mqueue").map_or(true, |machines| machines.dev() != own.device))
    };
    match mounted {
        Ok(directory) if is_own(&directory) => Ok(directory),
        _ => enter_kinds(process, libc::CLONE_NEWIPC, mqueue::directory),
    }
}

/// Dumps a queue, and restores its messages afterwards.
fn read(queue: BorrowedFd<'_>, name: &[u8], removed: bool, job: &Job<'_>) -> io::Result<MessageQueue> {
    let Attributes { messages_max, message_bytes, waiting } = mqueue::attributes(queue)?;
    let status = fd::status(queue)?;
    let notification = mqueue::notification(queue)?.and_then(|(how, signal, process)| {
        let process = job.job_pid_of_host(Pid::from_raw(process))?;
        Some(file_internals::queue_notification_value(queue).map(|value| QueueNotification {
            process,
            how,
            signal,
            value,
        }))
    });
    let notification = notification.transpose()?;
    let mut messages = Vec::new();
    // Sending to an empty queue would consume the notification, so don't drain a queue that has one (see `obstacle`).
    if waiting > 0 && notification.is_none() {
        let bytes = usize::try_from(message_bytes).map_err(io::Error::other)?;
        while let Some((priority, content)) = mqueue::receive(queue, bytes)? {
            messages.push((priority, ByteBuf::from(content)));
        }
        fill(queue, &messages)?;
    }
    Ok(MessageQueue {
        identity: (status.device, status.inode),
        name: ByteBuf::from(name),
        removed,
        mode: status.mode & 0o7777,
        owner: (status.uid, status.gid),
        messages_max,
        message_bytes,
        messages,
        notification,
    })
}

fn fill(queue: BorrowedFd<'_>, messages: &[(u32, ByteBuf)]) -> io::Result<()> {
    messages.iter().try_for_each(|(priority, content)| mqueue::send(queue, *priority, content))
}

/// Recreates the queues of an image.
pub fn make(images: &[MessageQueue], init: Pid) -> io::Result<Vec<OwnedFd>> {
    if images.is_empty() {
        return Ok(Vec::new());
    }
    enter_kinds(init, libc::CLONE_NEWIPC, || {
        let mut made: Vec<Option<OwnedFd>> = images.iter().map(|_| None).collect();
        // Create unlinked queues first, because their names may have been reused.
        for is_removed in [true, false] {
            for (place, image) in made.iter_mut().zip(images).filter(|(_, image)| image.removed == is_removed) {
                *place = Some(create_queue(image)?);
            }
        }
        Ok(made.into_iter().flatten().collect())
    })
}

fn create_queue(image: &MessageQueue) -> io::Result<OwnedFd> {
    let name = CString::new(image.name.as_slice())?;
    let &MessageQueue { messages_max, message_bytes, .. } = image;
    let queue =
        mqueue::create(&name, image.mode, Attributes { messages_max, message_bytes, waiting: 0 }).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", OsStr::from_bytes(&image.name).display()))
        })?;
    fd::set_owner(queue.as_fd(), image.owner.0, image.owner.1)?;
    fd::set_mode(queue.as_fd(), image.mode)?;
    if image.removed {
        mqueue::unlink(&name)?;
    }
    fill(queue.as_fd(), &image.messages)?;
    Ok(queue)
}

/// Opens a queue as one of the job's open files.
pub(crate) fn open(queue: &OwnedFd, flags: i32) -> io::Result<OwnedFd> {
    fd::reopen(queue.as_fd(), paths::open_flags(flags))
}

/// Restores the mq_notify(3) registrations. `job_pid_of_host` returns a process's fd for a queue.
pub(crate) fn notify(
    images: &[MessageQueue],
    job_pid_of_host: impl Fn(u32, u32) -> Option<i32>,
    injector: &mut dyn SyscallInjector,
) -> io::Result<()> {
    for (index, image) in (0u32..).zip(images) {
        let Some(QueueNotification { process, how, signal, value }) = image.notification else { continue };
        let Some(number) = job_pid_of_host(process, index) else { continue };
        let mut batch = sys::inject::SyscallBatch::new();
        // struct sigevent: value, signal, notify.
        let mut event = [0; 64];
        event[..8].copy_from_slice(&value.to_ne_bytes());
        event[8..12].copy_from_slice(&signal.to_ne_bytes());
        event[12..16].copy_from_slice(&how.to_ne_bytes());
        let event = batch.data(&event);
        batch.require(libc::SYS_mq_notify, &[number.into(), event.into()]);
        injector.run(process, &batch)?;
    }
    Ok(())
}
