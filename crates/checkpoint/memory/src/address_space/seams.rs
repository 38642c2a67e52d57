//! Keeps each anonymous mapping of the source in one piece on the target, because mremap(2) fails across two.
//!
//! When a layout closes the gap between two areas that the target has filled separately, the kernel can't merge them. A
//! *seam* remains at the start of the upper one. If a mapping of the source extends across a seam, the target must unmap
//! the part above it and extend the part below. An additional layout with a *hole* makes it do so.

use checkpoint_model::image::layout::{Area, AreaFlags, ProcessLayout};
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{Category, Query};

use super::{AddressSpace, is_anonymous};

/// More than this isn't sent again if the target's copy is still valid. The program has then filled a gap with a
/// separate mmap(2), and can't rely on a single mapping.
const RESENT_MAX_BYTES: u64 = 64 << 20;

impl AddressSpace {
    /// Plans the holes for the current layout. `kept` are the addresses that the target would keep of its last one.
    /// Returns them without the holes.
    pub(super) fn avoid_seams(&mut self, kept: &SpanSet) -> SpanSet {
        self.note_seams(kept);
        let clean = Query {
            inverted: Category::WRITTEN,
            all_of: Category::WRITTEN | Category::PRESENT,
            require_tracked: true,
            ..Query::default()
        };
        let mut holes = SpanSet::new();
        for mapping in &self.mappings {
            let Some(&start) = self.seams.range(mapping.start + 1..mapping.end).next() else { continue };
            let above = Span { start, end: mapping.end };
            if self.sent.within(above).length() <= RESENT_MAX_BYTES
                || !matches!(self.pagemap.find(start, above.end, &clean), Ok(Some(_)))
            {
                holes.push(above);
            }
        }
        self.holes = self.holes.union(&holes);
        let kept = kept.difference(&holes);
        self.note_seams(&kept);
        kept
    }

    fn note_seams(&mut self, kept: &SpanSet) {
        self.seams.retain(|seam| kept.contains(*seam) && kept.contains(seam - 1));
        let is_plain = |area: &&Area| is_anonymous(area) && !area.flags.contains(AreaFlags::GROWS_DOWN);
        for area in self.layout.areas.iter().filter(is_plain) {
            // A new mapping merges with the lowest part, unless that was inherited by a fork.
            let merged = usize::from(!self.layout.begins_as_parent);
            let parts = kept.within(area.span());
            self.seams.extend(parts.spans().iter().skip(merged).map(|part| part.start).filter(|at| *at > area.start));
        }
    }

    /// Whether the next layout must be preceded by one with holes.
    pub fn has_holes(&self) -> bool {
        !self.holes.is_empty()
    }

    /// Cuts the planned holes out of this process's layout.
    pub fn cut_holes(&mut self, layout: &mut ProcessLayout) {
        let holes = std::mem::take(&mut self.holes);
        for area in std::mem::take(&mut layout.areas) {
            let rest = SpanSet::from_iter([area.span()]).difference(&holes);
            layout.areas.extend(rest.spans().iter().map(|span| area.part(*span)));
        }
    }
}
