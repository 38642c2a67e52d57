//! Output helpers shared by the commands.
//!
//! With `--json`, a command prints its result as JSON on standard output, and each message on standard error is one line
//! with a JSON object. Commands therefore print messages only through this module and [`super::failure`].

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

pub use host::text::command_line;
use host::text::{Untrusted, sanitize_json, sanitize_lines};
pub use host::units::format_size as size;
use serde::Serialize;

static JSON: AtomicBool = AtomicBool::new(false);

/// Records whether `--json` was given.
pub fn set_json(json: bool) {
    JSON.store(json, Ordering::Relaxed);
}

/// Whether `--json` was given.
pub fn is_json() -> bool {
    JSON.load(Ordering::Relaxed)
}

/// Prints a command's result: `value` with `--json`, and otherwise `text`.
pub fn result(value: &impl Serialize, text: &str) -> io::Result<()> {
    if is_json() { host::stdout::print_json(value) } else { host::stdout::print(text) }
}

/// Prints a message on standard error: `value` in one line with `--json`, and otherwise `text`.
pub fn message(value: &serde_json::Value, text: &str) {
    let line = if is_json() { sanitize_json(&value.to_string()) } else { sanitize_lines(text) } + "\n";
    // If standard error is closed, nothing else can show the message.
    let _ = io::stderr().write_all(line.as_bytes());
}

/// Reports progress.
pub fn inform(text: &str) {
    message(&serde_json::json!({ "note": text }), &format!("migd: {}", Untrusted(text)));
}

/// Prints a remark on a result.
pub fn note(text: &str) {
    message(&serde_json::json!({ "note": text }), &format!("migd: note: {}", Untrusted(text)));
}

/// Prints a warning.
pub fn warning(text: &str) {
    message(&serde_json::json!({ "warning": text }), &format!("migd: warning: {}", Untrusted(text)));
}

/// Prints the warnings that come with an incomplete listing.
pub fn warn(warnings: &[String]) {
    warnings.iter().for_each(|text| warning(text));
}

/// Keeps untrusted text on one line, as part of a longer output.
pub fn sanitize(text: &str) -> String {
    Untrusted(text).to_string()
}
