//! The watcher process, which reads the file operations of a node and passes each to the recorder of its job.
//!
//! Only a mark on a whole file system reports deletions and renames, and it reports those of all processes. One queue for all
//! jobs keeps that cost independent of their number. The watcher is a process of its own, so that it outlives the daemon. A
//! daemon starts one for its first job, and it exits once that daemon and the last of those jobs are gone.
//!
//! ```text
//!  recorder                                       watcher
//!    the inode number of the job's PID namespace  ----->
//!                                                 <-----  a byte with the group's descriptor, or an error message
//!    adds marks to the group
//!                                                 <-----  events; with the PID 0, another process has written a file of the job
//!    a byte                                       ----->
//!                                                 <-----  all events so far, and an empty one
//! ```
//!
//! It never touches a file system, so no disk or server can delay the events of other jobs.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use sys::fs::named_events::{Event, Group, Happened};
use sys::whereabouts::Whereabouts;

/// The subcommand with which the process is started. The program must dispatch it to [`main`].
pub const COMMAND: &str = "watcher";
/// Events accumulate for this long, so that the kernel merges them and wakes no reader.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const BUFFER_BYTES: usize = 256 << 10;
/// A recorder that lags by more than this loses events.
const BACKLOG_BYTES_MAX: usize = 128 << 20;
/// The watcher remembers at least this many of the files that jobs have written.
const WRITTEN_FILES: usize = 64 << 10;

/// A daemon's connection to its watcher, once there is one.
#[derive(Debug, Default)]
pub struct Watcher(Mutex<Option<UnixStream>>);

