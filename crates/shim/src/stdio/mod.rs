//! The job's standard streams: three pipes or a terminal, with a log for the output and a buffer for the input.
//!
//! One thread, the stdio pump, copies the data. Its state is behind one lock, so that a migration can take the lock,
//! drain the paused job's pipes into the log, and park the pump. No data is copied until the job runs again.
//!
//! The pump stops reading output while log rotation would delete data that one of the [`readers`] needs. The pipes
//! then fill and the job blocks, as it would on a stopped terminal.
//!
//! Each added container has streams and a log of its own, which are frozen, resumed and finished with the job's.

pub(crate) mod exec;
pub(crate) mod execs;
mod readers;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use api::exec::WindowSize;
use api::{FirstReader, ReaderId, Stream, User, unix_ms};
use checkpoint::{ExternalTerminal, Sandbox};
use host::job_log::{Log, MAX_PIECE};
use host::paths::JobPaths;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::containers::table::ContainersImage;
use crate::ends::{Ends, OUTPUTS, PipesImage};
use crate::stdio::exec::{ExecImage, Phase};
use crate::stdio::execs::Execs;
use crate::stdio::readers::{ConnectionId, Readers};

pub(crate) use crate::ends::ProgramEnds;

/// Maximum bytes of standard input that are buffered for the job.
const INPUT_BYTES: usize = 64 << 10;
/// Most reads of one pipe before the next pipe is read.
const READS_IN_A_ROW: usize = 16;

/// The saved state of the standard streams. The log is sent separately.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StdioImage {
    /// Bytes of output so far.
    output_offset: u64,
    /// Bytes of input accepted so far.
    input_accepted: u64,
    /// The accepted input that the job has not read.
    #[serde(with = "serde_bytes")]
    input_pending: Vec<u8>,
    /// Whether EOF follows `input_pending`.
    input_ended: bool,
    /// Whether the job has closed its standard output and its standard error.
    closed: [bool; 2],
    #[serde(default)]
    pipes: PipesImage,
    /// The number of the job's terminal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    terminal: Option<u32>,
    /// The commands of `migd exec`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    execs: Vec<ExecImage>,
    /// The streams of the added containers, each with its name and the first key of its pipes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    added: Vec<(String, u8, StdioImage)>,
    /// The clients in the foreground, each with the offset from which it needs the output.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    readers: Vec<(ReaderId, u64)>,
    /// The state of the containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub containers: Option<ContainersImage>,
    /// The peers of the job's `SO_REUSEPORT` groups.
    #[serde(default, skip_serializing_if = "netplane::UdpSessionsImage::is_empty")]
    pub udp_sessions: netplane::UdpSessionsImage,
}

impl StdioImage {
    /// Removes the clients in the foreground, which don't follow a job into a checkpoint file.
    pub fn forget_readers(&mut self) {
        self.readers.clear();
        self.added.iter_mut().for_each(|(_, _, own)| own.forget_readers());
    }
}

/// The shim's side of the job's standard streams.
#[derive(Debug)]
pub struct Stdio {
    state: Mutex<State>,
    wake: EventFd,
    output_offset: watch::Sender<u64>,
    input_accepted: watch::Sender<u64>,
    path: PathBuf,
    execs: Execs,
    added: Mutex<Added>,
}

/// The streams of the added containers by name, each with the first key of its pipes.
type Added = BTreeMap<String, (u8, Arc<Stdio>)>;

#[derive(Debug)]
struct State {
    log: Log,
    ends: Ends,
    buffer: VecDeque<u8>,
    input_accepted: u64,
    input_ended: bool,
    parked: bool,
    finished: bool,
    has_left: bool,
    /// Changed only through [`State::with_readers`].
    readers: Readers,
}

