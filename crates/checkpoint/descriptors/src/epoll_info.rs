//! Reads the fdinfo of epoll instances in a second thread during the pause.
//!
//! Only fdinfo lists an epoll instance's watches, one per line. With thousands of watches, reading it takes as long as
//! the rest of the dump. It can't change while the job is frozen, so it is read in parallel with the fd queries.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::RawFd;

use sys::Pid;

use crate::scan::{FdInfo, Scan, ScannedFile};

/// The open fdinfo file of an epoll instance. It is kept open because the first read is slow: the kernel regenerates
/// the text until its buffer is large enough.
#[derive(Debug)]
pub struct EpollInfo {
    pid: Pid,
    number: RawFd,
    file: File,
    /// Length of the previous read, in bytes.
    length: usize,
}

impl EpollInfo {
    fn open(seen: &ScannedFile) -> io::Result<(EpollInfo, FdInfo)> {
        let (pid, number) = (seen.pid, seen.number);
        let file = File::open(format!("/proc/{pid}/fdinfo/{number}"))?;
        let mut info = EpollInfo { pid, number, file, length: 0 };
        let text = info.read()?;
        Ok((info, text))
    }

    fn read(&mut self) -> io::Result<FdInfo> {
        let mut text = String::with_capacity(self.length + 4096);
        self.file.rewind()?;
        self.file.read_to_string(&mut text)?;
        self.length = text.len();
        FdInfo::parse(text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "fdinfo without flags"))
    }
}

/// The fdinfo read during the pause, by host PID and fd.
pub(crate) struct Prefetched(Vec<(Pid, RawFd, FdInfo)>);

impl Prefetched {
    /// Whether reading these instances takes less time than starting a thread.
    pub(crate) fn is_quick(epolls: &[EpollInfo]) -> bool {
        /// Reading a file at all costs as much as this many bytes of its text.
        const FILE_BYTES: usize = 1 << 10;
        epolls.iter().map(|epoll| FILE_BYTES + epoll.length).sum::<usize>() <= 8 * FILE_BYTES
    }

    /// Reads the fdinfo of each instance. The job must be frozen.
    pub fn read(epolls: &mut [EpollInfo]) -> Prefetched {
        let read = |epoll: &mut EpollInfo| Some((epoll.pid, epoll.number, epoll.read().ok()?));
        Prefetched(epolls.iter_mut().filter_map(read).collect())
    }

    /// Caches the results in `scan`, so that they aren't read again.
    pub(crate) fn cache_in(self, scan: &Scan) {
        let epolls = scan.files.iter().filter(|seen| is_epoll(seen));
        let epolls: HashMap<(Pid, RawFd), &ScannedFile> = epolls.map(|seen| ((seen.pid, seen.number), seen)).collect();
        for (pid, number, info) in self.0 {
            if let Some(seen) = epolls.get(&(pid, number)) {
                seen.cache_info(info);
            }
        }
    }
}

/// Opens the fdinfo of each epoll instance in `scan`, and caches its current content there.
pub(crate) fn epolls(scan: &Scan) -> Vec<EpollInfo> {
    let open = |seen: &ScannedFile| {
        let (epoll, info) = EpollInfo::open(seen).ok()?;
        seen.cache_info(info);
        Some(epoll)
    };
    scan.files.iter().filter(|seen| is_epoll(seen)).filter_map(open).collect()
}

pub(crate) fn is_epoll(seen: &ScannedFile) -> bool {
    seen.is_anonymous("eventpoll")
}
