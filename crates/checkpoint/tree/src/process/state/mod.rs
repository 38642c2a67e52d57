//! Kinds of process and thread state that need special handling, one per file.
//!
//! | module | content |
//! | --- | --- |
//! | `aio` | contexts of io_setup(2) |
//! | `interval_timers` | timers from setitimer(2) |
//! | `ldt` | local descriptor tables |
//! | `amx` | the permission for AMX, and room for its registers |
//! | `memory_barriers` | registrations for membarrier(2) |
//! | `memory_policy` | NUMA policies of threads |
//! | `posix_timers` | timers from timer_create(2) |
//! | `robust_futexes` | robust futex lists |
//! | [`seccomp`] | seccomp filters |
//! | `semaphore_undo` | adjustments of System V semaphores |
//! | [`thread_settings`] | settings from prctl(2) and personality(2) |
//! | `xstate` | floating-point and vector registers |

pub(crate) mod aio;
pub(crate) mod amx;
pub(crate) mod interval_timers;
pub(crate) mod ldt;
pub(crate) mod memory_barriers;
pub(crate) mod memory_policy;
pub(crate) mod posix_timers;
pub(crate) mod robust_futexes;
pub mod seccomp;
pub(crate) mod semaphore_undo;
pub(crate) mod xstate;

/// Per-thread settings from prctl(2) and personality(2), which new threads inherit.
pub mod thread_settings {
    pub use checkpoint_model::image::thread_settings::ThreadSettings;
}
