//! Namespaces that the job's programs created inside the [sandbox](crate::sandbox).
//!
//! | module | content |
//! | --- | --- |
//! | `settings` | host names, sysctls, addresses and routes of a namespace |
//! | `sysctl_watch` | notices writes to sysctls |
//! | `names` | bind mounts of namespace files |
//! | `network` | detects network interfaces, firewall rules and tc rules that the job added |
//! | `scan` | finds mount, PID and user namespaces and their obstacles on the source |
//! | `restore` | recreates the namespaces on the target |
//! | `mount_tree` | builds the mounts of one namespace |
//! | `paths` | the job's paths that the mounts depend on |
//! | `files` | tmpfs mounts that exist only in these namespaces |

pub mod files;
mod mount_tree;
mod names;
pub mod network;
pub mod paths;
pub mod restore;
pub mod scan;
pub mod settings;
mod sysctl_watch;
