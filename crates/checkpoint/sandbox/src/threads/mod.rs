//! The state of a job's threads that must outlast a stop.
//!
//! | module | content |
//! | --- | --- |
//! | `timed_syscalls` | interrupted system calls with a timeout |
//! | `partial_syscalls` | system calls that the freeze interrupted after a partial transfer |
//! | `control_buffers` | what those calls need to know of a partial recvmsg(2) |
//! | `message_header` | the `struct msghdr` of such a call |
//! | `restarted_timeouts` | timeouts that each pause would start again |
//! | `security_labels` | AppArmor profiles and SELinux contexts |
//! | `tracers` | keeps a pause apart from a migration's stops |
//! | `watched` | the sleeping threads that a freeze skips |

pub(crate) mod control_buffers;
mod message_header;
pub(crate) mod partial_syscalls;
pub(crate) mod restarted_timeouts;
pub mod security_labels;
pub mod timed_syscalls;
pub mod tracers;
pub mod watched;
