//! Sends the job's memory to the target.

use std::io;
use std::time::{Duration, Instant};

use checkpoint::{MemoryChunk, MemorySink};
use checkpoint_memory::UnreadBatch;
use handoff::message::Message;

use super::Driver;
use super::progress::Progress;
use crate::migration::connection::Peer;
use crate::migration::connection::lanes::Outgoing;
use crate::migration::pack;

/// Sends memory to the peer.
pub(super) struct PeerSink<'a> {
    peer: &'a mut Peer,
    lanes: &'a mut Outgoing,
    /// `None` after the last round.
    progress: Option<&'a mut Progress>,
    /// The connection's error, stored because the errors of `checkpoint` don't distinguish it from a failure of the
    /// job.
    pub(super) broken: Option<io::Error>,
    /// The time spent sending pages.
    pub(super) sending: Duration,
}

impl Driver {
    pub(super) fn sink(&mut self, round: Option<u32>) -> PeerSink<'_> {
        PeerSink {
            peer: &mut self.peer,
            lanes: &mut self.precopy.lanes,
            progress: round.map(|_| &mut self.precopy.progress),
            broken: None,
            sending: Duration::ZERO,
        }
    }
}

impl PeerSink<'_> {
    fn send<T>(&mut self, send: impl FnOnce(&mut Outgoing, &mut Peer) -> io::Result<T>) -> io::Result<T> {
        let begun = Instant::now();
        let result = send(self.lanes, self.peer);
        self.sending += begun.elapsed();
        self.keep(result)
    }

    fn advance(&mut self, bytes: usize) {
        if let Some(progress) = &mut self.progress {
            progress.advance(bytes as u64, self.peer.sent_bytes());
        }
    }

    fn keep<T>(&mut self, result: io::Result<T>) -> io::Result<T> {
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
        self.send(|lanes, peer| lanes.send(chunks, peer))?;
        self.advance(chunks.iter().map(|chunk| chunk.data.len()).sum());
        Ok(())
    }

    fn delegate(&mut self, batch: UnreadBatch) -> io::Result<Option<UnreadBatch>> {
        let bytes = batch.bytes();
        let returned = self.send(|lanes, peer| lanes.delegate(batch, peer))?;
        if returned.is_none() {
            self.advance(bytes);
        }
        Ok(returned)
    }

    fn await_reads(&mut self) -> io::Result<()> {
        self.send(|lanes, peer| lanes.await_reads(peer))
    }
}
