//! What the two sides say: a 32-bit big-endian length, then MessagePack.

use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::tree::Entry;

/// Longest message, in bytes: the hashes of a file of 4 TB.
const LONGEST: usize = 1 << 30;

/// From the side that has the files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Answered. What follows is of this volume.
    Volume {
        /// The directory that it is or is in, an absolute path.
        folder: ByteBuf,
        /// Its name in the directory, if it is a single file.
        file: Option<ByteBuf>,
        /// The job whose files they are.
        job: String,
        /// Whether the job only appends to it: then any file will do that is there.
        is_log: bool,
        /// By what a volume is known that both sides have, on a shared file system.
        identity: Identity,
    },
    /// Answered by what each of these files lacks.
    Entries {
        /// Entries that are new or have changed.
        entries: Vec<Entry>,
        /// Whether the other side knows what is there of a file: it has sent it.
        is_known: Vec<bool>,
    },
    /// The next content is of this file.
    File(Entry),
    /// The content of a block.
    Block {
        /// Where it begins.
        at: u64,
        /// The block.
        data: ByteBuf,
    },
    /// A block without content.
    Hole {
        /// Where it begins.
        at: u64,
    },
    /// These entries are gone.
    Removed(Vec<ByteBuf>),
    /// Whatever was not named so far is to go.
    Sweep,
    /// Owners, rights and times of these directories, whose content is complete.
    Directories(Vec<Entry>),
    /// Answered when everything before is done.
    Finish,
}

/// From the side that gets the files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Go on.
    Ready,
    /// It is the same volume, on a shared file system.
    Same,
    /// The same was there already, and is nobody's copy.
    Original,
    /// For each entry the hashes of its blocks there; none for what needs no content.
    Lacking(Vec<Option<Vec<u128>>>),
    /// There is something that is not to be lost.
    Refused(String),
    /// It failed.
    Failed(String),
}

/// What no copy has in common with its original.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Inode number.
    pub inode: u64,
    /// When anything of it last changed, in seconds and nanoseconds.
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
    if length > LONGEST {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a message about files is too long"));
    }
    // Fits: LONGEST is below 2^32.
    bytes[..4].copy_from_slice(&(length as u32).to_be_bytes());
    stream.write_all(&bytes)
}

/// Receives a message; `None` at the end.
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
    if length > LONGEST {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message about files is too long"));
    }
    // Room is made only for what arrives.
    let mut bytes = Vec::new();
    if stream.take(length as u64).read_to_end(&mut bytes)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    rmp_serde::from_slice(&bytes).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