impl Watcher {
    /// Starts a process that listens at this path, unless the last one still runs.
    ///
    /// # Errors
    /// If the socket or the process can't be created.
    pub fn ensure(&self, socket: &Path) -> io::Result<()> {
        let mut process = self.0.lock();
        if process.as_ref().is_some_and(|process| !has_hung_up(process.as_fd())) {
            return Ok(());
        }
        // The watcher of an earlier daemon keeps the jobs that it has.
        std::fs::remove_file(socket).or_else(|error| if socket.exists() { Err(error) } else { Ok(()) })?;
        let (listener, (ours, theirs)) = (UnixListener::bind(socket)?, UnixStream::pair()?);
        std::fs::set_permissions(socket, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("migd").arg(COMMAND).current_dir("/");
        let mut child =
            command.stdin(OwnedFd::from(listener)).stdout(OwnedFd::from(theirs)).stderr(Stdio::null()).spawn()?;
        std::thread::Builder::new().name(COMMAND.into()).spawn(move || child.wait())?;
        *process = Some(ours);
        Ok(())
    }
}

/// Runs the watcher process. Its standard input is the listener, and its standard output the daemon's connection.
pub fn main() -> ExitCode {
    let run = || {
        // Signals to the daemon's terminal or session must not end it.
        rustix::process::setsid()?;
        sys::process::raise_descriptor_limit()?;
        let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        serve(Some((listener, io::stdout().as_fd())), Vec::new())
    };
    if run().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Registers the job of this init with the watcher at `socket`. If that has exited with its daemon, the job gets a thread.
pub(crate) fn connect(socket: &Path, init: sys::Pid) -> io::Result<(UnixStream, Group)> {
    let namespace = sys::proc::namespace(init, "pid")?;
    let register = |mut stream: UnixStream| {
        let mut response = [0; 1024];
        stream.write_all(&namespace.to_ne_bytes())?;
        let (length, mut group) = sys::socket::receive_with_descriptors(stream.as_fd(), &mut response[..1])?;
        if let Some(group) = group.pop() {
            return Ok(Ok((stream, Group::from(group))));
        }
        let rest = stream.read(&mut response)?;
        let refusal = io::Error::other(String::from_utf8_lossy(&response[..rest]).into_owned());
        if length == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok::<_, io::Error>(Err(refusal)) }
    };
    UnixStream::connect(socket).and_then(register).or_else(|_| {
        let (ours, theirs) = UnixStream::pair()?;
        let client = Client::new(theirs, 0)?;
        std::thread::Builder::new().name(COMMAND.into()).spawn(move || serve(None, vec![client]))?;
        register(ours)
    })?
}

/// The connection of one recorder.
struct Client {
    stream: UnixStream,
    /// It is never reused, unlike the two below.
    id: u64,
    /// The job's shim, which may be the last to close one of its files.
    shim: u32,
    /// The job's PID namespace, once it has registered.
    namespace: Option<u64>,
    unsent: Vec<u8>,
    has_overflowed: bool,
}

/// The kernel's side.
struct Source {
    group: Group,
    whereabouts: Whereabouts,
    buffer: Vec<u8>,
    /// Two generations of hashed entries, each with the client that has written it last.
    writers: [HashMap<u64, u64>; 2],
    hasher: RandomState,
    /// Its writes are transfers, not contention.
    daemon: u32,
}

/// Serves until the daemon, if there is one, and all clients are gone.
fn serve(mut daemon: Option<(UnixListener, BorrowedFd<'_>)>, mut clients: Vec<Client>) -> io::Result<()> {
    // A pause waits for this thread. An ordinary priority only makes that longer.
    let _ = sys::process::prioritize_thread();
    let (mut source, mut next_id, mut drained) = (Source::new(), 1, Instant::now());
    sys::heap::trim();
    while daemon.is_some() || !clients.is_empty() {
        let rest = BATCH_INTERVAL.checked_sub(drained.elapsed());
        let mut polled = Vec::from_iter(clients.iter().map(Client::interest));
        polled.extend(daemon.iter().flat_map(|(listener, link)| [listener.as_fd(), *link]).map(readable));
        polled.extend(source.iter().filter(|_| rest.is_none()).map(|source| readable(source.group.as_fd())));
        match rustix::event::poll(&mut polled, rest.and_then(|rest| Timespec::try_from(rest).ok()).as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let is_ready = Vec::from_iter(polled.iter().map(|it| !it.revents().is_empty()));
        let (had_clients, mut flushes, mut gone) = (!clients.is_empty(), Vec::new(), Vec::new());
        for (index, client) in clients.iter_mut().enumerate().filter(|(index, _)| is_ready[*index]) {
            match client.receive(&source) {
                Ok(count) => flushes.extend(std::iter::repeat_n(index, count)),
                Err(_) => gone.push(client.id),
            }
        }
        if let Ok(source) = &mut source
            && (rest.is_none() || !flushes.is_empty())
            && source.distribute(&mut clients)?
        {
            drained = Instant::now();
        }
        flushes.into_iter().for_each(|index| Event::append_bare(Happened::empty(), &mut clients[index].unsent));
        clients.retain_mut(|client| !gone.contains(&client.id) && client.send().is_ok());
        if let (Ok(source), true) = (&mut source, had_clients && clients.is_empty()) {
            source.group.forget_changes()?;
            source.writers = Default::default();
        }
        while let Some(Ok((stream, _))) = daemon.as_ref().map(|(listener, _)| listener.accept()) {
            clients.extend(Client::new(stream, next_id));
            next_id += 1;
        }
        if daemon.take_if(|(_, link)| has_hung_up(*link)).is_some() {
            // A shim that connects from now on must notice that.
            rustix::net::shutdown(io::stdin(), rustix::net::Shutdown::Both)?;
            let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
            clients.extend(
                listener.incoming().map_while(Result::ok).zip(next_id..).flat_map(|(it, id)| Client::new(it, id)),
            );
        }
    }
    Ok(())
}

impl Source {
    fn new() -> io::Result<Source> {
        let daemon = rustix::process::getppid().map_or(0, |pid| pid.as_raw_pid().cast_unsigned());
        let (group, whereabouts) = (Group::new()?, Whereabouts::watch()?);
        Ok(Source {
            group,
            whereabouts,
            buffer: vec![0; BUFFER_BYTES],
            writers: Default::default(),
            hasher: RandomState::new(),
            daemon,
        })
    }

    /// Gives the clients all events so far. Returns whether there were any.
    fn distribute(&mut self, clients: &mut [Client]) -> io::Result<bool> {
        let (mut owners, mut has_read) = (HashMap::new(), false);
        loop {
            let mut events = self.group.read(&mut self.buffer)?;
            let is_last = events.len() < BUFFER_BYTES / 2;
            has_read |= !events.is_empty();
            while let Some(event) = Event::take(&mut events) {
                if event.happened().contains(Happened::OVERFLOW) {
                    clients.iter_mut().for_each(Client::overflow);
                }
                let process = event.process();
                let owner = *owners.entry(process).or_insert_with(|| {
                    let namespace = self.whereabouts.namespace_of(process);
                    clients
                        .iter()
                        .position(|it| it.namespace.is_some() && (it.namespace == namespace || it.shim == process))
                });
                owner.into_iter().for_each(|index| clients[index].queue(event, process));
                if !event.happened().contains(Happened::CLOSE_WRITE) || process == self.daemon {
                    continue;
                }
                let (entry, writer) = (self.hasher.hash_one(event.subject()), owner.map(|index| clients[index].id));
                let former =
                    self.writers.iter().find_map(|it| it.get(&entry)).copied().filter(|it| Some(*it) != writer);
                former
                    .and_then(|id| clients.iter_mut().find(|it| it.id == id))
                    .into_iter()
                    .for_each(|it| it.queue(event, 0));
                self.writers[0].extend(writer.map(|writer| (entry, writer)));
                if self.writers[0].len() >= WRITTEN_FILES {
                    self.writers = [HashMap::new(), std::mem::take(&mut self.writers[0])];
                }
            }
            if is_last {
                return Ok(has_read);
            }
        }
    }
}

impl Client {
    fn new(stream: UnixStream, id: u64) -> io::Result<Client> {
        stream.set_nonblocking(true)?;
        let shim = rustix::net::sockopt::socket_peercred(&stream)?.pid.as_raw_pid().cast_unsigned();
        Ok(Client { stream, id, shim, namespace: None, unsent: Vec::new(), has_overflowed: false })
    }

    fn interest(&self) -> PollFd<'_> {
        PollFd::new(&self.stream, if self.unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT })
    }

    /// Returns the number of requests for all events.
    fn receive(&mut self, source: &io::Result<Source>) -> io::Result<usize> {
        let mut request = [0; 8];
        let length = match self.stream.read(&mut request) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(0),
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => length?,
        };
        match source {
            _ if self.namespace.is_some() => return Ok(length),
            Ok(source) => {
                sys::socket::send_with_descriptors(self.stream.as_fd(), &[0], &[source.group.as_fd().as_raw_fd()])?
            }
            Err(error) => self.stream.write(format!("\0{error}").as_bytes())?,
        };
        self.namespace = Some(u64::from_ne_bytes(request));
        Ok(0)
    }

    fn queue(&mut self, event: Event<'_>, process: u32) {
        if self.unsent.len() < BACKLOG_BYTES_MAX { event.append_as(process, &mut self.unsent) } else { self.overflow() }
    }

    fn overflow(&mut self) {
        if self.namespace.is_some() && !std::mem::replace(&mut self.has_overflowed, true) {
            Event::append_bare(Happened::OVERFLOW, &mut self.unsent);
        }
    }

    fn send(&mut self) -> io::Result<()> {
        if self.unsent.is_empty() {
            return Ok(());
        }
        match self.stream.write(&self.unsent) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            length => self.unsent = self.unsent.split_off(length?),
        }
        Ok(())
    }
}

fn readable(fd: BorrowedFd<'_>) -> PollFd<'_> {
    PollFd::from_borrowed_fd(fd, PollFlags::IN)
}

/// Neither end of a daemon's connection sends anything.
fn has_hung_up(link: BorrowedFd<'_>) -> bool {
    rustix::event::poll(&mut [readable(link)], Some(&Timespec::default())) == Ok(1)
}
