//! The namespaces that a job runs in, their init, and the freezing of its threads.
//!
//! | module | content |
//! | --- | --- |
//! | [`sandbox`] | the owner's handle: creates the namespaces, and starts and pauses programs |
//! | [`init`], `failure` | PID 1 of a job, and its errors |
//! | `framing`, `attachments` | the transport of messages and fds to init |
//! | [`inbox`] | passes the owner's fds to the processes that a restore creates |
//! | [`freeze`] | stops all threads with ptrace, and hides that from them |
//! | [`view`], [`threads`] | the processes of a sandbox, and the state that outlasts a stop |
//! | [`container`] | a root file system from an image's layers, and a PID namespace for the job's own PID 1 |
//! | [`mounts`], [`mountinfo`], [`name_server`] | the job's configured mounts and tmpfs, its mount tables, and its `resolv.conf` |
//! | [`namespaces`], [`sysv`], [`terminals`] | the settings and objects in its namespaces, and those that its programs created |
//! | [`hardware`] | what it reads about its CPUs and their time stamp counter |
//! | [`files`] | the node's files that it uses |
//! | [`enter`] | runs code in a job's namespaces |
//!
//! # Invariants
//!
//! * No layer changes under an overlay in use. A container's writable layer is a volume, which a migration writes until
//!   the pause. So the target builds the sandbox on a provisional root, mounts the real one early to get its device
//!   number, and looks nothing up in it before the last round (`container`). Nested mount namespaces are created after
//!   that.
//! * A container sees only its own tree. In a job with several, no program runs in init's mount namespace, and a
//!   restore opens each file in that of its holder (`container/hub.rs`). The job's description has every container that
//!   its shim has.

mod attachments;
pub mod container;
pub mod enter;
mod failure;
pub mod files;
mod framing;
pub mod freeze;
pub mod hardware;
pub mod inbox;
pub mod init;
pub mod mountinfo;
pub mod mounts;
pub mod name_server;
pub mod namespaces;
pub mod sandbox;
pub mod sysv;
pub mod terminals;
pub mod threads;
pub mod view;
