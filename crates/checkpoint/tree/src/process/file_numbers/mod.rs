//! Lets a process see the same device and inode number for its SQLite databases on every node.
//!
//! SQLite remembers the numbers of each open database. If they change, it refuses to write, or its connections within the
//! process stop excluding each other. No file system lets a program choose them, so the process's C library is [redirected](super::c_library) to
//! the [`stat_routine`](sys::process::stat_routine), which replaces them in the results of stat(2):
//!
//! ```text
//! mov eax, NUMBER  ->  jmp stub        stub: mov eax, NUMBER; lea rcx, [back]; jmp routine
//! syscall              syscall
//!                      back:
//! ```
//!
//! The table is a permutation, so two files never seem to be one. It concerns only this process and its forks, which is
//! enough because SQLite tells the numbers to no other. Programs that make these system calls without a shared C library
//! are not [supported](is_supported).

mod dump;
mod restore;
mod stat_calls;

use std::os::fd::RawFd;
use std::os::unix::fs::MetadataExt;

pub use checkpoint_model::image::file_numbers::FileNumber;
use sys::Pid;
use sys::process::stat_routine::{ENTRY_BYTES, HEADER_BYTES, TABLE_AT};

pub(crate) use self::dump::dump;
pub use self::dump::{Need, SQLITE_MAGIC};
pub(crate) use self::restore::restore;
use super::accounting::{MAPPING, ROUTINE as USAGE_ROUTINE};

/// The routine and its table precede the routine for the usage.
const ROUTINE_AT: u64 = MAPPING.start;
const TABLE: std::ops::Range<u64> = ROUTINE_AT + TABLE_AT..USAGE_ROUTINE.start;

/// The most files of one process whose numbers can be replaced. Each takes up to two entries.
pub const FILES_MAX: usize = ((TABLE.end - TABLE.start) as usize - HEADER_BYTES) / ENTRY_BYTES / 2;

/// Whether the numbers that a running process sees can be kept.
pub fn is_supported(pid: Pid) -> bool {
    stat_calls::of_process(pid).is_some()
}

/// The numbers that the kernel reports for a descriptor.
fn number_of(pid: Pid, descriptor: RawFd) -> std::io::Result<FileNumber> {
    std::fs::metadata(format!("/proc/{pid}/fd/{descriptor}")).map(|file| (file.dev(), file.ino()))
}
