//! Prepares stubs for `UFFDIO_COPY` in the first round. It allocates a page without a fault and without zeroing it.
//!
//! Mappings are registered for write protection, and no page is protected, so other accesses are unaffected. But a
//! registered mapping merges with no new one, so the registrations end before each layout.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, LazyLock};

use checkpoint_model::image::layout::{Area, AreaFlags, Backing, ProcessLayout};
use sys::memory::uffd::{CREATE_FLAGS, WriteTracker};

use crate::process::stubs::Stub;

/// Smaller mappings don't repay the registration.
const AREA_MIN_BYTES: u64 = 8 << 20;

static HUGE_PAGES: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default());

/// The userfaultfd of each stub, by PID; `None` if it can't have one.
#[derive(Debug, Default)]
pub(super) struct FreshPages(HashMap<u32, Option<Arc<WriteTracker>>>);

impl FreshPages {
    /// The userfaultfd for the pages from `first` to `last`, if that is the cheapest way to write them.
    pub fn get(
        &mut self,
        stub: &mut Stub,
        layout: &ProcessLayout,
        [first, last]: [u64; 2],
    ) -> Option<Arc<WriteTracker>> {
        let area = layout.area_at(first).filter(|area| last < area.end && area.span().length() >= AREA_MIN_BYTES)?;
        if stub.is_copy || gets_huge_pages(area) {
            return None;
        }
        self.0.entry(stub.process).or_insert_with(|| register(stub, layout).ok().map(Arc::new)).clone()
    }
}

/// Whether a fault allocates a huge page there. That is cheaper still, and the job keeps it.
fn gets_huge_pages(area: &Area) -> bool {
    area.flags.contains(AreaFlags::HUGE_PAGE)
        || HUGE_PAGES.contains("[always]") && !area.flags.contains(AreaFlags::NO_HUGE_PAGE)
}

/// Registers all anonymous mappings, because neighbors that are filled with different flags can never merge.
fn register(stub: &mut Stub, layout: &ProcessLayout) -> io::Result<WriteTracker> {
    let userfaultfd = WriteTracker::new(stub.userfaultfd(CREATE_FLAGS)?)?;
    for area in layout.areas.iter().filter(|area| area.backing == Backing::Anonymous) {
        // The pages of a mapping that the kernel refuses are written as usual.
        let _ = userfaultfd.register(area.start, area.end);
    }
    Ok(userfaultfd)
}
