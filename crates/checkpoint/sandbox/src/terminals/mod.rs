//! Pseudo-terminals and controlling terminals.
//!
//! A job has its own `/dev/pts`, so that its terminals keep their numbers on every node. Programs hold the slave, and
//! either a server in the job, such as sshd or tmux, or the caller holds the master. A terminal whose master was closed
//! is recreated and hung up again.
//!
//! `content` dumps and restores their queued data.
//!
//! Not migrated: the kernel's cursor column (used to erase a tab during line editing), a pending literal-next character
//! (^V), and echoes that are queued behind a full master.

pub mod content;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint_model::image::terminals::{Controlling, TerminalEnd};
use sys::fd::{self, tty};
use sys::proc::Stat;
use sys::{Pid, libc, namespaces};

const PLACE: &str = "/dev/pts";
pub const PTMX: &str = "/dev/ptmx";
/// The multiplexer node of the job's devpts instance.
const INSTANCE_PTMX: &str = "/dev/pts/ptmx";
/// Major device number of slaves; the minor one is the terminal's number.
const SLAVE_MAJOR: u32 = 136;

/// Number of a process's controlling terminal, when that is a pseudo-terminal.
pub fn number(stat: &Stat) -> Option<u32> {
    let (major, minor) = fd::device_numbers(tty::decode_device(stat.terminal));
    (major == SLAVE_MAJOR).then_some(minor)
}

/// A process's controlling terminal, when that is a pseudo-terminal.
pub fn controlling(stat: &Stat) -> Option<Controlling> {
    Some(Controlling { number: number(stat)?, foreground: u32::try_from(stat.foreground).unwrap_or(0) })
}

/// Which end of a terminal has this device number, if it is of a pseudo-terminal.
pub fn end(device: u64) -> Option<TerminalEnd> {
    match fd::device_numbers(device) {
        (5, 0) => Some(TerminalEnd::Controlling),
        (5, 2) => Some(TerminalEnd::Master),
        (SLAVE_MAJOR, _) => Some(TerminalEnd::Slave),
        _ => None,
    }
}

/// The device of the job's own `/dev/pts`; `None` when it has none of its own.
pub fn device(init: Pid) -> Option<u64> {
    let own = std::fs::metadata(format!("/proc/{init}/root{PLACE}")).ok()?.dev();
    let nodes = std::fs::metadata(PLACE).ok().map(|metadata| metadata.dev());
    (nodes != Some(own)).then_some(own)
}

/// Mounts a private `/dev/pts` in the caller's mount namespace. Does nothing if the node has no such directory.
pub(crate) fn mount() -> io::Result<()> {
    let place = Path::new(PLACE);
    if !place.is_dir() {
        return Ok(());
    }
    namespaces::mount_devpts(place)?;
    match Path::new(PTMX).symlink_metadata() {
        // A symbolic link already resolves to the new instance.
        Ok(metadata) if !metadata.is_symlink() => namespaces::bind_mount(Path::new(INSTANCE_PTMX), Path::new(PTMX)),
        _ => Ok(()),
    }
}

/// The flags for opening a terminal without side effects.
pub fn open_flags(flags: i32) -> i32 {
    flags & (libc::O_ACCMODE | libc::O_NONBLOCK) | libc::O_NOCTTY
}
