//! Process memory: mappings and their content ([`vm`], [`vma`]), dirty page tracking ([`pagemap`], [`uffd`]), memory
//! files ([`memfd`]), paging on demand ([`missing`], [`keeper`]), and [`zero_copy`] sends.

pub mod keeper;
pub mod memfd;
pub mod missing;
pub mod pagemap;
pub mod uffd;
pub mod vm;
pub mod vma;
pub mod zero_copy;
mod zero_pages;
