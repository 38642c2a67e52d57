//! Dumps and restores the data queued in a pseudo-terminal.
//!
//! The kernel offers no way to peek at this data. So while the job is frozen it is read and immediately written back,
//! and the target writes it into the new terminal in the same way. Meanwhile the terminal is set to modes that don't
//! alter the data.
//!
//! In canonical mode, complete lines are read one at a time, because only that reveals their boundaries: a line may end
//! with an EOF character, which isn't among its bytes. The incomplete line is read after leaving canonical mode, and
//! retyped after entering it again.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use checkpoint_model::image::terminals::{Line, QueuedData, Stop};
use serde_bytes::ByteBuf;
use sys::fd::tty::{self, Modes};
use sys::{fd, libc};

const START: u8 = 0x11;
const STOP: u8 = 0x13;
const END_OF_FILE: u8 = 0x04;
/// The capacity of the line discipline's input buffer.
const CAPACITY: usize = 4095;
/// The kernel queues data that the reader has no room for in flip buffers ("blocks"), which hold up to twice this size
/// (`TTY_BUFFER_PAGE`).
const BLOCK: usize = 1792;
/// The corresponding size for the smallest blocks. The kernel reuses freed ones regardless of the memory limit.
const SMALL_BLOCK: usize = 256;
/// The memory limit of a pseudo-terminal (`tty_buffer_set_limit`). Blocks are allocated until they hold twice as many
/// bytes.
const LIMIT: usize = 8192;
/// The size of the first block, with which the last large block is allocated just as the limit is reached.
const FIRST_BLOCK: usize = LIMIT % BLOCK;
/// The capacity of that block and of all large ones.
const LARGE_BLOCKS: usize = 2 * (LIMIT + BLOCK);
/// The capacity of all small blocks that can be allocated.
const SMALL_BLOCKS: usize = 2 * (LIMIT + SMALL_BLOCK);
/// The most that can be queued in one direction of a new terminal.
const MAXIMUM: usize = CAPACITY + LARGE_BLOCKS + SMALL_BLOCKS;
/// The timeout and polling interval when waiting for the kernel to deliver written data. A kernel worker does that, and
/// on a busy node it can be delayed by most of a second. There is no completion signal, but space always becomes
/// available.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Both ends of a pseudo-terminal that no running process is using.
pub struct PtyPair<'a> {
    /// The master, not in packet mode.
    pub master: BorrowedFd<'a>,
    /// A non-blocking slave.
    pub slave: BorrowedFd<'a>,
    /// The modes to leave the terminal in.
    pub modes: Modes,
}

/// Whether a new terminal can hold this data. A used one may hold more, because it gains a small block whenever an
/// allocation races with the release of another.
pub fn fits_new_terminal(queued: &QueuedData) -> bool {
    queued.output.len().max(input_length(queued)) <= MAXIMUM
}

fn input_length(queued: &QueuedData) -> usize {
    let lines: usize = queued.lines.iter().map(|line| line.data.len() + usize::from(line.ended)).sum();
    lines + queued.rest.len() + queued.unseen.len()
}

fn is_canonical(modes: &Modes) -> bool {
    modes.local & libc::ICANON != 0 && modes.local & libc::EXTPROC == 0
}

fn is_writable(fd: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(fd::readiness(fd, libc::POLLOUT)? & libc::POLLOUT != 0)
}

fn is_readable(fd: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(fd::readiness(fd, libc::POLLIN)? & libc::POLLIN != 0)
}

