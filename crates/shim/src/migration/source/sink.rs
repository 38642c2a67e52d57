//! Sends the job's memory to the target and reports progress.

use std::io;
use std::time::{Duration, Instant};

use checkpoint::{MemoryChunk, MemorySink};
use handoff::message::Message;
use tokio::sync::mpsc::UnboundedSender;

use super::Driver;
use crate::migration::connection::Peer;
use crate::migration::pack;
use api::MigrationEvent;

/// How often progress is reported within a round.
const PROGRESS: Duration = Duration::from_millis(100);

/// Sends memory to the peer.
pub(super) struct PeerSink<'a> {
    peer: &'a mut Peer,
    /// The connection's error, stored because the errors of `checkpoint` don't distinguish it from a failure of the
    /// job.
    pub(super) broken: Option<io::Error>,
    progress: &'a UnboundedSender<MigrationEvent>,
    phase: &'static str,
    round: Option<u32>,
    total: u64,
    reported: Instant,
}

impl Driver {
    pub(super) fn sink(&mut self, round: Option<u32>) -> PeerSink<'_> {
        PeerSink {
            peer: &mut self.peer,
            broken: None,
            progress: &self.progress,
            phase: self.stats.phase(),
            round,
            total: self.memory_bytes,
            reported: Instant::now(),
        }
    }
}

impl PeerSink<'_> {
    fn keep(&mut self, result: io::Result<()>) -> io::Result<()> {
        result.map_err(|error| {
            let kind = error.kind();
            self.broken = Some(error);
            io::Error::new(kind, "the connection to the target broke")
        })
    }
}

impl MemorySink for PeerSink<'_> {
    fn layout(&mut self, layout: checkpoint::Layout) -> io::Result<()> {
        let data = pack(&layout)?;
        let result = self.peer.send(&Message::Layout(&data));
        self.keep(result)
    }

    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        self.batch(&[chunk])
    }

    fn batch(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        if self.round.is_some() && self.reported.elapsed() >= PROGRESS {
            self.reported = Instant::now();
            let event = MigrationEvent::progress(self.phase, self.round, self.peer.sent_bytes(), Some(self.total));
            // The client may have disconnected.
            let _ = self.progress.send(event);
        }
        let result = self.peer.send_memory(chunks);
        self.keep(result)
    }
}
