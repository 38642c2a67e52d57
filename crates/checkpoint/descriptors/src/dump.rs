//! Runs the handlers: before the freeze to find obstacles, and during the pause to dump the fds.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsFd, RawFd};

use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::External;
use checkpoint_model::image::descriptors::{
    EpollWatch, Kind, OpenFile, ProcessLock, SignalTarget, Slot, Table, TargetKind, TreeDescriptors,
};
use checkpoint_model::image::layout::Layout;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::parallel;
use checkpoint_sandbox::files::hard_links::LinkFinder;
use checkpoint_sandbox::terminals;
use rustc_hash::FxHashMap;
use sys::fd::{self, Owner, tty};
use sys::proc::{Proc, Task};
use sys::{Pid, libc};

use crate::epoll_info::{EpollInfo, Prefetched, is_epoll};
use crate::fd_query::{self, FdStatus};
use crate::in_flight::{self, Queues};
use crate::incremental::Incremental;
use crate::job::{Job, Process, SyscallInjector};
use crate::kinds::unix::outside_peers::NodeConnections;
use crate::kinds::{self, DumpContext, DumpError, ScanContext, dnotify, index32, locks};
use crate::scan::{self, ListedTable, Scan, ScannedFd, ScannedFile, is_gone};

fn blocker(seen: &ScannedFile, cause: Cause) -> Blocker {
    // The fd number of a file in flight is that of the local duplicate, which differs between scans.
    let what = if seen.is_in_flight() { "descriptor in flight".to_owned() } else { format!("fd {}", seen.number) };
    Blocker::new(seen.process, what, cause)
}

fn scan_running(job: &Job<'_>) -> Result<Scan> {
    scan::scan(job).map_err(unreadable)
}

/// Finds the fds that prevent a migration. The job keeps running; fds that it closes during the scan are skipped.
pub fn blockers(job: &Job<'_>, external: &dyn External, connections: &NodeConnections) -> Result<Vec<Blocker>> {
    // Loading takes too long for the pause. The handlers report the files that they can't dump without it.
    if let Err(error) = sys::file_internals::load() {
        tracing::info!(%error, "can't read the kernel's structures of open files");
    }
    let mut scan = scan_running(job)?;
    // An fd that leaves a socket's queue during the scan has been received by a process.
    let has_more_in_flight = in_flight::follow_running(&mut scan, external).unwrap_or(true);
    let mut view = ScanContext::new(job, external, &scan, false);
    view.connections = Some(connections);
    view.has_more_in_flight = has_more_in_flight;
    let mut reasons = Vec::new();
    for seen in &scan.files {
        if view.key(seen).is_some() {
            continue;
        }
        let of_kind = || kinds::handler(seen, &view).obstacle(seen, &view);
        match obstacle_of_any_kind(seen).and_then(|cause| cause.map_or_else(of_kind, |cause| Ok(Some(cause)))) {
            Ok(Some(cause)) => reasons.push(blocker(seen, cause)),
            Ok(None) => {}
            Err(error) if is_gone(&error) => {}
            Err(error) => return Err(failure(seen, error)),
        }
    }
    reasons.extend(foreign_terminals(&view)?);
    Ok(reasons)
}

fn obstacle_of_any_kind(seen: &ScannedFile) -> io::Result<Option<Cause>> {
    Ok(locks::obstacle(seen)?.or(dnotify::obstacle(seen)?))
}

/// Finds processes whose controlling terminal has its master outside the job.
fn foreign_terminals(view: &ScanContext<'_>) -> Result<Vec<Blocker>> {
    let mut reasons = Vec::new();
    let proc = Proc::own();
    for process in view.job.processes {
        // Skip processes that have exited.
        let Some(stat) = process.pid.as_raw().try_into().ok().and_then(|pid| proc.stat(Task::Process(pid)).ok()) else {
            continue;
        };
        if stat.terminal == 0 {
            continue;
        }
        let master = terminals::number(&stat).map_or(Ok(None), |number| kinds::terminals::master(number, view));
        let session = match master {
            Ok(master) => master.and_then(|master| tty::session(master).ok()),
            Err(error) if is_gone(&error) => None,
            Err(error) => return Err(Error::process(process.process, "inspecting its terminal", error)),
        };
        if session.and_then(|session| u32::try_from(session).ok()) != Some(stat.session) {
            reasons.push(Blocker::process(process.process, Cause::ForeignControllingTerminal));
        }
    }
    Ok(reasons)
}