impl PtyPair<'_> {
    /// Raw modes, in which no input is translated or interpreted.
    fn plain(&self) -> Modes {
        let mut characters = [0; 19];
        characters[libc::VMIN] = 1;
        Modes { input: 0, output: 0, local: self.modes.local & libc::EXTPROC, characters, ..self.modes }
    }

    /// Like [`Self::plain`], but canonical and with the terminal's line delimiters.
    fn by_lines(&self) -> Modes {
        let mut modes = Modes { local: libc::ICANON, ..self.plain() };
        for character in [libc::VEOL, libc::VEOL2] {
            modes.characters[character] = self.modes.characters[character];
        }
        modes
    }

    /// The terminal's own modes, with IXON and this flow control character.
    fn with_flow(&self, character: usize, byte: u8) -> Modes {
        let mut modes = Modes { input: self.modes.input | libc::IXON, ..self.modes };
        modes.characters[character] = byte;
        modes
    }

    /// Drains the terminal into `queued`. Even after an error, `queued` holds everything that was removed.
    pub fn take(&self, queued: &mut QueuedData) -> io::Result<()> {
        self.take_output(queued)?;
        if !is_writable(self.slave)? {
            self.start(queued)?;
            self.take_output(queued)?;
        }
        self.take_input(queued)?;
        if !is_writable(self.master)? {
            tty::set_output_stopped(self.master, false)?;
            queued.master_stopped = true;
        }
        // Pending echoes have been flushed to the output meanwhile.
        self.take_output(queued)
    }

    fn take_output(&self, queued: &mut QueuedData) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        while is_readable(self.master)? {
            let length = fd::read(self.master, &mut buffer)?;
            queued.output.extend_from_slice(&buffer[..length]);
        }
        Ok(())
    }

    /// Restarts stopped output, and records how it was stopped.
    fn start(&self, queued: &mut QueuedData) -> io::Result<()> {
        tty::set_modes(self.slave, &self.with_flow(libc::VSTART, START))?;
        tty::type_byte(self.slave, START)?;
        if is_writable(self.slave)? {
            queued.stopped = Some(Stop::Character);
        } else {
            tty::set_output_stopped(self.slave, false)?;
            queued.stopped = Some(Stop::Call);
        }
        tty::set_modes(self.slave, &self.modes)
    }

    fn take_input(&self, queued: &mut QueuedData) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        if is_canonical(&self.modes) {
            let ends = [b'\n', self.modes.characters[libc::VEOL], self.modes.characters[libc::VEOL2]];
            while is_readable(self.slave)? {
                let length = fd::read(self.slave, &mut buffer)?;
                let data = &buffer[..length];
                let ended = data.last().is_none_or(|last| *last == 0 || !ends.contains(last));
                queued.lines.push(Line { data: ByteBuf::from(data), ended });
            }
        }
        tty::set_modes(self.slave, &self.plain())?;
        // The bytes that are readable now were processed by the line discipline; later ones were still in flip buffers.
        let mut seen = fd::bytes_waiting(self.slave)?;
        loop {
            let length = match fd::read(self.slave, &mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Ok(0) => return Ok(()),
                other => other?,
            };
            let (known, new) = buffer[..length].split_at(seen.min(length));
            queued.rest.extend_from_slice(known);
            queued.unseen.extend_from_slice(new);
            seen -= known.len();
        }
    }

    /// Queues the data in the terminal, and restores its modes.
    pub fn put(&self, queued: &QueuedData) -> io::Result<()> {
        let flags = fd::status_flags(self.master)?;
        fd::set_status_flags(self.master, flags | libc::O_NONBLOCK)?;
        let filled = self.fill(queued);
        filled.and(fd::set_status_flags(self.master, flags))
    }

    fn fill(&self, queued: &QueuedData) -> io::Result<()> {
        tty::set_modes(self.slave, &self.plain())?;
        if queued.output.len() > LIMIT {
            make_small_blocks(self.slave, self.master)?;
        }
        if input_length(queued) > LIMIT {
            make_small_blocks(self.master, self.slave)?;
        }
        write_all(self.slave, self.master, &queued.output, CAPACITY)?;
        let late = self.put_input(queued)?;
        if queued.stopped == Some(Stop::Character) {
            tty::set_modes(self.slave, &self.with_flow(libc::VSTOP, STOP))?;
            tty::type_byte(self.slave, STOP)?;
        }
        tty::set_modes(self.slave, &self.modes)?;
        write_all(self.master, self.slave, &late, 0)?;
        if queued.stopped == Some(Stop::Call) {
            tty::set_output_stopped(self.slave, true)?;
        }
        if queued.master_stopped {
            tty::set_output_stopped(self.master, true)?;
        }
        Ok(())
    }

    /// Injects the input. Returns the excess, which has to be written to the master after the modes are restored.
    fn put_input(&self, queued: &QueuedData) -> io::Result<Vec<u8>> {
        let mut room = CAPACITY;
        let mut late = Vec::new();
        let mut put = |data: &[u8], room: &mut usize| -> io::Result<()> {
            let (first, second) = data.split_at(if late.is_empty() { data.len().min(*room) } else { 0 });
            *room -= first.len();
            late.extend_from_slice(second);
            first.iter().try_for_each(|byte| tty::type_byte(self.slave, *byte))
        };
        if is_canonical(&self.modes) {
            let lines = self.by_lines();
            tty::set_modes(self.slave, &lines)?;
            let mut ending = lines;
            ending.characters[libc::VEOF] = END_OF_FILE;
            for line in &queued.lines {
                put(&line.data, &mut room)?;
                if line.ended {
                    tty::set_modes(self.slave, &ending)?;
                    put(&[END_OF_FILE], &mut room)?;
                    tty::set_modes(self.slave, &lines)?;
                }
            }
        }
        put(&queued.rest, &mut room)?;
        late.extend_from_slice(&queued.unseen);
        Ok(late)
    }
}

