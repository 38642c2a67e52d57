//! The user's terminal, while it is connected to a terminal in a job.

use std::io::{self, IsTerminal};

use api::exec::WindowSize;
use api::{ApiError, ErrorKind};
use rustix::termios::{self, OptionalActions, Termios};

/// The options that connect a program to the user's terminal.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct TerminalArgs {
    /// Forward standard input
    #[arg(short, long)]
    pub interactive: bool,
    /// Give the program a terminal
    #[arg(short, long)]
    pub tty: bool,
}

impl TerminalArgs {
    /// Refuses `-it` without a terminal, whose line discipline would alter piped data and hide its end.
    pub fn check(self) -> Result<(), ApiError> {
        if self.interactive && self.tty && !io::stdin().is_terminal() {
            let error = ApiError::new(ErrorKind::Invalid, "-it needs a terminal, but standard input is not one");
            return Err(error.hint("to pass data through a pipe, use -i without -t"));
        }
        Ok(())
    }
}

/// The size of the user's terminal, if there is one that has a size.
pub fn window() -> Option<WindowSize> {
    let size = termios::tcgetwinsize(io::stdout()).or_else(|_| termios::tcgetwinsize(io::stdin())).ok()?;
    (size.ws_row > 0 && size.ws_col > 0).then(|| WindowSize::new(size.ws_row, size.ws_col))
}

/// Keeps the terminal on standard input in raw mode, and restores its modes on drop.
#[derive(Debug)]
pub struct RawMode(Termios);

impl RawMode {
    /// Enters raw mode. `None` if standard input is not a terminal.
    pub fn enter() -> Option<RawMode> {
        let saved = termios::tcgetattr(io::stdin()).ok()?;
        let mut raw = saved.clone();
        raw.make_raw();
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw).ok()?;
        Some(RawMode(saved))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // This fails if the terminal was hung up.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
