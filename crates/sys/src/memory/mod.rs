//! Process memory: mappings and their content ([`vm`]), dirty page tracking ([`pagemap`], [`uffd`]), memory files
//! ([`memfd`]), and [`zero_copy`] sends.

pub mod memfd;
pub mod pagemap;
pub mod uffd;
pub mod vm;
pub mod zero_copy;
