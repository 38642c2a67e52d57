//! Selects the private pages of a mapping in the page table, and queues them for reading.

use std::io;

use checkpoint_model::image::layout::{Area, Backing, Protection};
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{Category, Pagemap, Query, Region};

use crate::cow::{self, Parent};
use crate::sink::reader::{Reading, RunTraits};

pub(super) fn span_of(run: Region) -> Span {
    Span { start: run.start, end: run.end }
}

/// Groups adjacent areas with private pages that use the same pagemap query. A process can have 65,000 mappings, and
/// each scan takes a microsecond.
pub(super) fn stretches(areas: &[Area]) -> impl Iterator<Item = &[Area]> {
    let is_one = |one: &Area, other: &Area| {
        let method = |area: &Area| (area.is_zero_when_absent(), matches!(area.backing, Backing::HugePages { .. }));
        one.end == other.start && one.has_own_pages() == other.has_own_pages() && method(one) == method(other)
    };
    areas.chunk_by(is_one).filter(|stretch| stretch.iter().all(Area::has_own_pages))
}

/// The addresses of a stretch.
pub(super) fn extent(stretch: &[Area]) -> Option<Span> {
    Some(Span { start: stretch.first()?.start, end: stretch.last()?.end })
}

/// Builds a query for private pages, which differ from the mapping's backing and must be sent.
pub(super) fn content_query(area: &Area, knows_guards: bool) -> Query {
    let mut absent = Category::ZERO;
    if knows_guards {
        absent |= Category::GUARD;
    }
    if !area.is_zero_when_absent() {
        // An unmodified page of a private file mapping belongs to the page cache.
        absent |= Category::FILE;
    }
    // hugetlb pages are never swapped, so a swap entry is the marker of a dropped page.
    let is_hugetlb = matches!(area.backing, Backing::HugePages { .. });
    Query {
        inverted: absent,
        all_of: absent,
        any_of: if is_hugetlb { Category::PRESENT } else { Category::PRESENT | Category::SWAPPED },
        report: Category::empty(),
        protect: false,
        require_tracked: false,
    }
}

/// Restricts a query to dirty pages.
pub(super) fn only_dirty(query: Query) -> Query {
    Query { all_of: query.all_of | Category::WRITTEN, ..query }
}

/// Removes the pages that the target inherits from the parent.
pub(super) fn not_inherited(pages: SpanSet, pagemap: &Pagemap, parent: Option<&Parent>) -> io::Result<SpanSet> {
    match parent {
        Some(parent) => parent.without_shared(pagemap, &pages),
        None => Ok(pages),
    }
}

/// Queues pages of one area for reading. `may_share_pages` means that other processes may have them since a fork.
pub(super) fn queue(
    reading: &mut Reading<'_>,
    pagemap: &Pagemap,
    may_share_pages: bool,
    area: &Area,
    pages: &SpanSet,
) -> io::Result<()> {
    let readable = area.protection.contains(Protection::READ);
    let mut add =
        |span, shared| reading.add(span, RunTraits { readable, shared, zero_when_absent: area.is_zero_when_absent() });
    if may_share_pages {
        cow::split_shared(pagemap, pages, add)
    } else {
        pages.spans().iter().try_for_each(|span| add(*span, false))
    }
}
