//! Namespaces that the job's programs created inside the [sandbox](crate::sandbox).
//!
//! | module | content |
//! | --- | --- |
//! | [`nested`] | mount, PID and user namespaces |
//! | `unshared` | UTS, IPC, cgroup and network namespaces |
//! | `settings` | host names, sysctls, addresses and routes of a namespace |

pub mod nested;
pub(crate) mod settings;
pub(crate) mod unshared;