impl Stdio {
    /// Continues the log at `path`, and creates a terminal if there is a `window`, otherwise pipes.
    ///
    /// # Errors
    /// As pipe(2) and open(2).
    pub fn create(
        path: &Path,
        sandbox: &Sandbox,
        user: Option<&User>,
        window: Option<WindowSize>,
        reader: Option<FirstReader>,
    ) -> io::Result<(Arc<Stdio>, ProgramEnds)> {
        let (ends, program) = Ends::create(sandbox, user, window)?;
        let stdio = Stdio::with_log(Log::resume(path)?, path, ends, false)?;
        if let Some(reader) = reader.and_then(FirstReader::expected).filter(|_| stdio.written() == 0) {
            stdio.change_readers(|readers| readers.expect(reader, 0, Instant::now()));
        }
        Ok((stdio, program))
    }

    /// Creates the streams of an incoming job and its commands, with the pumps parked. `logs` hold the received output.
    /// Returns the program's ends of the pipes by their keys in the image.
    ///
    /// # Errors
    /// As pipe(2).
    pub fn restore(
        (log, mut logs): (Log, BTreeMap<String, Log>),
        paths: &JobPaths,
        user: Option<&User>,
        image: &StdioImage,
        tree: &mut checkpoint::Target,
    ) -> io::Result<(Arc<Stdio>, BTreeMap<u8, OwnedFd>)> {
        let (stdio, ends) = Stdio::restore_own(log, &paths.output(), user, image, tree)?;
        let stdio = scopeguard::guard(stdio, |stdio| stdio.finish());
        let mut program: BTreeMap<_, _> = (0..).zip(ends.into_iter().flatten()).collect();
        for (name, key, image) in &image.added {
            let log = logs.remove(name).ok_or_else(|| io::Error::other(format!("container {name} was not offered")))?;
            // The image has the owners of the pipes.
            let (own, ends) = Stdio::restore_own(log, &paths.output_of(Some(name)), None, image, tree)?;
            program.extend((*key..=u8::MAX).zip(ends.into_iter().flatten()));
            stdio.added().insert(name.clone(), (*key, own));
        }
        stdio.execs.restore(&image.execs, tree, &mut program)?;
        Ok((scopeguard::ScopeGuard::into_inner(stdio), program))
    }

    fn restore_own(
        mut log: Log,
        path: &Path,
        user: Option<&User>,
        image: &StdioImage,
        tree: &mut checkpoint::Target,
    ) -> io::Result<(Arc<Stdio>, Option<ProgramEnds>)> {
        log.skip_to(image.output_offset);
        let (mut ends, program) = Ends::restore(tree, user.map(|user| user.uid), image.terminal)?;
        ends.restore_pipes(&image.pipes)?;
        ends.close_outputs(image.closed);
        let stdio = Stdio::with_log(log, path, ends, true)?;
        {
            let mut state = stdio.lock();
            state.buffer.extend(&image.input_pending);
            state.input_accepted = image.input_accepted;
            state.input_ended = image.input_ended;
            state.with_readers(|readers| {
                image.readers.iter().for_each(|(reader, offset)| readers.expect(*reader, *offset, Instant::now()));
            });
            // The job may read before the pump runs, so its pending input must already be in the pipe. A terminal gets
            // its own content first.
            if image.terminal.is_none() {
                state.feed_input();
            }
            stdio.input_accepted.send_replace(image.input_accepted);
        }
        Ok((stdio, program))
    }

    fn with_log(log: Log, path: &Path, ends: Ends, parked: bool) -> io::Result<Arc<Stdio>> {
        let (output_offset, _) = watch::channel(log.next_offset());
        let (input_accepted, _) = watch::channel(0);
        let state = State {
            log,
            ends,
            buffer: VecDeque::new(),
            input_accepted: 0,
            input_ended: false,
            parked,
            finished: false,
            has_left: false,
            readers: Readers::default(),
        };
        let stdio = Arc::new(Stdio {
            state: Mutex::new(state),
            wake: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
            output_offset,
            input_accepted,
            path: path.to_owned(),
            execs: Execs::default(),
            added: Mutex::default(),
        });
        let pump = Arc::clone(&stdio);
        std::thread::Builder::new().name("stdio".into()).spawn(move || pump.run())?;
        Ok(stdio)
    }

