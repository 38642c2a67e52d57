//! Output helpers shared by the commands.
//!
//! With `--json`, a command prints its result as JSON on standard output, and each message on standard error is one line
//! with a JSON object. Commands therefore print messages only through this module and [`super::failure`].

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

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
///
/// # Errors
/// When standard output can't be written.
pub fn result(value: &impl Serialize, text: &str) -> io::Result<()> {
    if is_json() { host::stdout::print_json(value) } else { host::stdout::print(text) }
}

/// Prints a message on standard error: `value` in one line with `--json`, and otherwise `text`.
pub fn message(value: &serde_json::Value, text: &str) {
    let line = if is_json() { format!("{value}\n") } else { format!("{text}\n") };
    // If standard error is closed, nothing else can show the message.
    let _ = io::stderr().write_all(line.as_bytes());
}

/// Reports progress.
pub fn inform(text: &str) {
    message(&serde_json::json!({ "note": text }), &format!("migd: {text}"));
}

/// Prints a remark on a result.
pub fn note(text: &str) {
    message(&serde_json::json!({ "note": text }), &format!("migd: note: {text}"));
}

/// Prints a warning.
pub fn warning(text: &str) {
    message(&serde_json::json!({ "warning": text }), &format!("migd: warning: {text}"));
}

/// Prints the warnings that come with an incomplete listing.
pub fn warn(warnings: &[String]) {
    warnings.iter().for_each(|text| warning(text));
}

/// Replaces control characters in untrusted text, which a terminal would interpret.
pub fn sanitize(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Formats a command so that a shell reads the same arguments from it. The result has no control characters.
pub fn command_line(argv: &[String]) -> String {
    // A shell would take a first word with `=` for an assignment.
    let quote = |(index, word): (usize, &String)| quote(word, index == 0 && word.contains('='));
    argv.iter().enumerate().map(quote).collect::<Vec<_>>().join(" ")
}

fn quote(word: &str, always: bool) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "_-+=.,:/@%".contains(c);
    if !always && !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.to_owned();
    }
    if !word.contains(char::is_control) {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    let escape = |c: char| match c {
        '\n' | '\t' | '\r' | '\'' | '\\' => c.escape_default().to_string(),
        _ if c.is_control() => c.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect(),
        _ => c.to_string(),
    };
    format!("$'{}'", word.chars().map(escape).collect::<String>())
}

/// Formats a byte count in decimal units.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KB", "MB", "GB", "TB"];
    // Exact enough to be shown with one decimal.
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 999.95 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_command_line_back() {
        let words = ["--a=b,c", "", "it's", "a b", "$HOME", "*", "~", "#", "!x", "é", "a\n'\\\x1b1\u{9b}", "{a,b}"];
        let line = command_line(&words.map(str::to_owned));
        assert!(!line.contains(char::is_control), "{line}");
        let echoed = std::process::Command::new("bash").arg("-c").arg(format!("printf '%s|' {line}")).output().unwrap();
        assert_eq!(String::from_utf8(echoed.stdout).unwrap(), words.join("|") + "|");
        assert_eq!(command_line(&["redis", "--save", "", "--a=b"].map(str::to_owned)), "redis --save '' --a=b");
    }
}
