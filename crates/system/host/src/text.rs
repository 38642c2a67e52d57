//! Keeps text that a job or a user has chosen from acting on a terminal, a log or a shell.
//!
//! The places where output leaves a program apply [`Untrusted`] themselves: [`crate::stdout`], [`LogWriter`], and the
//! command line's tables and messages. They can't tell where a word of a command ends, so every remedy wraps its paths
//! and names in [`ShellWord`].

use std::ffi::OsStr;
use std::fmt::{self, Display, Write as _};
use std::io;
use std::os::unix::ffi::OsStrExt;

/// Shows a value on one line, with `?` for each character that a terminal would interpret.
#[derive(Debug, Clone, Copy)]
pub struct Untrusted<T>(pub T);

impl<T: Display> Display for Untrusted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0.to_string().replace(is_active, "?"))
    }
}

/// Applies [`Untrusted`] to each line of a text.
pub fn sanitize_lines(text: &str) -> String {
    text.replace(|c| c != '\n' && is_active(c), "?")
}

/// Escapes the characters of a JSON text that encoders leave alone, although a terminal would interpret them.
pub fn sanitize_json(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        match c > '~' && is_active(c) {
            true => _ = write!(text, "\\u{:04x}", u32::from(c)),
            false => text.push(c),
        }
    }
    text
}

/// Whether the character is a control character, separates lines, or changes the direction of the following text.
fn is_active(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Shows a path or a name so that a shell reads it back as one word. The result has no control characters.
#[derive(Debug, Clone, Copy)]
pub struct ShellWord<T>(pub T);

impl<T: AsRef<OsStr>> Display for ShellWord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = self.0.as_ref();
        let is_plain = |c: char| c.is_alphanumeric() || "_-+=.,:/@%".contains(c);
        match word.to_str().filter(|text| !text.contains(is_active)) {
            // zsh expands a word that starts with `=`.
            Some(text) if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_plain) => f.write_str(text),
            Some(text) => write!(f, "'{}'", text.replace('\'', r"'\''")),
            None => write_escaped(word.as_bytes(), f),
        }
    }
}

/// Writes `$'...'`. A quote is written in octal, so that the word stays quoted in a shell that lacks this syntax.
fn write_escaped(word: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let octal = |bytes: &[u8], f: &mut fmt::Formatter<'_>| bytes.iter().try_for_each(|byte| write!(f, "\\{byte:03o}"));
    f.write_str("$'")?;
    for chunk in word.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\n' | '\t' | '\r' | '\\' => write!(f, "{}", c.escape_default())?,
                _ if c == '\'' || is_active(c) => octal(c.encode_utf8(&mut [0; 4]).as_bytes(), f)?,
                _ => f.write_char(c)?,
            }
        }
        octal(chunk.invalid(), f)?;
    }
    f.write_char('\'')
}

/// Formats a command so that a shell reads the same arguments from it.
pub fn command_line(argv: &[String]) -> String {
    let quote = |(index, word): (usize, &String)| match ShellWord(word).to_string() {
        // A shell would take a first word with `=` for an assignment.
        plain if index == 0 && plain == *word && word.contains('=') => format!("'{word}'"),
        quoted => quoted,
    };
    argv.iter().enumerate().map(quote).collect::<Vec<_>>().join(" ")
}

/// The destination of a log. Each write must be one record, and becomes one line.
#[derive(Debug)]
pub struct LogWriter<W>(pub W);

impl LogWriter<io::Stderr> {
    /// A log on standard error.
    pub fn stderr() -> Self {
        LogWriter(io::stderr())
    }
}

impl<W: io::Write> io::Write for LogWriter<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record.strip_suffix(b"\n").unwrap_or(record));
        self.0.write_all(format!("{}\n", Untrusted(text)).as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::Command;

    use super::*;

    const HOSTILE: &str = "a\n'; exit 9; '\\\x1b[2K\r\u{9b}\u{202e}\x7f";

    #[test]
    fn a_shell_reads_a_command_line_back() {
        let words = ["--a=b,c", "", "it's", "a b", "$HOME", "*", "~", "#", "!x", "é", HOSTILE, "{a,b}"];
        let line = format!(
            "printf '%s|' {} {}",
            command_line(&words.map(str::to_owned)),
            ShellWord(OsStr::from_bytes(b"\xff"))
        );
        assert!(!line.contains(is_active), "{line}");
        let echoed = Command::new("bash").args(["-c", &line]).output().unwrap();
        assert_eq!(echoed.stdout, [words.join("|").as_bytes(), b"|\xff|"].concat());
        assert!(Command::new("sh").args(["-c", &line]).output().unwrap().status.success());
        assert_eq!(command_line(&["a=b", "--save", "", "--a=b"].map(str::to_owned)), "'a=b' --save '' --a=b");
    }

    #[test]
    fn a_log_record_stays_one_line() {
        let mut log = LogWriter(Vec::new());
        log.write_all(format!("{HOSTILE}\n").as_bytes()).unwrap();
        assert_eq!(String::from_utf8(log.0).unwrap(), "a?'; exit 9; '\\?[2K????\n");
    }

    #[test]
    fn json_keeps_its_value() {
        let json = sanitize_json(&serde_json::to_string(HOSTILE).unwrap());
        assert!(!json.contains(is_active), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), HOSTILE);
    }
}
