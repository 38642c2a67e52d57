//! Recreates the open file descriptions of an image.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::{ContentImage, Kind, OpenFile, SignalTarget, TargetKind, TreeDescriptors};
use checkpoint_sandbox::enter;
use sys::fd::{self, Owner};
use sys::inject::SyscallBatch;
use sys::{Pid, libc};

use super::{Objects, Restorer};
use crate::job::SyscallInjector;
use crate::kinds::unix::callers::{Callers, as_effective};
use crate::kinds::{
    events, inotify, message_queues, namespaces, packet_ring, paths, pipes, sockets, unix, unlinked, unnamed_files,
};
use crate::stub_pair;

/// The objects that are created inside the job's namespaces.
struct Inside {
    files: HashMap<usize, OwnedFd>,
    pipes: Vec<pipes::Restored>,
    contents: Vec<Option<unnamed_files::Restored>>,
    sockets: unix::restore::Restored,
}

/// Recreates all files except external ones, which are fetched on demand, and those that were installed early.
pub(super) fn make(
    restorer: &mut Restorer,
    injector: &mut dyn SyscallInjector,
    objects: &mut Objects<'_>,
) -> Result<()> {
    let pairs = make_pairs(restorer, injector)?;
    restorer.queues = message_queues::make(&restorer.image.queues, restorer.init)
        .map_err(|error| Error::system("creating the job's message queues", error))?;
    let loggers = std::mem::take(&mut restorer.loggers);
    let inside = make_inside(restorer, pairs, loggers, injector)
        .map_err(|error| Error::system("reopening the job's files", error))?;
    let Inside { mut files, mut pipes, contents, sockets } = inside;
    restorer.scratches = sockets.scratches;
    restorer.unfinished_sockets = sockets.unfinished;

    // Mapped files already exist as shared memory objects, and the fds must refer to the same objects.
    let mut contents = contents;
    for (image, made) in restorer.image.contents.iter().zip(&mut contents) {
        if made.is_none() {
            *made = objects(image.device, image.inode).map(unnamed_files::Restored::from);
        }
    }
    let mut unix: Vec<Option<OwnedFd>> = sockets.sockets.into_iter().map(Some).collect();
    for (index, file) in restorer.image.files.iter().enumerate() {
        if u32::try_from(index).is_ok_and(|index| restorer.kept_epolls.contains_key(&index)) {
            continue;
        }
        let made = match &file.kind {
            Kind::External(_) => continue,
            Kind::Path(_) | Kind::Inotify { .. } | Kind::Socket(_) => files.remove(&index),
            Kind::Terminal(_) | Kind::EndedProcess | Kind::ExitedPidfd(_) | Kind::ExitedProcFile(_) => {
                restorer.opened.remove(&index)
            }
            Kind::Unix(socket) => unix.get_mut(*socket as usize).and_then(Option::take),
            kind => Some(
                simple(restorer, kind, file.flags, &mut pipes, &mut contents).map_err(|error| describe(file, error))?,
            ),
        };
        let made = made.ok_or_else(|| Error::Image(format!("two open files of one {:?}", name_of(&file.kind))))?;
        finish(restorer, file, &made).map_err(|error| describe(file, error))?;
        if let Kind::Socket(socket) = &file.kind
            && let Some(ring) = &socket.ring
        {
            packet_ring::map(made.as_fd(), ring, injector).map_err(|error| describe(file, error))?;
        }
        restorer.files[index] = Some(made);
    }
    for (&index, &parameters) in &restorer.image.busy_polling {
        // Only timing depends on it, and the target's kernel may lack it.
        if let Err(error) = set_busy_polling(restorer, index, parameters) {
            tracing::warn!(%error, "can't restore the busy polling of an epoll instance");
        }
    }
    for (image, made) in restorer.image.contents.iter().zip(&contents) {
        let Some(made) = made else { continue };
        if image.in_memory_image {
            // The content was transferred with the memory.
            unnamed_files::finish(made.file.as_fd(), image)
                .map_err(|error| Error::system("setting owner and times of a file", error))?;
        } else {
            unnamed_files::seal(&made.file, image).map_err(|error| Error::system("sealing a memfd", error))?;
        }
    }
    Ok(())
}

