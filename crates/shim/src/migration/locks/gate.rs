//! Delays outsiders that open certain files, with the permission events of fanotify(7). A process can't lock a file
//! that it hasn't opened. The kernel lets them all go on when the gate is dropped, or if this process dies.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::fanotify::{EventFFlags, Fanotify, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response};
use parking_lot::Mutex;

use super::outsiders::Outsiders;

/// See the module documentation. A new gate is open, and only notes who passes.
pub struct Gate(Arc<Shared>);

struct Shared {
    group: Fanotify,
    /// Ends the thread, which then closes the group. That takes milliseconds.
    stop: EventFd,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_closed: bool,
    /// The outsiders' threads that have opened a file.
    admitted: BTreeSet<u32>,
    /// Those that wait.
    delayed: BTreeSet<u32>,
}

impl Gate {
    /// # Errors
    /// As fanotify_init(2).
    pub fn new(outsiders: Outsiders) -> io::Result<Gate> {
        // A full queue would let further opens pass unnoticed.
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_REPORT_TID | InitFlags::FAN_UNLIMITED_QUEUE;
        let group = Fanotify::init(
            flags | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK,
            EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC | EventFFlags::O_NONBLOCK,
        )?;
        let shared =
            Arc::new(Shared { group, stop: EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?, state: Mutex::default() });
        let gate = Gate(Arc::clone(&shared));
        std::thread::Builder::new().name("lock gate".into()).spawn(move || shared.serve(&outsiders))?;
        Ok(gate)
    }

    /// Adds a file or directory.
    ///
    /// # Errors
    /// As fanotify_mark(2).
    pub fn watch(&self, path: &Path) -> io::Result<()> {
        let events = MaskFlags::FAN_OPEN_PERM | MaskFlags::FAN_ONDIR;
        Ok(self.0.group.mark(MarkFlags::FAN_MARK_ADD, events, AT_FDCWD, Some(path))?)
    }

    /// Delays outsiders from now on.
    pub fn close(&self) {
        self.0.state.lock().is_closed = true;
    }

    /// The outsiders' threads that have opened a file since the last call.
    pub fn take_admitted(&self) -> BTreeSet<u32> {
        std::mem::take(&mut self.0.state.lock().admitted)
    }

    /// Whether a thread waits at the gate.
    pub fn delays(&self, thread: u32) -> bool {
        self.0.state.lock().delayed.contains(&thread)
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        // The counter is 0, so this can't fail.
        let _ = self.0.stop.write(1);
    }
}

impl Shared {
    fn serve(&self, outsiders: &Outsiders) {
        // The kernel identifies a response by the number of its event's fd, so those of delayed opens stay in use.
        let mut delayed = Vec::new();
        loop {
            let mut polled = [self.stop.as_fd(), self.group.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            if poll(&mut polled, PollTimeout::NONE) == Err(Errno::EINTR) {
                continue;
            }
            if polled[0].any() == Some(true) {
                return;
            }
            // The kernel denies an open whose event can't be read.
            for event in self.group.read_events().unwrap_or_default() {
                let thread = event.pid().cast_unsigned();
                if outsiders.contains(thread) {
                    let mut state = self.state.lock();
                    if state.is_closed {
                        state.delayed.insert(thread);
                        delayed.push(event);
                        continue;
                    }
                    state.admitted.insert(thread);
                }
                if let Some(fd) = event.fd() {
                    // This fails if the thread was killed.
                    let _ = self.group.write_response(FanotifyResponse::new(fd, Response::FAN_ALLOW));
                }
            }
        }
    }
}
