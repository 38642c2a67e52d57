//! One command in the job: its streams, its unacknowledged data, and the thread that copies between them.
//!
//! Only that thread, the pump, closes the streams, and it doesn't while a migration is under way: a terminal that is
//! hung up during pre-copy would no longer match the processes that the target has created.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::exec::{ExecEvent, ExecInput, WINDOW_BYTES};
use api::{Exit, Output};
use checkpoint::{Auxiliary, ExitStatus, ExternalTerminal};
use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::ends::{Ends, OUTPUTS, PipesImage, ProgramEnds};

/// How long a command outlives a broken connection. A client tries to resume for a minute.
const RESUME_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to wait for the killed processes of a command that the shim runs itself.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of one read.
const PIECE_BYTES: usize = 32 << 10;
/// More than a terminal can hold.
const TERMINAL_BYTES: usize = 128 << 10;
/// A client that has this much input buffered has ignored the window.
const INPUT_BYTES_MAX: usize = 16 << 20;

/// The properties of a command that never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The ID that the client chose; `None` for a command that the shim runs itself.
    pub id: Option<u64>,
    /// The image's key of its input pipe. The output pipes have the next two.
    pub key: u8,
    /// The UID of its user.
    pub uid: Option<u32>,
}

/// The state of a command that migrates with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Transfer {
    /// The output that the client hasn't acknowledged.
    output: VecDeque<Output>,
    /// Bytes of output so far.
    output_bytes: u64,
    /// Bytes of input so far.
    input_bytes: u64,
    input_ended: bool,
    /// Signals sent so far.
    signals: u64,
    /// Set once the command has exited and `output` is complete.
    exit: Option<Exit>,
    /// Whether the client has exited.
    is_abandoned: bool,
}

/// The saved state of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecImage {
    label: Label,
    /// Its PID in the job.
    pid: u32,
    /// The number of its terminal.
    terminal: Option<u32>,
    /// Whether standard output and standard error are closed.
    closed: [bool; 2],
    #[serde(default)]
    pipes: PipesImage,
    /// The input that it has not read.
    #[serde(with = "serde_bytes")]
    input_pending: Vec<u8>,
    transfer: Transfer,
}

/// Where the job is in a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// No migration is under way.
    Running,
    /// The job runs during pre-copy.
    Migrating,
    /// The job is paused, and nothing may change.
    Parked,
    /// The job has migrated to this node.
    Moved(String),
    /// The job's processes are gone.
    Ended,
}

/// A command in the job.
#[derive(Debug)]
pub struct Exec {
    pub label: Label,
    state: Mutex<State>,
    wake: EventFd,
    changed: watch::Sender<()>,
}

#[derive(Debug)]
struct State {
    pid: u32,
    /// `None` if the process exited before a migration.
    process: Option<Arc<Auxiliary>>,
    ends: Ends,
    input: VecDeque<u8>,
    transfer: Transfer,
    phase: Phase,
    clients: usize,
    /// When the last client left.
    unattended_since: Instant,
    /// Whether the pump is about to hang up the command, whatever the phase becomes.
    is_closing: bool,
    /// Whether the pump has closed the streams and exited.
    is_over: bool,
}

/// The events that were sent to a client.
#[derive(Debug, Default)]
pub struct Progress {
    output_bytes: u64,
    accepted: (u64, u64),
}

impl Exec {
    /// A command that has just started.
    pub fn new(label: Label, process: Auxiliary, ends: Ends, has_input: bool) -> io::Result<Exec> {
        let transfer = Transfer { input_ended: !has_input, ..Transfer::default() };
        Exec::with(label, process.pid(), Some(process), ends, transfer, Phase::Running)
    }

    /// Recreates a command on the target, parked. Also returns the program's ends of its pipes.
    pub fn restore(image: &ExecImage, tree: &mut checkpoint::Target) -> io::Result<(Exec, Option<ProgramEnds>)> {
        let ExecImage { label, pid, terminal, closed, ref pipes, ref input_pending, ref transfer } = *image;
        let process = transfer.exit.is_none().then(|| tree.auxiliary(pid)).transpose().map_err(io::Error::other)?;
        let (mut ends, program) = Ends::restore(tree, label.uid, terminal)?;
        ends.restore_pipes(pipes)?;
        ends.close_outputs(closed);
        let exec = Exec::with(label, pid, process, ends, transfer.clone(), Phase::Parked)?;
        exec.lock().input.extend(input_pending);
        Ok((exec, program))
    }

