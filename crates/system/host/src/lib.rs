//! A node's local resources, used by the command line, the daemon and the shims.
//!
//! - [`cgroups`]: the cgroups of the daemon and the jobs, which enforce [`Limits`].
//! - [`paths`] and [`lab_paths`]: the layout of a daemon's state directory and of a lab's.
//! - [`durable`]: writes state files so that they survive a power failure.
//! - [`reserve`]: disk space for state files when the disk is full.
//! - [`firewall`]: the probes with which shims test a node's firewall.
//! - [`gateway`]: the addresses of a node's gateway.
//! - [`job_log`]: the log file of a job's output.
//! - [`CpuBaseline`]: restricts the CPU features that a job uses.
//! - [`NodeAddress`]: a node's name and network addresses.
//! - [`json`]: encodes JSON.
//! - [`stdout`]: prints a command's results.
//! - [`text`]: shows untrusted text, and quotes the words of commands.
//! - [`text_file`]: reads a file that a user wrote.
//! - [`units`]: parses sizes, and formats sizes and ages.

pub mod cgroups;
mod cpu_baseline;
pub mod durable;
pub mod firewall;
pub mod gateway;
pub mod job_log;
pub mod json;
pub mod lab_paths;
mod limits;
mod node_address;
pub mod paths;
pub mod reserve;
pub mod stdout;
pub mod text;
pub mod text_file;
pub mod units;

pub use cpu_baseline::CpuBaseline;
pub use limits::Limits;
pub use node_address::NodeAddress;
