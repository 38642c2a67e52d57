//! Queries a frozen job's fds with injected syscalls: which are open, their flags, and which are sockets.
//!
//! Through /proc, an fd's link costs five times as much, and its flags ten times. All processes are queried in
//! parallel.

use std::io;
use std::os::fd::RawFd;

use checkpoint_model::error::{Error, Result};
use sys::inject::{Address, Results, Slot, SyscallBatch};
use sys::proc::{Proc, Task};
use sys::{Pid, fd, libc};

use crate::job::{Process, SyscallInjector};

const READING: &str = "reading its descriptors";
/// Number of fds whose syscalls and `struct stat` buffers fit into one batch.
const DESCRIBE_BATCH: usize = 580;
/// Number of unused fds that a table may contain before it has to be searched.
const GAPS: usize = 6;
/// Minimum number of fds that one search batch probes.
const SEARCH_BATCH: RawFd = 64;

/// The result of querying one fd.
pub(crate) struct FdStatus {
    pub number: RawFd,
    pub close_on_exec: bool,
    /// F_GETFL.
    pub flags: i32,
    /// Inode of a socket.
    pub socket: Option<u64>,
    /// The open file description, which injected syscalls can't identify.
    pub file: Option<sys::fd_tables::Id>,
    /// False if F_GETOWN returns 0.
    pub may_have_owner: bool,
}

/// Returns the fds of each process, in ascending order. The processes must not share fd tables.
pub(crate) fn query_fds(processes: &[Process], injector: &mut dyn SyscallInjector) -> Result<Vec<Vec<FdStatus>>> {
    let mut tables: Vec<Table> = processes.iter().map(|process| Table::new(*process)).collect();
    loop {
        let (mut queried, mut queries) = (Vec::new(), Vec::new());
        for table in &mut tables {
            let process = table.process.process;
            let mut batch = SyscallBatch::new();
            if let Some(query) =
                table.next_query(&mut batch).map_err(|error| Error::process(process, READING, error))?
            {
                queried.push((process, batch));
                queries.push((table, query));
            }
        }
        if queried.is_empty() {
            return Ok(tables.into_iter().map(|table| table.statuses).collect());
        }
        for ((table, query), results) in queries.into_iter().zip(injector.run_each(&queried, READING)?) {
            table.apply(query, &results).map_err(|error| Error::process(table.process.process, READING, error))?;
        }
    }
}

/// The progress of querying one fd table.
struct Table {
    process: Process,
    /// The number of open fds, if the kernel reports it.
    count: Option<usize>,
    /// The table's capacity; read when a search begins.
    size: Option<RawFd>,
    /// Fds that may be open and haven't been queried yet.
    likely: std::vec::IntoIter<RawFd>,
    /// The fd at which the search continues.
    next: RawFd,
    statuses: Vec<FdStatus>,
}

enum Query {
    /// Queries these fds. Each has the slots of its F_GETFD, F_GETFL and fstat calls, and its stat buffer.
    Describe(Vec<(RawFd, Slot, Slot, Slot, Slot, Address)>),
    /// Probes which fds are open, starting with this one.
    Search(RawFd),
}

impl Table {
    fn new(process: Process) -> Table {
        let count = open_count(process.pid);
        // Fds are usually contiguous.
        let next = count.and_then(|count| RawFd::try_from(count + GAPS).ok()).unwrap_or(0);
        let statuses = Vec::with_capacity(count.unwrap_or_default());
        Table { process, count, size: None, likely: Vec::from_iter(0..next).into_iter(), next, statuses }
    }

    /// Appends the next query to a batch. Returns `None` when the table is complete.
    fn next_query(&mut self, batch: &mut SyscallBatch) -> io::Result<Option<Query>> {
        let missing = self.count.map(|count| count.saturating_sub(self.statuses.len()));
        if missing == Some(0) {
            return Ok(None);
        }
        if self.likely.len() > 0 {
            let describe = |number: RawFd| {
                let owner = batch.syscall(libc::SYS_fcntl, &[number.into(), libc::F_GETOWN.into()]);
                let status = batch.reserve(fd::STATUS_BYTES);
                let own = batch.syscall(libc::SYS_fcntl, &[number.into(), libc::F_GETFD.into()]);
                let files = batch.syscall(libc::SYS_fcntl, &[number.into(), libc::F_GETFL.into()]);
                (number, own, files, owner, batch.syscall(libc::SYS_fstat, &[number.into(), status.into()]), status)
            };
            return Ok(Some(Query::Describe(self.likely.by_ref().take(DESCRIBE_BATCH).map(describe).collect())));
        }
        let size = match self.size {
            Some(size) => size,
            None => *self.size.insert(table_size(self.process.pid)?),
        };
        // The table's capacity can far exceed the number of open fds, so probe in steps.
        let missing = missing.and_then(|missing| RawFd::try_from(missing).ok()).unwrap_or(size);
        let (first, end) = (self.next, size.min(self.next.saturating_add(missing.max(SEARCH_BATCH))));
        for number in first..end {
            batch.syscall(libc::SYS_fcntl, &[number.into(), libc::F_GETFD.into()]);
        }
        self.next = end;
        Ok((first < end).then_some(Query::Search(first)))
    }

    fn apply(&mut self, query: Query, results: &Results) -> io::Result<()> {
        match query {
            Query::Search(first) => {
                let open = (first..).zip(results.values()).filter(|(_, value)| **value >= 0);
                self.likely = Vec::from_iter(open.map(|(number, _)| number)).into_iter();
            }
            Query::Describe(queried) => {
                for (number, own, files, owner, stat, status) in queried {
                    let Ok(own) = results.get(own) else { continue };
                    let flags = i32::try_from(results.get(files)?).map_err(io::Error::other)?;
                    results.get(stat)?;
                    let (mode, inode) = fd::mode_and_inode(results.data(status, fd::STATUS_BYTES));
                    // A socket file opened with O_PATH counts as a file.
                    let is_socket = mode & libc::S_IFMT == libc::S_IFSOCK && flags & libc::O_PATH == 0;
                    let close_on_exec = own & libc::FD_CLOEXEC as u64 != 0;
                    self.statuses.push(FdStatus {
                        number,
                        close_on_exec,
                        flags,
                        socket: is_socket.then_some(inode),
                        file: None,
                        may_have_owner: !matches!(results.get(owner), Ok(0)),
                    });
                }
            }
        }
        Ok(())
    }
}

/// The number of fds that a process has open; `None` before Linux 6.2, which doesn't report it.
pub(crate) fn open_count(pid: Pid) -> Option<usize> {
    let size = std::fs::metadata(format!("/proc/{pid}/fd")).ok()?.len();
    usize::try_from(size).ok().filter(|count| *count > 0)
}

/// The capacity of a process's fd table (`FDSize`).
pub fn table_size(pid: Pid) -> io::Result<RawFd> {
    let status = Proc::own().read_text(Task::Process(pid.as_raw().unsigned_abs()), "status")?;
    let size = status.lines().find_map(|line| line.strip_prefix("FDSize:")?.trim().parse().ok());
    size.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no FDSize in /proc/PID/status"))
}