    fn with(
        label: Label,
        pid: u32,
        process: Option<Auxiliary>,
        ends: Ends,
        transfer: Transfer,
        phase: Phase,
    ) -> io::Result<Exec> {
        let state = State {
            pid,
            process: process.map(Arc::new),
            ends,
            input: VecDeque::new(),
            transfer,
            phase,
            clients: 0,
            unattended_since: Instant::now(),
            is_closing: false,
            is_over: false,
        };
        let wake = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Exec { label, state: Mutex::new(state), wake, changed: watch::Sender::new(()) })
    }

    /// Starts the pump.
    pub fn spawn(self: &Arc<Exec>) -> io::Result<JoinHandle<()>> {
        let exec = Arc::clone(self);
        std::thread::Builder::new().name("exec".into()).spawn(move || exec.run())
    }

    /// Whether the streams are closed, and no client is expected any more.
    pub fn is_over(&self) -> bool {
        self.lock().is_over
    }

    /// Whether the pump is hanging up the command.
    pub fn is_closing(&self) -> bool {
        self.lock().is_closing
    }

    /// Its PID in the job, which is also the ID of its session.
    pub fn pid(&self) -> u32 {
        self.lock().pid
    }

    /// The image's key of the pipe with this inode.
    pub fn key_of(&self, inode: u64) -> Option<u8> {
        self.label.key.checked_add(self.lock().ends.stream_of(inode)?)
    }

    /// The command's terminal, unless it has none or that is hung up.
    pub fn terminal(&self) -> Option<Arc<ExternalTerminal>> {
        self.lock().ends.terminal().cloned()
    }

    /// Enters a phase. [`Phase::Moved`] and [`Phase::Ended`] are final.
    pub fn enter(&self, phase: Phase) {
        self.change(|state| {
            if !matches!(state.phase, Phase::Moved(_) | Phase::Ended) {
                // The client may have been waiting for the migration.
                (state.phase, state.unattended_since) = (phase, Instant::now());
            }
        });
    }

    /// Drains the paused command's output, parks the pump, and returns the image. `None` if the command is over.
    pub fn freeze(&self) -> io::Result<Option<ExecImage>> {
        let mut state = self.lock();
        if state.is_over {
            return Ok(None);
        }
        state.phase = Phase::Parked;
        state.collect_exit();
        if state.transfer.exit.is_none() {
            state.drain_outputs();
        }
        let mut input_pending = state.ends.unread_input()?;
        input_pending.extend(&state.input);
        Ok(Some(ExecImage {
            label: self.label,
            pid: state.pid,
            terminal: state.ends.terminal().map(|terminal| terminal.number()),
            closed: state.ends.closed(),
            pipes: state.ends.save_pipes()?,
            input_pending,
            transfer: state.transfer.clone(),
        }))
    }

    /// Registers a client.
    pub fn attach(self: &Arc<Exec>) -> Client {
        self.change(|state| state.clients += 1);
        Client { exec: Arc::clone(self), changed: self.changed.subscribe(), progress: Progress::default() }
    }

    /// Hangs up the command's terminal, or closes its pipes and sends it SIGHUP. A command of the shim's is killed.
    pub fn abandon(&self) {
        self.change(|state| state.transfer.is_abandoned = true);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Every change under the lock is complete before anything in it could panic.
        self.state.lock()
    }

    /// Changes the state, and wakes the pump, which then notifies the clients.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.lock());
        // If the counter is full, the eventfd is readable already.
        let _ = self.wake.write(1);
        result
    }

    /// Runs the pump.
    fn run(&self) {
        loop {
            let mut state = self.lock();
            if !state.step() {
                drop(state);
                return self.close();
            }
            let is_active = state.phase != Phase::Parked && state.transfer.exit.is_none();
            let watched = state.ends.watched(is_active && state.has_room(), is_active && !state.input.is_empty());
            let process = state.process.clone().filter(|_| is_active);
            let timeout = state.resume_deadline().map(|at| at.saturating_duration_since(Instant::now()));
            drop(state);
            self.changed.send_replace(());
            let mut polled = vec![PollFd::new(self.wake.as_fd(), PollFlags::POLLIN)];
            polled.extend(watched.iter().map(|(fd, flags)| PollFd::new(fd.as_fd(), *flags)));
            polled.extend(process.iter().map(|process| PollFd::new(process.as_fd(), PollFlags::POLLIN)));
            let timeout = timeout.and_then(|left| PollTimeout::try_from(left + Duration::from_millis(1)).ok());
            match poll(&mut polled, timeout.unwrap_or(PollTimeout::NONE)) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => {
                    tracing::error!(%error, "can't wait for the streams of a command");
                    std::thread::sleep(Duration::from_millis(100));
                }
            }
            // This read may fail: the next round checks everything anyway.
            let _ = self.wake.read();
        }
    }

    /// Closes the streams, and ends the processes if their client has left.
    fn close(&self) {
        let mut state = self.lock();
        let process = state.process.take().filter(|_| state.is_closing);
        // The kernel sends the signals of a hang-up when a terminal's master is closed.
        let has_terminal = state.ends.terminal().is_some();
        let was_running = state.transfer.exit.is_none();
        drop(state);
        match (process, self.label.id) {
            (Some(process), None) => {
                let began = Instant::now();
                while process.kill_session() && began.elapsed() < KILL_TIMEOUT {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            (Some(process), Some(_)) if was_running && !has_terminal => {
                // The process may have just exited.
                let _ = process.signal_group(libc::SIGHUP).and_then(|()| process.signal_group(libc::SIGCONT));
            }
            _ => {}
        }
        self.change(|state| (state.ends, state.is_over) = (Ends::default(), true));
        self.changed.send_replace(());
    }
}

impl State {
    /// Copies what can be copied. Returns `false` once the streams are to be closed.
    fn step(&mut self) -> bool {
        match self.phase {
            Phase::Parked => return true,
            Phase::Moved(_) => return false,
            Phase::Ended => {
                self.collect_exit();
                // A killed process may be stuck in the kernel.
                self.transfer.exit.get_or_insert(Exit::Signal(libc::SIGKILL));
                return false;
            }
            Phase::Running | Phase::Migrating => {}
        }
        self.collect_exit();
        if self.transfer.exit.is_none() {
            self.ends.feed(&mut self.input, self.transfer.input_ended);
            // Both streams get their turn.
            while self.has_room() && (self.read_output(0) | self.read_output(1)) != 0 {}
        }
        if self.phase == Phase::Migrating {
            return true;
        }
        if self.transfer.exit.is_some() {
            self.ends = Ends::default();
        }
        self.is_closing = self.transfer.is_abandoned || self.resume_deadline().is_some_and(|at| at <= Instant::now());
        !self.is_closing
    }

    /// When the command is hung up, unless a client resumes before.
    fn resume_deadline(&self) -> Option<Instant> {
        (self.clients == 0 && self.phase == Phase::Running).then(|| self.unattended_since + RESUME_TIMEOUT)
    }

    fn signal(&self, signal: i32) {
        if let Some(process) = &self.process {
            // The process may have just exited.
            let _ = process.signal_group(signal);
        }
    }

    /// Records the exit of the process, after all output that it wrote.
    fn collect_exit(&mut self) {
        let process = self.process.as_ref().filter(|_| self.transfer.exit.is_none());
        let Some(status) = process.and_then(|process| process.try_wait()) else { return };
        self.drain_outputs();
        self.transfer.exit = Some(match status {
            ExitStatus::Code(code) => Exit::Code(u8::try_from(code & 0xff).unwrap_or(u8::MAX)),
            ExitStatus::Signal(signal) => Exit::Signal(signal),
        });
    }

    /// Reads all present output, regardless of the window. The amount is bounded, because a child may keep writing.
    fn drain_outputs(&mut self) {
        for (index, _) in OUTPUTS {
            let mut left = self.ends.waiting(index).max(TERMINAL_BYTES);
            while left > 0
                && let count @ 1.. = self.read_output(index)
            {
                left = left.saturating_sub(count);
            }
        }
    }

    fn has_room(&self) -> bool {
        let Transfer { output, output_bytes, .. } = &self.transfer;
        output.front().is_none_or(|oldest| output_bytes.saturating_sub(oldest.offset) < WINDOW_BYTES)
    }

    /// Reads one piece of output, and returns its length.
    fn read_output(&mut self, index: usize) -> usize {
        let mut buffer = [0; PIECE_BYTES];
        let Some(bytes) = self.ends.read(index, &mut buffer) else { return 0 };
        let Transfer { output, output_bytes, .. } = &mut self.transfer;
        output.push_back(Output { stream: OUTPUTS[index].1, offset: *output_bytes, bytes: bytes.to_vec() });
        *output_bytes = output_bytes.saturating_add(bytes.len() as u64);
        bytes.len()
    }

    fn handle_input(&mut self, message: &ExecInput) -> io::Result<bool> {
        let invalid = |what: &str| Err(io::Error::new(io::ErrorKind::InvalidData, what));
        let transfer = &mut self.transfer;
        match *message {
            ExecInput::HangUp => transfer.is_abandoned = true,
            ExecInput::Received { bytes } => {
                let count = transfer.output.partition_point(|piece| piece.offset < bytes);
                transfer.output.drain(..count);
            }
            _ if !matches!(self.phase, Phase::Running | Phase::Migrating) => return Ok(false),
            ExecInput::Stdin { offset, ref bytes } => {
                let Some(skip) = transfer.input_bytes.checked_sub(offset) else { return invalid("input is missing") };
                if self.input.len() > INPUT_BYTES_MAX {
                    return invalid("the input exceeds the window");
                }
                let new = bytes.get(usize::try_from(skip).unwrap_or(usize::MAX)..).unwrap_or_default();
                transfer.input_bytes = transfer.input_bytes.saturating_add(new.len() as u64);
                self.input.extend(new);
            }
            ExecInput::StdinEof => transfer.input_ended = true,
            ExecInput::Signal { index, signal } if index == transfer.signals => {
                transfer.signals = index.saturating_add(1);
                self.signal(signal);
            }
            ExecInput::Resize(window) => self.ends.resize(window),
            _ => {}
        }
        Ok(true)
    }
}

/// A client's view of a command. The command is hung up some time after its last client was dropped.
#[derive(Debug)]
pub struct Client {
    exec: Arc<Exec>,
    changed: watch::Receiver<()>,
    progress: Progress,
}

impl Client {
    /// The next event, if there is one. A final event is repeated.
    pub fn poll_event(&mut self) -> Option<ExecEvent> {
        self.changed.mark_unchanged();
        let state = self.exec.lock();
        let Transfer { output, input_bytes, signals, exit, .. } = &state.transfer;
        let accepted = (input_bytes.saturating_sub(state.input.len() as u64), *signals);
        if std::mem::replace(&mut self.progress.accepted, accepted) != accepted {
            return Some(ExecEvent::Accepted { bytes: accepted.0, signals: accepted.1 });
        }
        if let Some(piece) = output.get(output.partition_point(|piece| piece.offset < self.progress.output_bytes)) {
            self.progress.output_bytes = piece.offset.saturating_add(piece.bytes.len().max(1) as u64);
            return Some(ExecEvent::Output(piece.clone()));
        }
        match (&state.phase, exit) {
            // The target has a copy of the command, which has to learn that the client is done.
            (Phase::Moved(node), _) => Some(ExecEvent::Moved { node: node.clone() }),
            (Phase::Parked, _) => None,
            (_, Some(exit)) => Some(ExecEvent::Exited(*exit)),
            (_, None) => state.is_over.then_some(ExecEvent::Exited(Exit::Lost)),
        }
    }

    /// Waits until there may be an event, or until input may be accepted.
    pub async fn changed(&mut self) {
        // The sender lives as long as the command.
        let _ = self.changed.changed().await;
    }

    /// Applies a message. Returns `false` if the job is paused; the caller then has to try again after a change.
    ///
    /// # Errors
    /// The message violates the protocol.
    pub fn handle_input(&self, message: &ExecInput) -> io::Result<bool> {
        let is_applied = self.exec.lock().handle_input(message)?;
        if is_applied {
            self.exec.change(|_| ());
        }
        Ok(is_applied)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.exec.change(|state| (state.clients, state.unattended_since) = (state.clients - 1, Instant::now()));
    }
}