fn set_busy_polling(restorer: &Restorer, index: u32, parameters: u64) -> io::Result<()> {
    let kept =
        restorer.kept_epolls.get(&index).and_then(|&(process, number)| Some((pid_of(restorer, process)?, number)));
    let kept = kept.map(|(pid, number)| sys::process::fetch_descriptor(pid, number)).transpose()?;
    let epoll = kept.as_ref().or_else(|| restorer.files.get(index as usize)?.as_ref());
    fd::events::set_busy_polling(epoll.ok_or(io::ErrorKind::NotFound)?.as_fd(), parameters)
}

fn describe(file: &OpenFile, error: io::Error) -> Error {
    Error::system(format!("restoring a descriptor ({})", name_of(&file.kind)), error)
}

fn name_of(kind: &Kind) -> String {
    match kind {
        Kind::External(key) => format!("{key:?}"),
        Kind::Path(image) => String::from_utf8_lossy(&image.path).into_owned(),
        Kind::Content(_) => "a file without a name".into(),
        Kind::Pipe(_) => "a pipe".into(),
        Kind::Event { .. } => "an eventfd".into(),
        Kind::Timer(_) => "a timerfd".into(),
        Kind::Signal { .. } => "a signalfd".into(),
        Kind::Epoll { .. } => "an epoll".into(),
        Kind::Inotify { .. } => "an inotify".into(),
        Kind::Process { .. } => "a pidfd".into(),
        Kind::Unix(_) => "a unix socket".into(),
        Kind::Socket(_) => "a socket".into(),
        Kind::Terminal(_) => "a terminal".into(),
        Kind::Removed(_) => "an unlinked directory or special file".into(),
        Kind::EndedProcess | Kind::ExitedPidfd(_) => "a pidfd of an exited process".into(),
        Kind::ExitedProcFile(_) => "a /proc file of an exited process".into(),
        Kind::Queue(_) => "a message queue".into(),
        Kind::Namespace(file) => format!("a {} namespace", file.name),
        Kind::Thread { .. } => "a pidfd of a thread".into(),
    }
}

fn make_inside(
    restorer: &mut Restorer,
    pairs: unix::restore::Pairs,
    loggers: unix::loggers::Reconnected,
    injector: &mut dyn SyscallInjector,
) -> io::Result<Inside> {
    let processes = restorer.processes.clone();
    let (callers, requests) = Callers::new(&processes);
    let in_networks = make_in_networks(restorer)?;
    let pid_of = move |process: u32| -> Option<i32> {
        processes.iter().find(|candidate| candidate.process == process).map(|candidate| candidate.pid.as_raw())
    };
    let make = move |image: &TreeDescriptors| {
        let mut files = in_networks;
        files.extend(sockets::make(&image.files, 0)?);
        for (index, file) in image.files.iter().enumerate() {
            let made = match &file.kind {
                Kind::Path(path) => paths::open(path, file.flags).map_err(|error| {
                    io::Error::new(error.kind(), format!("{}: {error}", String::from_utf8_lossy(&path.path)))
                })?,
                Kind::Inotify { watches } => {
                    inotify::check(watches)?;
                    fd::events::inotify()?
                }
                _ => continue,
            };
            files.insert(index, made);
        }
        let pipes = image.pipes.iter().map(pipes::make).collect::<io::Result<Vec<_>>>()?;
        let own = |image: &ContentImage| {
            (!image.in_memory_image).then(|| unnamed_files::make(image).map(unnamed_files::Restored::from)).transpose()
        };
        let contents = image.contents.iter().map(own).collect::<io::Result<Vec<_>>>()?;
        let sockets = unix::restore::make(&image.sockets, &pid_of, callers, pairs, loggers)?;
        Ok(Inside { files, pipes, contents, sockets })
    };
    // The thread takes the image and returns it.
    let (thread, image) = (std::mem::take(&mut restorer.spare), std::mem::take(&mut restorer.image));
    let inside;
    let work = move || Ok((make(&image), image));
    (inside, restorer.image) = enter::enter_with(thread, restorer.init, work, || requests.serve(injector))?;
    inside
}

