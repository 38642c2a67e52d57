//! A line of progress on standard error.

use std::io::{IsTerminal, Write};

use super::output;

/// Shows progress in one line if standard error is a terminal, and nothing otherwise.
pub struct Progress {
    terminal: bool,
    shown: bool,
}

impl Progress {
    /// Shows nothing yet.
    pub fn new() -> Self {
        Self { terminal: std::io::stderr().is_terminal() && !output::is_json(), shown: false }
    }

    /// Replaces the line.
    pub fn show(&mut self, line: &str) {
        if self.terminal {
            self.line(line);
            self.shown = true;
        }
    }

    /// Removes the line.
    pub fn clear(&mut self) {
        if self.shown {
            self.line("");
            self.shown = false;
        }
    }

    /// Removes a line that another thread may have shown.
    pub fn erase() {
        let mut any = Progress::new();
        any.shown = any.terminal;
        any.clear();
    }

    fn line(&self, text: &str) {
        let mut out = std::io::stderr().lock();
        // Line wrapping is off, so that the next line replaces all of this one. Progress is optional, so write errors are
        // ignored.
        let _ = write!(out, "\r\x1b[K\x1b[?7l{}\x1b[?7h", output::sanitize(text));
        let _ = out.flush();
    }
}
