//! The user's terminal, while it is connected to a terminal in a job.

use std::io::{self, IsTerminal};

use api::exec::{ExecRequest, WindowSize};
use api::{ApiError, Client, ErrorKind, JobDefinition, request};
use rustix::termios::{self, OptionalActions, Termios};
use tokio::signal::unix::Signal;

/// `TERM` for a terminal in a job, if the user has none.
pub const DEFAULT_TERM: &str = "xterm";

/// The options that connect a program to the user's terminal.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct TerminalArgs {
    /// Forward standard input (`run` without --tty always does)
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

    /// Applies the options to a new job. One that runs in the background needs no terminal of the user's.
    pub fn apply(self, job: &mut JobDefinition, is_detached: bool) -> Result<(), ApiError> {
        if self.tty {
            (job.terminal, job.window) = (true, window().unwrap_or_default());
            if !job.request.env.iter().any(|(name, _)| name == "TERM") {
                job.request.env.push(("TERM".to_owned(), DEFAULT_TERM.to_owned()));
            }
        }
        if is_detached { Ok(()) } else { self.check() }
    }
}

/// The size of the user's terminal, if there is one that has a size.
pub fn window() -> Option<WindowSize> {
    let size = termios::tcgetwinsize(io::stdout()).or_else(|_| termios::tcgetwinsize(io::stdin())).ok()?;
    (size.ws_row > 0 && size.ws_col > 0).then_some(WindowSize { rows: size.ws_row, columns: size.ws_col })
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

/// Keeps the size of a job's terminal equal to that of the user's. Never returns.
pub async fn follow_window(client: &Client, job: &str, mut resized: Signal) -> ! {
    loop {
        if let window @ Some(_) = window() {
            let request = request::Exec::new(job.to_owned(), ExecRequest::Console { window });
            // The stream of the job's output reports why the job can't be reached.
            let _ = client.call(&request).await;
        }
        if resized.recv().await.is_none() {
            std::future::pending::<!>().await;
        }
    }
}

/// Finds Ctrl-P, Ctrl-Q in the user's input.
#[derive(Debug, Default)]
pub struct DetachKeys {
    /// Whether the last key was a Ctrl-P, which is held back.
    is_begun: bool,
}

impl DetachKeys {
    const FIRST: u8 = 0x10;
    const SECOND: u8 = 0x11;

    /// Returns the input for the job; `None` if the user has detached.
    pub fn filter(&mut self, keys: &[u8]) -> Option<Vec<u8>> {
        let mut input = Vec::with_capacity(keys.len() + 1);
        for &key in keys {
            if std::mem::replace(&mut self.is_begun, key == Self::FIRST) {
                if key == Self::SECOND {
                    return None;
                }
                input.push(Self::FIRST);
            }
            input.extend((!self.is_begun).then_some(key));
        }
        Some(input)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_sequence_detaches() {
        let mut keys = DetachKeys::default();
        assert_eq!(keys.filter(b"a\x11\x10").unwrap(), b"a\x11");
        assert_eq!(keys.filter(b"b\x10\x10").unwrap(), b"\x10b\x10");
        assert_eq!(keys.filter(b"\x11"), None);
    }
}