/// Recreates the sockets of nested network namespaces.
fn make_in_networks(restorer: &Restorer) -> io::Result<HashMap<usize, OwnedFd>> {
    let mut files = HashMap::new();
    for (index, file) in restorer.image.files.iter().enumerate() {
        let Kind::Socket(socket) = &file.kind else { continue };
        if socket.network == 0 || files.contains_key(&index) {
            continue;
        }
        let network = restorer.namespaces.get(&socket.network);
        let network = network
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "a socket's network namespace is missing"))?;
        let all = &restorer.image.files;
        let make = || sockets::make(all, socket.network);
        files.extend(enter::enter_namespace(network.as_fd(), libc::CLONE_NEWNET, make)?);
    }
    Ok(files)
}

/// Recreates socket pairs in the processes that originally created them, to preserve SO_PEERCRED.
fn make_pairs(restorer: &Restorer, injector: &mut dyn SyscallInjector) -> Result<unix::restore::Pairs> {
    const MAKING: &str = "recreating its socket pairs";
    /// Number of pairs that always fit into a stub's fd table, beside the one through which it receives its fds.
    const PAIRS_PER_BATCH: usize = 15;
    let mut wanted: BTreeMap<u32, (Pid, Vec<_>)> = BTreeMap::new();
    for (index, kind, (process, uid, gid)) in unix::restore::self_created_pairs(&restorer.image.sockets) {
        let Some(pid) = pid_of(restorer, process) else { continue };
        wanted.entry(process).or_insert((pid, Vec::new())).1.push((index, kind, uid, gid));
    }
    let mut pairs = unix::restore::Pairs::new();
    while !wanted.is_empty() {
        let (mut making, mut places) = (Vec::new(), Vec::new());
        for (&process, (pid, rest)) in &mut wanted {
            let mut batch = SyscallBatch::new();
            let now = rest.drain(rest.len().saturating_sub(PAIRS_PER_BATCH)..);
            let ends: Vec<_> = now
                .map(|(index, kind, uid, gid)| {
                    (index, as_effective(&mut batch, (uid, gid), |batch| stub_pair::pair(batch, kind)))
                })
                .collect();
            making.push((process, batch));
            places.push((process, *pid, ends));
        }
        wanted.retain(|_, (_, rest)| !rest.is_empty());
        let mut closing = Vec::new();
        for ((process, pid, ends), results) in places.into_iter().zip(injector.run_each(&making, MAKING)?) {
            let failed = |error| Error::process(process, MAKING, error);
            let stub = sys::process::pidfd_open(pid).map_err(failed)?;
            let mut batch = SyscallBatch::new();
            for (index, ends) in ends {
                let [own, other] = stub_pair::pair_numbers(&results, ends).map(|number| {
                    batch.require(libc::SYS_close, &[number.into()]);
                    sys::process::pidfd_getfd(stub.as_fd(), number).map_err(failed)
                });
                pairs.insert(index, (own?, other?));
            }
            // Installing the stub's fds closes the last ones.
            if wanted.contains_key(&process) {
                closing.push((process, batch));
            }
        }
        injector.run_each(&closing, MAKING)?;
    }
    Ok(pairs)
}

