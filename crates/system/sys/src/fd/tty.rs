//! Pseudo-terminal state (ioctl_tty(2)).
//!
//! Calls on a master that concern modes, sizes, sessions or groups apply to its slave.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use serde::{Deserialize, Serialize};

use crate::errno::{check, owned};

const TIOCSTI: libc::c_ulong = 0x5412;
const TIOCGDEV: libc::c_ulong = 0x8004_5432;
const TIOCGPTN: libc::c_ulong = 0x8004_5430;
const TIOCSPTLCK: libc::c_ulong = 0x4004_5431;
const TIOCGPKT: libc::c_ulong = 0x8004_5438;
const TIOCGPTLCK: libc::c_ulong = 0x8004_5439;
const TIOCGEXCL: libc::c_ulong = 0x8004_5440;
const TIOCGPTPEER: libc::c_ulong = 0x5441;

/// The default line discipline.
pub const N_TTY: i32 = 0;

/// The kernel's `struct termios2`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Modes {
    /// c_iflag.
    pub input: u32,
    /// c_oflag.
    pub output: u32,
    /// c_cflag.
    pub control: u32,
    /// c_lflag.
    pub local: u32,
    /// c_line.
    pub line: u8,
    /// c_cc: 0 disables a character.
    pub characters: [u8; 19],
    /// c_ispeed.
    pub input_speed: u32,
    /// c_ospeed.
    pub output_speed: u32,
}

/// The kernel's `struct winsize`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// Rows of characters.
    pub rows: u16,
    /// Columns of characters.
    pub columns: u16,
    /// Width in pixels.
    pub width: u16,
    /// Height in pixels.
    pub height: u16,
}

/// Runs an ioctl whose argument is an integer or is ignored.
fn command(tty: BorrowedFd<'_>, number: libc::c_ulong, argument: libc::c_int) -> io::Result<i64> {
    // SAFETY: the callers below pass only ioctls whose argument is an integer or is ignored.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), number, argument) })
}

/// Runs an ioctl that returns an integer through a pointer.
fn get_int(tty: BorrowedFd<'_>, number: libc::c_ulong) -> io::Result<i32> {
    let mut value: libc::c_int = 0;
    // SAFETY: the callers below pass only ioctls that write an int, and the pointer refers to one.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), number, &raw mut value) })?;
    Ok(value)
}

/// Runs an ioctl that takes a pointer to an integer.
fn set_int(tty: BorrowedFd<'_>, number: libc::c_ulong, value: libc::c_int) -> io::Result<()> {
    // SAFETY: the callers below pass only ioctls that read an int, and the pointer refers to one.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), number, &raw const value) }).map(drop)
}

/// The terminal's modes. EIO when the terminal was hung up.
pub fn modes(tty: BorrowedFd<'_>) -> io::Result<Modes> {
    let mut modes = Modes::default();
    // SAFETY: the kernel writes a struct termios2, and the pointer refers to one.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), libc::TCGETS2, &raw mut modes) })?;
    Ok(modes)
}

/// Sets the terminal's modes immediately, without draining its output.
pub fn set_modes(tty: BorrowedFd<'_>, modes: &Modes) -> io::Result<()> {
    // SAFETY: the kernel reads a struct termios2, and the pointer refers to one.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), libc::TCSETS2, std::ptr::from_ref(modes)) }).map(drop)
}

/// The terminal's size.
pub fn window(tty: BorrowedFd<'_>) -> io::Result<Window> {
    let mut window = Window::default();
    // SAFETY: the kernel writes a struct winsize, and the pointer refers to one.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), libc::TIOCGWINSZ, &raw mut window) })?;
    Ok(window)
}

/// Sets the terminal's size. If it changes, the foreground process group gets a SIGWINCH.
pub fn set_window(tty: BorrowedFd<'_>, window: &Window) -> io::Result<()> {
    // SAFETY: the kernel reads a struct winsize, and the pointer refers to one.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), libc::TIOCSWINSZ, std::ptr::from_ref(window)) }).map(drop)
}

/// Number of the pseudo-terminal of a master.
pub fn index(master: BorrowedFd<'_>) -> io::Result<u32> {
    get_int(master, TIOCGPTN).map(i32::cast_unsigned)
}

/// The device number of the underlying terminal. For `/dev/tty` it differs from the file's own device number.
pub fn device(tty: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(decode_device(get_int(tty, TIOCGDEV)?))
}

/// Decodes the kernel's 32-bit device number encoding, which `/proc/PID/stat` also uses.
pub fn decode_device(number: i32) -> u64 {
    let number = number.cast_unsigned();
    libc::makedev(number >> 8 & 0xfff, number & 0xff | number >> 12 & 0xf_ff00)
}

/// The ID of the terminal's session, in the caller's PID namespace. ENOTTY if it is not a controlling terminal.
pub fn session(master: BorrowedFd<'_>) -> io::Result<i32> {
    get_int(master, libc::TIOCGSID)
}

/// Number of the line discipline.
pub fn line_discipline(tty: BorrowedFd<'_>) -> io::Result<i32> {
    get_int(tty, libc::TIOCGETD)
}

