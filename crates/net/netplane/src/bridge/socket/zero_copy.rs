//! Zero-copy delivery of received bulk data. The pages of a receive buffer are spliced into the socket pair, so that
//! the data is copied only once, out of the TUN device.
//!
//! Each packet is read into a *slot*, positioned so that its payload starts at a page boundary. A whole batch is read
//! before its first packet is handled, so that the program gets the data in quick succession and wakes once. A slot
//! whose payload is queued in a pair is *in flight* until the program has read it; then the slot is reused while it is
//! still in the CPU cache. The kernel's count of unread bytes gives a lower bound on what was read. If that count is
//! unavailable (our end is closed) or unreliable (see `Bridge::spliced`), the slot gets new pages instead.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::memory::zero_copy::{PAGE, Pages, SplicePipe};
use sys::net::tun;

/// Slots per net thread: enough for eight streams with full pairs. A slot uses memory only after its first use.
const SLOTS: usize = 128;
/// Packets read before the first of them is handled.
const BATCH: usize = 8;
/// Bytes of packets read per round before sockets are served: enough for batching, but small enough for low latency and
/// for the CPU cache.
const BYTES_PER_ROUND: usize = 512 << 10;
/// Minimum size that a packet counts against the round's budget. A round must be able to read more ACKs than it sends
/// packets, or they pile up.
const PACKET_WEIGHT: usize = 2 << 10;
/// One page for the headers, and 16 for the largest payload.
const SLOT_PAGES: usize = 1 + 16;
/// Capacity of the splice pipe in pages: enough for a payload at any alignment.
const PIPE_PAGES: usize = 32;
/// Smaller payloads are copied, which is faster than splicing them.
const PAYLOAD_MIN: usize = 16 << 10;
/// Initial guess of the header length: IPv4, TCP and the timestamp option.
const HEADERS_DEFAULT: usize = 20 + 20 + 12;
/// Payloads that follow longer headers than this are not page-aligned.
const HEADERS_MAX: usize = 40 + 60;

/// Limits the packets that a thread reads in one round.
#[derive(Debug, Default)]
pub(crate) struct RoundBudget(usize);

impl RoundBudget {
    pub(crate) fn is_spent(&self) -> bool {
        self.0 >= BYTES_PER_ROUND
    }
}

/// The slots that are neither in flight nor in the batch.
#[derive(Debug)]
struct FreeSlots {
    /// Free slots, the most recently used one last.
    free: Vec<usize>,
    /// Slots whose pages may still be referenced, and must be replaced before reuse.
    stale: Vec<usize>,
}

/// Only one thread uses the slots. The lock makes sockets `Send`, so that a target can build them before its net thread
/// runs.
#[derive(Clone, Debug)]
struct SharedSlots(Arc<Mutex<FreeSlots>>);

impl SharedSlots {
    fn lock(&self) -> MutexGuard<'_, FreeSlots> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A slot whose payload is queued in a pair.
#[derive(Debug)]
pub(crate) struct InFlightSlot {
    slot: usize,
    free_slots: SharedSlots,
    settled: bool,
    /// The stream offset in the pair at which the payload ends.
    pub(crate) end: u64,
}

impl InFlightSlot {
    /// Frees the slot, whose payload has been read.
    pub(crate) fn settle(mut self) {
        self.settled = true;
    }
}

impl Drop for InFlightSlot {
    fn drop(&mut self) {
        let mut free_slots = self.free_slots.lock();
        if self.settled { free_slots.free.push(self.slot) } else { free_slots.stale.push(self.slot) }
    }
}

/// The receive buffers of a net thread.
pub(crate) struct SlotPool {
    pages: Pages,
    sender: ZeroCopySender,
    batch: [BatchEntry; BATCH],
}

/// One packet of a batch.
#[derive(Clone, Copy)]
struct BatchEntry {
    slot: usize,
    /// Offset of the packet in its slot.
    start: usize,
    length: usize,
}

/// Splices the payload of the current packet into a socket pair.
pub(crate) struct ZeroCopySender {
    free_slots: SharedSlots,
    /// `None` disables zero-copy: the pipe couldn't be created, or pages couldn't be replaced.
    pipe: Option<SplicePipe>,
    /// The slot of the packet that is being handled.
    current: usize,
    /// Header length of the last bulk packet, used to page-align the next payload.
    headers: Cell<usize>,
    is_in_flight: Cell<bool>,
}

impl SlotPool {
    pub(crate) fn new() -> io::Result<SlotPool> {
        let free_slots = FreeSlots { free: (BATCH..SLOTS).rev().collect(), stale: Vec::new() };
        let free_slots = SharedSlots(Arc::new(Mutex::new(free_slots)));
        let pipe = SplicePipe::new(PIPE_PAGES).map_err(|error| {
            tracing::warn!(%error, "can't create the pipe for zero-copy receive; received data is copied instead");
        });
        let pipe = pipe.ok();
        let (headers, is_in_flight) = (Cell::new(HEADERS_DEFAULT), Cell::new(false));
        let sender = ZeroCopySender { free_slots, pipe, current: 0, headers, is_in_flight };
        let batch = std::array::from_fn(|slot| BatchEntry { slot, start: 0, length: 0 });
        Ok(SlotPool { pages: Pages::new(SLOTS * SLOT_PAGES)?, sender, batch })
    }

