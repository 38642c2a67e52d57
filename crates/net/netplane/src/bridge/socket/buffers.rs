//! Sizes the two buffers of a socket pair by their rates, and charges them to the job's memory budget.
//!
//! A fast connection needs a large buffer, so that the program and the net thread rarely wait for each other. For a slow
//! client it would only hold data for longer. Shrinking a buffer drops nothing: its writer waits until there is room.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use netstack::{Charge, Instant, MemoryBudget, TcpOptions};
use sys::socket::unix;

/// The period over which a rate is measured.
const PERIOD: Duration = Duration::from_secs(1);
/// The bytes per period for which a buffer gets the default size, and the large one.
const MODERATE_BYTES: usize = 256 << 10;
const FAST_BYTES: usize = 1 << 20;
/// The unread data of a slow pair is measured whenever this much has been written.
const MEASURE_BYTES: u64 = 64 << 10;
/// See [`Size::Minimal`].
pub(in crate::bridge) const MINIMAL_BYTES: usize = 8 << 10;

/// The size of a buffer. It includes the kernel's overhead, and memory is used only while data is queued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::bridge) enum Size {
    /// After a thaw, until the full stack takes data again. It keeps the program from adding more at each migration.
    Minimal,
    Small,
    /// That of a new pair, with the usual `net.core.wmem_default`.
    #[default]
    Default,
    Large,
}

impl Size {
    pub(in crate::bridge) const fn bytes(self) -> usize {
        match self {
            Size::Minimal => MINIMAL_BYTES,
            Size::Small => 32 << 10,
            Size::Default => 208 << 10,
            Size::Large => 512 << 10,
        }
    }

    /// Sizes the buffer of the data that `writer` sends, which wakes its waiters if it has room. `chosen` is the program's
    /// `SO_SNDBUF` or `SO_RCVBUF`.
    pub(in crate::bridge) fn apply(self, writer: BorrowedFd<'_>, chosen: Option<usize>) {
        let size = if chosen.is_some() && self == Size::Default { Size::Large } else { self };
        // The kernel doubles the value. The pair works with any size.
        drop(unix::set_send_buffer(writer, chosen.unwrap_or(usize::MAX).min(size.bytes() / 2)));
    }
}

/// `TCP_NOTSENT_LOWAT` as a chosen size of the program's end, which is then writable with at most half as much data.
pub(in crate::bridge) fn unsent_max(options: &TcpOptions) -> Option<usize> {
    (!matches!(options.notsent_lowat, 0 | u32::MAX)).then_some(MINIMAL_BYTES.max(options.notsent_lowat as usize))
}

/// One direction of a pair.
#[derive(Debug, Default)]
pub(in crate::bridge) struct Buffer {
    pub size: Size,
    wanted: Size,
    /// The `TCP_NOTSENT_LOWAT` for which it was sized.
    pub notsent_lowat: u32,
    period_start: Instant,
    /// The bytes of this period and of the previous one.
    passed: [usize; 2],
    /// Since when its reader has left data in it.
    behind_since: Option<Instant>,
    charge: Charge,
}

impl Buffer {
    pub fn new(size: Size) -> Buffer {
        Buffer { size, wanted: size, ..Buffer::default() }
    }

    pub fn needs_resize(&self) -> bool {
        self.wanted != self.size
    }

    /// Counts bytes that have passed the buffer, and returns the recent bytes per period.
    fn count(&mut self, now: Instant, bytes: usize) -> usize {
        let elapsed = now.since(self.period_start);
        if elapsed >= PERIOD {
            (self.period_start, self.passed) = (now, [0, if elapsed < 2 * PERIOD { self.passed[0] } else { 0 }]);
        }
        self.passed[0] += bytes;
        self.passed[0].max(self.passed[1])
    }