    /// Creates the streams of an added container, as [`Stdio::create`] does.
    ///
    /// # Errors
    /// Also if the job has too many commands.
    pub fn add(
        &self,
        name: &str,
        path: &Path,
        sandbox: &Sandbox,
        user: &User,
        window: Option<WindowSize>,
        reader: Option<FirstReader>,
    ) -> io::Result<()> {
        let key = self.free_key(true).ok_or_else(|| io::Error::other("the job has too many commands"))?;
        let (own, _) = Stdio::create(path, sandbox, Some(user), window, reader)?;
        self.added().insert(name.to_owned(), (key, own));
        Ok(())
    }

    /// Closes the streams of an added container.
    pub fn remove(&self, name: &str) {
        self.added().remove(name).inspect(|(_, own)| own.finish());
    }

    /// The streams of the added container with this name, or else these.
    pub fn of(self: &Arc<Stdio>, name: Option<&str>) -> Option<Arc<Stdio>> {
        name.map_or(Some(Arc::clone(self)), |name| self.added().get(name).map(|(_, own)| Arc::clone(own)))
    }

    /// The names of the added containers, in ascending order.
    pub fn added_names(&self) -> Vec<String> {
        self.added().keys().cloned().collect()
    }

    /// See [`Execs::free_key`].
    pub fn free_key(&self, is_for_client: bool) -> Option<u8> {
        self.execs.free_key(is_for_client, &Vec::from_iter(self.added().values().map(|(key, _)| *key)))
    }

    /// The terminals of the job, its containers and its commands.
    pub fn terminals(&self) -> Vec<Arc<ExternalTerminal>> {
        let added = Vec::from_iter(self.added().values().filter_map(|(_, own)| own.terminal()));
        self.terminal().into_iter().chain(added).chain(self.execs.terminals()).collect()
    }

    /// Copies all output of a container that has exited to the log.
    pub fn drain(&self) {
        self.lock().drain_outputs();
        self.publish();
    }

    /// The job's additional commands. They are frozen, resumed and finished with the job's streams.
    pub fn execs(&self) -> &Execs {
        &self.execs
    }

    /// The image's key of the job's or a command's pipe with this inode.
    pub fn stream_of(&self, inode: u64) -> Option<u8> {
        let own = self.lock().ends.stream_of(inode);
        let of_added = || self.added().values().find_map(|(key, own)| key.checked_add(own.stream_of(inode)?));
        own.or_else(of_added).or_else(|| self.execs.key_of(inode))
    }

    /// The job's terminal, if it has one.
    pub fn terminal(&self) -> Option<Arc<ExternalTerminal>> {
        self.lock().ends.terminal().cloned()
    }

    /// Sets the size of the job's terminal, if it has one. Returns `false` while the job is paused.
    pub fn resize(&self, window: WindowSize) -> bool {
        let state = self.lock();
        if !state.parked {
            state.ends.resize(window);
        }
        !state.parked
    }

    /// Opens the program's ends again, for another process of the job.
    ///
    /// # Errors
    /// As open(2).
    pub fn program_ends(&self) -> io::Result<ProgramEnds> {
        let ends = self.lock().ends.reopen();
        self.wake();
        ends
    }

    /// Copies the output that is in the pipes now to the log, and returns the total bytes of output.
    pub fn flush(&self) -> u64 {
        let mut state = self.lock();
        // A limited number of reads, because the job may keep writing.
        for index in 0..2 {
            (0..READS_IN_A_ROW).take_while(|_| !state.log.is_full() && state.read_output(index)).for_each(drop);
        }
        let offset = state.log.next_offset();
        drop(state);
        self.publish();
        offset
    }

    /// Tells the commands' clients that the job has migrated to `node`.
    pub fn leave(&self, node: &str) {
        self.lock().has_left = true;
        self.execs.enter(&Phase::Moved(node.to_owned()));
    }

    /// Whether [`Stdio::leave`] was called.
    pub fn has_left(&self) -> bool {
        self.lock().has_left
    }

    /// The path of the output log.
    pub fn log_path(&self) -> &Path {
        &self.path
    }

    /// The total bytes of output.
    pub fn written(&self) -> u64 {
        self.lock().log.next_offset()
    }

    /// The oldest offset that a client in the foreground still needs.
    pub fn needed_from(&self) -> Option<u64> {
        self.lock().readers.oldest()
    }

