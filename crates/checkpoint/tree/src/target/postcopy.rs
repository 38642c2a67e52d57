//! The target's steps of a [post-copy](checkpoint_memory::postcopy) migration.

use std::collections::BTreeMap;
use std::io;

use checkpoint_memory::MAX_CALLS;
use checkpoint_memory::postcopy::notice::{Notice, Subject};
use checkpoint_memory::postcopy::space::Space;
use checkpoint_memory::postcopy::{Pager, selection};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::layout::Layout;
use checkpoint_model::ranges::{Span, SpanSet};
use sys::inject::SyscallBatch;
use sys::libc;
use sys::memory::missing::{CREATE_FLAGS, FaultHandler};
use sys::memory::pagemap::{Category, Pagemap, Query};

use super::Target;
use crate::process::stubs::Stub;

/// How often stale pages are freed before the restore fails.
const ATTEMPTS: u32 = 3;

/// The post-copy state of a [`Target`]. Dropping it before the job resumes ends the pager.
#[derive(Debug)]
pub(super) struct PostCopy {
    pager: Pager,
    /// The missing pages of each process.
    missing: BTreeMap<u32, SpanSet>,
}

impl Drop for PostCopy {
    fn drop(&mut self) {
        self.pager.cancel("the migration was aborted");
    }
}

impl Target {
    /// Applies a message from [`crate::Source::begin_post_copy`] or [`checkpoint_memory::postcopy::PageStore::announce`].
    ///
    /// The first message returns the job's pager. The caller must serve it from then on, because the restore may
    /// already access missing pages.
    pub fn take_post_copy(&mut self, message: &[u8]) -> Result<Option<Pager>> {
        let failed = |error| Error::system("preparing post-copy", error);
        let notice = Notice::from_bytes(message).map_err(failed)?;
        let is_first = self.post_copy.is_none();
        let post_copy = match &mut self.post_copy {
            Some(post_copy) => post_copy,
            none => {
                let pager = Pager::start(self.stubs.inside.init).map_err(failed)?;
                none.insert(PostCopy { pager, missing: BTreeMap::new() })
            }
        };
        for (process, pages) in notice.pages() {
            check(self.filler.current_layout(), process, &pages)?;
            match notice.subject {
                Subject::Stale => free(self.stubs.get(process)?, &pages)?,
                Subject::Missing => {
                    let missing = post_copy.missing.entry(process).or_default();
                    *missing = missing.union(&pages);
                }
            }
        }
        Ok(is_first.then(|| post_copy.pager.clone()))
    }

    /// Makes accesses to the missing pages wait for the pager. The stubs must still be privileged, and their mappings
    /// final.
    pub(super) fn register_missing_pages(&mut self) -> Result<()> {
        let Some(post_copy) = &mut self.post_copy else { return Ok(()) };
        for (process, missing) in std::mem::take(&mut post_copy.missing) {
            let areas = check(self.filler.current_layout(), process, &missing)?;
            let handler = register(self.stubs.get(process)?, &areas, &missing)?;
            let added = post_copy.pager.add(Space::new(process, handler, &areas, &missing), &missing);
            added.map_err(|error| Error::process(process, "preparing post-copy", error))?;
        }
        Ok(())
    }

    /// Tells the pager that the job is about to resume.
    pub(super) fn begin_paging(&self) -> Result<()> {
        let begun = self.post_copy.as_ref().map_or(Ok(()), |post_copy| post_copy.pager.begin());
        begun.map_err(|error| Error::system("starting post-copy", error))
    }
}

/// Checks that the pages may stay behind, and returns the areas that contain them.
fn check(layout: &Layout, process: u32, pages: &SpanSet) -> Result<Vec<Span>> {
    let areas = layout.process(process).into_iter().flat_map(selection::areas);
    let areas: Vec<Span> = areas.filter(|area| !pages.within(*area).is_empty()).collect();
    if pages.difference(&areas.iter().copied().collect()).is_empty() {
        Ok(areas)
    } else {
        Err(Error::Image(format!("process {process} lacks pages outside its private anonymous memory")))
    }
}

/// Registers whole areas, because a split mapping would make mremap(2) fail, and ensures that the missing pages are
/// absent.
fn register(stub: &mut Stub, areas: &[Span], missing: &SpanSet) -> Result<FaultHandler> {
    let process = stub.process;
    let failed = |error| Error::process(process, "registering its missing pages", error);
    let handler = stub.userfaultfd(CREATE_FLAGS).and_then(FaultHandler::new).map_err(failed)?;
    let mut pagemap = Pagemap::open(stub.pid).map_err(failed)?;
    let mut present = || {
        let (query, mut present) =
            (Query { any_of: Category::PRESENT | Category::SWAPPED, ..Query::default() }, vec![]);
        for span in missing.spans() {
            pagemap.scan(span.start, span.end, &query, |run| present.push(Span { start: run.start, end: run.end }))?;
        }
        Ok(SpanSet::from_iter(present))
    };
    // Until an area is registered, transparent huge pages can fill its gaps with zeros. After that, freeing a page would
    // wait for its event to be read.
    let mut stale = present().map_err(failed)?;
    for _ in 0..ATTEMPTS {
        free(stub, &stale)?;
        areas.iter().try_for_each(|area| handler.register(area.start, area.end)).map_err(failed)?;
        stale = present().map_err(failed)?;
        if stale.is_empty() {
            return Ok(handler);
        }
        areas.iter().try_for_each(|area| handler.unregister(area.start, area.end)).map_err(failed)?;
    }
    Err(failed(io::Error::other("the kernel keeps filling them")))
}

fn free(stub: &mut Stub, pages: &SpanSet) -> Result<()> {
    for spans in pages.spans().chunks(MAX_CALLS) {
        let mut batch = SyscallBatch::new();
        for span in spans {
            batch.require(libc::SYS_madvise, &[span.start.into(), span.length().into(), libc::MADV_DONTNEED.into()]);
        }
        stub.run(&batch, "freeing its stale pages")?;
    }
    Ok(())
}
