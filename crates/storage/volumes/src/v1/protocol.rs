//! The messages and their framing: a 32-bit big-endian length, then MessagePack.

use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::tree::Entry;

/// Longest message, in bytes: the hashes of a file of 4 TB.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// A message from the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Selects the volume to which the following requests apply. Has a response.
    Volume {
        /// The absolute path of the volume's directory, or of a single file's parent.
        folder: ByteBuf,
        /// Its name in the directory, if it is a single file.
        file: Option<ByteBuf>,
        /// The job whose files they are.
        job: String,
        /// Whether the job only appends to the file. If so, any existing file on the receiver is acceptable.
        is_log: bool,
        /// Used to detect that both nodes see the same volume on a shared file system.
        identity: Identity,
    },
    /// Announces entries. The response has the block hashes of the receiver's copies.
    Entries {
        /// Entries that are new or have changed.
        entries: Vec<Entry>,
        /// For each entry, whether the sender already knows the receiver's hashes from an earlier round.
        is_known: Vec<bool>,
    },
    /// Selects the file to which the following blocks belong.
    File(Entry),
    /// The content of a block.
    Block {
        /// Its offset in the file.
        at: u64,
        /// The block.
        data: ByteBuf,
    },
    /// A block that is a hole.
    Hole {
        /// Its offset in the file.
        at: u64,
    },
    /// Removes these entries.
    Removed(Vec<ByteBuf>),
    /// Removes all entries that haven't been announced.
    Sweep,
    /// Sets the owners, modes and timestamps of directories whose content is complete.
    Directories(Vec<Entry>),
    /// Ends a round. The response follows once all earlier requests have been applied.
    Finish,
}

/// A response from the receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The request succeeded.
    Ready,
    /// It is the same volume, on a shared file system.
    Same,
    /// The receiver already had identical files, which aren't marked as a copy.
    Original,
    /// For each entry, the block hashes of the receiver's copy; `None` if no content is needed.
    Lacking(Vec<Option<Vec<u128>>>),
    /// The receiver has data that must not be overwritten.
    Refused(String),
    /// The request failed with this message.
    Failed(String),
}

/// Attributes that distinguish a file from its copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Inode number.
    pub inode: u64,
    /// The ctime, in seconds and nanoseconds.
    pub changed: (i64, i64),
}

/// Sends a message.
///
/// # Errors
/// As write(2).
pub fn send<T: Serialize>(stream: &mut dyn Write, message: &T) -> io::Result<()> {
    let mut bytes = vec![0; 4];
    rmp_serde::encode::write(&mut bytes, message).map_err(io::Error::other)?;
    let length = bytes.len() - 4;
    if length > MAX_MESSAGE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "file transfer message is too long"));
    }
    // Fits: LONGEST is below 2^32.
    bytes[..4].copy_from_slice(&(length as u32).to_be_bytes());
    stream.write_all(&bytes)
}

/// Receives a message; `None` at end of file.
///
/// # Errors
/// As read(2), or [`io::ErrorKind::InvalidData`].
pub fn receive<T: DeserializeOwned>(stream: &mut dyn Read) -> io::Result<Option<T>> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let length = u32::from_be_bytes(length) as usize;
    if length > MAX_MESSAGE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "file transfer message is too long"));
    }
    // Grow the buffer as data arrives, instead of trusting the length.
    let mut bytes = Vec::new();
    if stream.take(length as u64).read_to_end(&mut bytes)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    rmp_serde::from_slice(&bytes).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
