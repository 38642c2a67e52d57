//! Options of level `SOL_SOCKET` that the stack doesn't store. [`crate::bridge::options::policy`] gives them their effect.
//!
//! The program's end can't hold them: it is replaced at connect(2) and in a migration, and a Unix socket treats several of them
//! differently from TCP. So the bridge records what was set, and replays it on a temporary kernel socket for each call. Validation,
//! defaults and dependencies between options are then exactly those of the node's kernel.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::socket;

use crate::bridge::abi;

/// The longest value of any of these options.
pub(in crate::bridge) const VALUE_BYTES_MAX: usize = 16;

const CAP_NET_ADMIN: u32 = 12;
const CAP_NET_RAW: u32 = 13;

/// The last value of each option, in the order in which they were set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::bridge) struct RecordedOptions(Vec<(i32, ByteBuf)>);

impl RecordedOptions {
    pub(in crate::bridge) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value of an option of 32 or 64 bits as it was set, or 0.
    pub(in crate::bridge) fn number(&self, name: i32) -> u64 {
        let Some((_, value)) = self.0.iter().find(|(set, _)| *set == name) else { return 0 };
        value.first_chunk().map_or(first_int(value).cast_unsigned().into(), |bytes| u64::from_ne_bytes(*bytes))
    }

    /// setsockopt(2) of one of [`abi::RECORDED`]. The error is an errno.
    pub(in crate::bridge) fn set(&mut self, name: i32, value: Vec<u8>, is_connected: bool) -> Result<(), i32> {
        let is_timestamping = matches!(name, libc::SO_TIMESTAMPING | abi::SO_TIMESTAMPING_NEW);
        if is_timestamping && !is_connected && first_int(&value).cast_unsigned() & libc::SOF_TIMESTAMPING_OPT_ID != 0 {
            return Err(libc::EINVAL);
        }
        let socket = self.replay(name).map_err(errno)?;
        socket::set_option(socket.as_fd(), libc::SOL_SOCKET, name, &value).map_err(errno)?;
        self.0.retain(|(earlier, _)| *earlier != name);
        self.0.push((name, ByteBuf::from(value)));
        Ok(())
    }

    /// getsockopt(2). The error is an errno.
    pub(in crate::bridge) fn get(&self, name: i32) -> Result<Vec<u8>, i32> {
        let socket = self.replay(name).map_err(errno)?;
        socket::option(socket.as_fd(), libc::SOL_SOCKET, name).map_err(errno)
    }

    /// Creates a temporary kernel socket with the recorded options, on which the option `name` can be set or read.
    fn replay(&self, name: i32) -> io::Result<OwnedFd> {
        // An unconnected TCP socket rejects timestamp IDs, which a connected one accepts, like a UDP socket.
        let kind = if abi::TIMESTAMPS.contains(&name) { libc::SOCK_DGRAM } else { libc::SOCK_STREAM };
        let socket = socket::socket(libc::AF_INET, kind, 0)?;
        self.apply(socket.as_fd());
        Ok(socket)
    }

    pub(in crate::bridge) fn apply(&self, socket: BorrowedFd<'_>) {
        // The list may come from an image. Skip other options, whose values could contain pointers.
        for (name, value) in self.0.iter().filter(|(name, _)| abi::RECORDED.contains(name)) {
            // Ignore errors: the option may have been set on a node with a newer kernel.
            drop(socket::set_option(socket, libc::SOL_SOCKET, *name, value));
        }
    }
}

impl FromIterator<(i32, Vec<u8>)> for RecordedOptions {
    fn from_iter<T: IntoIterator<Item = (i32, Vec<u8>)>>(options: T) -> Self {
        RecordedOptions(options.into_iter().map(|(name, value)| (name, ByteBuf::from(value))).collect())
    }
}

/// Applies Linux's capability check to the calling thread, since the shim itself would always pass it. The error is an
/// errno.
pub(in crate::bridge) fn authorize(name: i32, value: &[u8], has_capability: impl Fn(u32) -> bool) -> Result<(), i32> {
    let value = first_int(value);
    let (is_privileged, refusal) = match name {
        libc::SO_DEBUG => (value != 0, libc::EACCES),
        libc::SO_MARK => (!has_capability(CAP_NET_RAW), libc::EPERM),
        abi::SO_PREFER_BUSY_POLL | abi::SO_BUSY_POLL_BUDGET => (value != 0, libc::EPERM),
        libc::SO_TXTIME => (value != libc::CLOCK_MONOTONIC, libc::EPERM),
        _ => (false, 0),
    };
    if is_privileged && !has_capability(CAP_NET_ADMIN) { Err(refusal) } else { Ok(()) }
}

fn first_int(value: &[u8]) -> i32 {
    value.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes))
}

pub(in crate::bridge) fn errno(error: io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_requires_a_capability() {
        let one = 1i32.to_ne_bytes();
        assert_eq!(authorize(libc::SO_MARK, &one, |_| false), Err(libc::EPERM));
        assert_eq!(authorize(libc::SO_MARK, &one, |capability| capability == CAP_NET_RAW), Ok(()));
        assert_eq!(authorize(libc::SO_BROADCAST, &one, |_| false), Ok(()));
    }
}
