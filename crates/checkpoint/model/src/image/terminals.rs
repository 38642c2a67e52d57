//! Pseudo-terminals and controlling terminals in an image.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::fd::tty::{Modes, Window};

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