fn failure(seen: &ScannedFile, error: io::Error) -> Error {
    Error::process(seen.process, format!("fd {} ({})", seen.number, seen.display_name()), error)
}

/// State that was prepared for the dump while the job was running.
pub struct Known<'a> {
    pub queues: Option<&'a kinds::message_queues::QueueDirectory>,
    pub names: LinkFinder,
    pub connections: Option<&'a NodeConnections>,
    pub deadline: Deadline,
    pub incremental: Option<&'a mut Incremental>,
}

/// Dumps all fds of a frozen job, without any effect that the job could notice. `epolls` are the epoll instances from
/// the latest [`preview`](crate::preview()). The data in unaccepted connections is left to [`crate::unaccepted`].
///
/// Fails with [`Error::Blocked`] if an obstacle has appeared. The job can then be resumed.
pub fn dump(
    job: &Job<'_>,
    external: &dyn External,
    layout: &Layout,
    epolls: &mut [EpollInfo],
    injector: &mut dyn SyscallInjector,
    known: Known<'_>,
) -> Result<TreeDescriptors> {
    let mut incremental = known.incremental;
    let scanned =
        incremental.as_mut().map(|incremental| scan_changed(job, external, incremental)).transpose()?.flatten();
    let verifier = incremental.filter(|incremental| incremental.verifies && scanned.is_some());
    let FrozenScan { scan, flags, unowned, queues, mut watches } = match scanned {
        Some(scanned) => scanned,
        None => scan_all(job, external, epolls, injector)?,
    };
    known.deadline.check()?;
    let mut view = ScanContext::new(job, external, &scan, true);
    view.names = known.names;
    view.connections = known.connections;
    let named_queues = known
        .queues
        .map_or_else(|| kinds::message_queues::named(job), |directory| kinds::message_queues::named_in(directory, job))
        .map_err(|error| Error::system("reading the job's message queues", error))?;
    let mut dump = DumpContext {
        view: &view,
        layout,
        image: TreeDescriptors { queues: named_queues, ..TreeDescriptors::default() },
        pipes: HashMap::new(),
        contents: HashMap::new(),
        sockets: HashMap::new(),
        queues,
    };
    let mut reasons = Vec::new();
    let mut files = Vec::with_capacity(scan.files.len());
    for (index, seen) in scan.files.iter().enumerate() {
        let key = view.key(seen);
        let kind = match (key, watches.remove(&index)) {
            (Some(key), _) => Kind::External(key),
            (None, Some(watches)) => Kind::Epoll { watches },
            (None, None) => match known.deadline.check().map(|()| dump_file(seen, index, &mut dump))? {
                Ok(kind) => kind,
                Err(DumpError::Blocked(cause)) => {
                    reasons.push(blocker(seen, cause));
                    continue;
                }
                Err(DumpError::System(error)) => return Err(failure(seen, error)),
            },
        };
        if let Kind::Epoll { .. } = kind {
            // A kernel without the ioctl has no such parameters.
            let parameters = seen.file().and_then(|epoll| fd::events::busy_polling(epoll.as_fd())).unwrap_or(0);
            dump.image.busy_polling.extend((parameters != 0).then_some((index32(index), parameters)));
        }
        let flags = reopen_flags(flags.get(index).copied().unwrap_or_default());
        // External sockets are too numerous to fetch each.
        let is_plain = key.is_some() && flags & libc::O_ASYNC == 0 && unowned.get(index) == Some(&true);
        let owner = if is_plain { None } else { owner(seen, flags, job).map_err(|error| failure(seen, error))? };
        files.push(OpenFile { flags, kind, owner });
    }
    match kinds::terminals::dump_unopened(&mut dump) {
        Ok(()) => {}
        Err(DumpError::Blocked(cause)) => {
            reasons.extend(job.processes.first().map(|first| Blocker::process(first.process, cause)));
        }
        Err(DumpError::System(error)) => return Err(Error::system("reading a terminal", error)),
    }
    if !reasons.is_empty() {
        return Err(Error::Blocked(reasons));
    }
    let mut image = dump.image;
    image.directory_notifications =
        dnotify::dump(&scan, &files).map_err(|error| Error::system("reading the job's F_NOTIFY requests", error))?;
    image.files = files;
    image.tables = tables(&scan);
    if let Some(verifier) = verifier {
        verifier.verify(&image, &outline(job, external, &scan_all(job, external, epolls, injector)?)?)?;
    }
    image.process_locks = process_locks(&scan)?;
    translate_lock_owners(&mut image, job);
    assign_socket_files(&mut image);
    Ok(image)
}

