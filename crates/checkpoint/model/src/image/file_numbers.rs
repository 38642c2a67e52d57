//! The device and inode numbers of the files that must seem to keep them.

use std::os::fd::RawFd;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// `st_dev` and `st_ino`.
pub type FileNumber = (u64, u64);

/// The files of one process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptNumbers {
    pub process: u32,
    /// A descriptor of each file, and the number that the source's kernel reports for it.
    pub files: Vec<(RawFd, FileNumber)>,
    /// Empty if an earlier restore has redirected the calls.
    pub libraries: Vec<StatCalls>,
}

/// The places in a C library that call stat(2) or a variant of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatCalls {
    /// The address of each, and its instructions up to and including `syscall`.
    pub sites: Vec<(u64, ByteBuf)>,
    /// The address of unused room in the library's code.
    pub room: u64,
}
