//! Pseudo-terminals and controlling terminals.
//!
//! A job has its own `/dev/pts`, so that its terminals keep their numbers on every node. Programs hold the slave, and
//! either a server in the job, such as sshd or tmux, or the caller holds the master. A terminal whose master was closed
//! is recreated and hung up again.
//!
//! | module | content |
//! | --- | --- |
//! | `content` | dumps and restores queued data |
//! | `external` | terminals whose master the caller holds |
//! | `restore` | recreates terminals, including controlling ones |
//!
//! Not migrated: the kernel's cursor column (used to erase a tab during line editing), a pending literal-next character
//! (^V), and echoes that are queued behind a full master.

pub(crate) mod content;
pub(crate) mod external;
mod restore;

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::renamed::Waiting;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::fd::tty::{Modes, Window};
use sys::fd::{self, tty};
use sys::proc::Stat;
use sys::{Pid, libc, namespaces};

pub(crate) use restore::Terminals;

const PLACE: &str = "/dev/pts";
pub(crate) const PTMX: &str = "/dev/ptmx";
/// The multiplexer node of the job's devpts instance.
const INSTANCE_PTMX: &str = "/dev/pts/ptmx";
/// Major device number of slaves; the minor one is the terminal's number.
const SLAVE_MAJOR: u32 = 136;

/// A pseudo-terminal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalImage {
    /// Its number; `None` if that can no longer be determined.
    pub number: Option<u32>,
    /// `None` when it was hung up.
    pub live: Option<LiveTerminal>,
}

/// A terminal that hasn't been hung up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveTerminal {
    /// The job's ID of the session that it is the controlling terminal of.
    pub session: Option<u32>,
    /// Its termios settings.
    pub modes: Modes,
    /// Its window size.
    pub window: Window,
    /// The slave is locked (TIOCSPTLCK).
    pub locked: bool,
    /// The master is in packet mode.
    pub packet: bool,
    /// It is in exclusive mode (TIOCEXCL).
    pub exclusive: bool,
    /// Permissions of the slave.
    pub mode: u32,
    /// Owner and group of the slave.
    pub owner: (u32, u32),
    /// Its queued input and output.
    pub waiting: QueuedData,
}

/// The unread input and output of a terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedData {
    /// The complete input lines, in canonical mode.
    pub lines: Vec<Line>,
    /// In canonical mode the incomplete input line; otherwise all readable input.
    pub rest: ByteBuf,
    /// Input that was written to the master, but that the line discipline had no room for yet.
    pub unseen: ByteBuf,
    /// Output that hasn't been read from the master.
    pub output: ByteBuf,
    /// The slave's output was stopped.
    pub stopped: Option<Stop>,
    /// The master's output was stopped, by tcflow(3).
    pub master_stopped: bool,
}

/// A complete input line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Its bytes, including the delimiter unless that was EOF.
    pub data: ByteBuf,
    /// It was ended by an end of file (^D).
    pub ended: bool,
}

/// How a terminal's output was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// By the STOP character (^S).
    Character,
    /// By tcflow(3).
    Call,
}

/// A process's controlling terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Controlling {
    /// Its number.
    pub number: u32,
    /// Its foreground process group; 0 without one.
    pub foreground: u32,
}

/// Which end of a terminal an open file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminalEnd {
    /// The master.
    Master,
    /// The slave.
    Slave,
    /// The slave, opened as `/dev/tty`.
    Controlling,
}

/// Number of a process's controlling terminal, when that is a pseudo-terminal.
pub(crate) fn number(stat: &Stat) -> Option<u32> {
    let (major, minor) = fd::device_numbers(tty::decode_device(stat.terminal));
    (major == SLAVE_MAJOR).then_some(minor)
}

/// A process's controlling terminal, when that is a pseudo-terminal.
pub(crate) fn controlling(stat: &Stat) -> Option<Controlling> {
    Some(Controlling { number: number(stat)?, foreground: u32::try_from(stat.foreground).unwrap_or(0) })
}

/// Which end of a terminal has this device number, if it is of a pseudo-terminal.
pub(crate) fn end(device: u64) -> Option<TerminalEnd> {
    match fd::device_numbers(device) {
        (5, 0) => Some(TerminalEnd::Controlling),
        (5, 2) => Some(TerminalEnd::Master),
        (SLAVE_MAJOR, _) => Some(TerminalEnd::Slave),
        _ => None,
    }
}

/// The device of the job's own `/dev/pts`; `None` when it has none of its own.
pub(crate) fn device(init: Pid) -> Option<u64> {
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
fn open_flags(flags: i32) -> i32 {
    flags & (libc::O_ACCMODE | libc::O_NONBLOCK) | libc::O_NOCTTY
}