fn tables(scan: &Scan) -> Vec<Table> {
    let slot = |entry: &scan::TableEntry| Slot {
        number: entry.number,
        file: index32(entry.file),
        close_on_exec: entry.flags.is_some_and(|flags| flags & libc::O_CLOEXEC != 0),
    };
    let table = |table: &scan::ScannedTable| Table {
        processes: table.processes.iter().map(|process| process.process).collect(),
        slots: table.entries.iter().map(slot).collect(),
    };
    scan.tables.iter().map(table).collect()
}

/// The image of a scan, with placeholders for the files that are neither external nor epoll instances.
fn outline(job: &Job<'_>, external: &dyn External, full: &FrozenScan) -> Result<TreeDescriptors> {
    let FrozenScan { scan, flags, .. } = full;
    let view = ScanContext::new(job, external, scan, true);
    let mut files = Vec::new();
    for (index, (seen, flags)) in scan.files.iter().zip(flags).enumerate() {
        let watches = if is_epoll(seen) { kinds::epoll::watches(scan, seen, index) } else { Ok(Vec::new()) };
        let watches = watches.map_err(|error| failure(seen, error))?;
        let kind = view.key(seen).map_or(Kind::Epoll { watches }, Kind::External);
        files.push(OpenFile { flags: reopen_flags(*flags), kind, owner: None });
    }
    Ok(TreeDescriptors { tables: tables(scan), files, ..TreeDescriptors::default() })
}

fn dump_file(seen: &ScannedFile, index: usize, dump: &mut DumpContext<'_>) -> std::result::Result<Kind, DumpError> {
    match obstacle_of_any_kind(seen)? {
        Some(cause) => Err(DumpError::Blocked(cause)),
        None => kinds::handler(seen, dump.view).dump(seen, index, dump),
    }
}

/// Removes O_TMPFILE (which includes O_DIRECTORY) from an open file's flags: it only describes the file's creation.
fn reopen_flags(flags: i32) -> i32 {
    if flags & libc::O_TMPFILE == libc::O_TMPFILE { flags & !libc::O_TMPFILE } else { flags }
}

/// The fds of a frozen job.
struct FrozenScan {
    scan: Scan,
    /// The status flags of each open file.
    flags: Vec<i32>,
    /// For each file that has an fd, whether it is known to have no owner.
    unowned: Vec<bool>,
    queues: Queues,
    /// The watches of the epoll instances that have been read already, by file index.
    watches: FxHashMap<usize, Vec<EpollWatch>>,
}

fn unreadable(error: io::Error) -> Error {
    Error::system("reading the job's descriptors", error)
}

/// Scans all fds but the unchanged sockets. Returns `None` if a full scan is needed.
fn scan_changed(job: &Job<'_>, external: &dyn External, incremental: &mut Incremental) -> Result<Option<FrozenScan>> {
    let tables = scan::tables(job.processes).map_err(unreadable)?;
    let listing = match incremental.list(&tables, external) {
        Ok(listing) => listing,
        Err(error) => {
            tracing::info!(%error, "can't read the descriptor tables; querying each fd");
            return Ok(None);
        }
    };
    let mut scanned = scan_listed(&tables, listing.statuses(), external)?;
    // A file in flight may be an omitted socket, or an epoll instance that watches one.
    if scanned.scan.files.last().is_some_and(ScannedFile::is_in_flight) {
        return Ok(None);
    }
    scanned.watches = incremental.accept(listing, &scanned.scan);
    Ok(Some(scanned))
}

