//! Keeps each anonymous mapping of the source in one piece on the target, because mremap(2) fails across two.
//!
//! # The problem
//!
//! The target follows each new layout with as little work as possible: it keeps the addresses that stay mapped, with
//! their pages, and maps only the rest. The kernel merges two neighboring mappings only if they don't each have their
//! own `anon_vma`, the reverse map that a mapping gets with its first page. So two mappings that the target has filled
//! separately stay two, even when the gap between them closes. A *seam* remains at the start of the upper one.
//!
//! For example, a program has the buffers A and B during the first round. It then unmaps both, and maps one buffer C in
//! their place:
//!
//! ```text
//! source, round 1   [   A   ]     [   B   ]
//! source, round 2   [          C          ]
//! target, round 2   [   A   + gap |   B   ]    all bytes are right, but `|` is a seam
//! ```
//!
//! Nothing fails during the migration. Later the program grows C with mremap(2), and gets an EFAULT that is impossible
//! on the source.
//!
//! # The rule
//!
//! The source predicts the target's seams from the layouts that it has sent. If one of its mappings extends across a
//! seam, the part above the seam becomes a *hole*: an additional layout omits it, so the target unmaps it, and the real
//! layout that follows extends the part below.
//!
//! ```text
//! with the hole     [   A   + gap ]
//! the real layout   [          C          ]
//! ```
//!
//! The pages in a hole must be sent again. In the example that costs nothing, because C is new and has no page of which
//! the target's copy is valid. If it has such pages, the program has instead filled the gap with a separate mmap(2),
//! and can't rely on a single mapping. The seam is then removed only if that resends at most [`RESENT_MAX_BYTES`].
//!
//! A seam can also lie between the parts of a [split mapping](crate::splits), which the program may join after the
//! migration. It is always removed if the source's parts share an `anon_vma`. Otherwise they may be unrelated neighbors,
//! so the limits for those holes are lower.

use std::collections::BTreeSet;

use checkpoint_model::image::layout::{Area, AreaFlags, ProcessLayout, Protection};
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{Category, Pagemap, Query};

use super::{AddressSpace, is_anonymous};
use crate::splits::are_parts;

/// More than this isn't sent again if the target's copy is still valid. The program has then filled a gap with a
/// separate mmap(2), and can't rely on a single mapping.
const RESENT_MAX_BYTES: u64 = 64 << 20;
/// The same for a seam between the parts of a split mapping, and the most parts that the target creates again.
const RESENT_PARTS_MAX_BYTES: u64 = 8 << 20;
const RESENT_MAX_PARTS: usize = 64;

impl AddressSpace {
    /// Plans the holes for the current layout. `kept` are the addresses that the target would keep of its last one.
    /// Returns them without the holes.
    pub(super) fn avoid_seams(&mut self, kept: &SpanSet) -> SpanSet {
        self.note_seams(kept);
        let mut holes = SpanSet::new();
        for mapping in &self.mappings {
            let Some(&start) = self.seams.range(mapping.start + 1..mapping.end).next() else { continue };
            let above = Span { start, end: mapping.end };
            if self.sent.within(above).length() <= RESENT_MAX_BYTES || !has_clean_page(&mut self.pagemap, above) {
                holes.push(above);
            }
        }
        self.plan_holes(&holes, kept)
    }

    /// Does the same for the seams between the parts of a split mapping. All parts above the seam become one hole.
    ///
    /// Unrelated neighbors look like such parts too, so a hole must be cheap.
    pub(super) fn avoid_seams_between_parts(&mut self, kept: &SpanSet) -> SpanSet {
        let is_soft_dirty = self.uses_soft_dirty();
        let mut holes = SpanSet::new();
        for parts in self.mappings.chunk_by(may_be_split) {
            let Some(seam) = (1..parts.len()).find(|index| self.seams.contains(&parts[*index].start)) else { continue };
            let parts = &parts[seam..];
            let above = Span { start: parts[0].start, end: parts[parts.len() - 1].end };
            if parts.len() <= RESENT_MAX_PARTS
                && (self.sent.within(above).length() <= RESENT_PARTS_MAX_BYTES
                    || !(is_soft_dirty || parts.iter().any(|part| has_clean_page(&mut self.pagemap, part.span()))))
            {
                holes.push(above);
            }
        }
        self.plan_holes(&holes, kept)
    }

    /// Does the same without limits for the mappings that are known to be split at these addresses.
    pub(super) fn avoid_seams_at_splits(&mut self, kept: &SpanSet, splits: &BTreeSet<u64>) -> SpanSet {
        let above_seam = |parts: &[Area]| {
            let first = parts[1..].iter().find(|part| self.seams.contains(&part.start))?;
            Some(Span { start: first.start, end: parts.last()?.end })
        };
        let mappings =
            self.mappings.chunk_by(|lower, upper| may_be_split(lower, upper) && splits.contains(&upper.start));
        let holes = mappings.filter_map(above_seam).collect();
        self.plan_holes(&holes, kept)
    }

    /// Notes the seams of a fork of `parent`. Each of its mappings gets an `anon_vma` of its own, so none can merge.
    pub(super) fn inherit_seams(&mut self, parent: &AddressSpace) {
        self.seams.clone_from(&parent.seams);
        let splits = parent.layout.areas.windows(2).filter(|pair| are_parts(&pair[0], &pair[1]));
        let is_joined = |at: &u64| self.layout.area_at(*at).is_some_and(|own| own.start < *at && own.has_own_pages());
        self.seams.extend(splits.map(|pair| pair[1].start).filter(is_joined));
    }

    fn plan_holes(&mut self, holes: &SpanSet, kept: &SpanSet) -> SpanSet {
        if holes.is_empty() {
            return kept.clone();
        }
        self.holes = self.holes.union(holes);
        let kept = kept.difference(holes);
        self.note_seams(&kept);
        // The target creates what lies above a hole before it fills the hole.
        self.seams.extend(self.holes.spans().iter().map(|hole| hole.end));
        kept
    }

    fn note_seams(&mut self, kept: &SpanSet) {
        self.seams.retain(|seam| kept.contains(*seam) && kept.contains(seam - 1));
        let is_plain = |area: &&Area| is_anonymous(area) && !area.flags.contains(AreaFlags::GROWS_DOWN);
        let mut below: Option<&Area> = None;
        for area in self.layout.areas.iter().filter(is_plain) {
            let is_part = below.is_some_and(|below| are_parts(below, area));
            // A new writable mapping merges with the lowest kept span, unless that was inherited by a fork.
            let is_writable = area.protection.contains(Protection::WRITE) && area.key == 0;
            let merges = is_writable && !is_part && !self.layout.begins_as_parent;
            let same = kept.within(area.span());
            let starts = same.spans().iter().skip(merges.into()).map(|span| span.start);
            self.seams.extend(starts.filter(|at| *at > area.start || (is_part && !kept.contains(at - 1))));
            below = Some(area);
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

fn may_be_split(lower: &Area, upper: &Area) -> bool {
    // The kernel has a reason to keep apart two mappings that don't differ.
    are_parts(lower, upper)
        && (lower.protection, lower.flags, &lower.name, lower.key)
            != (upper.protection, upper.flags, &upper.name, upper.key)
}

/// Whether the target's copy of a page in `span` is still valid.
fn has_clean_page(pagemap: &mut Pagemap, span: Span) -> bool {
    let clean = Query {
        inverted: Category::WRITTEN,
        all_of: Category::WRITTEN | Category::PRESENT,
        require_tracked: true,
        ..Query::default()
    };
    matches!(pagemap.find(span.start, span.end, &clean), Ok(Some(_)))
}
