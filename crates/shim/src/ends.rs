//! The shim's ends of a program's standard streams: three pipes, or the master of a terminal. None of them blocks.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use checkpoint::ExternalTerminal;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;
use nix::poll::PollFlags;
use nix::sys::stat::{Mode, fchmod, fstat};
use serde::{Deserialize, Serialize};

use api::exec::WindowSize;
use api::{Stream, User};

/// The program's ends, in the order of their descriptor numbers.
pub type ProgramEnds = [OwnedFd; 3];

/// The output streams, by their index.
pub const OUTPUTS: [(usize, Stream); 2] = [(0, Stream::Out), (1, Stream::Err)];

/// See the module documentation. The default has all ends closed.
#[derive(Debug, Default)]
pub struct Ends {
    input: Option<Arc<OwnedFd>>,
    outputs: [Option<Arc<OwnedFd>>; 2],
    /// The output pipes, also after their writers have closed them.
    pipes: Option<[Arc<OwnedFd>; 2]>,
    /// The inodes of the pipes.
    inodes: Option<[u64; 3]>,
    terminal: Option<Arc<ExternalTerminal>>,
}

/// The attributes that a program can change in each of its pipes. A terminal's migrate with the terminal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipesImage([Option<PipeImage>; 3]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct PipeImage {
    uid: u32,
    gid: u32,
    mode: u32,
    capacity_bytes: usize,
}

impl Ends {
    /// Creates three pipes. `user` owns them, so that its programs can reopen `/dev/stdout`.
    pub fn pipes(user: Option<u32>) -> io::Result<(Ends, ProgramEnds)> {
        let (input_program, input) = sys::fd::pipe(0)?;
        let (output, output_program) = sys::fd::pipe(0)?;
        let (error, error_program) = sys::fd::pipe(0)?;
        for end in [&input, &output, &error] {
            if let Some(uid) = user {
                nix::unistd::fchown(end, Some(uid.into()), None)?;
            }
            fcntl(end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        let inodes = Some([fstat(&input)?.st_ino, fstat(&output)?.st_ino, fstat(&error)?.st_ino]);
        let pipes = [output, error].map(Arc::new);
        let (input, outputs) = (Some(Arc::new(input)), pipes.clone().map(Some));
        let ends = Ends { input, outputs, pipes: Some(pipes), inodes, terminal: None };
        Ok((ends, [input_program, output_program, error_program]))
    }

    /// Creates the streams of a new program: a terminal in `sandbox` if there is a `window`, otherwise pipes.
    pub fn create(
        sandbox: &checkpoint::Sandbox,
        user: Option<&User>,
        window: Option<WindowSize>,
    ) -> io::Result<(Ends, ProgramEnds)> {
        let uid = user.map(|user| user.uid);
        let Some(window) = window else { return Ends::pipes(uid) };
        let terminal = sandbox.open_terminal().map_err(io::Error::other)?;
        terminal.resize(window.rows, window.columns)?;
        terminal.set_owner(uid.unwrap_or(0))?;
        let mut ends = Ends::of_terminal(terminal)?;
        let program = ends.reopen()?;
        Ok((ends, program))
    }

    /// Creates the streams of a restored program: the `terminal` with this number, or pipes.
    pub fn restore(
        tree: &mut checkpoint::Target,
        user: Option<u32>,
        terminal: Option<u32>,
    ) -> io::Result<(Ends, Option<ProgramEnds>)> {
        match terminal {
            Some(number) => Ok((Ends::of_terminal(tree.external_terminal(number).map_err(io::Error::other)?)?, None)),
            None => Ends::pipes(user).map(|(ends, program)| (ends, Some(program))),
        }
    }

    /// Reads the attributes of the pipes.
    pub fn save_pipes(&self) -> io::Result<PipesImage> {
        let mut image = PipesImage::default();
        for (number, pipe) in self.numbered_pipes() {
            let (status, capacity_bytes) = (fstat(pipe)?, sys::fd::pipe_capacity(pipe.as_fd())?);
            image.0[number] =
                Some(PipeImage { uid: status.st_uid, gid: status.st_gid, mode: status.st_mode, capacity_bytes });
        }
        Ok(image)
    }

    /// Gives new pipes the attributes of the source's.
    pub fn restore_pipes(&self, image: &PipesImage) -> io::Result<()> {
        for (number, pipe) in self.numbered_pipes() {
            let Some(PipeImage { uid, gid, mode, capacity_bytes }) = image.0[number] else { continue };
            nix::unistd::fchown(pipe, Some(uid.into()), Some(gid.into()))?;
            fchmod(pipe, Mode::from_bits_truncate(mode))?;
            // The shim keeps the data flowing at any capacity.
            if let Err(error) = sys::fd::set_pipe_capacity(pipe.as_fd(), capacity_bytes) {
                tracing::warn!(%error, number, capacity_bytes, "can't restore the capacity of a standard stream");
            }
        }
        Ok(())
    }

    /// The pipes that the shim holds, with the program's descriptor numbers.
    fn numbered_pipes(&self) -> impl Iterator<Item = (usize, &Arc<OwnedFd>)> {
        let input = self.input.iter().filter(|_| self.terminal.is_none());
        (0..).zip(input).chain((1..).zip(self.pipes.iter().flatten()))
    }

    fn of_terminal(terminal: ExternalTerminal) -> io::Result<Ends> {
        let master = Some(Arc::new(terminal.master().try_clone_to_owned()?));
        Ok(Ends {
            input: master.clone(),
            outputs: [master, None],
            terminal: Some(Arc::new(terminal)),
            ..Ends::default()
        })
    }

    /// Opens the program's ends again, also outputs that it has closed. `/dev/null` replaces a closed input.
    pub fn reopen(&mut self) -> io::Result<ProgramEnds> {
        if let Some(pipes) = &self.pipes {
            self.outputs = pipes.clone().map(Some);
        }
        if let Some(terminal) = &self.terminal {
            let slave = terminal.open_slave()?;
            return Ok([slave.try_clone()?, slave.try_clone()?, slave]);
        }
        let open = |end: &Option<Arc<OwnedFd>>, mode| {
            let Some(end) = end else { return null() };
            let other = sys::fd::reopen(end.as_fd(), mode | libc::O_NONBLOCK)?;
            sys::fd::set_status_flags(other.as_fd(), 0)?;
            Ok(other)
        };
        let [output, error] = &self.outputs;
        Ok([open(&self.input, libc::O_RDONLY)?, open(output, libc::O_WRONLY)?, open(error, libc::O_WRONLY)?])
    }

    /// The terminal, if the streams are one.
    pub fn terminal(&self) -> Option<&Arc<ExternalTerminal>> {
        self.terminal.as_ref()
    }

    /// Sets the size of the terminal, if there is one.
    pub fn resize(&self, window: WindowSize) {
        if let Some(Err(error)) = self.terminal().map(|terminal| terminal.resize(window.rows, window.columns)) {
            tracing::warn!(%error, "can't resize a terminal");
        }
    }

    /// The fd number of the stream whose pipe has this inode. An input pipe that the shim has closed is the job's own,
    /// and migrates with its unread content like any other pipe.
    pub fn stream_of(&self, inode: u64) -> Option<u8> {
        let number = (0..).zip(self.inodes?).find(|(_, own)| *own == inode)?.0;
        (number != 0 || self.input.is_some()).then_some(number)
    }

    /// Whether standard output and standard error are closed.
    pub fn closed(&self) -> [bool; 2] {
        self.outputs.each_ref().map(Option::is_none)
    }

    /// Closes the outputs that were [`Ends::closed`] on the source.
    pub fn close_outputs(&mut self, closed: [bool; 2]) {
        for (output, _) in self.outputs.iter_mut().zip(closed).filter(|(_, is_closed)| *is_closed) {
            *output = None;
        }
    }

    /// The fds to poll. They keep their pipes open, so drop them before any other call.
    pub fn watched(&self, outputs: bool, input: bool) -> Vec<(Arc<OwnedFd>, PollFlags)> {
        let outputs = self.outputs.iter().flatten().filter(|_| outputs).map(|end| (Arc::clone(end), PollFlags::POLLIN));
        outputs.chain(self.input.iter().filter(|_| input).map(|end| (Arc::clone(end), PollFlags::POLLOUT))).collect()
    }

    /// The number of bytes in an output's pipe.
    pub fn waiting(&self, index: usize) -> usize {
        self.outputs[index].as_ref().and_then(|end| sys::fd::bytes_waiting(end.as_fd()).ok()).unwrap_or(0)
    }

    /// Reads from an output. `None` if it is empty or closed.
    pub fn read<'a>(&mut self, index: usize, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        loop {
            match nix::unistd::read(self.outputs[index].as_ref()?, buffer) {
                Ok(0) => self.outputs[index] = None,
                Ok(count) => return Some(&buffer[..count]),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return None,
                Err(error) => {
                    tracing::error!(%error, "an output stream can't be read");
                    self.outputs[index] = None;
                }
            }
        }
    }

