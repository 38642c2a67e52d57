//! The job's standard streams: three pipes, with a log for stdout and stderr and a buffer for stdin.
//!
//! One thread, the stdio pump, copies the data. Its state is behind one lock, so that a migration can take the lock,
//! drain the paused job's pipes into the log, and park the pump. No data is copied until the job runs again.
//!
//! The pump stops reading output while log rotation would delete data that a foreground client hasn't read. The pipes
//! then fill and the job blocks, as it would on a stopped terminal.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::stat::{Mode, fstat};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use api::{Stream, User, unix_ms};
use host::job_log::{Log, MAX_PIECE};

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
}

/// The shim's side of the job's standard streams.
#[derive(Debug)]
pub struct Stdio {
    state: Mutex<State>,
    wake: EventFd,
    output_offset: watch::Sender<u64>,
    input_accepted: watch::Sender<u64>,
    path: PathBuf,
    inodes: [u64; 3],
}

#[derive(Debug)]
struct State {
    log: Log,
    outputs: [Option<Arc<OwnedFd>>; 2],
    input: Option<Arc<OwnedFd>>,
    buffer: VecDeque<u8>,
    input_accepted: u64,
    input_ended: bool,
    parked: bool,
    finished: bool,
    /// The log offset of each foreground reader, by reader ID.
    readers: BTreeMap<u64, u64>,
    next_reader: u64,
}

/// The program's ends, in the order of their descriptor numbers.
pub type ProgramEnds = [OwnedFd; 3];

impl Stdio {
    /// Creates the pipes and an empty log at `path`. The job's user owns the pipes, so that it can reopen
    /// `/dev/stdout`.
    ///
    /// # Errors
    /// As pipe(2) and open(2).
    pub fn create(path: &Path, user: Option<&User>) -> io::Result<(Arc<Stdio>, ProgramEnds)> {
        Stdio::with_log(Log::create(path, 0)?, path, user, false)
    }

    /// Creates the pipes for an incoming job, with the pump parked. `log` holds the received output.
    ///
    /// # Errors
    /// As pipe(2).
    pub fn restore(
        mut log: Log,
        path: &Path,
        user: Option<&User>,
        image: &StdioImage,
    ) -> io::Result<(Arc<Stdio>, ProgramEnds)> {
        log.skip_to(image.output_offset);
        let (stdio, ends) = Stdio::with_log(log, path, user, true)?;
        {
            let mut state = stdio.lock();
            state.buffer.extend(&image.input_pending);
            state.input_accepted = image.input_accepted;
            state.input_ended = image.input_ended;
            for (output, closed) in state.outputs.iter_mut().zip(image.closed) {
                if closed {
                    *output = None;
                }
            }
            // The job may read before the pump runs, so its pending input must already be in the pipe.
            state.feed_input();
            stdio.input_accepted.send_replace(image.input_accepted);
        }
        Ok((stdio, ends))
    }

