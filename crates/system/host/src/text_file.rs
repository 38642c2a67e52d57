//! Reads a small text file that a user wrote, such as the configuration or an `--env-file`.
//!
//! The file may be UTF-8, or UTF-16 with a byte order mark, and its lines may end in LF, CRLF or CR. It is read once
//! and never beyond the limit, so it may also be a pipe or a device.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const BYTE_ORDER_MARK: char = '\u{feff}';
/// The end-of-file character of DOS, which `copy` on Windows still appends.
const SUBSTITUTE: char = '\u{1a}';

/// The reason why a text file can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TextFileError {
    /// The file can't be opened or read.
    #[error("can't read {}: {error}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of open(2) or read(2).
        error: io::Error,
    },
    /// The file is larger than the limit.
    #[error("{}:{line}: the file is larger than the limit of {limit_mib} MiB", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The line that crosses the limit, counted from 1.
        line: usize,
        /// The limit.
        limit_mib: u32,
    },
    /// The file is binary, or in another encoding.
    #[error(
        "{}:{line}: found {found}, but the file must be text of at most {limit_mib} MiB; save it as UTF-8",
        path.display()
    )]
    NotText {
        /// The file.
        path: PathBuf,
        /// The line of the first defect, counted from 1.
        line: usize,
        /// The defect.
        found: &'static str,
        /// The limit.
        limit_mib: u32,
    },
}

/// Returns the file's text without byte order marks, and with LF as its only line ending.
///
/// # Errors
/// See [`TextFileError`].
pub fn read(path: &Path, limit_mib: u32) -> Result<String, TextFileError> {
    let (limit, path) = (u64::from(limit_mib) << 20, path.to_owned());
    let (mut bytes, mut excess) = (Vec::new(), Vec::new());
    let read = File::open(&path).and_then(|file| {
        // After the end of input, another read from a terminal would block.
        if u64::try_from((&file).take(limit).read_to_end(&mut bytes)?) == Ok(limit) {
            file.take(1).read_to_end(&mut excess)?;
        }
        Ok(())
    });
    if let Err(error) = read {
        return Err(TextFileError::Unreadable { path, error });
    }
    let (text, defect) = decode(&bytes);
    let text = normalize(&text);
    let line_after = |text: &str| text.matches('\n').count() + 1;
    if let Some((before, _)) = text.split_once('\0') {
        return Err(TextFileError::NotText { path, line: line_after(before), found: "a NUL character", limit_mib });
    }
    match defect {
        // The limit may have split a character.
        _ if !excess.is_empty() && defect.is_none_or(|(_, rest_bytes)| rest_bytes < 4) => {
            Err(TextFileError::TooLarge { path, line: line_after(&text), limit_mib })
        }
        Some((found, _)) => Err(TextFileError::NotText { path, line: line_after(&text), found, limit_mib }),
        None => Ok(text),
    }
}

/// The text up to the first defect; and that defect, with the number of bytes from there to the end.
fn decode(bytes: &[u8]) -> (String, Option<(&'static str, usize)>) {
    let unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            let text = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            let rest = bytes.len() - text.len();
            return (text.to_owned(), (rest > 0).then_some(("bytes that are not UTF-8", rest)));
        }
    };
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
    let rest = bytes.len() - 2 * text.encode_utf16().count();
    (text, (rest > 0).then_some(("bytes that are not UTF-16", rest)))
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
