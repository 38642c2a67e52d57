//! Prints a command's results to standard output. Diagnostics belong on standard error.

use std::io::{self, Write};

use serde::Serialize;

use crate::text::{sanitize_json, sanitize_lines};

/// Prints a value as indented JSON.
///
/// # Errors
/// When standard output can't be written.
pub fn print_json<T: Serialize>(value: &T) -> io::Result<()> {
    print_raw(&(sanitize_json(&crate::json::to_string_pretty(value)?) + "\n"))
}

/// Prints lines of text, without any character that a terminal would interpret. A closed pipe is not an error.
///
/// # Errors
/// When standard output can't be written.
pub fn print(text: &str) -> io::Result<()> {
    print_raw(&sanitize_lines(text))
}

/// Like [`print()`], for text that has control characters on purpose. The caller sanitizes its untrusted parts.
///
/// # Errors
/// When standard output can't be written.
pub fn print_raw(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(write_error("standard output", &error)),
        Ok(()) => Ok(()),
    }
}

/// Adds the name of the destination to a write error.
pub fn write_error(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("can't write to {what}: {error}"))
}
