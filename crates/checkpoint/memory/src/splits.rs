//! Recognizes the parts of a mapping that mprotect(2) or madvise(2) has split.
//!
//! When the program reverts the change, it expects one mapping again, because mremap(2) fails across two. The kernel
//! merges the parts only if they have the same open file and the same `anon_vma`, its reverse map of private pages. A
//! mapping gets one with its first private page. The target therefore gives each new mapping an `anon_vma` at once, and
//! creates the other parts by extending it.

use checkpoint_model::image::layout::{Area, AreaFlags, Backing};

/// Whether two areas may be consecutive parts of one mapping.
pub(crate) fn are_parts(lower: &Area, upper: &Area) -> bool {
    // An extension inherits overcommit accounting, which a reservation of address space must not get.
    lower.end == upper.start
        && lower.continues_as(upper)
        && (upper.shared || !(lower.flags ^ upper.flags).contains(AreaFlags::ACCOUNTED))
        && match upper.backing {
            Backing::File { .. } => true,
            Backing::Anonymous | Backing::Object { .. } => may_have_been_written(upper),
            Backing::HugePages { .. } | Backing::Kernel(_) | Backing::AioRing => false,
        }
}

/// Whether an area is private, resizable, and may have been writable.
pub(crate) fn may_have_been_written(area: &Area) -> bool {
    area.has_own_pages()
        && area.flags.intersects(AreaFlags::ACCOUNTED | AreaFlags::NO_RESERVE)
        && !area.flags.contains(AreaFlags::GROWS_DOWN)
        && !matches!(area.backing, Backing::HugePages { .. })
}
