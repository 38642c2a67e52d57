//! Lists a job's fds, and finds those that share an open file description.
//!
//! Only the link (`/proc/PID/fd/N`) is read for every fd. Other information costs several times as much, and is read on
//! demand. During the pause, injected syscalls identify the sockets ([`ListedTable::with_fds`]), which is cheaper
//! still. A socket inode has exactly one open file description, so sockets are compared by inode. Other files are
//! compared with kcmp(2) if their links are equal.

use std::cell::{OnceCell, RefCell};
use std::cmp::Ordering;
use std::collections::HashMap;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};

use checkpoint_model::external::{External, ExternalKey, FdKind};
use checkpoint_model::image::descriptors::SocketOption;
use checkpoint_model::parallel;
use rustc_hash::FxHashMap;
use sys::fd::{self, Compare, Status};
use sys::fd_tables::Id;
use sys::{Pid, libc, socket};

use crate::job::{Job, Process};
use crate::socket_options;

/// The suffix that the kernel appends to the path of an unlinked file.
pub const DELETED: &[u8] = b" (deleted)";

/// An open file description found by a scan, before it is classified.
#[derive(Debug)]
pub(crate) struct ScannedFile {
    /// The host PID of a process that has it open.
    pub pid: Pid,
    /// That process's job PID.
    pub process: u32,
    /// The fd in that process.
    pub number: RawFd,
    /// The target of `/proc/PID/fd/N`; empty for sockets.
    pub link: Vec<u8>,
    /// The result of stat(2); `None` for sockets.
    pub status: Option<Status>,
    socket: Option<u64>,
    info: OnceCell<FdInfo>,
    file: OnceCell<OwnedFd>,
    key: OnceCell<Option<ExternalKey>>,
    unix_options: RefCell<Option<Vec<SocketOption>>>,
}

impl ScannedFile {
    /// Describes a file in flight in a socket queue of `process`. `file` is a local duplicate.
    pub fn in_flight(process: u32, file: OwnedFd, link: Vec<u8>, status: Status, is_socket: bool) -> ScannedFile {
        ScannedFile {
            pid: Pid::this(),
            process,
            number: std::os::fd::AsRawFd::as_raw_fd(&file),
            link: if is_socket { Vec::new() } else { link },
            status: (!is_socket).then_some(status),
            socket: is_socket.then_some(status.inode),
            info: OnceCell::new(),
            file: OnceCell::from(file),
            key: OnceCell::new(),
            unix_options: RefCell::default(),
        }
    }

    /// Whether it is in flight over a Unix socket, and in no process's table.
    pub fn is_in_flight(&self) -> bool {
        self.pid == Pid::this()
    }

    /// Whether the file has been unlinked, as opposed to having a name that ends in " (deleted)".
    pub fn is_removed(&self) -> bool {
        let has_no_name = self.status.is_some_and(|status| status.links == 0);
        self.link.starts_with(b"/") && self.link.ends_with(DELETED) && has_no_name
    }

    /// The inode of a socket.
    pub fn socket(&self) -> Option<u64> {
        self.socket
    }

    /// The key of an external socket; cached.
    pub fn socket_key(&self, external: &dyn External) -> Option<ExternalKey> {
        *self.key.get_or_init(|| external.key(FdKind::Socket, self.socket?))
    }

    /// Whether it is an anonymous inode of this sort.
    pub fn is_anonymous(&self, name: &str) -> bool {
        let Some(kind) = self.link.strip_prefix(b"anon_inode:") else { return false };
        let kind = kind.strip_prefix(b"[").and_then(|kind| kind.strip_suffix(b"]")).unwrap_or(kind);
        kind == name.as_bytes()
    }

    /// The `S_IFMT` bits of the file's mode.
    pub fn file_type(&self) -> u32 {
        self.status.map_or(libc::S_IFSOCK, |status| status.file_type())
    }

    /// The link target, for messages.
    pub fn display_name(&self) -> String {
        match self.socket {
            Some(inode) => format!("socket:[{inode}]"),
            None => String::from_utf8_lossy(&self.link).into_owned(),
        }
    }