/// Writes to one end while the other isn't being read. The other end accepts `taken` bytes. The rest stays in flip
/// buffers, which are filled so that they hold as much as any write pattern could have queued.
fn write_all(to: BorrowedFd<'_>, other: BorrowedFd<'_>, data: &[u8], taken: usize) -> io::Result<()> {
    let (taken, mut kept) = data.split_at(taken.min(data.len()));
    write_pieces(to, taken, SMALL_BLOCK)?;
    poll_until(taken.len(), || Ok(fd::bytes_waiting(other)? >= taken.len()))?;
    if kept.len() > SMALL_BLOCKS {
        let (first, rest) = kept.split_at(2 * FIRST_BLOCK);
        let excess = rest.len().saturating_sub(SMALL_BLOCKS).next_multiple_of(BLOCK);
        let (large, rest) = rest.split_at(excess.min(LARGE_BLOCKS - first.len()));
        write_pieces(to, first, FIRST_BLOCK)?;
        write_pieces(to, large, BLOCK)?;
        kept = rest;
    }
    write_pieces(to, kept, SMALL_BLOCK)
}

/// Makes the kernel allocate the maximum number of small blocks, all of them empty. Nothing may be queued yet.
fn make_small_blocks(to: BorrowedFd<'_>, other: BorrowedFd<'_>) -> io::Result<()> {
    // Two passes, because the block in use at the start may be a large one.
    for _ in 0..2 {
        while write_piece(to, &[0; SMALL_BLOCK])? > 0 {}
        tty::discard_output(to)?;
        tty::discard_input(other)?;
    }
    Ok(())
}

/// Writes all data in pieces of this size, each of which fills a block or half of one.
fn write_pieces(to: BorrowedFd<'_>, mut data: &[u8], size: usize) -> io::Result<()> {
    while !data.is_empty() {
        let mut written = 0;
        // The kernel may not have freed a delivered block yet.
        poll_until(data.len(), || {
            written = write_piece(to, &data[..data.len().min(size)])?;
            Ok(written > 0)
        })?;
        data = &data[written..];
    }
    Ok(())
}

/// Writes without blocking, and returns the number of bytes written.
fn write_piece(to: BorrowedFd<'_>, piece: &[u8]) -> io::Result<usize> {
    match fd::write(to, piece) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
        written => written,
    }
}

/// Polls until `holds` is true. `length` is the number of unwritten bytes, for the error message.
fn poll_until(length: usize, mut holds: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let start = Instant::now();
    while !holds()? {
        if start.elapsed() > DELIVERY_TIMEOUT {
            return Err(io::Error::other(format!("{length} queued bytes don't fit into the terminal")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    fn bytes(length: usize) -> ByteBuf {
        ByteBuf::from(Vec::from_iter((1..=251).cycle().take(length)))
    }

    /// Queues the data in a new raw terminal, and drains it.
    fn round_trip(queued: &QueuedData) -> QueuedData {
        let master = File::options().read(true).write(true).open(crate::terminals::PTMX).unwrap();
        tty::set_locked(master.as_fd(), false).unwrap();
        let slave = tty::open_slave(master.as_fd(), libc::O_RDWR | libc::O_NOCTTY | libc::O_NONBLOCK).unwrap();
        let modes = tty::modes(slave.as_fd()).unwrap();
        let mut pair = PtyPair { master: master.as_fd(), slave: slave.as_fd(), modes };
        pair.modes = pair.plain();
        pair.put(queued).unwrap();
        let mut taken = QueuedData::default();
        pair.take(&mut taken).unwrap();
        taken
    }

    #[test]
    fn output_of_any_length_up_to_the_maximum_fits() {
        for length in (0..=MAXIMUM).rev().step_by(1021) {
            let queued = QueuedData { output: bytes(length), ..QueuedData::default() };
            assert!(fits_new_terminal(&queued) && round_trip(&queued) == queued, "{length}");
        }
        assert!(!fits_new_terminal(&QueuedData { output: bytes(MAXIMUM + 1), ..QueuedData::default() }));
    }

    #[test]
    fn input_that_the_kernel_had_yet_to_deliver_is_unchanged() {
        for length in [1, LIMIT + 1, MAXIMUM - CAPACITY] {
            let taken = round_trip(&QueuedData { unseen: bytes(length), ..QueuedData::default() });
            assert!(taken.rest.iter().chain(&taken.unseen).eq(&bytes(length)), "{length}");
        }
    }
}
