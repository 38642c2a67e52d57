//! Pre-copies the data that is queued in the job's sockets.

use std::time::{Duration, Instant};

use super::{Done, Driver, failed};
use crate::migration::connection::extension;
use crate::migration::error_chain;

/// The measurements of one round over the sockets.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SocketRound {
    /// The data that was queued since the previous round.
    pub sent_bytes: u64,
    pub queued_bytes: u64,
    /// The data that the pause writes into kernel sockets, if the target fills its early ones in each round.
    pub requeued_bytes: Option<u64>,
    /// The connections whose state the pause must transfer.
    pub active_connections: u32,
    /// The time spent sending.
    pub sending: Duration,
    /// Otherwise the target is a checkpoint file, and the pause sends all the data.
    pub is_precopied: bool,
}

impl SocketRound {
    /// The data that a pause would send. About as much is queued after a round as before it.
    pub fn pending_bytes(&self) -> u64 {
        if self.is_precopied { self.sent_bytes } else { self.queued_bytes }
    }
}

impl Driver {
    /// Sends the data that was queued since the last call.
    pub(super) fn copy_socket_data(&mut self) -> Result<SocketRound, Done> {
        if !self.sends_sockets() {
            return Ok(SocketRound::default());
        }
        let plane = &self.job.plane;
        if !self.peer.counterpart().is_shim() {
            let load = plane.load();
            let (queued_bytes, active_connections) = (load.queued_bytes, load.active_connections);
            return Ok(SocketRound { queued_bytes, active_connections, ..SocketRound::default() });
        }
        let recipient = self.peer.counterpart().features().sockets;
        if !std::mem::replace(&mut self.precopied, true) {
            plane.preview(Vec::new(), Some(recipient)).map_err(|error| failed(error_chain(&error)))?;
        }
        let requeued_bytes = (recipient == netplane::Recipient::KernelEngine).then_some(0);
        let mut round = SocketRound { is_precopied: true, requeued_bytes, ..SocketRound::default() };
        loop {
            let batch = plane.copy_queues().map_err(|error| failed(error_chain(&error)))?;
            let begun = Instant::now();
            round.sent_bytes += batch.new_bytes;
            round.queued_bytes += batch.queued_bytes;
            round.requeued_bytes = round.requeued_bytes.map(|bytes| bytes + batch.new_bytes + batch.shifted_bytes);
            round.active_connections += batch.connections;
            for message in batch.messages() {
                let data = message.map_err(|error| failed(error.to_string()))?;
                self.peer.send_pages(extension::QUEUED_DATA, 0, &data).map_err(Done::Broken)?;
            }
            round.sending += begun.elapsed();
            if batch.is_last {
                return self.peer.flush().map(|()| round).map_err(Done::Broken);
            }
        }
    }
}