    /// Moves as much of `buffer` to the input as fits. If the input `has_ended`, a pipe is closed after the last byte.
    pub fn feed(&mut self, buffer: &mut VecDeque<u8>, has_ended: bool) {
        while let Some(input) = &self.input {
            if buffer.is_empty() {
                if has_ended && self.terminal.is_none() {
                    self.input = None;
                }
                return;
            }
            match nix::unistd::write(input, buffer.as_slices().0) {
                Ok(0) | Err(Errno::EAGAIN) => return,
                Ok(count) => drop(buffer.drain(..count)),
                Err(Errno::EINTR) => {}
                Err(error) => {
                    if error != Errno::EPIPE {
                        tracing::error!(%error, "standard input can't be written");
                    }
                    self.input = None;
                }
            }
        }
        buffer.clear();
    }

    /// Copies the unread content of the input pipe without consuming it, so that the program can still read it after
    /// an aborted migration. The content of a terminal migrates with the terminal.
    pub fn unread_input(&self) -> io::Result<Vec<u8>> {
        let (Some(input), None) = (&self.input, &self.terminal) else { return Ok(Vec::new()) };
        let reading_end = sys::fd::reopen(input.as_fd(), libc::O_RDONLY | libc::O_NONBLOCK)?;
        let capacity = fcntl(&reading_end, FcntlArg::F_GETPIPE_SZ)?;
        let (copy, copy_writing) = sys::fd::pipe(0)?;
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
}

/// Opens `/dev/null` for reading and writing.
pub fn null() -> io::Result<OwnedFd> {
    Ok(std::fs::File::options().read(true).write(true).open("/dev/null")?.into())
}