/// Whether the slave of a master is locked, so that it can't be opened yet.
pub fn is_locked(master: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(get_int(master, TIOCGPTLCK)? != 0)
}

/// Locks or unlocks the slave of a master.
pub fn set_locked(master: BorrowedFd<'_>, locked: bool) -> io::Result<()> {
    set_int(master, TIOCSPTLCK, locked.into())
}

/// Whether a master is in packet mode.
pub fn is_packet(master: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(get_int(master, TIOCGPKT)? != 0)
}

/// Sets packet mode.
pub fn set_packet(master: BorrowedFd<'_>, packet: bool) -> io::Result<()> {
    set_int(master, libc::TIOCPKT, packet.into())
}

/// Whether the terminal is in exclusive mode, in which only root can open it (TIOCEXCL).
pub fn is_exclusive(tty: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(get_int(tty, TIOCGEXCL)? != 0)
}

/// Puts the terminal into exclusive mode, in which only root can open it (TIOCEXCL).
pub fn set_exclusive(tty: BorrowedFd<'_>) -> io::Result<()> {
    command(tty, libc::TIOCEXCL, 0).map(drop)
}

/// Opens the slave of a master with these flags (`O_*`); close-on-exec.
pub fn open_slave(master: BorrowedFd<'_>, flags: i32) -> io::Result<OwnedFd> {
    owned(command(master, TIOCGPTPEER, flags | libc::O_CLOEXEC)?)
}

/// Puts a byte into the terminal's input as if it were typed. All effects, such as echo and signals, have happened on
/// return.
pub fn type_byte(tty: BorrowedFd<'_>, byte: u8) -> io::Result<()> {
    // SAFETY: the kernel reads one byte, and the pointer refers to one.
    check(unsafe { libc::ioctl(tty.as_raw_fd(), TIOCSTI, &raw const byte) }).map(drop)
}

/// Stops the terminal's output, or lets it continue (tcflow(3)).
pub fn set_output_stopped(tty: BorrowedFd<'_>, stopped: bool) -> io::Result<()> {
    command(tty, libc::TCXONC, if stopped { libc::TCOOFF } else { libc::TCOON }).map(drop)
}

/// Discards unread input.
pub fn discard_input(tty: BorrowedFd<'_>) -> io::Result<()> {
    command(tty, libc::TCFLSH, libc::TCIFLUSH).map(drop)
}

/// Discards output that has not been transmitted.
pub fn discard_output(tty: BorrowedFd<'_>) -> io::Result<()> {
    command(tty, libc::TCFLSH, libc::TCOFLUSH).map(drop)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::fd::AsFd;

    use super::*;
    use crate::fd;

    #[test]
    fn pseudo_terminal_state_is_read_and_set() {
        let flags = libc::O_RDWR | libc::O_NOCTTY;
        let held = fd::open_at(None, OsStr::new("/dev/ptmx"), flags, 0).unwrap();
        let master = held.as_fd();
        assert!(is_locked(master).unwrap() && open_slave(master, flags).is_err());
        set_locked(master, false).unwrap();
        let slave = open_slave(master, flags | libc::O_NONBLOCK).unwrap();
        let slave = slave.as_fd();
        assert_eq!(device(slave).unwrap(), libc::makedev(136, index(master).unwrap()));
        assert_eq!(device(slave).unwrap(), fd::status(slave).unwrap().special);
        assert_eq!(line_discipline(slave).unwrap(), N_TTY);
        assert_eq!(session(master).unwrap_err().raw_os_error(), Some(libc::ENOTTY));

        let size = Window { rows: 33, columns: 77, width: 1, height: 2 };
        set_window(master, &size).unwrap();
        assert_eq!(window(slave).unwrap(), size);
        let quiet = Modes { local: libc::ICANON, ..modes(slave).unwrap() };
        set_modes(slave, &quiet).unwrap();
        assert_eq!(modes(master).unwrap(), quiet);
        for byte in b"a\n" {
            type_byte(slave, *byte).unwrap();
        }
        let mut line = [0; 9];
        assert_eq!(fd::read(slave, &mut line).unwrap(), 2);

        assert!(!is_packet(master).unwrap() && !is_exclusive(slave).unwrap());
        set_packet(master, true).unwrap();
        set_exclusive(slave).unwrap();
        assert!(is_packet(master).unwrap() && is_exclusive(slave).unwrap());
        set_packet(master, false).unwrap();
        set_output_stopped(slave, true).unwrap();
        assert_eq!(fd::readiness(slave, libc::POLLOUT).unwrap() & libc::POLLOUT, 0);
        set_output_stopped(slave, false).unwrap();
        assert_ne!(fd::readiness(slave, libc::POLLOUT).unwrap() & libc::POLLOUT, 0);
        drop(held);
        assert_eq!(modes(slave).unwrap_err().raw_os_error(), Some(libc::EIO));
    }

    #[test]
    fn device_numbers_are_decoded() {
        assert_eq!(decode_device(0x8807), libc::makedev(136, 7));
        assert_eq!(decode_device(0x0010_8834), libc::makedev(136, 0x134));
    }
}