    /// Its path, as the kernel reports it.
    pub fn path(&self) -> std::path::PathBuf {
        <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(&self.link).into()
    }

    /// The file's fdinfo; cached.
    pub fn info(&self) -> io::Result<&FdInfo> {
        if let Some(info) = self.info.get() {
            return Ok(info);
        }
        let info = FdInfo::read(self.pid, self.number)?;
        Ok(self.info.get_or_init(|| info))
    }

    /// Caches fdinfo that was read elsewhere.
    pub fn cache_info(&self, info: FdInfo) {
        // If it is already cached, the content is the same.
        let _ = self.info.set(info);
    }

    /// The options of a Unix socket.
    pub fn unix_options(&self) -> io::Result<Vec<SocketOption>> {
        let file = self.file()?.as_fd();
        Ok(self.unix_options.take().unwrap_or_else(|| socket_options::options(file, libc::AF_UNIX)))
    }

    /// A local duplicate of the fd; cached.
    pub fn file(&self) -> io::Result<&OwnedFd> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = sys::process::fetch_descriptor(self.pid, self.number)?;
        Ok(self.file.get_or_init(|| file))
    }
}

fn bracketed(link: &[u8], before: &[u8]) -> Option<u64> {
    let digits = link.strip_prefix(before)?.strip_suffix(b"]")?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// `/proc/PID/fdinfo/N`.
#[derive(Clone, Debug, Default)]
pub(crate) struct FdInfo {
    /// Offset.
    pub position: i64,
    /// Flags, O_CLOEXEC among them.
    pub flags: i32,
    text: String,
}

impl FdInfo {
    pub fn read(pid: Pid, number: RawFd) -> io::Result<FdInfo> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/fdinfo/{number}"))?;
        FdInfo::parse(text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "fdinfo without flags"))
    }

    pub fn parse(text: String) -> Option<FdInfo> {
        let info = FdInfo { position: 0, flags: 0, text };
        let position = info.value("pos:").and_then(|text| text.parse().ok()).unwrap_or(0);
        let flags = i32::from_str_radix(info.value("flags:")?, 8).ok()?;
        Some(FdInfo { position, flags, ..info })
    }

    /// The value of the first line that starts with `key`.
    pub fn value(&self, key: &str) -> Option<&str> {
        self.text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
    }

    /// The values of all lines that start with `key`.
    pub fn values<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.text.lines().filter_map(move |line| line.strip_prefix(key)).map(str::trim)
    }
}

/// An entry of an fd table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableEntry {
    /// The fd.
    pub number: RawFd,
    /// Index of the open file in [`Scan::files`].
    pub file: usize,
    /// Flags of fdinfo for this number, if they were read.
    pub flags: Option<i32>,
}

/// One descriptor table.
#[derive(Debug)]
pub(crate) struct ScannedTable {
    /// The processes that share the table. The first is the one that was scanned.
    pub processes: Vec<Process>,
    /// The entries, in ascending fd order.
    pub entries: Vec<TableEntry>,
}

/// All descriptors of a job.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// Tables.
    pub tables: Vec<ScannedTable>,
    /// Open files.
    pub files: Vec<ScannedFile>,
}

