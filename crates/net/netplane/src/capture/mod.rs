//! Packet capture between the stack and the TUN device, for `migd pcap`.
//!
//! The net thread encodes each packet as a pcapng block ([`pcapng`]) and sends the blocks of each round as one batch.
//! It never blocks: if the reader is too slow, packets are dropped and counted in the next block.
//!
//! A capture migrates with the job. Its reader reconnects to the target and claims the capture by its number. Until
//! then packets are buffered, and they migrate too if the job moves again. Packets already delivered to a reader are
//! never in an image. The file therefore has no gaps or duplicates, and has one section per node, in order.

pub(crate) mod pcapng;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use pcapng::Direction;

/// Maximum bytes of a capture that are buffered for its reader.
const BACKLOG: usize = 32 << 20;
/// Maximum bytes of buffered packets in an image, for all captures together. Sending them adds to the downtime.
const IMAGE_BYTES_MAX: usize = 8 << 20;
/// A new reader gets the buffered packets in chunks of about this size.
const PIECE: usize = 1 << 20;
/// Maximum number of concurrent captures per job.
pub const CAPTURES_MAX: usize = 8;
/// How long a capture waits for its reader after a migration.
const READER_TIMEOUT: Duration = Duration::from_secs(60);

/// The saved state of a packet capture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaptureImage {
    number: u64,
    snap_length: u32,
    /// Complete pcapng blocks not yet delivered to the reader, including sections from earlier nodes.
    #[serde(with = "serde_bytes")]
    kept: Vec<u8>,
    /// Number of packets dropped after the last block in `kept`.
    dropped: u64,
}

/// The node and device on which packets are captured. They are named in the pcapng section header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureSite {
    /// The node's name.
    pub node: String,
    /// The job's TUN device on that node.
    pub device: String,
}

/// All packet captures of a job.
#[derive(Debug)]
pub(crate) struct Captures {
    site: CaptureSite,
    captures: Vec<Capture>,
}

#[derive(Debug)]
struct Capture {
    number: u64,
    snap_length: u32,
    /// Blocks of this round.
    batch: Vec<u8>,
    /// Packets dropped since the last block.
    dropped: u64,
    sink: Sink,
}

/// The destination of captured blocks.
#[derive(Debug)]
enum Sink {
    /// To the reader; `waiting` counts the bytes that it hasn't received yet.
    Reader { waiting: Arc<AtomicUsize>, sender: UnboundedSender<Vec<u8>> },
    /// Buffered until a reader claims the capture, or until the deadline `until`.
    Buffered { blocks: Vec<u8>, until: Instant },
}

/// The reader's end of a capture. It yields complete pcapng blocks.
#[derive(Debug)]
pub struct PacketStream {
    waiting: Arc<AtomicUsize>,
    receiver: UnboundedReceiver<Vec<u8>>,
}

impl PacketStream {
    /// The next blocks, or `None` once the job has exited or migrated. Cancel-safe.
    pub async fn next(&mut self) -> Option<Vec<u8>> {
        let blocks = self.receiver.recv().await?;
        self.waiting.fetch_sub(blocks.len(), Ordering::Relaxed);
        Some(blocks)
    }
}

impl Sink {
    fn reader() -> (Sink, PacketStream) {
        let (sender, receiver) = unbounded_channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        (Sink::Reader { waiting: Arc::clone(&waiting), sender }, PacketStream { waiting, receiver })
    }

    fn backlog(&self) -> usize {
        match self {
            Sink::Reader { waiting, .. } => waiting.load(Ordering::Relaxed),
            Sink::Buffered { blocks, .. } => blocks.len(),
        }
    }

    /// Delivers or buffers `batch`. Returns `false` if the reader has disconnected or didn't connect in time.
    fn put(&mut self, batch: &mut Vec<u8>) -> bool {
        match self {
            Sink::Reader { sender, .. } if batch.is_empty() => !sender.is_closed(),
            Sink::Reader { waiting, sender } => {
                let batch = std::mem::take(batch);
                waiting.fetch_add(batch.len(), Ordering::Relaxed);
                sender.send(batch).is_ok()
            }
            Sink::Buffered { blocks, until } => {
                blocks.append(batch);
                Instant::now() <= *until
            }
        }
    }
}

impl Capture {
    /// Delivers the current batch. Returns `false` if the capture is over.
    fn flush(&mut self) -> bool {
        self.sink.put(&mut self.batch)
    }

    /// The capture's image, with at most `room` bytes of packets.
    fn freeze(&self, room: usize) -> CaptureImage {
        let Capture { number, snap_length, batch, dropped, sink } = self;
        let (kept, cut) = match sink {
            // A connected reader receives all blocks from this node.
            Sink::Reader { .. } => (Vec::new(), 0),
            Sink::Buffered { blocks, .. } => {
                debug_assert!(batch.is_empty(), "flushed before");
                cut(blocks, room)
            }
        };
        CaptureImage { number: *number, snap_length: *snap_length, kept, dropped: *dropped + cut }
    }
}

