//! Namespaces that the job's programs created inside the [sandbox](crate::sandbox).
//!
//! | module | content |
//! | --- | --- |
//! | [`nested`] | mount, PID and user namespaces |
//! | `unshared` | UTS, IPC, cgroup and network namespaces |
//! | `settings` | host names, sysctls, addresses and routes of a namespace |

pub mod files;
mod mount_tree;
pub mod network;
pub mod paths;
pub mod restore;
pub mod scan;
pub mod settings;