    fn with_log(log: Log, path: &Path, user: Option<&User>, parked: bool) -> io::Result<(Arc<Stdio>, ProgramEnds)> {
        let (input_program, input) = pipe()?;
        let (output, output_program) = pipe()?;
        let (error, error_program) = pipe()?;
        if let Some(user) = user {
            for end in [&input_program, &output_program, &error_program] {
                nix::unistd::fchown(end, Some(user.uid.into()), None)?;
            }
        }
        for end in [&input, &output, &error] {
            fcntl(end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        let inodes = [fstat(&input)?.st_ino, fstat(&output)?.st_ino, fstat(&error)?.st_ino];
        let (output_offset, _) = watch::channel(log.next_offset());
        let (input_accepted, _) = watch::channel(0);
        let state = State {
            log,
            outputs: [Some(Arc::new(output)), Some(Arc::new(error))],
            input: Some(Arc::new(input)),
            buffer: VecDeque::new(),
            input_accepted: 0,
            input_ended: false,
            parked,
            finished: false,
            readers: BTreeMap::new(),
            next_reader: 0,
        };
        let stdio = Arc::new(Stdio {
            state: Mutex::new(state),
            wake: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
            output_offset,
            input_accepted,
            path: path.to_owned(),
            inodes,
        });
        let pump = Arc::clone(&stdio);
        std::thread::Builder::new().name("stdio".into()).spawn(move || pump.run())?;
        Ok((stdio, [input_program, output_program, error_program]))
    }

    /// The fd number of the standard stream whose pipe has this inode.
    pub fn stream_of(&self, inode: u64) -> Option<u8> {
        self.inodes.iter().position(|mine| *mine == inode).and_then(|index| u8::try_from(index).ok())
    }

    /// The path of the output log.
    pub fn log_path(&self) -> &Path {
        &self.path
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

    /// Sends EOF after the accepted input. Returns `false` during a migration; the caller must retry on the target.
    pub fn end_input(&self) -> bool {
        let mut state = self.lock();
        if state.parked {
            return false;
        }
        state.input_ended = true;
        drop(state);
        self.wake();
        true
    }

    /// Registers a reader in the foreground, which must not lose output to a rotation.
    pub fn hold(self: &Arc<Stdio>, offset: u64) -> Hold {
        let mut state = self.lock();
        let number = state.next_reader;
        state.next_reader += 1;
        state.readers.insert(number, offset);
        Hold { stdio: Arc::clone(self), number }
    }

    /// Drains the paused job's output pipes into the log, parks the pump, and returns the image.
    ///
    /// # Errors
    /// The input pipe can't be read.
    pub fn freeze(&self) -> io::Result<StdioImage> {
        let mut state = self.lock();
        state.parked = true;
        state.drain_outputs();
        let mut input_pending = match &state.input {
            Some(input) => peek_pipe(input)?,
            None => Vec::new(),
        };
        input_pending.extend(&state.buffer);
        let image = StdioImage {
            output_offset: state.log.next_offset(),
            input_accepted: state.input_accepted,
            input_pending,
            input_ended: state.input_ended,
            closed: [state.outputs[0].is_none(), state.outputs[1].is_none()],
        };
        drop(state);
        self.publish();
        Ok(image)
    }

    /// Resumes the pump after an aborted migration, or after [`Stdio::restore`].
    pub fn resume(&self) {
        self.lock().parked = false;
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
        let mut state = self.lock();
        state.drain_outputs();
        state.finished = true;
        drop(state);
        self.publish();
        self.wake();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Every change under the lock is complete before anything in it could panic.
        self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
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
            let state = self.lock();
            if state.finished {
                return;
            }
            let mut watched: Vec<(Arc<OwnedFd>, PollFlags)> = Vec::with_capacity(3);
            if !state.parked {
                if !state.must_wait_for_readers() {
                    let outputs = state.outputs.iter().flatten();
                    watched.extend(outputs.map(|output| (Arc::clone(output), PollFlags::POLLIN)));
                }
                if !state.buffer.is_empty() {
                    watched.extend(state.input.iter().map(|input| (Arc::clone(input), PollFlags::POLLOUT)));
                }
            }
            drop(state);
            let mut polled = vec![PollFd::new(self.wake.as_fd(), PollFlags::POLLIN)];
            polled.extend(watched.iter().map(|(fd, flags)| PollFd::new(fd.as_fd(), *flags)));
            match poll(&mut polled, PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => {
                    tracing::error!(%error, "the job's output can't be read any more");
                    return;
                }
            }
            // This read may fail: the next round checks everything anyway.
            let _ = self.wake.read();
            let mut state = self.lock();
            if !state.parked && !state.finished {
                for index in 0..2 {
                    for _ in 0..READS_IN_A_ROW {
                        if state.must_wait_for_readers() || !state.read_output(index) {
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
    fn must_wait_for_readers(&self) -> bool {
        self.log.would_rotate(MAX_PIECE) && self.readers.values().any(|at| *at < self.log.kept_by_rotation())
    }

    fn drain_outputs(&mut self) {
        while self.read_output(0) {}
        while self.read_output(1) {}
    }

    /// Reads one piece of output. `true` if there may be more.
    fn read_output(&mut self, index: usize) -> bool {
        let Some(pipe) = &self.outputs[index] else { return false };
        let mut buffer = vec![0; MAX_PIECE];
        match nix::unistd::read(pipe, &mut buffer) {
            Ok(0) => {
                self.outputs[index] = None;
                false
            }
            Ok(count) => {
                let stream = if index == 0 { Stream::Out } else { Stream::Err };
                if let Err(error) = self.log.append(stream, unix_ms(), &buffer[..count]) {
                    tracing::error!(%error, count, "output of the job was lost: the log can't be written");
                }
                true
            }
            Err(Errno::EINTR) => true,
            Err(Errno::EAGAIN) => false,
            Err(error) => {
                tracing::error!(%error, "an output pipe can't be read");
                self.outputs[index] = None;
                false
            }
        }
    }

    fn feed_input(&mut self) {
        while let Some(input) = &self.input {
            if self.buffer.is_empty() {
                if self.input_ended {
                    self.input = None;
                }
                return;
            }
            let (bytes, _) = self.buffer.as_slices();
            match nix::unistd::write(input, bytes) {
                Ok(count) => drop(self.buffer.drain(..count)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return,
                Err(error) => {
                    if error != Errno::EPIPE {
                        tracing::error!(%error, "the job's input can't be written");
                    }
                    self.input = None;
                    self.buffer.clear();
                }
            }
        }
        self.buffer.clear();
    }
}

/// Prevents log rotation from deleting output that a foreground reader hasn't read.
#[derive(Debug)]
pub struct Hold {
    stdio: Arc<Stdio>,
    number: u64,
}

impl Hold {
    /// The reader has read everything before `offset`.
    pub fn advance(&self, offset: u64) {
        let mut state = self.stdio.lock();
        let waited = state.must_wait_for_readers();
        state.readers.insert(self.number, offset);
        let waits = state.must_wait_for_readers();
        drop(state);
        if waited && !waits {
            self.stdio.wake();
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.stdio.lock().readers.remove(&self.number);
        self.stdio.wake();
    }
}

fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(nix::unistd::pipe2(OFlag::O_CLOEXEC)?)
}

/// Copies the unread content of a pipe without consuming it, so that the job can still read it after an abort.
fn peek_pipe(writing_end: &OwnedFd) -> io::Result<Vec<u8>> {
    use std::os::fd::AsRawFd;
    let path = format!("/proc/self/fd/{}", writing_end.as_raw_fd());
    let reading_end = open(path.as_str(), OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty())?;
    let capacity = fcntl(&reading_end, FcntlArg::F_GETPIPE_SZ)?;
    let (copy, copy_writing) = pipe()?;
    fcntl(&copy_writing, FcntlArg::F_SETPIPE_SZ(capacity))?;
    let length = usize::try_from(capacity).unwrap_or(usize::MAX);
    let flags = nix::fcntl::SpliceFFlags::SPLICE_F_NONBLOCK;
    let count = match nix::fcntl::tee(&reading_end, &copy_writing, length, flags) {
        Ok(count) => count,
        Err(Errno::EAGAIN) => 0,
        Err(error) => return Err(error.into()),
    };
    drop(copy_writing);
    let mut bytes = Vec::with_capacity(count);
    io::Read::read_to_end(&mut std::fs::File::from(copy), &mut bytes)?;
    Ok(bytes)
}
