//! Freezes, dumps and restores processes and threads. Their memory and file descriptors have modules of their own.
//!
//! | module | content |
//! | --- | --- |
//! | `freeze` | stops all threads with ptrace |
//! | `interruption` | hides a stop from the thread that it interrupts |
//! | `dump` | saves a frozen process |
//! | `sleepers`, `watched` | dump sleeping threads before the pause, and exempt them from a freeze |
//! | `tracers` | keeps a pause apart from a migration's stops |
//! | `exec_guard` | keeps an execve(2) from deadlocking with a tracer |
//! | `lineage` | reads the parents and sessions of the job's processes |
//! | `fork_order` | plans the forks that reproduce these parents and sessions |
//! | `stubs` | empty processes on the target, into which images are restored |
//! | `early_threads` | creates threads on the target during pre-copy |
//! | `restore` | restores a process into its stub |
//! | `exited` | recreates file descriptors that refer to exited processes |
//! | `vdso` | locates and describes a kernel's vDSO |
//! | `vdso_proxy` | redirects calls from the source kernel's vDSO to the target's |
//! | [`state`] | kinds of kernel state that need special handling |

pub(crate) mod dump;
pub(crate) mod early_threads;
pub(crate) mod exited;
pub(crate) mod fork_order;
pub(crate) mod lineage;
pub(crate) mod restore;
pub(crate) mod sleepers;
pub mod state;
pub(crate) mod stubs;
pub(crate) mod terminals;
pub(crate) mod unshared;
