//! Process memory: mappings and their content ([`vm`]), dirty page tracking ([`pagemap`], [`uffd`]), memory files
//! ([`memfd`]), paging on demand ([`missing`], [`keeper`]), [`zero_copy`] sends, and the caller's own [`heap`].

pub mod heap;
pub mod keeper;
pub mod memfd;
pub mod missing;
pub mod pagemap;
pub mod uffd;
pub mod vm;
pub mod zero_copy;