    /// Chooses the size of a buffer that may be holding up its writer.
    fn tune(&mut self, now: Instant, rate: usize, budget: &MemoryBudget, is_looped: impl FnOnce() -> bool) {
        let is_lagging = self.behind_since.is_some_and(|since| now.since(since) >= PERIOD);
        self.wanted = match rate {
            _ if budget.is_exhausted() => Size::Small,
            FAST_BYTES.. => Size::Large,
            // A program may write to itself before it reads.
            _ if is_looped() => Size::Large,
            MODERATE_BYTES.. => self.size.max(Size::Default),
            0 if self.size == Size::Minimal => Size::Minimal,
            _ if is_lagging => Size::Small,
            _ => self.size.max(Size::Small),
        };
    }

    /// Records that the stack has taken `bytes` of the program's data, and whether it has left some.
    pub fn note_pulled(
        &mut self,
        now: Instant,
        bytes: usize,
        is_behind: bool,
        budget: &MemoryBudget,
        is_looped: impl FnOnce() -> bool,
    ) {
        let rate = self.count(now, bytes);
        if is_behind || bytes >= self.size.bytes() / 4 || self.size < Size::Default {
            self.tune(now, rate, budget, is_looped);
        }
        if is_behind != self.behind_since.is_some() {
            self.behind_since = is_behind.then_some(now);
            self.charge.set(budget, if is_behind { self.size.bytes() } else { 0 });
        }
    }

    /// Adopts the size that [`Buffer::note_pulled`] has chosen, which the caller must apply.
    pub fn resize(&mut self) -> Size {
        self.size = self.wanted;
        self.size
    }

    /// Measures the program's data that waits at our end.
    pub fn measure_unsent(&mut self, ours: BorrowedFd<'_>, budget: &MemoryBudget) {
        if self.behind_since.is_some() {
            self.charge.set(budget, sys::fd::bytes_waiting(ours).unwrap_or(0));
        }
    }

    /// Adopts a larger size for the program's unread data if its rate calls for that. The caller must apply it.
    pub fn grow(&mut self, now: Instant, budget: &MemoryBudget, is_looped: impl FnOnce() -> bool) -> Option<Size> {
        let rate = self.count(now, 0).max(MODERATE_BYTES);
        self.tune(now, rate, budget, is_looped);
        (self.wanted > self.size).then(|| self.resize())
    }

    /// Records that this part of the stream was written to our end.
    pub fn note_pushed(&mut self, now: Instant, ours: BorrowedFd<'_>, offsets: Range<u64>, budget: &MemoryBudget) {
        let is_fast = self.count(now, (offsets.end - offsets.start) as usize) >= FAST_BYTES;
        let step = if is_fast { Size::Large.bytes() as u64 } else { MEASURE_BYTES };
        if offsets.start / step != offsets.end / step {
            self.measure_unread(ours, budget);
        }
    }

    /// Measures the data that waits for the program, and shrinks its buffer if memory is short.
    pub fn measure_unread(&mut self, ours: BorrowedFd<'_>, budget: &MemoryBudget) {
        let unread = sys::socket::send_memory(ours).unwrap_or(0);
        self.charge.set(budget, unread);
        if budget.is_exhausted() && self.size > Size::Small && unread > Size::Small.bytes() {
            self.size = Size::Small;
            self.size.apply(ours, None);
        }
    }

    /// Its memory, as last measured.
    pub fn memory(&self) -> usize {
        self.charge.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_follows_the_rate_of_its_client() {
        let (budget, mut buffer, mut now) = (MemoryBudget::default(), Buffer::new(Size::Minimal), Instant::ZERO);
        let mut size_at = |bytes_per_second: usize| {
            for _ in 0..30 {
                now += PERIOD / 10;
                buffer.note_pulled(now, bytes_per_second / 10, true, &budget, || false);
                buffer.size = buffer.wanted;
            }
            buffer.size
        };
        let sizes = [0, 10_000, 500_000, 5_000_000, 10_000].map(&mut size_at);
        assert_eq!(sizes, [Size::Minimal, Size::Small, Size::Default, Size::Large, Size::Small]);
        budget.set_limit(1);
        assert_eq!(size_at(5_000_000), Size::Small);
        drop(buffer);
        assert_eq!(budget.used(), 0);
    }
}