    /// Watches the total bytes of output.
    pub fn output_offset(&self) -> watch::Receiver<u64> {
        self.output_offset.subscribe()
    }

    /// Watches the total bytes of input accepted. Also notifies when buffer space is freed.
    pub fn input_accepted(&self) -> watch::Receiver<u64> {
        self.input_accepted.subscribe()
    }

    /// Buffers as much as possible of the input that starts at stream `offset`, and returns the total bytes accepted so
    /// far. Skips bytes accepted earlier. Accepts nothing during a migration.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] if bytes before `offset` are missing.
    pub fn accept_input(&self, offset: u64, bytes: &[u8]) -> io::Result<u64> {
        let mut state = self.lock();
        let Some(skip) = state.input_accepted.checked_sub(offset) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a part of the standard input is missing"));
        };
        let new = bytes.get(usize::try_from(skip).unwrap_or(usize::MAX)..).unwrap_or_default();
        let room = INPUT_BYTES.saturating_sub(state.buffer.len());
        let taken = if state.parked { 0 } else { new.len().min(room) };
        if !state.input_ended {
            state.buffer.extend(&new[..taken]);
        }
        state.input_accepted += taken as u64;
        let accepted = state.input_accepted;
        drop(state);
        if taken > 0 {
            self.input_accepted.send_replace(accepted);
            self.wake();
        }
        Ok(accepted)
    }

    /// Sends EOF after the accepted input. A terminal has no EOF, and stays open for later clients. Returns `false`
    /// during a migration; the caller must retry on the target.
    pub fn end_input(&self) -> bool {
        let mut state = self.lock();
        if state.parked {
            return false;
        }
        state.input_ended = state.ends.terminal().is_none();
        drop(state);
        self.wake();
        true
    }

    /// Registers a reader in the foreground, which must not lose output to a rotation.
    pub fn hold(self: &Arc<Stdio>, offset: u64) -> Hold {
        Hold { stdio: Arc::clone(self), connection: self.change_readers(|readers| readers.connect(offset)) }
    }

    /// Changes the readers, and wakes the pump if it waits for them.
    fn change_readers<T>(&self, change: impl FnOnce(&mut Readers) -> T) -> T {
        let mut state = self.lock();
        if state.log.is_full() {
            self.wake();
        }
        state.with_readers(change)
    }

    /// Drains the paused job's output pipes into the log, parks the pump, and returns the image.
    ///
    /// # Errors
    /// The input pipe can't be read.
    pub fn freeze(&self, sandbox: &Sandbox) -> io::Result<StdioImage> {
        let execs = self.execs.freeze(sandbox)?;
        let freeze = |(name, (key, own)): (&String, &(u8, Arc<Stdio>))| Ok((name.clone(), *key, own.freeze(sandbox)?));
        let added = self.added().iter().map(freeze).collect::<io::Result<_>>()?;
        let mut state = self.lock();
        state.parked = true;
        state.drain_outputs();
        let mut input_pending = state.ends.unread_input()?;
        input_pending.extend(&state.buffer);
        let image = StdioImage {
            output_offset: state.log.next_offset(),
            input_accepted: state.input_accepted,
            input_pending,
            input_ended: state.input_ended,
            closed: state.ends.closed(),
            pipes: state.ends.save_pipes()?,
            terminal: state.ends.terminal().map(|terminal| terminal.number()),
            execs,
            added,
            readers: state.readers.save(),
            containers: None,
            udp_sessions: Default::default(),
        };
        drop(state);
        self.publish();
        Ok(image)
    }

    /// Resumes the pump after an aborted migration, or after [`Stdio::restore`].
    pub fn resume(&self) {
        self.added().values().for_each(|(_, own)| own.resume());
        self.lock().parked = false;
        self.execs.enter(&Phase::Running);
        self.publish();
        self.wake();
    }

    /// Appends a line with the prefix `migd:` to the job's stderr log.
    pub fn append_notice(&self, line: &str) {
        let mut state = self.lock();
        state.drain_outputs();
        if let Err(error) = state.log.append(Stream::Err, unix_ms(), format!("migd: {line}\n").as_bytes()) {
            tracing::error!(%error, line, "the log can't be written");
        }
    }

    /// Stops the pump once the job is gone. All output is in the log when this returns.
    pub fn finish(&self) {
        self.added().values().for_each(|(_, own)| own.finish());
        let mut state = self.lock();
        state.drain_outputs();
        state.finished = true;
        drop(state);
        self.execs.enter(&Phase::Ended);
        self.publish();
        self.wake();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Every change under the lock is complete before anything in it could panic.
        self.state.lock()
    }

    fn added(&self) -> MutexGuard<'_, Added> {
        self.added.lock()
    }

    fn wake(&self) {
        if let Err(error) = self.wake.write(1) {
            // If the counter is full, the eventfd is readable already.
            tracing::debug!(%error, "the pump was not woken");
        }
    }

    fn publish(&self) {
        let state = self.lock();
        let (offset, accepted) = (state.log.next_offset(), state.input_accepted);
        drop(state);
        self.output_offset.send_if_modified(|value| std::mem::replace(value, offset) != offset);
        // Also sent when only the room for input has grown.
        self.input_accepted.send_replace(accepted);
    }

    /// Runs the pump.
    fn run(&self) {
        loop {
            let mut state = self.lock();
            if state.finished {
                return;
            }
            let now = Instant::now();
            let timeout = state.with_readers(|readers| readers.expire(now)).map(|at| (at - now).into());
            let (reads, writes) = (!state.log.is_full(), !state.buffer.is_empty());
            let watched = state.ends.watched(reads && !state.parked, writes && !state.parked);
            drop(state);
            let mut polled = vec![PollFd::new(self.wake.as_fd(), PollFlags::POLLIN)];
            polled.extend(watched.iter().map(|(fd, flags)| PollFd::new(fd.as_fd(), *flags)));
            match ppoll(&mut polled, timeout, None) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => {
                    tracing::error!(%error, "the job's output can't be read any more");
                    return;
                }
            }
            drop(polled);
            drop(watched);
            // This read may fail: the next round checks everything anyway.
            let _ = self.wake.read();
            let mut state = self.lock();
            if !state.parked && !state.finished {
                for index in 0..2 {
                    for _ in 0..READS_IN_A_ROW {
                        if state.log.is_full() || !state.read_output(index) {
                            break;
                        }
                    }
                }
                state.feed_input();
            }
            drop(state);
            self.publish();
        }
    }
}

