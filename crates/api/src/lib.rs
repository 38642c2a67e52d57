//! What the command line, the daemon and the shims have in common: what they say to each other, a node's files, and the
//! control groups of its jobs.
//!
//! Three conversations use the same framing ([`frame`]: a 32-bit big-endian length, then JSON):
//!
//! * the command line and the shims talk to the daemon over `STATE/control.sock` ([`DaemonRequest`]),
//! * the daemon talks to a job's shim over `STATE/jobs/ID/shim.sock` ([`ShimRequest`]),
//! * daemons talk to each other over TCP (`daemon::peer`, private to the daemon).
//!
//! One connection carries one request. One reply frame ([`Reply`]) answers it; for some requests, as their
//! documentation says, a stream of event frames follows an accepting reply. Closing the connection cancels a stream and
//! nothing else: it never cancels a move and never stops a job.

mod backup_types;
pub mod cgroups;
mod checkpoint_types;
mod client;
mod connection;
mod cpu_baseline;
mod daemon_types;
mod doctor_types;
mod drain_types;
pub mod frame;
mod isolation;
pub mod json;
pub mod lab_paths;
mod membership_types;
mod migration_types;
pub mod output;
mod paths;
mod shim_types;
pub mod sockets;
pub mod stdout;
mod storage_types;
mod types;

pub use backup_types::{BACKUP_FORMAT, Backup, BackupRecord};
pub use checkpoint_types::*;
pub use client::{Client, ClientError};
pub use cluster_addr::records::IN_FILE;
pub use connection::{Connection, Receiver, Sender};
pub use cpu_baseline::CpuBaseline;
pub use daemon_types::*;
pub use doctor_types::*;
pub use drain_types::*;
pub use isolation::{Capabilities, HIDDEN_VALUE, Isolation, Limits, User};
pub use membership_types::*;
pub use migration_types::*;
pub use paths::{DEFAULT_STATE, JobPaths, LAB_STATE, StatePaths};
pub use shim_types::*;
pub use storage_types::*;
pub use types::*;
