//! Runs `migd` on a pseudo-terminal, as a user does.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::num::NonZeroU16;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use sys::fd::{self, tty};
use sys::libc;

use crate::Fixture;
use crate::fixture::{Process, text};
use crate::wait::{TIMEOUT, eventually, wait_until};

/// A terminal and the `migd` on it. Its methods panic on errors and timeouts.
pub struct Terminal {
    master: File,
    /// Keeps the master readable after `migd` has exited.
    _slave: OwnedFd,
    initial_modes: tty::Modes,
    unread: Vec<u8>,
    emulator: vt100::Parser,
    /// The `migd`.
    pub process: Process,
}

impl Terminal {
    /// Starts `migd` on a terminal with 30 rows and 100 columns.
    pub fn start(fixture: &Fixture, node: &str, arguments: &[&str]) -> Terminal {
        Terminal::with_size(fixture, node, arguments, (30, 100))
    }

    /// As [`Terminal::start`], with these numbers of rows and columns.
    pub fn with_size(fixture: &Fixture, node: &str, arguments: &[&str], (rows, columns): (u16, u16)) -> Terminal {
        let flags = libc::O_RDWR | libc::O_NOCTTY;
        let master = fd::open_at(None, OsStr::new("/dev/ptmx"), flags, 0).expect("a terminal");
        tty::set_locked(master.as_fd(), false).expect("it is a master");
        let slave = tty::open_slave(master.as_fd(), flags).expect("it is unlocked");
        resize(&master, rows, columns);
        let initial_modes = tty::modes(master.as_fd()).expect("its modes");
        let (migd, end) = (fixture.migd(node, arguments), || slave.try_clone().expect("a duplicate"));
        let mut command = Command::new("setsid");
        command.arg("--ctty").arg(migd.get_program()).args(migd.get_args()).env("TERM", "xterm").current_dir("/");
        let process = command.stdin(end()).stdout(end()).stderr(end()).spawn().expect("setsid starts").into();
        let emulator = vt100::Parser::new(cells(rows), cells(columns), 0);
        Terminal { master: master.into(), _slave: slave, initial_modes, unread: Vec::new(), emulator, process }
    }

    /// Types keys.
    pub fn send(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).expect("the terminal takes input");
    }

    /// Changes the size of the window.
    pub fn resize(&mut self, rows: u16, columns: u16) {
        self.emulator.screen_mut().set_size(cells(rows), cells(columns));
        resize(&self.master, rows, columns);
    }

    /// Waits until `migd` has put the terminal into raw mode.
    pub fn wait_until_raw(&self) {
        wait_until("the terminal is raw", || !self.has_initial_modes());
    }

    /// Waits for `words`, and returns the output before them.
    #[track_caller]
    pub fn expect(&mut self, words: &str) -> String {
        let (began, mut at) = (Instant::now(), 0);
        loop {
            while let Some(window) = self.unread.get(at..at + words.len()) {
                if window == words.as_bytes() {
                    return text(&Vec::from_iter(self.unread.drain(..at + words.len()))[..at]);
                }
                at += 1;
            }
            assert!(began.elapsed() < TIMEOUT, "{words:?} is missing in: {:?}", text(&self.unread));
            if !self.read() {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    /// Waits until the text on the screen satisfies a condition, and returns the screen.
    #[track_caller]
    pub fn wait_for_screen(&mut self, mut holds: impl FnMut(&str) -> bool) -> &vt100::Screen {
        eventually(|| {
            while self.read() {}
            let screen = self.emulator.screen();
            let text = screen.rows(0, screen.size().1.get()).collect::<Vec<_>>().join("\n");
            if holds(&text) { Ok(()) } else { Err(format!("the screen is:\n{text}")) }
        });
        self.emulator.screen()
    }

    /// Reads output without blocking, and returns whether there was any.
    fn read(&mut self) -> bool {
        if fd::readiness(self.master.as_fd(), libc::POLLIN).expect("poll") & libc::POLLIN == 0 {
            return false;
        }
        let mut buffer = [0; 1 << 16];
        let count = fd::read(self.master.as_fd(), &mut buffer).expect("output");
        self.unread.extend(&buffer[..count]);
        self.emulator.process(&buffer[..count]);
        true
    }

    /// Waits until `migd` has exited, and checks that it has restored the terminal's modes.
    pub fn finish(self) -> ExitStatus {
        let status = self.process.output().status;
        assert_eq!(tty::modes(self.master.as_fd()).ok(), Some(self.initial_modes), "after {status}");
        status
    }

    fn has_initial_modes(&self) -> bool {
        tty::modes(self.master.as_fd()).expect("its modes") == self.initial_modes
    }
}

fn cells(count: u16) -> NonZeroU16 {
    NonZeroU16::new(count).expect("a window is not empty")
}

fn resize(master: &impl AsFd, rows: u16, columns: u16) {
    tty::set_window(master.as_fd(), &tty::Window { rows, columns, width: 0, height: 0 }).expect("it is a terminal");
}
