//! Errors of the net plane.

use std::io;

use api::sockets::SocketKey;

use crate::capture::CAPTURES_MAX;

/// An error of a net plane operation.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// A syscall failed.
    #[error("net plane: {what}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The stack's part of an image can't be used.
    #[error("the image of the job's connections can't be thawed")]
    Image(#[from] netstack::ImageError),
    /// The bridge's part of an image contradicts the stack's.
    #[error("the image of the job's sockets is corrupt: {0}")]
    Corrupt(String),
    /// A socket has unread data, but no process of the job has it open.
    #[error(
        "socket {key} (inode {inode}) holds unread bytes, but no process of the job has it open: it may be in transit between two \
         processes; try again"
    )]
    Unreachable {
        /// The socket.
        key: SocketKey,
        /// Inode of the program's end.
        inode: u64,
    },
    /// The sockets are home-routed, and the home node is unreachable.
    #[error("the job's home node is unreachable ({0}), so its sockets are lost")]
    HomeLost(String),
    /// The image has home-routed sockets, but no relay connection to the home node was given.
    #[error("the job's sockets are home-routed, but there is no relay connection to the home node")]
    NoLine,
    /// The job already has the maximum number of packet captures.
    #[error(
        "the job already has the maximum of {CAPTURES_MAX} packet captures; stop one of its `migd pcap` commands first"
    )]
    Recordings,
    /// The net thread has exited.
    #[error("the job's net thread has exited; see the shim's log for the reason")]
    Stopped,
}

impl NetError {
    pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> NetError {
        move |source| NetError::Io { what, source }
    }
}
