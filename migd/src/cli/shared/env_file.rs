//! Reads an `--env-file` in Docker's format: one variable per line, no quoting, and comment lines that start with `#`.

use std::path::Path;

use anyhow::{Context, anyhow};

/// The largest file. The kernel allows at most this much for a program's arguments and environment together.
const FILE_MAX_MIB: u32 = 6;
/// The size from which the kernel refuses a `NAME=VALUE` (`MAX_ARG_STRLEN` in execve(2)).
const VARIABLE_MAX_BYTES: usize = 128 << 10;

/// Parses `NAME=VALUE` or `NAME`. The error does not quote the input, which may be a secret.
pub fn parse_variable(text: &str) -> Result<(String, Option<String>), String> {
    let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("expected NAME=VALUE or NAME".to_owned());
    }
    Ok((name.to_owned(), value.map(str::to_owned)))
}

/// The file's variables in order. A name without `=` has no value.
pub fn read(path: &Path) -> anyhow::Result<Vec<(String, Option<String>)>> {
    let text = host::text_file::read(path, FILE_MAX_MIB).context("--env-file")?;
    let variable = |(number, line): (usize, &str)| {
        let parsed = match line.len() {
            ..VARIABLE_MAX_BYTES => parse_variable(line),
            _ => Err(format!("the variable is larger than the kernel's limit of {} KiB", VARIABLE_MAX_BYTES >> 10)),
        };
        parsed.map_err(|error| anyhow!("--env-file: {}:{number}: {error}", path.display()))
    };
    let lines = (1..).zip(text.lines().map(str::trim_start));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(variable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(text: &str) -> Result<Vec<(String, Option<String>)>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        read(file.path()).map_err(|error| format!("{error:#}").replace(file.path().to_str().unwrap(), "FILE"))
    }

    #[test]
    fn a_byte_order_mark_and_line_endings_change_nothing() {
        let expected = vec![("A".to_owned(), Some("1 ".to_owned())), ("B".to_owned(), None)];
        for text in ["A=1 \n # c\n\nB\n", "\u{feff}A=1 \r\nB\r\n", "# c\rA=1 \rB"] {
            assert_eq!(variables(text).as_ref(), Ok(&expected), "{text:?}");
        }
    }

    #[test]
    fn errors_name_the_file_and_the_line() {
        assert_eq!(variables("A=1\rexport B=2").unwrap_err(), "--env-file: FILE:2: expected NAME=VALUE or NAME");
        let long = variables(&format!("\nA={}", "x".repeat(VARIABLE_MAX_BYTES))).unwrap_err();
        assert!(long.starts_with("--env-file: FILE:2: ") && long.contains("128 KiB"), "{long}");
        assert!(variables("A=\0").unwrap_err().starts_with("--env-file: FILE:1: found a NUL"));
    }
}
