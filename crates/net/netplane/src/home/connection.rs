//! The relay connection from a migration's target to the job's home node.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use identity::LinkEnd;
use netstack::StackImage;

use super::frame::{Call, Frame};
use super::relay::{Packet, Relay};
use super::state::RelayStats;
use crate::edge::FlowsImage;

type Fetched = (StackImage, Vec<(u64, Packet)>, FlowsImage);

/// An unused relay connection to a job's home node. Dropping it tells the home that the process won't move to this
/// node.
#[derive(Debug)]
pub struct HomeConnection {
    relay: Mutex<Box<Relay>>,
    stats: RelayStats,
}

impl HomeConnection {
    /// Wraps an unencrypted connection that the daemon has established.
    pub fn new(fd: OwnedFd) -> HomeConnection {
        HomeConnection::from_link(fd.into())
    }

    /// As [`HomeConnection::new`], for a connection that may be encrypted.
    pub fn from_link(end: LinkEnd) -> HomeConnection {
        let mut relay = Relay::new(end.client());
        // Start the handshake now, so that it doesn't add to the downtime.
        relay.flush();
        HomeConnection { relay: Mutex::new(Box::new(relay)), stats: RelayStats::default() }
    }

    /// A handle to the connection's statistics and failure state.
    pub fn stats(&self) -> RelayStats {
        self.stats.clone()
    }

    pub(super) fn into_parts(self) -> (Relay, RelayStats) {
        (*self.relay.into_inner().unwrap_or_else(PoisonError::into_inner), self.stats)
    }

    /// Freezes the home's stack for the next owner, which will have `epoch`. Returns the stack's image, the
    /// buffered non-TCP packets from sequence number `packet` on, with their numbers, and the job's translated flows.
    ///
    /// Fails if the home refuses, the connection fails, or nothing arrives for `stall_timeout`.
    pub(crate) fn fetch(
        &self,
        epoch: u64,
        packet: u64,
        stall_timeout: Duration,
        on_progress: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<Fetched> {
        let mut relay = self.relay.lock().unwrap_or_else(PoisonError::into_inner);
        relay.outgoing.push(&Frame::Call { number: 0, call: Call::Image { epoch, packet } });
        let (mut image, mut flows) = (Vec::new(), Vec::new());
        let mut packets = Vec::new();
        let mut deadline = Instant::now() + stall_timeout;
        loop {
            relay.flush();
            while relay.fill() {
                on_progress()?;
                deadline = Instant::now() + stall_timeout;
                while let Some(frame) = relay.incoming.next() {
                    match frame.map_err(invalid)? {
                        Frame::Piece { bytes } => image.extend_from_slice(bytes),
                        Frame::Flows { bytes } => flows.extend_from_slice(bytes),
                        Frame::Packet { number, header, packet } => packets.push((number, (header, packet.to_vec()))),
                        Frame::Response { response, .. } => {
                            if let Some(refusal) = response.refusal {
                                return Err(io::Error::other(refusal));
                            }
                            let flows = (!flows.is_empty()).then(|| codec::from_slice(&flows)).transpose();
                            let stack = codec::from_slice(&image).map_err(invalid)?;
                            return Ok((stack, packets, flows.map_err(invalid)?.unwrap_or_default()));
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

    /// Tells the home that the stack now runs on this node under `epoch`. If the message is lost, the home finds out
    /// from the cluster store.
    pub fn inherit(self, epoch: u64) {
        let (mut relay, _) = self.into_parts();
        relay.outgoing.push(&Frame::Inherit { epoch });
        relay.flush();
    }
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}
