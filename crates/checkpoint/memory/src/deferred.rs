//! File mappings that are created in a stub only once the target's files are final.
//!
//! Until the last round of the file transfer, a file on the target may be missing or too short, and may still be
//! replaced or truncated. An earlier mapping would keep the old inode, and truncation would drop the process's private
//! pages. These addresses therefore stay unmapped, and their private pages are buffered here. This is invisible to the
//! source.
//!
//! Invariant: whether an address is deferred doesn't change while [`ProcessLayout::kept`] keeps its content.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use checkpoint_model::image::layout::{Area, ProcessLayout};
use checkpoint_model::ranges::{Span, SpanSet};

use crate::PAGE;
use crate::sink::MemoryChunk;

/// The deferred mappings of one process. A clone, for a forked child, shares the pages.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deferred {
    spans: SpanSet,
    pages: BTreeMap<u64, Arc<[u8]>>,
}

impl Deferred {
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Applies a layout change. `defers` selects which new mappings are deferred.
    pub fn advance(&mut self, before: &ProcessLayout, next: &ProcessLayout, defers: impl Fn(&Area) -> bool) {
        let wanted: SpanSet = next.areas.iter().filter(|area| defers(area)).map(Area::span).collect();
        if wanted.is_empty() && self.is_empty() {
            return;
        }
        let kept = before.kept(next);
        let staying = self.spans.intersection(&kept);
        if staying != self.spans {
            self.pages.retain(|address, _| staying.contains(*address));
        }
        self.spans = staying.union(&wanted.difference(&kept));
    }

    /// The part of a layout that is already mapped in the stub.
    pub fn mapped<'a>(&self, layout: &'a ProcessLayout) -> Cow<'a, ProcessLayout> {
        if self.is_empty() {
            return Cow::Borrowed(layout);
        }
        Cow::Owned(parts(layout, |span| SpanSet::from_iter([span]).difference(&self.spans.within(span))))
    }

    /// The part of a layout that is deferred.
    pub fn unmapped(&self, layout: &ProcessLayout) -> ProcessLayout {
        parts(layout, |span| self.spans.within(span))
    }

    /// Stores the pages that belong to deferred mappings, and returns the others. The chunks lie within the layout.
    pub fn store<'a>(&mut self, chunks: &[MemoryChunk<'a>]) -> Vec<MemoryChunk<'a>> {
        let mut others = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            let whole = Span { start: chunk.address, end: chunk.address + chunk.data.len() as u64 };
            let data =
                |span: &Span| &chunk.data[(span.start - whole.start) as usize..(span.end - whole.start) as usize];
            let deferred = self.spans.within(whole);
            for span in deferred.spans() {
                let addresses = (span.start..).step_by(PAGE as usize);
                self.pages.extend(addresses.zip(data(span).chunks(PAGE as usize).map(Arc::from)));
            }
            let rest = SpanSet::from_iter([whole]).difference(&deferred);
            others.extend(rest.spans().iter().map(|span| MemoryChunk {
                address: span.start,
                data: data(span),
                ..*chunk
            }));
        }
        others
    }

    /// The stored pages, ascending.
    pub fn chunks(&self, process: u32) -> Vec<MemoryChunk<'_>> {
        self.pages.iter().map(|(&address, data)| MemoryChunk { process, address, data }).collect()
    }
}

fn parts(layout: &ProcessLayout, select: impl Fn(Span) -> SpanSet) -> ProcessLayout {
    let mut areas = Vec::new();
    for area in &layout.areas {
        areas.extend(select(area.span()).spans().iter().map(|span| area.part(*span)));
    }
    ProcessLayout { areas, ..ProcessLayout::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use checkpoint_model::image::layout::{AreaFlags, Backing, Protection};

    fn layout(inode: u64, pages: u64) -> ProcessLayout {
        let area = Area {
            start: PAGE,
            end: PAGE + pages * PAGE,
            protection: Protection::READ,
            shared: false,
            backing: Backing::File { path: b"/file".to_vec(), offset: 0, device: (8, 0), inode, writable: false },
            flags: AreaFlags::default(),
            name: Vec::new(),
            key: 0,
        };
        ProcessLayout { areas: vec![area], ..ProcessLayout::default() }
    }

    #[test]
    fn only_new_addresses_are_deferred_and_their_pages_go_with_the_mapping() {
        let mut deferred = Deferred::default();
        let (short, long) = (layout(1, 1), layout(1, 3));
        deferred.advance(&ProcessLayout::default(), &short, |_| false);
        deferred.advance(&short, &long, |_| true);
        assert_eq!(deferred.mapped(&long).areas, short.areas);

        let data = vec![7; 3 * PAGE as usize];
        let rest = deferred.store(&[MemoryChunk { process: 2, address: PAGE, data: &data }]);
        assert_eq!(rest, [MemoryChunk { process: 2, address: PAGE, data: &data[..PAGE as usize] }]);
        deferred.advance(&long, &long, |_| false);
        assert_eq!(Vec::from_iter(deferred.chunks(2).iter().map(|chunk| chunk.address)), [2 * PAGE, 3 * PAGE]);

        let replaced = layout(2, 3);
        deferred.advance(&long, &replaced, |_| true);
        assert_eq!(deferred.chunks(2), []);
        assert_eq!(deferred.unmapped(&replaced).areas, replaced.areas);
    }
}