impl Scan {
    /// Prefetches, in parallel, duplicates of anonymous inodes and non-external sockets, the options of Unix sockets,
    /// and the fdinfo of anonymous inodes other than epoll instances. Failures are retried on demand.
    pub fn read_ahead(&self, external: &dyn External) {
        let is_wanted = |seen: &&ScannedFile| match seen.socket {
            Some(_) => seen.socket_key(external).is_none(),
            None => seen.link.starts_with(b"anon_inode:"),
        };
        let wanted: Vec<&ScannedFile> = self.files.iter().filter(is_wanted).collect();
        let needs_info = |seen: &ScannedFile| seen.socket.is_none() && !seen.is_anonymous("eventpoll");
        let places: Vec<_> = wanted.iter().map(|seen| (seen.pid, seen.number, needs_info(seen))).collect();
        let is_unix = |file: &&OwnedFd| {
            socket::int_option(file.as_fd(), libc::SOL_SOCKET, libc::SO_DOMAIN).ok() == Some(libc::AF_UNIX)
        };
        let read = parallel::map(&places, |&(pid, number, needs_info)| {
            let file = sys::process::fetch_descriptor(pid, number).ok();
            let options =
                file.as_ref().filter(is_unix).map(|file| socket_options::options(file.as_fd(), libc::AF_UNIX));
            (file, options, needs_info.then(|| FdInfo::read(pid, number).ok()).flatten())
        });
        for (seen, (file, options, info)) in wanted.into_iter().zip(read) {
            let _ = (file.map(|file| seen.file.set(file)), info.map(|info| seen.cache_info(info)));
            seen.unix_options.replace(options);
        }
    }
}

/// An fd table whose fds have been listed.
#[derive(Debug)]
pub(crate) struct ListedTable {
    /// The processes that share the table. The first is the one that was scanned.
    pub processes: Vec<Process>,
    /// The fds, in ascending order.
    pub numbers: Vec<RawFd>,
    /// `/proc/PID/fd` of the first process.
    directory: OwnedFd,
}

impl ListedTable {
    /// Describes a table whose fds are already known.
    pub fn with_fds(processes: Vec<Process>, pid: Pid, numbers: Vec<RawFd>) -> io::Result<ListedTable> {
        let directory = fd::open_at(None, format!("/proc/{pid}/fd").as_ref(), DIRECTORY, 0)?;
        Ok(ListedTable { processes, numbers, directory })
    }
}

/// The identity of an fd's target.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Link {
    Socket(u64),
    /// An earlier fd has the same [`ScannedFd::file`].
    Repeated,
    Other {
        link: Vec<u8>,
        device: u64,
        inode: u64,
    },
}

/// A descriptor that was read.
#[derive(Debug)]
pub(crate) struct ScannedFd {
    number: RawFd,
    link: Link,
    status: Option<Status>,
    /// The open file description, if it is known without kcmp(2).
    file: Option<Id>,
}

impl ScannedFd {
    /// A descriptor that is known to be the socket with this inode.
    pub fn socket(number: RawFd, inode: u64) -> ScannedFd {
        ScannedFd { number, link: Link::Socket(inode), status: None, file: None }
    }

    /// Reads an fd's link and the status of its target.
    pub fn read(table: &ListedTable, number: RawFd, file: Option<Id>) -> io::Result<ScannedFd> {
        Ok(ScannedFd { file, ..observe_one(table, number, &mut [0; 4097])? })
    }

    /// A descriptor of the same open file as an earlier one.
    pub fn repeated(number: RawFd, file: Id) -> ScannedFd {
        ScannedFd { number, link: Link::Repeated, status: None, file: Some(file) }
    }
}

/// Scans the fds of all processes. Fds that are opened or closed during the scan may be missing.
pub(crate) fn scan(job: &Job<'_>) -> io::Result<Scan> {
    let listed = list(job)?;
    let observed = observe(&listed)?;
    group(listed, observed)
}

/// Lists the fd tables and their fds.
fn list(job: &Job<'_>) -> io::Result<Vec<ListedTable>> {
    let mut listed = Vec::new();
    for processes in tables(job.processes)? {
        let Some(&Process { pid, .. }) = processes.first() else { continue };
        let directory = match fd::open_at(None, format!("/proc/{pid}/fd").as_ref(), DIRECTORY, 0) {
            Ok(directory) => directory,
            Err(error) if is_gone(&error) => continue,
            Err(error) => return Err(error),
        };
        let Some(numbers) = numbers(&directory)? else { continue };
        listed.push(ListedTable { processes, numbers, directory });
    }
    Ok(listed)
}