/// Returns the leading blocks that fit in `room` bytes, and the number of packets cut off.
fn cut(blocks: &[u8], room: usize) -> (Vec<u8>, u64) {
    let (mut end, mut lost) = (0, 0);
    let mut full = false;
    for (kind, block) in pcapng::whole(blocks) {
        full |= end + block.len() > room;
        if !full {
            end += block.len();
        } else if kind == pcapng::ENHANCED_PACKET {
            lost += 1;
        }
    }
    (blocks[..end].to_vec(), lost)
}

impl Captures {
    pub(crate) fn new(site: CaptureSite) -> Captures {
        Captures { site, captures: Vec::new() }
    }

    /// Restores the captures that migrated with the job. Their readers connect later.
    pub(crate) fn thaw(&mut self, images: Vec<CaptureImage>) {
        let until = Instant::now() + READER_TIMEOUT;
        let CaptureSite { node, device } = &self.site;
        let captures = images.into_iter().take(CAPTURES_MAX).map(|image| {
            let CaptureImage { number, snap_length, kept, dropped } = image;
            // These bytes come from another node: anything but whole blocks would corrupt the file.
            let (mut blocks, cut) = cut(&kept, BACKLOG);
            pcapng::section(&mut blocks, node, device, snap_length);
            let sink = Sink::Buffered { blocks, until };
            Capture { number, snap_length, batch: Vec::new(), dropped: dropped.saturating_add(cut), sink }
        });
        self.captures.extend(captures);
    }

    /// Returns the images of all captures. Flushes them first, so that local readers miss nothing if the migration
    /// commits.
    pub(crate) fn freeze(&mut self) -> Vec<CaptureImage> {
        self.flush();
        let readerless = self.captures.iter().filter(|capture| matches!(capture.sink, Sink::Buffered { .. }));
        let room = IMAGE_BYTES_MAX / readerless.count().max(1);
        self.captures.iter().map(|capture| capture.freeze(room)).collect()
    }

    /// Starts a capture, or attaches a reader to one that migrated here. Returns `None` if there are too many captures.
    pub(crate) fn claim(&mut self, number: u64, snap_length: u32) -> Option<PacketStream> {
        let (mut sink, stream) = Sink::reader();
        // `stream` is alive until this function returns, so `put` can't fail.
        let known = self.captures.iter_mut().find(|capture| capture.number == number);
        if let Some(capture) = known
            && let Sink::Buffered { blocks, .. } = &capture.sink
        {
            let mut piece = Vec::new();
            for (_, block) in pcapng::whole(blocks) {
                piece.extend_from_slice(block);
                if piece.len() >= PIECE {
                    sink.put(&mut piece);
                }
            }
            sink.put(&mut piece);
            capture.sink = sink;
            return Some(stream);
        }
        self.captures.retain(|capture| capture.number != number);
        // Flushing removes captures whose readers have disconnected.
        self.flush();
        if self.captures.len() >= CAPTURES_MAX {
            return None;
        }
        let mut section = Vec::new();
        pcapng::section(&mut section, &self.site.node, &self.site.device, snap_length);
        sink.put(&mut section);
        self.captures.push(Capture { number, snap_length, batch: Vec::new(), dropped: 0, sink });
        Some(stream)
    }

    /// Stops all captures. Readers receive the remaining blocks and then the end of the stream.
    pub(crate) fn end(&mut self) {
        self.captures.clear();
    }

    pub(crate) fn is_on(&self) -> bool {
        !self.captures.is_empty()
    }

    /// Captures a packet that is given as several slices.
    pub(crate) fn packet(&mut self, direction: Direction, parts: &[&[u8]]) {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        for capture in &mut self.captures {
            if capture.sink.backlog() + capture.batch.len() > BACKLOG {
                capture.dropped = capture.dropped.saturating_add(1);
                continue;
            }
            let dropped = std::mem::take(&mut capture.dropped);
            pcapng::packet(&mut capture.batch, capture.snap_length, time, direction, dropped, parts);
        }
    }

