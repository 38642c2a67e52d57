//! POSIX message queues (mq_overview(7)) of the calling thread's IPC namespace. These are raw system calls, so queue
//! names have no leading slash.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use crate::errno::{check, owned};
use crate::fd;
use crate::namespaces::mount_detached;

/// The `f_type` of the mqueue file system (statfs(2)).
pub const MAGIC: i64 = 0x1980_0202;

/// A queue's limits and current length (`struct mq_attr`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// Maximum number of messages.
    pub messages_max: i64,
    /// Maximum size of a message in bytes.
    pub message_bytes: i64,
    /// Number of queued messages.
    pub waiting: i64,
}

impl Attributes {
    /// `struct mq_attr`: flags, maxmsg, msgsize, curmsgs, and padding.
    fn words(self) -> [i64; 8] {
        [0, self.messages_max, self.message_bytes, self.waiting, 0, 0, 0, 0]
    }
}

/// A detached mount of the mqueue file system, which lists all queues.
pub fn directory() -> io::Result<OwnedFd> {
    mount_detached(c"mqueue")
}

/// Creates a new queue and opens it for reading and writing.
pub fn create(name: &CStr, mode: u32, attributes: Attributes) -> io::Result<OwnedFd> {
    let words = attributes.words();
    let flags = libc::O_CREAT | libc::O_EXCL | libc::O_RDWR | libc::O_NONBLOCK | libc::O_CLOEXEC;
    // SAFETY: the name is NUL-terminated; the kernel reads a struct mq_attr, which is eight words.
    owned(unsafe { libc::syscall(libc::SYS_mq_open, name.as_ptr(), flags, mode, words.as_ptr()) })
}

/// Removes the name of a queue.
pub fn unlink(name: &CStr) -> io::Result<()> {
    // SAFETY: the name is NUL-terminated.
    check(unsafe { libc::syscall(libc::SYS_mq_unlink, name.as_ptr()) }).map(drop)
}

/// A queue's limits and current length.
pub fn attributes(queue: BorrowedFd<'_>) -> io::Result<Attributes> {
    let mut words = Attributes::default().words();
    let none = std::ptr::null::<i64>();
    // SAFETY: the kernel writes a struct mq_attr, which is eight words; null is allowed for what to set.
    check(unsafe { libc::syscall(libc::SYS_mq_getsetattr, queue.as_raw_fd(), none, words.as_mut_ptr()) })?;
    let [_, messages_max, message_bytes, waiting, ..] = words;
    Ok(Attributes { messages_max, message_bytes, waiting })
}

/// Receives the first message and its priority; `None` if the queue is empty. The descriptor must be non-blocking.
pub fn receive(queue: BorrowedFd<'_>, message_bytes: usize) -> io::Result<Option<(u32, Vec<u8>)>> {
    let mut content = vec![0u8; message_bytes];
    let mut priority = 0u32;
    let none = std::ptr::null::<libc::timespec>();
    // SAFETY: the kernel writes at most the buffer's length into it, and one u32 to `priority`.
    let received = check(unsafe {
        libc::syscall(
            libc::SYS_mq_timedreceive,
            queue.as_raw_fd(),
            content.as_mut_ptr(),
            content.len(),
            &raw mut priority,
            none,
        )
    });
    match received {
        Ok(length) => {
            content.truncate(usize::try_from(length).unwrap_or(0));
            Ok(Some((priority, content)))
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

/// Queues a message after others of the same priority, without blocking.
pub fn send(queue: BorrowedFd<'_>, priority: u32, content: &[u8]) -> io::Result<()> {
    let none = std::ptr::null::<libc::timespec>();
    // SAFETY: the kernel reads as many bytes as the slice has.
    let sent = unsafe {
        libc::syscall(libc::SYS_mq_timedsend, queue.as_raw_fd(), content.as_ptr(), content.len(), priority, none)
    };
    check(sent).map(drop)
}

/// The queue's mq_notify(3) registration: notification method, signal, and PID in the caller's namespace.
pub fn notification(queue: BorrowedFd<'_>) -> io::Result<Option<(i32, i32, i32)>> {
    // "QSIZE:0          NOTIFY:0     SIGNO:10    NOTIFY_PID:1234"
    let file = fd::reopen(queue, libc::O_RDONLY | libc::O_NONBLOCK)?;
    let mut buffer = [0; 256];
    let length = fd::read(file.as_fd(), &mut buffer)?;
    let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
    let value = |key: &str| -> i32 {
        text.split_whitespace().find_map(|word| word.strip_prefix(key)?.parse().ok()).unwrap_or(0)
    };
    let process = value("NOTIFY_PID:");
    Ok((process != 0).then(|| (value("NOTIFY:"), value("SIGNO:"), process)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_come_by_priority_and_a_removed_queue_stays_open() {
        let name = std::ffi::CString::new(format!("migd-test-{}", std::process::id())).unwrap();
        let queue =
            create(&name, 0o600, Attributes { messages_max: 3, message_bytes: 9, waiting: 0 }).expect("it is new");
        unlink(&name).expect("it is there");
        for (priority, content) in [(0, &b"low"[..]), (7, b"high"), (0, b"")] {
            send(queue.as_fd(), priority, content).expect("it has room");
        }
        assert_eq!(attributes(queue.as_fd()).unwrap(), Attributes { messages_max: 3, message_bytes: 9, waiting: 3 });
        let mut received = Vec::new();
        while let Some((priority, content)) = receive(queue.as_fd(), 9).expect("it is ours") {
            received.push((priority, content));
        }
        assert_eq!(received, [(7, b"high".to_vec()), (0, b"low".to_vec()), (0, Vec::new())]);
        assert_eq!(notification(queue.as_fd()).unwrap(), None);
    }
}
