//! The last pass of pre-copy on a long link. It awaits no acknowledgement, so the pause doesn't have to send the job's
//! writes of a whole round trip.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, poll};
use sys::libc::{IPPROTO_TCP, TCP_NOTSENT_LOWAT};
use sys::socket;

use super::{Done, Driver, blocked};

/// How long the pause waits for the pass to leave the send buffer.
const DRAIN_TIMEOUT_MS: u16 = 1000;

impl Driver {
    /// Runs the pass if it pays off.
    pub(super) fn last_pass(&mut self) -> Result<(), Done> {
        let Some(mut tree) = self.tree.take_if(|_| self.precopy.convergence.needs_last_pass()) else { return Ok(()) };
        let copied = self.last_pass_of(&mut tree);
        self.tree = Some(tree);
        copied
    }

    fn last_pass_of(&mut self, tree: &mut checkpoint::Source) -> Result<(), Done> {
        self.copy_memory(tree, None)?;
        self.copy_socket_data()?;
        self.peer.connection().and_then(|connection| drain(&connection)).map_err(Done::Broken)?;
        let shape = &mut self.precopy.shape;
        let dirty = shape.scan(tree).map_err(|error| blocked(&error))?;
        self.precopy.convergence.after_last_pass(dirty + shape.untracked.private_bytes);
        Ok(())
    }
}

/// Waits until all written data has been transmitted, because the pause's data would wait behind it.
fn drain(connection: &TcpStream) -> io::Result<()> {
    let fd = connection.as_fd();
    let usual = socket::option(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT)?;
    socket::set_int_option(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, 1)?;
    // After an interruption, the pause only begins earlier.
    let _ = poll(&mut [PollFd::new(fd, PollFlags::POLLOUT)], DRAIN_TIMEOUT_MS);
    socket::set_option(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, &usual)
}
