//! Post-copy: the job resumes on the target before all its memory is there, and the rest is fetched on demand.
//!
//! 1. `Source::begin_post_copy` has the target free its stale pages while the job
//!    still runs.
//! 2. In the pause, `Source::leave_pages` lists the missing pages, and returns a
//!    [`PageStore`] that reads them from the frozen processes.
//! 3. On the target, a [`Pager`] handles the page faults. The caller carries its [`PageRequest`]s to the store, and the
//!    pages back.
//!
//! | module | contents |
//! | --- | --- |
//! | `selection`, `notice` | which pages stay behind, and how the target learns that |
//! | `store` | reading pages on the source |
//! | `page_map`, `intervals` | where the missing pages are in an address space that keeps changing |
//! | `space` | the userfaultfd of one address space |
//! | `backlog`, `pager` | the order of requests, and all address spaces of the job |
//!
//! Invariants:
//! - A missing page never reads as zeros. Once the job runs, a userfaultfd is closed only if its address space lacks
//!   no page or all processes are dead, even if the calling process is killed ([`sys::memory::keeper`]).
//! - Only private anonymous pages stay behind. A page is identified by its process and address on the source.
//!
//! Limits:
//! - Processes that lack the same page get a copy each, so they no longer share it.
//! - The kernel doesn't wait for a missing page in `/proc/PID/mem`, core dumps, or the robust futex list of an exiting
//!   thread.
//! - `MADV_DONTFORK` and `MADV_WIPEONFORK` cause no event. The caller must intercept them and read the range first.
//!   Otherwise a child could grow a mapping into the range before the pager has noticed that the child lacks it.
//! - As during dirty page tracking, the kernel doesn't merge a new mapping with one that lacks pages.

mod backlog;
mod intervals;
pub mod notice;
mod page_map;
mod pager;
pub mod selection;
pub mod space;
mod store;

pub use backlog::{PageRequest, Priority};
pub use pager::{Pager, Progress};
pub use store::PageStore;

/// Bytes in a page.
const PAGE: u64 = 4096;

/// Whether this process can be the target of a post-copy migration.
#[must_use]
pub fn is_supported() -> bool {
    sys::memory::missing::FaultHandler::for_this_process().is_ok()
}
