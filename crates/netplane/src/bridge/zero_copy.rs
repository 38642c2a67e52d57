//! Receive buffers whose pages are lent to the program's end of a socket, so that the bulk of a stream is copied once,
//! out of the TUN device, and not a second time into the pair.
//!
//! A packet is read into a *slot*, so that its payload begins at a page boundary. A batch is read before its first
//! packet is handled: the data then reaches a program in quick succession, and wakes it once. A slot whose payload is
//! queued in a pair is on *loan* until the program has read it; then the slot, still in the processor's cache, serves
//! the next packet. The kernel reports how much a program hasn't read, and so how much it has read at least. When the
//! kernel can't be asked any more (our end is closed), or its number is too low (the program has spliced pages away,
//! see `Bridge::spliced`), the slot gets new pages instead.

use std::cell::{Cell, RefCell};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::rc::Rc;

use sys::memory::zero_copy::{PAGE, Pages, SplicePipe};
use sys::net::tun;

/// Slots of a job: as many as eight streams can have queued in their pairs. A slot takes up memory only once it is
/// used.
const SLOTS: usize = 128;
/// Packets read before the first of them is handled.
pub(crate) const BATCH: usize = 8;
/// Pages for the headers, and for the longest payload.
const SLOT_PAGES: usize = 1 + 16;
/// Pages that a payload can span, wherever it begins.
const PIPE_PAGES: usize = 32;
/// Payloads below this are copied, which is faster than lending their pages.
const PAYLOAD_MIN: usize = 16 << 10;
/// IPv4, TCP and time stamps.
const HEADERS_DEFAULT: usize = 20 + 20 + 12;
/// Behind longer headers, payloads are not aligned.
const HEADERS_MAX: usize = 40 + 60;

/// The slots that are neither on loan nor in the batch.
#[derive(Debug)]
struct FreeSlots {
    /// Free slots, the most recently used one last.
    free: Vec<usize>,
    /// Slots whose pages may still be read.
    stale: Vec<usize>,
}

/// A slot whose payload is queued in a pair.
#[derive(Debug)]
pub(crate) struct InFlightSlot {
    slot: usize,
    free_slots: Rc<RefCell<FreeSlots>>,
    settled: bool,
    /// Where the payload ends, counted in all bytes ever written into the pair.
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
        let mut free_slots = self.free_slots.borrow_mut();
        if self.settled { free_slots.free.push(self.slot) } else { free_slots.stale.push(self.slot) }
    }
}

/// The receive buffers of a job.
pub(crate) struct SlotPool {
    pages: Pages,
    sender: ZeroCopySender,
    batch: [BatchEntry; BATCH],
}

/// One packet of a batch.
#[derive(Clone, Copy)]
struct BatchEntry {
    slot: usize,
    /// Where in its slot the packet begins.
    start: usize,
    length: usize,
}

/// Lends the slot of the packet that is being handled.
pub(crate) struct ZeroCopySender {
    free_slots: Rc<RefCell<FreeSlots>>,
    /// `None` when the pipe couldn't be made, or pages couldn't be replaced: nothing is lent.
    pipe: Option<SplicePipe>,
    /// The slot of the packet that is being handled.
    current: usize,
    /// Length of the headers of packets with much payload.
    headers: Cell<usize>,
    is_in_flight: Cell<bool>,
}

impl SlotPool {
    pub(crate) fn new() -> io::Result<SlotPool> {
        let free_slots = FreeSlots { free: (BATCH..SLOTS).rev().collect(), stale: Vec::new() };
        let free_slots = Rc::new(RefCell::new(free_slots));
        let pipe = SplicePipe::new(PIPE_PAGES).map_err(|error| {
            tracing::warn!(%error, "can't create the pipe for zero-copy receive; received data is copied instead");
        });
        let pipe = pipe.ok();
        let (headers, is_in_flight) = (Cell::new(HEADERS_DEFAULT), Cell::new(false));
        let sender = ZeroCopySender { free_slots, pipe, current: 0, headers, is_in_flight };
        let batch = std::array::from_fn(|slot| BatchEntry { slot, start: 0, length: 0 });
        Ok(SlotPool { pages: Pages::new(SLOTS * SLOT_PAGES)?, sender, batch })
    }

    /// The buffer for the packet at this place of the batch, with its virtio-net header.
    pub(crate) fn buffer(&mut self, index: usize) -> &mut [u8] {
        let index = &mut self.batch[index];
        index.start = PAGE - tun::HEADER_LEN - self.sender.headers.get();
        &mut self.pages.bytes_mut(pages_of(index.slot))[index.start..]
    }

    /// Notes how many bytes were read into [`SlotPool::buffer`].
    pub(crate) fn set_length(&mut self, index: usize, length: usize) {
        self.batch[index].length = length;
    }

    /// The packet at this place, and the lender of its pages.
    pub(crate) fn packet(&mut self, index: usize) -> (&[u8], &ZeroCopySender) {
        let BatchEntry { slot, start, length } = self.batch[index];
        self.sender.current = slot;
        (&self.pages.bytes(pages_of(slot))[start..][..length], &self.sender)
    }

    /// The packet has been handled. If its slot was lent, the place gets another one.
    pub(crate) fn advance(&mut self, index: usize) {
        if !self.sender.is_in_flight.replace(false) {
            return;
        }
        let mut free_slots = self.sender.free_slots.borrow_mut();
        if let Some(slot) = free_slots.free.pop() {
            self.batch[index].slot = slot;
            return;
        }
        let slot = free_slots.stale.pop().expect("a slot is lent only when there is another one");
        drop(free_slots);
        self.batch[index].slot = slot;
        if let Err(error) = self.pages.discard(pages_of(slot)).or_else(|_| self.replace_pages()) {
            tracing::error!(%error, "can't replace the pages of a receive buffer; received data is copied from now on");
            self.sender.pipe = None;
        }
    }

    /// New pages for all slots, whether or not the old ones are still read. The rest of the batch is lost with the old
    /// pages, like packets lost on their way.
    fn replace_pages(&mut self) -> io::Result<()> {
        self.pages = Pages::new(SLOTS * SLOT_PAGES)?;
        Ok(())
    }

    /// Whether no slot is free, so that it pays to look for loans that have been read meanwhile.
    pub(crate) fn is_short(&self) -> bool {
        self.sender.free_slots.borrow().free.is_empty()
    }
}

impl ZeroCopySender {
    /// Whether a payload is large enough to be lent.
    pub(crate) fn is_worthwhile(payload: &[u8]) -> bool {
        payload.len() >= PAYLOAD_MIN
    }

    /// Queues `payload`, the tail of the present packet of `length` bytes, in `end` without a copy. `None` when it has
    /// to be copied.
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
        // The next packet's payload then begins at a page boundary.
        let headers = length.saturating_sub(payload.len());
        if headers <= HEADERS_MAX {
            self.headers.set(headers);
        }
        let free_slots = self.free_slots.borrow();
        if free_slots.free.is_empty() && free_slots.stale.is_empty() {
            return None;
        }
        Some(pipe.send(end, payload).map(|count| {
            self.is_in_flight.set(true);
            (
                count,
                InFlightSlot { slot: self.current, free_slots: Rc::clone(&self.free_slots), settled: false, end: 0 },
            )
        }))
    }
}

fn pages_of(slot: usize) -> Range<usize> {
    slot * SLOT_PAGES..(slot + 1) * SLOT_PAGES
}
