//! Reads a small text file that a user wrote: the configuration, an `--env-file` or a seccomp profile.
//!
//! The file may be UTF-8, or UTF-16 with a byte order mark, and its lines may end in LF, CRLF or CR. It is read once
//! and only up to the limit, so it may also be a pipe or a device.

use std::char::REPLACEMENT_CHARACTER;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const BYTE_ORDER_MARK: char = '\u{feff}';
/// The end-of-file character of DOS, which `copy` on Windows still appends.
const SUBSTITUTE: char = '\u{1a}';

#[derive(Debug, thiserror::Error)]
pub enum TextFileError {
    #[error("can't read {}: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("{}:{line}: the file is larger than the limit of {limit_mib} MiB", path.display())]
    TooLarge { path: PathBuf, line: usize, limit_mib: u32 },
    /// The file is binary, or in another encoding.
    #[error(
        "{}:{line}: found {found}, but the file must be text of at most {limit_mib} MiB; save it as UTF-8",
        path.display()
    )]
    NotText { path: PathBuf, line: usize, found: String, limit_mib: u32 },
}

/// Returns the file's text without byte order marks, and with LF as its only line ending.
pub fn read(path: &Path, limit_mib: u32) -> Result<String, TextFileError> {
    read_text(path, limit_mib, Malformed::Reject)
}

/// As [`read`], but replaces malformed bytes with U+FFFD. It is for formats in which only comments may be non-ASCII.
pub fn read_lossy(path: &Path, limit_mib: u32) -> Result<String, TextFileError> {
    read_text(path, limit_mib, Malformed::Replace)
}

#[derive(PartialEq)]
enum Malformed {
    Reject,
    Replace,
}

fn read_text(path: &Path, limit_mib: u32, malformed: Malformed) -> Result<String, TextFileError> {
    let (limit, path) = (u64::from(limit_mib) << 20, path.to_owned());
    let mut bytes = Vec::new();
    let is_too_large = match File::open(&path).and_then(|file| file.take(limit + 1).read_to_end(&mut bytes)) {
        Ok(length) => length as u64 > limit,
        Err(error) => return Err(TextFileError::Unreadable { path, error }),
    };
    bytes.truncate(bytes.len() - usize::from(is_too_large));

    let (text, encoding, has_replaced) = encoding_rs::UTF_8.decode(&bytes);
    // The limit may have split a character.
    let text = normalize(if is_too_large { text.trim_end_matches(REPLACEMENT_CHARACTER) } else { &text });
    let is_defect =
        |it: char| it == '\0' || it == REPLACEMENT_CHARACTER && has_replaced && malformed == Malformed::Reject;
    let line_at = |offset: usize| text[..offset].matches('\n').count() + 1;
    match text.match_indices(is_defect).next() {
        Some((offset, defect)) => {
            let found = match defect {
                "\0" => "a NUL character".to_owned(),
                _ => format!("bytes that are not {}", encoding.name()),
            };
            Err(TextFileError::NotText { path, line: line_at(offset), found, limit_mib })
        }
        None if is_too_large => Err(TextFileError::TooLarge { path, line: line_at(text.len()), limit_mib }),
        None => Ok(text),
    }
}

fn normalize(text: &str) -> String {
    let text = text.trim_end_matches(SUBSTITUTE).replace("\r\n", "\n").replace('\r', "\n");
    // Concatenated files have a mark at the start of later lines too.
    text.split_inclusive('\n').map(|line| line.trim_start_matches(BYTE_ORDER_MARK)).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    /// Reads these bytes through a pipe. An error is returned from its line number on.
    fn piped(bytes: &[u8]) -> Result<String, String> {
        let (reader, mut writer) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        let bytes = bytes.to_vec();
        std::thread::spawn(move || writer.write_all(&bytes));
        read(Path::new(&path), 1).map_err(|error| error.to_string().replace(&path, ""))
    }

    #[test]
    fn encodings_and_line_endings_give_the_same_text() {
        let clean = "A=ä\n\nB=😀\n";
        for ending in ["\n", "\r\n", "\r"] {
            let text = clean.replace('\n', ending);
            let marked = format!("\u{feff}{text}");
            let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
            for bytes in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.into(), marked.clone().into()] {
                assert_eq!(piped(&bytes).as_deref(), Ok(clean), "{bytes:?}");
            }
        }
        assert_eq!(piped(b"").as_deref(), Ok(""));
        assert_eq!(piped("\u{feff}A\r\n\u{feff}B\r\n\u{1a}".as_bytes()).as_deref(), Ok("A\nB\n"));
    }

    #[test]
    fn a_lossy_read_replaces_malformed_bytes() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"# \xe4\r\n").unwrap();
        drop(writer);
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        assert_eq!(read_lossy(Path::new(&path), 1).unwrap(), "# \u{fffd}\n");
    }

    #[test]
    fn errors_name_the_line_and_the_limit() {
        let defects: [(&[u8], &str); 4] = [
            (b"A=1\rB=\0\r", ":2: found a NUL character"),
            (b"A=1\r\n\r\nB=\xe4\r\n", ":3: found bytes that are not UTF-8"),
            (b"\xff\xfeA\0\n\0\0\xd8B\0", ":2: found bytes that are not UTF-16"),
            (b"\xff\xfeA\0B", ":1: found bytes that are not UTF-16"),
        ];
        for (bytes, expected) in defects {
            let error = piped(bytes).unwrap_err();
            assert!(error.starts_with(expected) && error.contains("1 MiB"), "{error}");
        }
        assert!(piped(&vec![b'x'; 1 << 20]).is_ok());
        let large = format!("#\n#{}", "ä".repeat(1 << 19));
        assert_eq!(piped(large.as_bytes()).unwrap_err(), ":2: the file is larger than the limit of 1 MiB");
        assert_matches!(read(Path::new("/dev/zero"), 1), Err(TextFileError::NotText { line: 1, .. }));
        assert_matches!(read(Path::new("/"), 1), Err(TextFileError::Unreadable { .. }));
    }
}
