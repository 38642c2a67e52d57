//! Kinds of process and thread state that need special handling, one per file.
//!
//! | module | content |
//! | --- | --- |
//! | `ldt` | local descriptor tables |
//! | `memory_barriers` | registrations for membarrier(2) |
//! | `partial_syscalls` | system calls that the freeze interrupted after a partial transfer |
//! | `posix_timers` | timers from timer_create(2) |
//! | `restarted_timeouts` | timeouts that each pause would start again |
//! | `robust_futexes` | robust futex lists |
//! | [`seccomp`] | seccomp filters |
//! | `security_labels` | AppArmor profiles and SELinux contexts |
//! | `semaphore_undo` | adjustments of System V semaphores |
//! | [`thread_settings`] | settings from prctl(2) and personality(2) |
//! | `timed_syscalls` | interrupted system calls with a timeout |
//! | `xstate` | floating-point and vector registers |

pub(crate) mod ldt;
pub(crate) mod memory_barriers;
pub(crate) mod posix_timers;
pub(crate) mod robust_futexes;
pub mod seccomp;
pub(crate) mod semaphore_undo;
pub(crate) mod xstate;

/// Per-thread settings from prctl(2) and personality(2), which new threads inherit.
pub mod thread_settings {
    pub use checkpoint_model::image::thread_settings::ThreadSettings;
}