/// Lists a process's `/proc/PID/fd`; `None` if the process has exited.
fn numbers(directory: &OwnedFd) -> io::Result<Option<Vec<RawFd>>> {
    match fd::numeric_entries(directory.as_fd()) {
        Ok(mut numbers) => {
            numbers.sort_unstable();
            Ok(Some(numbers))
        }
        Err(error) if is_gone(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads each fd's link, and the status of each non-socket.
fn observe(listed: &[ListedTable]) -> io::Result<Vec<Vec<ScannedFd>>> {
    listed.iter().map(observe_table).collect()
}

fn observe_table(table: &ListedTable) -> io::Result<Vec<ScannedFd>> {
    let mut observed = Vec::with_capacity(table.numbers.len());
    let mut buffer = vec![0; 4097];
    for &number in &table.numbers {
        match observe_one(table, number, &mut buffer) {
            Ok(one) => observed.push(one),
            Err(error) if is_gone(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(observed)
}

fn observe_one(table: &ListedTable, number: RawFd, buffer: &mut [u8]) -> io::Result<ScannedFd> {
    let name = name_of(number)?;
    let link = fd::read_link_at(table.directory.as_fd(), &name, buffer)?;
    if let Some(inode) = bracketed(link, b"socket:[") {
        return Ok(ScannedFd::socket(number, inode));
    }
    let link = link.to_vec();
    let status = fd::status_at(table.directory.as_fd(), &name, true)?;
    let link = Link::Other { link, device: status.device, inode: status.inode };
    Ok(ScannedFd { number, link, status: Some(status), file: None })
}

/// Groups the fds by open file description.
pub(crate) fn group(listed: Vec<ListedTable>, observed: Vec<Vec<ScannedFd>>) -> io::Result<Scan> {
    let mut scan = Scan::default();
    let mut sockets: FxHashMap<u64, usize> = FxHashMap::default();
    let mut by_id: FxHashMap<Id, usize> = FxHashMap::default();
    // Files with equal links, sorted in kcmp(2) order for binary search.
    let mut alike: HashMap<Link, Vec<usize>> = HashMap::new();
    for (table, observed) in listed.into_iter().zip(observed) {
        let Some(&Process { process, pid }) = table.processes.first() else { continue };
        let mut entries = Vec::with_capacity(observed.len());
        for ScannedFd { number, link, status, file: id } in observed {
            let next = scan.files.len();
            let seen = |socket: Option<u64>, link: Vec<u8>| ScannedFile {
                pid,
                process,
                number,
                link,
                status,
                socket,
                info: OnceCell::new(),
                file: OnceCell::new(),
                key: OnceCell::new(),
                unix_options: RefCell::default(),
            };
            let file = match (link, id) {
                (Link::Socket(inode), _) => *sockets.entry(inode).or_insert_with(|| {
                    scan.files.push(seen(Some(inode), Vec::new()));
                    next
                }),
                (Link::Repeated, _) => *id.and_then(|id| by_id.get(&id)).ok_or(io::ErrorKind::InvalidInput)?,
                (Link::Other { link, .. }, Some(id)) => *by_id.entry(id).or_insert_with(|| {
                    scan.files.push(seen(None, link));
                    next
                }),
                (Link::Other { link, device, inode }, None) => {
                    let new = seen(None, link.clone());
                    let known = alike.entry(Link::Other { link, device, inode }).or_default();
                    match search(known, &scan.files, pid, number)? {
                        Ok(place) => known[place],
                        Err(place) => {
                            known.insert(place, next);
                            scan.files.push(new);
                            next
                        }
                    }
                }
            };
            entries.push(TableEntry { number, file, flags: None });
        }
        scan.tables.push(ScannedTable { processes: table.processes, entries });
    }
    Ok(scan)
}

const DIRECTORY: i32 = libc::O_RDONLY | libc::O_DIRECTORY;

/// Whether an error of /proc says that the process or descriptor went away.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH | libc::EBADF))
}

fn name_of(number: RawFd) -> io::Result<CString> {
    CString::new(number.to_string()).map_err(io::Error::other)
}

/// Binary search for an fd's open file in a list sorted in kcmp(2) order.
fn search(known: &[usize], files: &[ScannedFile], pid: Pid, number: RawFd) -> io::Result<Result<usize, usize>> {
    let (mut low, mut high) = (0, known.len());
    while low < high {
        let middle = low.midpoint(high);
        let other = &files[known[middle]];
        match fd::kcmp(Compare::File, (other.pid, other.number), (pid, number)) {
            Ok(Ordering::Equal) => return Ok(Ok(middle)),
            Ok(Ordering::Less) => low = middle + 1,
            Ok(Ordering::Greater) => high = middle,
            // One of the fds was closed, so the job is running and this scan only looks for obstacles. Listing a file
            // twice is harmless there.
            Err(error) if is_gone(&error) => return Ok(Err(low)),
            Err(error) => return Err(error),
        }
    }
    Ok(Err(low))
}

/// Groups processes by fd table.
pub(crate) fn tables(processes: &[Process]) -> io::Result<Vec<Vec<Process>>> {
    sharing(Compare::Table, processes)
}

/// Groups processes by a shared resource of this kind.
pub fn sharing(kind: Compare, processes: &[Process]) -> io::Result<Vec<Vec<Process>>> {
    let mut tables: Vec<Vec<Process>> = Vec::new();
    // Indexes of `tables` in the order of kcmp.
    let mut order: Vec<usize> = Vec::new();
    'processes: for &process in processes {
        let (mut low, mut high) = (0, order.len());
        while low < high {
            let middle = low.midpoint(high);
            let table = &mut tables[order[middle]];
            match fd::kcmp(kind, (table[0].pid, 0), (process.pid, 0)) {
                Ok(Ordering::Equal) => {
                    table.push(process);
                    continue 'processes;
                }
                Ok(Ordering::Less) => low = middle + 1,
                Ok(Ordering::Greater) => high = middle,
                Err(error) if is_gone(&error) => continue 'processes,
                Err(error) => return Err(error),
            }
        }
        order.insert(low, tables.len());
        tables.push(vec![process]);
    }
    Ok(tables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_fdinfo() {
        let text = "pos:\t17\nflags:\t02004002\nmnt_id:\t15\nino:\t1066\neventfd-count:               2a\n";
        let info = FdInfo::parse(text.to_owned()).unwrap();
        assert_eq!(info.position, 17);
        assert_eq!(info.flags, 0o2_004_002);
        assert_eq!(info.value("eventfd-count:"), Some("2a"));
        assert_eq!(info.value("clockid:"), None);
    }

    #[test]
    fn duplicated_fds_share_an_open_file() {
        let (read, write) = fd::pipe(0).unwrap();
        let copy = read.try_clone().unwrap();
        let again = fd::reopen(read.as_fd(), libc::O_RDONLY | libc::O_NONBLOCK).unwrap();
        let own = Process { process: 7, pid: Pid::this() };
        let scan = scan(&Job { init: Pid::this(), processes: &[own] }).unwrap();
        let file = |fd: &OwnedFd| {
            let number = std::os::fd::AsRawFd::as_raw_fd(fd);
            scan.tables[0].entries.iter().find(|entry| entry.number == number).unwrap().file
        };
        assert_eq!(file(&read), file(&copy));
        assert_ne!(file(&read), file(&again));
        assert_ne!(file(&read), file(&write));
    }

    #[test]
    fn a_process_that_exits_during_the_scan_is_skipped() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let path = format!("/proc/{}/fd", child.id());
        let directory = fd::open_at(None, path.as_ref(), DIRECTORY, 0).unwrap();
        assert!(numbers(&directory).unwrap().is_some());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(numbers(&directory).unwrap(), None);
    }

    #[test]
    fn groups_processes_by_fd_table() {
        let own = |process| Process { process, pid: Pid::this() };
        let parent = Process { process: 9, pid: sys::Pid::parent() };
        let tables = tables(&[own(1), parent, own(2)]).unwrap();
        let mut sizes: Vec<_> = tables.iter().map(Vec::len).collect();
        sizes.sort_unstable();
        assert_eq!(sizes, [1, 2]);
    }
}
