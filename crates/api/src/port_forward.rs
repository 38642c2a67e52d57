//! `migd port-forward`: connections to a port on a job's loopback.
//!
//! A successful request passes a Unix stream socket, whose other end leads to the job's stack. Both directions carry
//! *chunks*: a 32-bit big-endian length, then that many bytes. An empty chunk is the end of the stream in its direction,
//! as a FIN. Closing the socket before both of these resets the connection, so a truncated stream never looks complete.

use serde::{Deserialize, Serialize};

/// The size of a chunk's header, in bytes.
pub const HEADER_LEN: usize = 4;
/// The maximum number of data bytes in a chunk.
pub const CHUNK_MAX: usize = 64 << 10;

/// The header of a chunk with `length` bytes of data.
///
/// # Panics
/// If the length exceeds [`CHUNK_MAX`].
pub fn header(length: usize) -> [u8; HEADER_LEN] {
    u32::try_from(length).ok().filter(|_| length <= CHUNK_MAX).expect("the length of a chunk").to_be_bytes()
}

/// The number of data bytes after a header; `None` if it exceeds [`CHUNK_MAX`].
pub fn length(header: [u8; HEADER_LEN]) -> Option<usize> {
    usize::try_from(u32::from_be_bytes(header)).ok().filter(|length| *length <= CHUNK_MAX)
}

/// A request to a shim, as the first frame on a connection to `shim.sock`. An older shim closes the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ForwardRequest {
    /// Connects to a port of the job. Reply: `()`, with the socket. [`crate::ErrorKind::Unavailable`] means that the job
    /// is paused or has left the node.
    PortForward {
        /// The TCP port. Without one, the shim only confirms that it supports the request, and passes no socket.
        port: Option<u16>,
    },
}