/// Scans all fds with injected syscalls and fdinfo.
fn scan_all(
    job: &Job<'_>,
    external: &dyn External,
    epolls: &mut [EpollInfo],
    injector: &mut dyn SyscallInjector,
) -> Result<FrozenScan> {
    let mut query = || {
        let tables = scan::tables(job.processes).map_err(unreadable)?;
        let first: Vec<Process> = tables.iter().filter_map(|processes| processes.first().copied()).collect();
        scan_listed(&tables, fd_query::query_fds(&first, injector)?, external)
    };
    let (scanned, prefetched) = if Prefetched::is_quick(epolls) {
        (query(), Ok(Prefetched::read(epolls)))
    } else {
        std::thread::scope(|scope| {
            let prefetched = scope.spawn(|| Prefetched::read(epolls));
            (query(), prefetched.join())
        })
    };
    let scanned = scanned?;
    // If the thread panicked, fdinfo is read on demand instead.
    if let Ok(prefetched) = prefetched {
        prefetched.cache_in(&scanned.scan);
    }
    Ok(scanned)
}

/// Identifies the files of these fds, and those in flight.
fn scan_listed(tables: &[Vec<Process>], statuses: Vec<Vec<FdStatus>>, external: &dyn External) -> Result<FrozenScan> {
    let first = tables.iter().filter_map(|processes| processes.first());
    let queried: Vec<_> = tables.iter().zip(first).zip(&statuses).collect();
    // The first fd of each open file, where those are known.
    let mut first_fds = FxHashMap::default();
    for ((_, first), statuses) in &queried {
        for status in statuses.iter().filter(|status| status.socket.is_none()) {
            first_fds.entry(status.file).or_insert((first.process, status.number));
        }
    }
    let scanned = parallel::map(&queried, |&((processes, first), statuses)| {
        let failed = |error| Error::process(first.process, "reading its descriptors", error);
        let table =
            ListedTable::with_fds(processes.clone(), first.pid, statuses.iter().map(|status| status.number).collect());
        let table = table.map_err(failed)?;
        let observe = |status: &FdStatus| match (status.socket, status.file) {
            (Some(inode), _) => Ok(ScannedFd::socket(status.number, inode)),
            (None, Some(file)) if first_fds[&status.file] != (first.process, status.number) => {
                Ok(ScannedFd::repeated(status.number, file))
            }
            (None, file) => ScannedFd::read(&table, status.number, file),
        };
        let observed = statuses.iter().map(observe).collect::<io::Result<Vec<_>>>().map_err(failed)?;
        Ok((table, observed))
    });
    let (listed, observed) = scanned.into_iter().collect::<Result<(Vec<_>, Vec<_>)>>()?;
    let mut scan = scan::group(listed, observed).map_err(unreadable)?;
    let mut of_files = vec![0; scan.files.len()];
    let mut unowned = vec![false; scan.files.len()];
    for (table, statuses) in scan.tables.iter_mut().zip(statuses) {
        for (entry, status) in table.entries.iter_mut().zip(statuses) {
            entry.flags = Some(if status.close_on_exec { libc::O_CLOEXEC } else { 0 });
            of_files[entry.file] = status.flags;
            unowned[entry.file] = !status.may_have_owner;
        }
    }
    scan.read_ahead(external);
    let queues = in_flight::follow(&mut scan, &mut of_files, external)
        .map_err(|error| Error::system("reading the queues of the job's sockets", error))?;
    Ok(FrozenScan { scan, flags: of_files, unowned, queues, watches: FxHashMap::default() })
}

/// Reads the recipient of a file's I/O signals (F_GETOWN_EX, F_GETSIG).
fn owner(seen: &ScannedFile, flags: i32, job: &Job<'_>) -> io::Result<Option<SignalTarget>> {
    if flags & libc::O_PATH != 0 {
        return Ok(None);
    }
    let fd = seen.file()?.as_fd();
    let signal = fd::io_signal(fd)?;
    let to = match fd::io_owner(fd) {
        Ok(Some(Owner::Thread(thread))) => job_pid(thread, job)?.map(|number| (TargetKind::Thread, number)),
        Ok(Some(Owner::Process(process))) => job_pid(process, job)?.map(|number| (TargetKind::Process, number)),
        Ok(Some(Owner::Group(group))) => job_pid(group, job)?.map(|number| (TargetKind::Group, number)),
        Ok(None) => None,
        Err(error) => return Err(error),
    };
    Ok((to.is_some() || signal != 0).then_some(SignalTarget { to, signal }))
}

