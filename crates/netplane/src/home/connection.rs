//! The line between a job's home and a node that the process is about to move to.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use identity::LinkEnd;
use netstack::StackImage;

use super::frame::{Call, Frame};
use super::relay::{Packet, Relay};
use super::state::RelayStats;

/// A connection to a job's home over which nothing was sent yet. Dropping it means that the process doesn't come to
/// this node.
#[derive(Debug)]
pub struct HomeConnection {
    relay: Mutex<Box<Relay>>,
    stats: RelayStats,
}

impl HomeConnection {
    /// Takes the connection over from the daemon.
    pub fn new(fd: OwnedFd) -> HomeConnection {
        HomeConnection::from_link(fd.into())
    }

    /// As [`HomeConnection::new`], for a connection that may be encrypted.
    pub fn from_link(end: LinkEnd) -> HomeConnection {
        let mut relay = Relay::new(end.client());
        // Begins the handshake, so that the job need not wait for it.
        relay.flush();
        HomeConnection { relay: Mutex::new(Box::new(relay)), stats: RelayStats::default() }
    }

    /// The board that will show the line's state.
    pub fn stats(&self) -> RelayStats {
        self.stats.clone()
    }

    pub(super) fn into_parts(self) -> (Relay, RelayStats) {
        (*self.relay.into_inner().unwrap_or_else(PoisonError::into_inner), self.stats)
    }

    /// Freezes the home's stack for the next owner, which will have this epoch. Returns the stack's image, and the
    /// packets for the process's kernel from the number `packet` on, with their numbers.
    ///
    /// # Errors
    /// The home refuses, or the connection fails.
    pub fn fetch(&self, epoch: u64, packet: u64, limit: Duration) -> io::Result<(StackImage, Vec<(u64, Packet)>)> {
        let mut relay = self.relay.lock().unwrap_or_else(PoisonError::into_inner);
        relay.outgoing.push(&Frame::Call { number: 0, call: Call::Image { epoch, packet } });
        let mut image = Vec::new();
        let mut packets = Vec::new();
        let deadline = Instant::now() + limit;
        loop {
            relay.flush();
            while relay.fill() {
                while let Some(frame) = relay.incoming.next() {
                    match frame.map_err(invalid)? {
                        Frame::Piece { bytes } => image.extend_from_slice(bytes),
                        Frame::Packet { number, header, packet } => packets.push((number, (header, packet.to_vec()))),
                        Frame::Answer { answer, .. } => {
                            return match answer.refusal {
                                None => codec::from_slice(&image).map(|image| (image, packets)).map_err(invalid),
                                Some(refusal) => Err(io::Error::other(refusal)),
                            };
                        }
                        other => return Err(invalid(format!("the home sent an unexpected frame: {other:?}"))),
                    }
                }
            }
            if let Some(reason) = relay.ended() {
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason.to_owned()));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || !relay.wait(left)? {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }

    /// Reports to the home that the stack continues here, under this epoch. If the report is lost, the home learns that
    /// from the directory.
    pub fn inherit(self, epoch: u64) {
        let (mut relay, _) = self.into_parts();
        relay.outgoing.push(&Frame::Inherit { epoch });
        relay.flush();
    }
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}
