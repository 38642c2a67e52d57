//! Transfers a job's memory: pre-copy with dirty page tracking on the source, and writing into stubs on the target.
//!
//! The source's [`Tracker`] sends layouts (the mappings) and chunks (their content) through a
//! [`sink`] to the target's [`Filler`].
//!
//! | module | contents |
//! | --- | --- |
//! | [`sink`] | the interface through which pages leave the source, and their reader |
//! | `tracker`, `policy`, `stop` | pre-copy rounds, and the decision to freeze |
//! | `address_space`, `clean_ranges`, `pte_markers`, `direct_io` | finding and reading dirty pages |
//! | `excerpt` | sampling pages for a prediction |
//! | `listing`, `areas`, `files` | listing and classifying mappings and their files |
//! | `shared_objects`, `hugetlb`, `cow` | shared memory, huge pages, and pages shared since a fork |
//! | `filler`, `placement`, `mapping`, `splits`, `deferred`, `reopened`, `stubs` | creating and filling the mappings on the target |
//! | [`postcopy`] | pages that the target fetches after the job has resumed |
//! | [`vdso`] | locates and describes a kernel's vDSO |
//!
//! Invariants:
//! - A page that isn't sent reads on the target as its backing: zeros, or the file's bytes.
//! - The target's content depends only on the sequence of layouts and chunks, so the source always knows it
//!   (`ProcessLayout::kept` is computed on both sides).
//! - Tracking leaves nothing behind. The job can see it only in `/proc`, and in an extended attribute of large shared
//!   memory files (`shared_objects::tripwire`).
//! - A missing page never reads as zeros. During post-copy, a userfaultfd closes only when its address space lacks no
//!   page or all of the job's processes are dead. A broken link only stalls threads. The job is killed only if the
//!   source's shim is certainly gone.
//!
//! Limits:
//! - Shared mappings of named files aren't copied. The file must be on the target by the time of the restore.
//! - The NUMA policies of mappings aren't preserved, nor is overcommit accounting of those that are no longer writable.
//! - Shared memory that is small, uses huge pages or is mapped outside the job is read entirely during the pause. So is
//!   shared memory whose tracking was interrupted after the last round began (`shared_objects::tracking`).
//! - During tracking, the kernel doesn't merge a new mapping with its neighbors, so mremap(2) of both at once fails.

mod address_space;
mod areas;
mod clean_ranges;
mod cow;
mod deferred;
mod direct_io;
mod excerpt;
mod files;
mod filler;
mod hugetlb;
mod listing;
mod mapping;
mod placement;
mod policy;
pub mod postcopy;
mod pte_markers;
mod reopened;
mod shared_objects;
pub mod sink;
mod splits;
mod stop;
mod stubs;
mod tracker;
pub mod vdso;

pub use crate::sink::reader::UnreadBatch;
pub use areas::blockers;
pub use areas::obstacles;
pub use files::{FileMapping, file_mappings};
pub use filler::Filler;
pub use mapping::KEYS;
pub use placement::Placement;
pub use policy::{Budget, Next, Policy, Reason};
pub use stop::StopProcess;
pub use stubs::{Argument, Batch, Call, MAX_CALLS, Stubs};
pub use tracker::Tracker;

/// Bytes in a page.
const PAGE: u64 = 4096;