impl State {
    fn with_readers<T>(&mut self, change: impl FnOnce(&mut Readers) -> T) -> T {
        let result = change(&mut self.readers);
        self.log.keep_from(self.readers.oldest());
        result
    }

    fn drain_outputs(&mut self) {
        while self.read_output(0) {}
        while self.read_output(1) {}
    }

    /// Reads one piece of output. `true` if there may be more.
    fn read_output(&mut self, index: usize) -> bool {
        let mut buffer = vec![0; MAX_PIECE];
        let Some(bytes) = self.ends.read(index, &mut buffer) else { return false };
        if let Err(error) = self.log.append(OUTPUTS[index].1, unix_ms(), bytes) {
            tracing::error!(%error, count = bytes.len(), "output of the job was lost: the log can't be written");
        }
        true
    }

    fn feed_input(&mut self) {
        self.ends.feed(&mut self.buffer, self.input_ended);
    }
}

/// Prevents log rotation from deleting output that a foreground reader hasn't read.
#[derive(Debug)]
pub struct Hold {
    stdio: Arc<Stdio>,
    connection: ConnectionId,
}

impl Hold {
    /// See [`Readers::note_sent`].
    pub fn note_sent(&self, offset: u64) {
        self.stdio.change_readers(|readers| readers.note_sent(self.connection, offset));
    }

    /// See [`Readers::note_receipt`].
    pub fn note_receipt(&self, reader: ReaderId, offset: u64) {
        self.stdio.change_readers(|readers| readers.note_receipt(self.connection, reader, offset));
    }

    /// See [`Readers::detach`].
    pub fn detach(&self) {
        self.stdio.change_readers(|readers| readers.detach(self.connection));
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.stdio.change_readers(|readers| readers.disconnect(self.connection, Instant::now()));
    }
}