    /// Fills the batch with packets from `receive`, each with its virtio-net header. Returns their number, and whether
    /// there may be more.
    pub(crate) fn read_batch(
        &mut self,
        budget: &mut RoundBudget,
        mut receive: impl FnMut(&mut [u8]) -> io::Result<usize>,
    ) -> (usize, bool) {
        for (index, entry) in self.batch.iter_mut().enumerate() {
            entry.start = PAGE - tun::HEADER_LEN - self.sender.headers.get();
            match receive(&mut self.pages.bytes_mut(pages_of(entry.slot))[entry.start..]) {
                Ok(length) => {
                    entry.length = length;
                    budget.0 += length.max(PACKET_WEIGHT);
                }
                Err(error) => {
                    if error.kind() != io::ErrorKind::WouldBlock {
                        tracing::warn!(%error, "can't read the TUN device");
                    }
                    return (index, false);
                }
            }
        }
        (BATCH, true)
    }

    /// The packet at `index` in the batch, and the sender that can splice its payload.
    pub(crate) fn packet(&mut self, index: usize) -> (&[u8], &ZeroCopySender) {
        let BatchEntry { slot, start, length } = self.batch[index];
        self.sender.current = slot;
        (&self.pages.bytes(pages_of(slot))[start..][..length], &self.sender)
    }

    /// The packet at `index` in the batch, before it is handled.
    pub(crate) fn packet_mut(&mut self, index: usize) -> &mut [u8] {
        let BatchEntry { slot, start, length } = self.batch[index];
        &mut self.pages.bytes_mut(pages_of(slot))[start..][..length]
    }

    /// Finishes the packet at `index`. If its slot is now in flight, the batch entry gets another slot.
    pub(crate) fn advance(&mut self, index: usize) {
        if !self.sender.is_in_flight.replace(false) {
            return;
        }
        let mut free_slots = self.sender.free_slots.lock();
        if let Some(slot) = free_slots.free.pop() {
            self.batch[index].slot = slot;
            return;
        }
        let slot = free_slots.stale.pop().expect("zero-copy is used only if a spare slot exists");
        drop(free_slots);
        self.batch[index].slot = slot;
        if let Err(error) = self.pages.discard(pages_of(slot)).or_else(|_| self.replace_pages()) {
            tracing::error!(%error, "can't replace the pages of a receive buffer; received data is copied from now on");
            self.sender.pipe = None;
        }
    }

    /// Replaces the pages of all slots. The remaining packets of the batch are lost, which looks like ordinary packet
    /// loss.
    fn replace_pages(&mut self) -> io::Result<()> {
        self.pages = Pages::new(SLOTS * SLOT_PAGES)?;
        Ok(())
    }

    /// Whether no slot is free, so that the caller should reclaim slots that have been read.
    pub(crate) fn is_short(&self) -> bool {
        self.sender.free_slots.lock().free.is_empty()
    }
}

impl ZeroCopySender {
    /// Whether a payload is large enough for zero-copy to be faster.
    pub(crate) fn is_worthwhile(payload: &[u8]) -> bool {
        payload.len() >= PAYLOAD_MIN
    }

    /// Queues `payload`, the tail of the current packet of `length` bytes, in `end` without copying. Returns `None` if
    /// the caller must copy it instead.
    pub(crate) fn send(
        &self,
        end: BorrowedFd<'_>,
        payload: &[u8],
        length: usize,
    ) -> Option<io::Result<(usize, InFlightSlot)>> {
        let pipe = self
            .pipe
            .as_ref()
            .filter(|pipe| ZeroCopySender::is_worthwhile(payload) && !self.is_in_flight.get() && !pipe.is_poisoned())?;
        // Remember the header length, so that the next packet's payload starts at a page boundary.
        let headers = length.saturating_sub(payload.len());
        if headers <= HEADERS_MAX {
            self.headers.set(headers);
        }
        let free_slots = self.free_slots.lock();
        if free_slots.free.is_empty() && free_slots.stale.is_empty() {
            return None;
        }
        Some(pipe.send(end, payload).map(|count| {
            self.is_in_flight.set(true);
            (count, InFlightSlot { slot: self.current, free_slots: self.free_slots.clone(), settled: false, end: 0 })
        }))
    }
}

fn pages_of(slot: usize) -> Range<usize> {
    slot * SLOT_PAGES..(slot + 1) * SLOT_PAGES
}
