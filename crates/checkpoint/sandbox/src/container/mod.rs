//! Containers: jobs with their own root file system, whose main process is PID 1.
//!
//! The root is an overlay of an image's layers and a writable layer. The processes live in a PID namespace below
//! init's, which `/proc` shows. They share all other namespaces with init.
//!
//! The directories of an overlay in use must not change, but a migration writes to the target's writable layer until
//! the pause. So a sandbox begins on a *provisional root*, the same layers under a tmpfs. Init creates all mounts there,
//! and the owner moves them to the real root before the first process starts or is restored. An upgrade replaces the
//! root in the same way.
//!
//! | module | content |
//! | --- | --- |
//! | `root`, `work_directory` | mounts a root, and switches a sandbox to it |
//! | `inode_range` | the inode numbers of the image's files |
//! | `files` | the files and mount points that a root needs |
//! | `system` | `/dev`, `/sys` and `/proc`, restricted as in Docker |
//! | `processes` | starts processes in the container's namespaces |
//! | `table` | the containers of a sandbox |
//! | `hub` | the mount namespace that joins several containers' trees |
//! | `tree` | builds the tree of an added container |

pub mod files;
pub mod hub;
mod inode_range;
pub(crate) mod processes;
pub mod root;
pub mod system;
pub mod table;
pub(crate) mod tree;
pub mod work_directory;

pub(crate) const CGROUPS: &str = "/sys/fs/cgroup";
