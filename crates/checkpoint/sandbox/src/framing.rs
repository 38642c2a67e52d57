//! Sends and receives the messages between a sandbox's owner and its helper processes.
//!
//! A message is a length followed by an image of [`codec`], on a stream socket. Both ends run the same binary. Init
//! uses only read(2), recvmsg(2) and write(2), because its seccomp filter may pass other socket calls to a supervisor
//! that isn't running yet.

use std::io::{self, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum message size. It exceeds the kernel's limit on a program's arguments and environment.
const MAX_BYTES: usize = 16 << 20;

/// Sends a message with one write, so that messages from two processes on one socket don't interleave.
pub(crate) fn send<T: Serialize>(mut to: impl Write, message: &T) -> io::Result<()> {
    let body = codec::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_le_bytes(), body.as_slice()].concat())
}

/// Receives a message. `UnexpectedEof` when the other side is gone.
pub(crate) fn receive<T: DeserializeOwned>(mut from: impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message to or from init is too long"));
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    codec::from_slice(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
