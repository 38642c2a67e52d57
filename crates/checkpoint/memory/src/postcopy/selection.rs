//! Decides which pages may stay on the source.

use checkpoint_model::image::layout::{Area, AreaFlags, Backing, ProcessLayout};
use checkpoint_model::ranges::{Span, SpanSet};
use sys::libc;
use sys::ptrace::{Register, Registers};

use super::PAGE;

/// The number of spans above which the gaps between dirty pages are given up too. Each span costs time in the pause.
const SPANS_MAX: usize = 2048;

/// The areas whose pages can be supplied through a userfaultfd. mlock(2) would fill the gaps with zeros, a seal forbids
/// freeing stale pages, and the pages of `MADV_DONTFORK` and `MADV_WIPEONFORK` must not reach a child.
pub fn areas(layout: &ProcessLayout) -> impl Iterator<Item = Span> {
    let excluded = AreaFlags::LOCKED | AreaFlags::SEALED | AreaFlags::DONT_FORK | AreaFlags::WIPE_ON_FORK;
    let is_plain = move |area: &&Area| {
        area.has_own_pages() && area.backing == Backing::Anonymous && !area.flags.intersects(excluded)
    };
    layout.areas.iter().filter(is_plain).map(Area::span)
}

/// The pages to give up before the pause: the dirty ones, and the narrowest gaps between them if they are scattered.
pub fn stale(layout: &ProcessLayout, dirty: &SpanSet) -> SpanSet {
    let by_area: Vec<SpanSet> = areas(layout).map(|area| dirty.within(area)).collect();
    let pairs = by_area.iter().flat_map(|pages| pages.spans().windows(2));
    let mut gaps: Vec<Span> = pairs.map(|pair| Span { start: pair[0].end, end: pair[1].start }).collect();
    gaps.sort_unstable_by_key(|gap| gap.length());
    gaps.truncate(gaps.len().saturating_sub(SPANS_MAX));
    by_area.iter().flat_map(SpanSet::spans).copied().chain(gaps).collect()
}

/// The pages that a frozen thread needs on the target before it resumes.
///
/// The restore writes below its stack pointer, and the dump changes its rseq area on the source. The kernel doesn't wait
/// for a missing page when it restarts a priority-inheritance futex call, or clears the TID of an exiting thread.
pub fn needed_at_once(registers: &Registers, rseq: Option<u64>) -> impl Iterator<Item = Span> {
    /// Bytes on either side of an address.
    const MARGIN: u64 = 1024;
    let arguments = registers.call_arguments();
    let futexes = (registers.call() == Some(libc::SYS_futex)).then_some([arguments[0], arguments[4]]);
    let own = [registers.get(Register::Rsp), registers.get(Register::FsBase)];
    own.into_iter().chain(rseq).chain(futexes.into_iter().flatten()).map(|address| Span {
        start: address.saturating_sub(MARGIN) / PAGE * PAGE,
        end: address.saturating_add(MARGIN + PAGE) / PAGE * PAGE,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use checkpoint_model::image::layout::Protection;

    #[test]
    fn scattered_pages_are_joined_within_areas_that_allow_it() {
        let area = |start: u64, flags| Area {
            start: start << 30,
            end: (start + 1) << 30,
            protection: Protection::READ | Protection::WRITE,
            shared: false,
            backing: Backing::Anonymous,
            flags,
            name: Vec::new(),
            key: 0,
        };
        let areas = vec![area(0, AreaFlags::empty()), area(1, AreaFlags::LOCKED)];
        let layout = ProcessLayout { areas, ..ProcessLayout::default() };
        let dirty: SpanSet = (0..2 << 30).step_by(1 << 16).map(|start| Span { start, end: start + PAGE }).collect();
        let stale = stale(&layout, &dirty);
        assert_eq!(stale.spans().len(), SPANS_MAX + 1);
        assert_eq!(dirty.difference(&stale), dirty.within(layout.areas[1].span()));
    }
}