/// Translates a host PID, TID or process group ID into the job's PID namespace; `None` if it no longer exists.
fn job_pid(pid: Pid, job: &Job<'_>) -> io::Result<Option<u32>> {
    if let Some(number) = job.job_pid_of_host(pid) {
        return Ok(Some(number));
    }
    let status = match std::fs::read_to_string(format!("/proc/{pid}/status")) {
        Ok(status) => status,
        Err(error) if is_gone(&error) => return Ok(None),
        Err(error) => return Err(error),
    };
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    Ok(numbers.and_then(|numbers| numbers.split_whitespace().next_back()?.parse().ok()))
}

/// Converts the timers' read times to the job's CLOCK_MONOTONIC, which is `offset_ns` ahead of the host's.
pub fn adjust_timer_clocks(image: &mut TreeDescriptors, offset_ns: i64) {
    for file in &mut image.files {
        if let Kind::Timer(timer) = &mut file.kind {
            timer.read_at_ns = timer.read_at_ns.map(|time| time.saturating_add(offset_ns));
        }
    }
}

/// Translates the PIDs of lock owners into the job's PID namespace.
fn translate_lock_owners(image: &mut TreeDescriptors, job: &Job<'_>) {
    let own = image.files.iter_mut().flat_map(|file| locks::own_locks_mut(&mut file.kind));
    for lock in own.chain(image.process_locks.iter_mut().map(|lock| &mut lock.lock)) {
        let owner = i32::try_from(lock.owner).map(Pid::from_raw).ok();
        lock.owner = owner.and_then(|owner| job.job_pid_of_host(owner)).unwrap_or(0);
    }
}

/// Collects POSIX locks, once for each fd table and open file.
fn process_locks(scan: &Scan) -> Result<Vec<ProcessLock>> {
    let mut found = Vec::new();
    for (index, table) in scan.tables.iter().enumerate() {
        let mut seen_files: HashSet<usize> = HashSet::new();
        for entry in &table.entries {
            let file = &scan.files[entry.file];
            let Some(status) = file.status.filter(|status| status.file_type() == libc::S_IFREG) else { continue };
            if !seen_files.insert(entry.file) {
                continue;
            }
            let Some(process) = table.processes.first() else { continue };
            let info = scan::FdInfo::read(process.pid, entry.number).map_err(|error| failure(file, error))?;
            for lock in locks::locks(&info).process {
                let number: RawFd = lockable_fd(scan, index, (status.device, status.inode), lock.write, entry.number);
                found.push(ProcessLock { table: index32(index), number, lock });
            }
        }
    }
    Ok(found)
}

/// Finds an fd through which the lock can be taken: a write lock needs an fd that is open for writing.
fn lockable_fd(scan: &Scan, table: usize, identity: (u64, u64), write: bool, otherwise: RawFd) -> RawFd {
    let suits = |file: &ScannedFile| {
        let is_same = file.status.is_some_and(|status| (status.device, status.inode) == identity);
        let mode = file.info().map_or(libc::O_RDONLY, |info| info.flags & libc::O_ACCMODE);
        is_same && (mode == libc::O_RDWR || mode == if write { libc::O_WRONLY } else { libc::O_RDONLY })
    };
    let entries = &scan.tables[table].entries;
    entries.iter().find(|entry| suits(&scan.files[entry.file])).map_or(otherwise, |entry| entry.number)
}

/// Assigns each socket file to one socket. Accepted sockets report their listener's file, but only the listener
/// recreates it, or the first accepted socket if the listener is closed.
fn assign_socket_files(image: &mut TreeDescriptors) {
    use checkpoint_model::image::descriptors::UnixState;
    let mut owners: HashMap<Vec<u8>, usize> = HashMap::new();
    for (index, socket) in image.sockets.iter().enumerate() {
        let Some(file) = socket.name.as_ref().and_then(|name| name.file.as_ref()) else { continue };
        let owns = !matches!(socket.state, UnixState::Connected(_) | UnixState::Orphaned);
        let owner = owners.entry(file.path.to_vec()).or_insert(index);
        if owns {
            *owner = index;
        }
    }
    for (index, socket) in image.sockets.iter_mut().enumerate() {
        let Some(name) = socket.name.as_mut() else { continue };
        let is_owner = name.file.as_ref().is_some_and(|file| owners.get(file.path.as_slice()) == Some(&index));
        if !is_owner {
            name.file = None;
        }
    }
}
