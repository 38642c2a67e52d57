//! Dumps and restores processes and threads. Their memory and file descriptors have modules of their own.
//!
//! | module | content |
//! | --- | --- |
//! | `dump` | saves a frozen process |
//! | `sleepers` | dumps sleeping threads before the pause, and exempts them from a freeze |
//! | `lineage` | reads the parents and sessions of the job's processes |
//! | `parent_threads` | finds the threads that forked them |
//! | `fork_order` | plans the forks that reproduce these parents and sessions |
//! | `stubs` | empty processes on the target, into which images are restored |
//! | `early_filter` | installs a common seccomp profile on the target during pre-copy |
//! | `early_threads` | creates threads on the target during pre-copy |
//! | `restore` | restores a process into its stub |
//! | [`accounting`] | keeps the start times and the resource usage |
//! | [`file_numbers`] | keeps the inode numbers of SQLite databases |
//! | `c_library` | finds the system calls that these two redirect |
//! | `exited` | recreates file descriptors that refer to exited processes |
//! | [`state`] | kinds of kernel state that need special handling |
//! | `terminals` | recreates terminals, including controlling ones |
//! | `unshared` | UTS, IPC, cgroup and network namespaces |

pub mod accounting;
pub(crate) mod c_library;
pub(crate) mod dump;
pub(crate) mod early_filter;
pub(crate) mod early_threads;
pub(crate) mod exited;
pub mod file_numbers;
pub(crate) mod fork_order;
pub(crate) mod lineage;
pub(crate) mod parent_threads;
pub(crate) mod restore;
pub(crate) mod sleepers;
pub mod state;
pub(crate) mod stubs;
pub(crate) mod terminals;
pub(crate) mod unshared;