    /// Delivers the packets captured in this round.
    pub(crate) fn flush(&mut self) {
        self.captures.retain_mut(Capture::flush);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn captures(node: &str) -> Captures {
        Captures::new(CaptureSite { node: node.to_owned(), device: "mig1".to_owned() })
    }

    /// Simulates a migration to the node `to`.
    fn moved(from: &mut Captures, to: &str) -> Captures {
        let mut after = captures(to);
        let image = codec::to_vec(&from.freeze()).unwrap();
        after.thaw(codec::from_slice(&image).unwrap());
        after
    }

    fn note(captures: &mut Captures, packet: &[u8]) {
        captures.packet(Direction::In, &[packet]);
        captures.flush();
    }

    fn drain(stream: &mut PacketStream) -> Vec<u8> {
        let mut all = Vec::new();
        while let Ok(blocks) = stream.receiver.try_recv() {
            stream.waiting.fetch_sub(blocks.len(), Ordering::Relaxed);
            all.extend(blocks);
        }
        all
    }

    /// Describes the sections and packets that a reader has received, with the drop count before each packet.
    fn contents(stream: &mut PacketStream) -> Vec<String> {
        let bytes = drain(stream);
        assert_eq!(pcapng::whole(&bytes).map(|(_, block)| block.len()).sum::<usize>(), bytes.len(), "whole blocks");
        pcapng::whole(&bytes).filter_map(|(_, block)| pcapng::tests::describe(block)).collect()
    }

    #[test]
    fn a_reader_gets_the_section_of_the_node_first() {
        let mut captures = captures("a");
        let mut stream = captures.claim(1, 96).unwrap();
        note(&mut captures, b"one");
        assert_eq!(contents(&mut stream), ["on node a", "one"]);
    }

    #[test]
    fn a_slow_reader_loses_packets_and_learns_how_many() {
        let mut captures = captures("a");
        let mut stream = captures.claim(1, u32::MAX).unwrap();
        let packet = vec![7; 1 << 20];
        for _ in 0..40 {
            note(&mut captures, &packet);
        }
        let kept = contents(&mut stream).len() - 1;
        assert!((31..40).contains(&kept), "{kept}");
        note(&mut captures, b"next");
        assert_eq!(contents(&mut stream), [format!("next, {} dropped before", 40 - kept)]);
    }

    #[test]
    fn a_capture_waits_for_its_reader_after_a_migration() {
        let mut before = captures("a");
        let mut stream = before.claim(9, 100).unwrap();
        note(&mut before, b"zero");
        let mut after = moved(&mut before, "b");
        note(&mut after, b"first");
        assert_eq!(contents(&mut stream), ["on node a", "zero"]);
        let mut stream = after.claim(9, 100).unwrap();
        note(&mut after, b"second");
        assert_eq!(contents(&mut stream), ["on node b", "first", "second"]);
        drop(stream);
        after.flush();
        assert!(!after.is_on(), "without a reader it ends");
    }

    #[test]
    fn buffered_packets_migrate_with_the_job() {
        let mut a = captures("a");
        let _stream = a.claim(9, 100).unwrap();
        let mut b = moved(&mut a, "b");
        note(&mut b, b"first");
        b.packet(Direction::In, &[b"second"]);
        // An aborted migration.
        let _ = moved(&mut b, "elsewhere");
        note(&mut b, b"third");
        let mut c = moved(&mut b, "c");
        let mut d = moved(&mut c, "d");
        note(&mut d, b"fourth");
        let expected = ["on node b", "first", "second", "third", "on node c", "on node d", "fourth"];
        assert_eq!(contents(&mut d.claim(9, 100).unwrap()), expected);
    }

    #[test]
    fn migrated_packets_are_bounded_and_drops_are_counted() {
        let mut a = captures("a");
        let streams = [a.claim(1, u32::MAX).unwrap(), a.claim(2, u32::MAX).unwrap()];
        let mut b = moved(&mut a, "b");
        for _ in 0..10 {
            note(&mut b, &vec![7; 1 << 20]);
        }
        let image = codec::to_vec(&b.freeze()).unwrap();
        assert!(image.len() < IMAGE_BYTES_MAX + 1000, "{}", image.len());
        let mut c = moved(&mut b, "c");
        note(&mut c, b"next");
        for number in [1, 2] {
            let contents = contents(&mut c.claim(number, u32::MAX).unwrap());
            let [first, .., section, last] = &contents[..] else { panic!("{contents:?}") };
            assert_eq!([first, section], ["on node b", "on node c"]);
            assert_eq!(*last, format!("next, {} dropped before", 10 - (contents.len() - 3)));
            assert!(contents.len() > 5, "{}", contents.len());
        }
        drop(streams);
    }

    #[test]
    fn a_refused_capture_does_not_affect_the_others() {
        let mut captures = captures("a");
        let mut streams: Vec<_> = (0..8).map(|number| captures.claim(number, 100).unwrap()).collect();
        assert!(captures.claim(8, 100).is_none());
        note(&mut captures, b"one");
        assert!(streams.iter_mut().all(|stream| contents(stream) == ["on node a", "one"]));
        streams.pop();
        assert!(captures.claim(8, 100).is_some(), "one that ended makes room");
    }

    #[test]
    fn damaged_images_thaw() {
        let mut after = captures("b");
        let kept = [&[][..], &[0; 3], &[255; 300], &[0; 300]].into_iter().zip(1..);
        let damaged =
            kept.map(|(kept, number)| CaptureImage { number, snap_length: 5, kept: kept.to_vec(), dropped: 0 });
        after.thaw(damaged.collect());
        note(&mut after, b"packet");
        for number in 1..=4 {
            assert_eq!(contents(&mut after.claim(number, 5).unwrap()), ["on node b", "packe"]);
        }
    }
}
