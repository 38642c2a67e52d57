//! Dumps epoll instances.
//!
//! The kernel identifies a watch by its open file *and* the fd with which it was added; fdinfo shows the fd and the
//! file's inode. A watch outlives that fd while a duplicate is open, so the fd may be closed or reused by now. Such
//! watches are matched against all of the job's files.

use std::io;

use checkpoint_model::image::descriptors::{EpollWatch, Kind};
use checkpoint_model::obstacles::cause::Cause;
use rustc_hash::FxHashMap;
use sys::fd;

use super::{DumpContext, DumpError, Handler, ScanContext, index32};
use crate::scan::{Scan, ScannedFile, is_gone};

/// An epoll instance.
pub(crate) struct Epoll;

/// A `tfd:` line of fdinfo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// The fd with which the file was added.
    pub number: i32,
    /// EPOLL*.
    pub events: u32,
    /// The user data (`epoll_data_t`).
    pub data: u64,
    /// The watched file's inode.
    pub inode: u64,
}

pub(crate) fn parse(line: &str) -> Option<Line> {
    // "       5 events:       19 data:                5  pos:0 ino:29f sdev:9"
    let (number, rest) = value(line.as_bytes(), b"", 10)?;
    let (events, rest) = value(rest, b"events:", 16)?;
    let (data, rest) = value(rest, b"data:", 16)?;
    let position = rest.trim_ascii_start().strip_prefix(b"pos:")?;
    let (inode, _) = value(&position[position.iter().position(|byte| *byte == b' ')?..], b"ino:", 16)?;
    Some(Line { number: number.try_into().ok()?, events: events.try_into().ok()?, data, inode })
}

/// Parses the number after `key`, and returns it with the remaining text. This works on bytes for speed: the dump
/// parses one line per connection.
fn value<'a>(text: &'a [u8], key: &[u8], radix: u32) -> Option<(u64, &'a [u8])> {
    let text = text.trim_ascii_start().strip_prefix(key)?.trim_ascii_start();
    let (mut value, mut length) = (0u64, 0);
    while let Some(digit) = text.get(length).and_then(|byte| char::from(*byte).to_digit(radix)) {
        value = value.checked_mul(radix.into())?.checked_add(digit.into())?;
        length += 1;
    }
    (length > 0).then(|| (value, &text[length..]))
}

/// Matches fdinfo lines to open files.
struct Finder<'a> {
    scan: &'a Scan,
    epoll: &'a ScannedFile,
    /// Tables that have the epoll instance.
    tables: Vec<usize>,
    /// Files by inode; built only if a lookup by fd fails.
    by_inode: Option<FxHashMap<u64, Vec<usize>>>,
    /// The number of lines seen so far for each fd.
    lines_of: FxHashMap<i32, u32>,
}

impl Finder<'_> {
    fn find(&mut self, line: Line) -> io::Result<Option<usize>> {
        let earlier = self.lines_of.entry(line.number).or_default();
        let skip = *earlier;
        *earlier += 1;
        for &table in &self.tables {
            let entries = &self.scan.tables[table].entries;
            let Ok(at) = entries.binary_search_by_key(&line.number, |entry| entry.number) else { continue };
            if self.is_target(entries[at].file, line, skip)? {
                return Ok(Some(entries[at].file));
            }
        }
        let scan = self.scan;
        let by_inode = self.by_inode.get_or_insert_with(|| {
            let mut by_inode: FxHashMap<u64, Vec<usize>> = FxHashMap::default();
            for (index, file) in scan.files.iter().enumerate() {
                if let Some(inode) = inode(file) {
                    by_inode.entry(inode).or_default().push(index);
                }
            }
            by_inode
        });
        let candidates = by_inode.get(&line.inode).cloned().unwrap_or_default();
        for file in candidates {
            if self.is_target(file, line, skip)? {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    fn is_target(&self, file: usize, line: Line, skip: u32) -> io::Result<bool> {
        let file = &self.scan.files[file];
        if inode(file) != Some(line.inode) {
            return Ok(false);
        }
        // A socket inode has only one open file description.
        if file.socket().is_some() {
            return Ok(true);
        }
        let epoll = (self.epoll.pid, self.epoll.number);
        match fd::kcmp_epoll_target((file.pid, file.number), epoll, line.number, skip) {
            Err(error) if is_gone(&error) => Ok(false),
            result => result,
        }
    }
}

fn inode(file: &ScannedFile) -> Option<u64> {
    file.socket().or_else(|| file.status.map(|status| status.inode))
}

impl Handler for Epoll {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.is_anonymous("eventpoll")
    }

    fn obstacle(&self, _: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(None)
    }

    fn dump(&self, seen: &ScannedFile, index: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        Ok(Kind::Epoll { watches: watches(dump.view.scan, seen, index)? })
    }
}

/// Reads the watches of the instance that has this index in `scan`.
pub(crate) fn watches(scan: &Scan, seen: &ScannedFile, index: usize) -> io::Result<Vec<EpollWatch>> {
    let has_it = |table: usize| scan.tables[table].entries.iter().any(|entry| entry.file == index);
    let mut finder = Finder {
        scan,
        epoll: seen,
        tables: (0..scan.tables.len()).filter(|table| has_it(*table)).collect(),
        by_inode: None,
        lines_of: FxHashMap::default(),
    };
    let mut watches = Vec::new();
    for text in seen.info()?.values("tfd:") {
        let line = parse(text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "epoll fdinfo"))?;
        // Drop the watch if no process of the job has the file open: the job can neither remove it nor see events
        // on it.
        let Some(file) = finder.find(line)? else {
            tracing::debug!(number = line.number, inode = line.inode, "an epoll watch outlived its descriptors");
            continue;
        };
        let Line { number, events, data, .. } = line;
        watches.push(EpollWatch { number, file: index32(file), events, data });
    }
    Ok(watches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_an_fdinfo_line() {
        let line = "       5 events: 8000201d data: deadbeef00000005  pos:0 ino:29f sdev:9";
        let expected = Line { number: 5, events: 0x8000_201d, data: 0xdead_beef_0000_0005, inode: 0x29f };
        assert_eq!(parse(line), Some(expected));
        assert_eq!(parse(&line.replace("pos:0", "pos:-9223372036854775808")), Some(expected));
        assert_eq!(parse(&line[..44]), None);
    }
}