/// Recreates a file that doesn't depend on a namespace.
fn simple(
    restorer: &Restorer,
    kind: &Kind,
    flags: i32,
    pipes: &mut [pipes::Restored],
    contents: &mut [Option<unnamed_files::Restored>],
) -> io::Result<OwnedFd> {
    let missing = |what: &str| io::Error::new(io::ErrorKind::NotFound, what.to_owned());
    match kind {
        Kind::Content(image) => {
            let index = image.content as usize;
            let content = contents.get_mut(index).and_then(Option::as_mut);
            let content = content.ok_or_else(|| missing("its shared memory is missing"))?;
            unnamed_files::open(content, &restorer.image.contents[index].origin, image, flags)
        }
        Kind::Pipe(end) => pipes.get_mut(end.pipe as usize).ok_or_else(|| missing("no such pipe"))?.open(flags),
        Kind::Event { count, semaphore } => fd::events::eventfd(*count, *semaphore),
        Kind::Timer(image) => {
            let now_ns = sys::process::clock_ns(libc::CLOCK_MONOTONIC).saturating_add(restorer.clock_offset_ns);
            events::make_timer(image, now_ns)
        }
        Kind::Signal { mask } => fd::events::signalfd(*mask),
        Kind::Epoll { .. } => fd::events::epoll(),
        Kind::Process { process } => {
            let pid = pid_of(restorer, *process).ok_or_else(|| missing("no such process"))?;
            sys::process::pidfd_open(pid)
        }
        Kind::Removed(image) => {
            let node = restorer.removed.get(image.removed as usize).ok_or_else(|| missing("no such node"))?;
            unlinked::open(node, image, flags)
        }
        Kind::Namespace(file) if file.inode == 0 => namespaces::open(restorer.init, &file.name),
        Kind::Namespace(file) => {
            let namespace = restorer.namespaces.get(&file.inode).ok_or_else(|| missing("no such namespace"))?;
            fd::reopen(namespace.as_fd(), libc::O_RDONLY)
        }
        // A placeholder, until the thread has been created.
        Kind::Thread { .. } => fd::events::eventfd(0, false),
        Kind::Queue(index) => {
            message_queues::open(restorer.queues.get(*index as usize).ok_or_else(|| missing("no such queue"))?, flags)
        }

        Kind::External(_)
        | Kind::Path(_)
        | Kind::Inotify { .. }
        | Kind::Socket(_)
        | Kind::Unix(_)
        | Kind::EndedProcess
        | Kind::ExitedPidfd(_)
        | Kind::ExitedProcFile(_)
        | Kind::Terminal(_) => Err(missing("unexpected kind of file")),
    }
}

pub(super) fn pid_of(restorer: &Restorer, process: u32) -> Option<Pid> {
    restorer.processes.iter().find(|candidate| candidate.process == process).map(|candidate| candidate.pid)
}

/// The status flags that F_SETFL can change.
pub(super) const SETTABLE: i32 = libc::O_APPEND | libc::O_DIRECT | libc::O_NOATIME | libc::O_NONBLOCK;

/// Restores a file's status flags and I/O signal owner.
pub(super) fn finish(restorer: &Restorer, file: &OpenFile, made: &OwnedFd) -> io::Result<()> {
    if file.flags & libc::O_PATH != 0 {
        return Ok(());
    }
    if let Some(SignalTarget { to, signal }) = file.owner {
        if let Some((kind, number)) = to
            && let Some(pid) = pid_of(restorer, number)
        {
            let owner = match kind {
                TargetKind::Thread => Owner::Thread(pid),
                TargetKind::Process => Owner::Process(pid),
                TargetKind::Group => Owner::Group(pid),
            };
            fd::set_io_owner(made.as_fd(), owner)?;
        }
        if signal != 0 {
            fd::set_io_signal(made.as_fd(), signal)?;
        }
    }
    // Set the flags last, because O_ASYNC enables the signals.
    fd::set_status_flags(made.as_fd(), file.flags & (SETTABLE | libc::O_ASYNC))
}
